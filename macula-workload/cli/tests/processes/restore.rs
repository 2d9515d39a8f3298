//! A voter whose folder is restored from a backup, while the other voters run on.

use serde_json::{Value, json};

use super::{Folders, Running, run, text, until_done};

/// A leader that is paused on a busy machine must not lose its lease.
const LEASE: &str = "consensus.lease=3s";

fn status(folders: &Folders) -> Value {
    serde_json::from_str(&until_done(folders, "a", &["raft", "status", "--json"])).unwrap()
}

#[test]
fn voter_restored_from_backup_follows_again_while_leader_stays() {
    let folders = Folders::new("restore");
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let a = Running::start_with(&folders, "a", ids[0].clone(), &[LEASE]);
    let seed = format!("mesh.seeds={}", a.address);
    let voter = |name, id: &String| {
        Running::start_with(&folders, name, id.clone(), &[&seed, "consensus.role=voter", LEASE])
    };
    let (b, c) = (voter("b", &ids[1]), voter("c", &ids[2]));
    for voter in &ids[1..] {
        until_done(&folders, "a", &["raft", "add-voter", voter]);
    }
    until_done(&folders, "a", &["kv", "put", "before", "1"]);
    let again = || voter("c", &ids[2]);
    c.stop();
    let copy = |from: &str, to: &str| {
        let copied = std::process::Command::new("cp").args(["-a", from, to]).status().unwrap();
        assert!(copied.success());
    };
    copy(&folders.at("c"), &folders.at("backup"));
    let c = again();
    for number in 0..20 {
        until_done(&folders, "c", &["kv", "put", &format!("key/{number}"), "acknowledged"]);
    }
    let before = status(&folders);

    c.signal("KILL");
    drop(c);
    std::fs::remove_dir_all(folders.path.join("c")).unwrap();
    copy(&folders.at("backup"), &folders.at("c"));
    let c = again();
    c.wait_for_log("this voter has all again");
    let after = status(&folders);
    for field in ["leader", "term", "group"] {
        assert_eq!(after[field], before[field], "{after}");
    }
    assert_eq!(after["has_majority"], json!(true), "{after}");

    // Now the restored voter makes a majority with one of the others.
    let other = if before["leader"] == json!(ids[1]) { a } else { b };
    other.signal("KILL");
    until_done(&folders, "c", &["kv", "put", "after", "1"]);
    for key in ["before", "key/0", "key/19", "after"] {
        let read = run(&folders, "c", &["kv", "get", key]);
        assert!(read.status.success(), "{key}: {}", text(&read.stderr));
    }
    assert_eq!(after["members"][0]["version"], env!("CARGO_PKG_VERSION"), "{after}");

    // Each of the two that remain is needed for the quorum.
    for words in [&["raft", "remove-voter", &ids[2]][..], &["drain"]] {
        let refused = run(&folders, "c", words);
        assert_eq!(refused.status.code(), Some(1), "{words:?}");
        assert!(
            text(&refused.stderr).contains("would lose its quorum"),
            "{}",
            text(&refused.stderr)
        );
    }
    until_done(&folders, "c", &["status"]);
    until_done(&folders, "c", &["drain", "--force"]);
    c.stop();

    // No setting makes the node forget its voter.
    for set in ["consensus.folder=none", "node.data_folder=none", "mesh.role=bootstrap"] {
        let refused = run(&folders, "c", &["run", "--set", set]);
        assert!(
            text(&refused.stderr).contains("has the files of a voter"),
            "{}",
            text(&refused.stderr)
        );
    }
}
