//! Commands that read and write files: missing, damaged and expired ones, and the state after a failure.

use std::fs;
use std::time::Duration;

use macula_core::identity::{Authority, Keypair, Validity};
use serde_json::{Value, json};

use super::super::{Folders, Running, macula, run, text, until_done};
use super::fed;
use super::scripted::{ScriptedNode, exited, ok};

/// Runs a command in the folder of the test, with `a` as the default node. Checks its exit code and
/// some words of its output, and returns standard output.
#[track_caller]
fn prints(folders: &Folders, line: &str, code: i32, words: &str) -> String {
    let mut command = macula(&line.split(' ').collect::<Vec<_>>());
    command.current_dir(&folders.path).env("MACULA_HOME", folders.at("a"));
    let (out, err) = exited(&command.output().unwrap(), code);
    assert!(out.contains(words) || err.contains(words), "{line}: {out}{err}");
    out
}

fn with_node(name: &str) -> Folders {
    let folders = Folders::new(name);
    folders.init("a", None);
    folders
}

fn read(folders: &Folders, name: &str) -> String {
    fs::read_to_string(folders.at(name)).unwrap()
}

#[test]
fn commands_report_expired_certificate_and_missing_files() {
    let folders = with_node("expired");
    let key = |name| Keypair::from_pem(&read(&folders, name)).unwrap();
    let realm = Authority::with_certificate(&read(&folders, "a/realm.pem"), key("a/realm.key"));
    let past = Validity::from_now(Duration::from_secs(1_000_000_000), Duration::from_secs(60));
    let expired = realm.unwrap().issue(key("a/node.key").node_id(), past, &[]).unwrap();
    fs::write(folders.at("a/node.pem"), expired.to_pem()).unwrap();
    fs::remove_file(folders.at("a/node.key")).unwrap();

    // Without its key the node never dials the seed.
    let seed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let doctor = format!("doctor --set mesh.seeds={}", seed.local_addr().unwrap());
    let out = prints(&folders, &doctor, 1, "macula: found ");
    // A slow disk is one more problem.
    assert!(out.starts_with(&format!("{} problems, ", out.matches("\nwrong ").count())), "{out}");
    for words in [
        ". The node is not running\nwrong   certificates: ",
        "node.pem has expired\n        renew the certificate",
        "\nwrong   key: ",
        "\nok      seeds\nwrong   mesh: ",
        "the node cannot start\nskipped NAT\nskipped clock\nskipped voters\n",
    ] {
        assert!(out.contains(words), "no {words:?} in {out}");
    }
    let checked = prints(&folders, "config check --json", 2, r#""valid":false"#);
    assert!(checked.contains("node.key"), "{checked}");
    fs::remove_file(folders.at("a/realm.pem")).unwrap();
    let shown = prints(&folders, "identity show --dir a", 0, ", EXPIRED at 2001-09-09");
    assert!(!shown.contains("of the realm"), "{shown}");
}

#[test]
fn doctor_prints_kind_of_nat_and_warnings_of_running_node() {
    let folders = with_node("doctor-text");
    for (nat, line) in [
        ("none", "ok      NAT (none, "),
        ("cone", "ok      NAT (cone, "),
        ("unclassified", "ok      NAT (present, "),
        ("symmetric", "ok      NAT (symmetric, "),
        ("udp_blocked", "warning NAT: UDP does not pass"),
    ] {
        let warnings = json!([{ "subsystem": "kv", "reason": "slow" }]);
        let node = ScriptedNode::new([ok(json!({ "nat": nat, "warnings": warnings }))]);
        let socket = format!("admin.socket={}", node.socket.display());
        let out = text(&run(&folders, "a", &["doctor", "--set", &socket]).stdout);
        assert!(out.contains(line) && !out.contains("not running"), "{out}");
        assert!(out.contains("warning limits: kv: slow\n        see `macula events"), "{out}");
    }
}

#[test]
fn init_takes_seed_from_configuration_of_joined_folder() {
    let folders = with_node("init-seeds");
    // No node runs, so these addresses are only copied.
    for (name, configuration, hint) in [
        ("b", "transport.listen = ['0.0.0.0:7400']", "through 127.0.0.1:7400, which only"),
        ("c", "transport.listen = ['[::]:7400']", "through [::1]:7400, which only"),
        ("d", "mesh.advertise = ['192.0.2.7:7400']", "through 192.0.2.7:7400. Add more seeds"),
    ] {
        fs::write(folders.configuration("a"), format!("tls.directory = '.'\n{configuration}"))
            .unwrap();
        prints(&folders, &format!("init {name} --join a --listen 127.0.0.1:0"), 0, hint);
    }
    fs::remove_file(folders.configuration("a")).unwrap();
    let voter = "init e --join a --voter --listen 127.0.0.1:0";
    prints(&folders, voter, 1, "--voter needs a seed, and a/macula.toml has no address");
    assert!(!folders.path.join("e").exists());
}

#[test]
fn realm_commands_leave_no_files_when_list_of_certificates_is_damaged() {
    let folders = with_node("damaged-list");
    let (list, key) = (read(&folders, "a/issued.txt"), read(&folders, "a/realm.key"));
    fs::write(folders.at("a/issued.txt"), format!("{list}damaged\n")).unwrap();
    let init = "init b --join a --listen 127.0.0.1:0";
    prints(&folders, init, 1, "issued.txt:3: expected a serial number");
    assert!(!folders.path.join("b").exists());

    let move_key = "identity move-authority --dir a --authority usb --json";
    fs::write(folders.at("a/issued.txt"), b"\xff").unwrap();
    prints(&folders, move_key, 1, "nothing changed");
    assert!(!folders.path.join("usb").exists());

    fs::write(folders.at("a/issued.txt"), list).unwrap();
    let moved: Value = serde_json::from_str(&prints(&folders, move_key, 0, "off-line")).unwrap();
    assert_eq!(
        moved["files"],
        json!(["usb/realm.pem", "usb/issued.txt", "usb/names.txt", "usb/realm.key"])
    );
    assert_eq!(read(&folders, "usb/realm.key"), key);
}

#[test]
fn identity_commands_refuse_unknown_node_or_folder_and_too_many_old_keys() {
    let folders = with_node("old-keys");
    let identity = || ["a/node.key", "a/node.pem"].map(|name| read(&folders, name));
    let before = identity();
    prints(&folders, "identity revoke --dir a --node no-such-node", 2, "no-such-node");
    prints(&folders, "identity rotate --dir a --authority b", 1, "without the realm's key");
    prints(&folders, "identity move-authority --dir b --authority c", 1, "cannot lock b");
    for number in 1..=1_000 {
        fs::write(folders.at(&format!("a/node.key.old-{number}")), "").unwrap();
    }
    prints(&folders, "identity rotate --dir a --new-key", 1, "too many old keys (1000) in a");
    assert_eq!(identity(), before);
}

#[test]
fn new_and_run_keep_file_in_place_of_their_folder() {
    let folders = Folders::new("not-a-folder");
    fs::write(folders.at("a"), "mine").unwrap();
    prints(&folders, "new a/game --git file:///srv/macula", 1, "nothing was created");
    prints(&folders, "run", 1, "set MACULA_HOME to another folder");
    assert_eq!(read(&folders, "a"), "mine");
}

#[test]
fn new_names_repository_with_optional_revision() {
    let folders = Folders::new("new-git");
    prints(&folders, "new one --git file:///srv/macula", 0, "at file:///srv/macula\n");
    let manifest = read(&folders, "one/Cargo.toml");
    assert!(
        manifest.contains("git = \"file:///srv/macula\"") && !manifest.contains("rev ="),
        "{manifest}"
    );
    prints(&folders, "new two --git file:///srv/macula --rev v1", 0, "macula, revision v1\n");
}

#[test]
fn backup_passes_through_pipes_and_leaves_no_partial_file() {
    let folders = Folders::new("backup-pipe");
    let node = Running::start(&folders, "a", folders.init("a", None));
    until_done(&folders, "a", &["kv", "put", "k", "saved"]);
    let saved = run(&folders, "a", &["backup", "save", "-"]);
    assert!(text(&saved.stderr).starts_with("saved 1 key of revision"), "{saved:?}");
    until_done(&folders, "a", &["kv", "delete", "k"]);
    assert_eq!(exited(&fed(&folders, "a", &["backup", "restore", "-"], &saved.stdout), 0).1, "");
    assert_eq!(until_done(&folders, "a", &["kv", "get", "k"]), "saved");

    prints(&folders, "backup save a", 1, "the path exists and is not a regular file");
    prints(&folders, "backup save b/file", 1, "cannot write b/file");
    assert_eq!(fs::read_dir(&folders.path).unwrap().count(), 1);
    node.stop();

    fs::write(folders.at("file"), saved.stdout).unwrap();
    let older = ScriptedNode::new([ok(json!({ "keys": 1, "revision": 0 }))]);
    let restore = format!("backup restore file --socket {}", older.socket.display());
    prints(&folders, &restore, 0, "lower revisions and fencing tokens than the backup's");
}
