//! Node without a configuration.

use super::{Folders, Running, macula, text};

#[test]
fn node_without_configuration_keeps_values_after_restart() {
    let folders = Folders::new("home");
    let at_home = |words: &[&str]| {
        let mut command = macula(words);
        command.env("MACULA_HOME", folders.at("home"));
        command
    };
    let get = || at_home(&["kv", "get", "a"]).output().unwrap();
    let early = get();
    assert_eq!(early.status.code(), Some(2), "{}", text(&early.stdout));

    let node = Running::run(at_home(&["run"]), String::new());
    let put = at_home(&["kv", "put", "a", "1"]).output().unwrap();
    assert!(put.status.success(), "{}", text(&put.stderr));
    let got = get();
    assert_eq!(text(&got.stdout), "1", "{}", text(&got.stderr));
    let fails = |words: &[&str], code: i32, reason: &str| {
        let output = at_home(words).output().unwrap();
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{words:?}: {stderr}");
        assert!(stderr.contains(reason), "{words:?}: {stderr}");
    };
    fails(&["kv", "put", "", "1"], 2, "the key is empty");
    fails(&["kv", "put", "b", "1", "--ttl", "1ms"], 2, "the TTL of a lease must be from");
    fails(&["kv", "get", "a", "--within", "51s"], 2, "at most 50s");
    fails(&["kv", "delete", "b"], 1, "there is no key \"b\"");
    fails(&["kv", "put", "a", "2", "--expected", "0"], 1, "and was changed last at revision");
    fails(&["kv", "put", "a", "2", "--expected", "7"], 1, ", and not at 7: nothing changed");
    fails(&["kv", "delete", "b", "--expected", "7"], 1, "there is no key \"b\": nothing");
    fails(&["run"], 2, "stop that node, or use the identity of another node");
    // The value survives a kill, and an orderly stop.
    node.signal("KILL");
    drop(node);
    let node = Running::run(at_home(&["run"]), String::new());
    let got = get();
    assert_eq!(text(&got.stdout), "1", "{}", text(&got.stderr));
    node.stop();
    let node = Running::run(at_home(&["run"]), String::new());
    let got = get();
    assert_eq!(text(&got.stdout), "1", "{}", text(&got.stderr));
    node.stop();
}

#[test]
fn node_without_home_folder_warns_of_temporary_identity() {
    let _watchdog = Folders::new("home-none");
    let mut command = macula(&["run"]);
    for variable in ["MACULA_HOME", "XDG_STATE_HOME", "HOME"] {
        command.env_remove(variable);
    }
    let node = Running::run(command, String::new());
    let warning = node.wait_for_log("there is no home folder");
    assert!(warning.contains("set MACULA_HOME"), "{warning}");
    node.stop();
}
