//! `macula doctor` finds faults that were planted, and nothing where all is well.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use serde_json::{Value, json};
use test_needs::needs;

use super::advice::advised;
use super::consensus::start;
use super::endpoint::Endpoint;
use super::namespaces::{in_namespaces, run as run_tool};
use super::{Folders, Polling, Running, macula, run, text, until_done};

/// The checks that find something, by the command as it is.
fn found(mut command: Command) -> Vec<(String, String)> {
    let output = command.output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|error| {
        panic!("{error}: {}{}", text(&output.stdout), text(&output.stderr))
    });
    let findings = report["findings"].as_array().unwrap().iter();
    let is_wrong =
        report["findings"].as_array().unwrap().iter().any(|finding| finding["is_error"] == true);
    assert_eq!(output.status.code(), Some(i32::from(is_wrong)), "{report}");
    // The limits of this machine do not matter for the test.
    let is_slow = |found: &str| {
        found.starts_with("writing and syncing a page takes") || found.contains("lacks CPU time")
    };
    let own = findings.filter(|finding| {
        finding["check"] != "UDP buffers" && !finding["found"].as_str().is_some_and(is_slow)
    });
    let name = |finding: &Value, name: &str| finding[name].as_str().unwrap().to_owned();
    own.map(|finding| (name(finding, "check"), name(finding, "found"))).collect()
}

fn doctor(folders: &Folders, name: &str, sets: &[&str]) -> Command {
    let mut command =
        macula(&["doctor", "--json", "--within", "1s", "--config", &folders.configuration(name)]);
    command.args(sets.iter().flat_map(|set| ["--set", set]));
    command
}

/// Checks that exactly one check has a finding, and that it contains `words`.
fn finds(command: Command, check: &str, words: &str) {
    let found = found(command);
    let is_found = |(name, what): &(String, String)| name == check && what.contains(words);
    assert!(found.len() == 1 && found.iter().all(is_found), "{check} ({words}): {found:?}");
}

#[needs(slow_tier)]
#[test]
fn doctor_finds_faults_of_the_mesh() {
    let folders = Folders::new("doctor-mesh");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    assert_eq!(found(doctor(&folders, "a", &[])), []);
    // No process listens on a port that was just free.
    let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    finds(doctor(&folders, "a", &[&format!("mesh.seeds={free}")]), "mesh", "no seed responds");

    let a = Running::start(&folders, "a", a);
    let seed = format!("mesh.seeds={}", a.address);
    let b = Running::start_with(&folders, "b", b, &[&seed]);
    a.wait_for_log("joined node=");
    assert_eq!(found(doctor(&folders, "a", &[&seed])), []);
    let unknown = ["mesh.seeds=nobody.invalid:7400", "transport.listen=0.0.0.0:0"];
    finds(doctor(&folders, "a", &unknown), "seeds", "nobody.invalid");
    // The running node is queried, so this address is never dialled.
    finds(doctor(&folders, "a", &["mesh.seeds=192.0.2.7:7400"]), "addresses", "this machine only");

    let endpoint = Endpoint::of(&folders, "a");
    let stopped = endpoint.change("POST", "/api/v1/tree/stop/platform/replicator/crdt", &json!({}));
    assert_eq!(stopped.status, 200, "{}", stopped.body);
    finds(doctor(&folders, "a", &[]), "readiness", "platform/replicator/crdt is down");
    a.stop();
    b.stop();
}

#[needs(slow_tier)]
#[test]
fn lost_voter_is_reported_while_majority_responds() {
    let folders = Folders::new("doctor-voters");
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let [a, b, c] = start(&folders, &ids);
    for voter in &ids[1..] {
        until_done(&folders, "a", &["raft", "add-voter", voter]);
    }
    c.signal("KILL");
    drop(c);
    // The leader waits for some seconds before it counts the voter as lost.
    let voters = Polling::DEFAULT.interval_ms(100).until("the lost voter is reported", || {
        let status = run(&folders, "b", &["status", "--json"]);
        let status: Value = serde_json::from_slice(&status.stdout).unwrap_or_default();
        let voters = &status["voters"];
        let is_reported = voters["lost"][0]["silent_s"].is_u64() && voters["responding"] == 2;
        if is_reported { Ok(voters.clone()) } else { Err(status) }
    });
    assert_eq!(voters["required"], 2, "{voters}");
    assert_eq!(voters["lost"][0]["node"], json!(ids[2]), "{voters}");

    let status = run(&folders, "b", &["status"]);
    let shown = text(&status.stdout);
    assert_eq!(status.status.code(), Some(0), "{shown}");
    let verdict = shown.lines().next().unwrap();
    assert!(verdict.starts_with("b is ready, but 1 of 3 voters does not respond"), "{shown}");
    assert!(shown.contains(&format!("`macula raft replace {:.8} NEW_NODE`", ids[2])), "{shown}");
    finds(doctor(&folders, "a", &[]), "voters", "if another voter fails, writes fail too");
    let removed = advised(&shown, "raft remove-voter").run_on(&folders, "b");
    assert!(removed.contains("of 2 voters respond"), "{removed}");
    a.stop();
    b.stop();
}

#[needs(namespaces)]
#[test]
fn doctor_finds_disks_that_are_full_or_cannot_be_written() {
    in_namespaces(|| {
        let folders = Folders::new("doctor-disks");
        folders.init("a", None);
        let (own, small) = (folders.at("a"), folders.at("small"));
        std::fs::create_dir(&small).unwrap();
        run_tool("mount", &["-t", "tmpfs", "-o", "size=16m", "tmpfs", &small]);
        run_tool("cp", &["-r", &format!("{own}/."), &small]);
        finds(doctor(&folders, "small", &[]), "disk", "MB are free");
        run_tool("mount", &["-o", "remount,size=1g", &small]);
        assert_eq!(found(doctor(&folders, "small", &[])), [], "an empty volume of 1 GiB");
        run_tool("umount", &[&small]);
        run_tool("mount", &["--bind", &own, &own]);
        run_tool("mount", &["-o", "remount,bind,ro", &own]);
        finds(doctor(&folders, "a", &[]), "disk sync", "cannot be written");
        run_tool("umount", &[&own]);
    });
}

#[test]
fn doctor_finds_faults_of_files_and_limits() {
    let folders = Folders::new("doctor-files");
    folders.init("a", None);
    let file = |name: &str| folders.path.join("a").join(name);

    std::fs::set_permissions(file("node.key"), std::fs::Permissions::from_mode(0o644)).unwrap();
    finds(doctor(&folders, "a", &[]), "key", "other users can read");
    std::fs::set_permissions(file("node.key"), std::fs::Permissions::from_mode(0o600)).unwrap();

    let certificate = std::fs::read(file("node.pem")).unwrap();
    std::fs::write(file("node.pem"), "no certificate").unwrap();
    finds(doctor(&folders, "a", &[]), "certificates", "node.pem");
    std::fs::write(file("node.pem"), certificate).unwrap();

    let folder = folders.at("short");
    let init =
        macula(&["init", &folder, "--days", "3", "--listen", "127.0.0.1:0"]).output().unwrap();
    assert!(init.status.success(), "{}", text(&init.stderr));
    finds(doctor(&folders, "short", &[]), "certificates", "expires in");

    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -n 200; exec \"$0\" \"$@\""]).arg(env!("CARGO_BIN_EXE_macula"));
    limited.args(doctor(&folders, "a", &[]).get_args());
    finds(limited, "open files", "200");
}

#[test]
fn doctor_names_each_secret_file_that_others_can_read_or_change() {
    let folders = Folders::new("doctor-secrets");
    folders.init("a", None);
    let file = |name: &str| folders.at(&format!("a/{name}"));
    let set_mode = |name: &str, mode| {
        std::fs::set_permissions(file(name), std::fs::Permissions::from_mode(mode)).unwrap();
    };
    let added = ["join.token", "admin.token", "read.token", "tls.key", "postgres.url", "otlp.key"];
    for name in added {
        std::fs::write(file(name), "0123456789abcdef").unwrap();
        set_mode(name, 0o440);
    }
    let sets = [
        format!("tls.join_token_file={}", file("join.token")),
        format!("admin.tokens=[{{ file = '{}' }}]", file("read.token")),
        format!("admin.certificate={}", file("node.pem")),
        format!("admin.key={}", file("tls.key")),
        format!("entities.postgres_url_file={}", file("postgres.url")),
    ];
    let command = || {
        let mut command = doctor(&folders, "a", &sets.each_ref().map(String::as_str));
        command.env("OTEL_EXPORTER_OTLP_CLIENT_KEY", file("otlp.key"));
        command
    };
    // The file of the database has no URL.
    finds(command(), "database", "invalid");
    for name in added.into_iter().chain(["node.key", "realm.key"]) {
        for mode in [0o604, 0o620] {
            set_mode(name, mode);
            let found = found(command());
            let checks: Vec<_> = found.iter().map(|(check, _)| check.as_str()).collect();
            assert_eq!(checks, ["key", "database"], "{found:?}");
            assert!(found[0].1.contains(&format!("{name} (mode {mode:04o})")), "{found:?}");
        }
        set_mode(name, 0o640);
    }
}

#[test]
fn doctor_warns_if_local_users_read_all_data_without_token() {
    let folders = Folders::new("doctor-anonymous");
    folders.init("a", None);
    let open = |listen: &str| doctor(&folders, "a", &["admin.anonymous.reads=all", listen]);
    for listen in ["admin.listen=auto", "admin.listen=127.0.0.1:0"] {
        finds(open(listen), "admin endpoint", "without a token");
    }
    assert_eq!(found(open("admin.listen=none")), []);
    let report: Value =
        serde_json::from_slice(&open("admin.listen=auto").output().unwrap().stdout).unwrap();
    let findings = report["findings"].as_array().unwrap();
    let finding = findings.iter().find(|finding| finding["check"] == "admin endpoint").unwrap();
    assert_eq!(finding["is_error"], false, "{finding}");
    assert!(finding["advice"].as_str().unwrap().contains("admin.anonymous.reads = \"node\""));
}

#[test]
fn config_check_warns_of_a_rule_that_covers_more_than_a_prefix() {
    let folders = Folders::new("check-rules");
    folders.init("a", None);
    let rule =
        r#"access.rules=[{ effect = "deny", names = ["macula.kv.bank/**", "macula.kv.shop.**"] }]"#;
    let checked = super::run_json(&["config", "check", &folders.at("a"), "--json", "--set", rule]);
    let [warning] = &checked["warnings"].as_array().unwrap()[..] else { panic!("{checked}") };
    assert!(warning.as_str().unwrap().contains(r#"write "macula.kv.shop/**""#), "{warning}");
}
