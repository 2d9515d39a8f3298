//! Leader that is paused for longer than its lease. After the pause it no longer leads, and has all
//! values that were acknowledged meanwhile.

use std::process::{Child, Stdio};

use serde_json::{Value, json};

use super::consensus::start;
use super::election::ElectionCommand;
use super::{Folders, Polling, macula, run_json, text, until_done};

/// Starts a command that waits for a response.
fn waiting(folders: &Folders, through: &str, words: &[&str]) -> Child {
    let mut command = macula(words);
    command.args(["--config", &folders.configuration(through)]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
fn leader_paused_beyond_lease_loses_leadership_and_serves_no_stale_reads() {
    let folders = Folders::new("pause");
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let nodes = start(&folders, &ids);
    let names = ["a", "b", "c"];
    for voter in &ids[1..] {
        until_done(&folders, "a", &["raft", "add-voter", voter]);
    }
    let config = folders.configuration("c");
    let at = Polling::COMMAND.until("the newest voter knows the leader", || {
        let status = run_json(&["raft", "status", "--json", "--config", &config]);
        ids.iter().position(|id| status["leader"] == json!(id)).ok_or(status)
    });
    let (leader, other) = (names[at], names[(at + 1) % 3]);
    let first = until_done(&folders, leader, &["kv", "put", "x", "1", "--json"]);
    let first: Value = serde_json::from_str(&first).unwrap();
    let revision = first["revision"].to_string();
    let campaign = ["election", "campaign", "job", "--ttl", "1s"];
    let mut held = ElectionCommand::start(&folders, leader, &campaign);
    let token = held.elected();

    nodes[at].signal("STOP");
    let status = waiting(&folders, leader, &["status"]);
    // The paused node gets these requests at the moment it resumes.
    let reads = ["lease", "linearizable"].map(|level| {
        let words = ["kv", "get", "x", "--level", level];
        [(); 4].map(|()| waiting(&folders, leader, &words))
    });
    let late = ["kv", "put", "x", "late", "--expected", &revision];
    let late = waiting(&folders, leader, &late);
    for number in 0..20 {
        until_done(&folders, other, &["kv", "put", &format!("y/{number}"), "acknowledged"]);
    }
    until_done(&folders, other, &["kv", "put", "x", "2"]);
    let mut follows = ElectionCommand::start(&folders, other, &campaign);
    let next = follows.elected();
    assert!(next > token, "{next} after {token}");
    let status = status.wait_with_output().unwrap();
    let error = text(&status.stderr);
    assert!(error.contains("its process hangs or is stopped"), "{error}");
    nodes[at].signal("CONT");

    for read in reads.into_iter().flatten() {
        let output = read.wait_with_output().unwrap();
        // The read may fail because the new leader was not found in time, but never returns the old
        // value.
        assert!(!output.status.success() || text(&output.stdout) == "2", "{output:?}");
    }
    let output = late.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let deposed = held.next();
    assert_eq!((&deposed["event"], &deposed["token"]), (&json!("deposed"), &json!(token)));
    for name in names {
        assert_eq!(until_done(&folders, name, &["kv", "get", "x"]), "2");
        assert_eq!(until_done(&folders, name, &["kv", "get", "y/19"]), "acknowledged");
    }
    let range = ["kv", "range", "y/", "--json", "--config", &folders.configuration(leader)];
    assert_eq!(run_json(&range)["items"].as_array().unwrap().len(), 20);
    // The node is a normal voter again.
    let member = ["raft", "status", "--node", &ids[at], "--json"];
    Polling::COMMAND.until("the resumed voter is in touch", || {
        let member: Value = serde_json::from_str(&until_done(&folders, other, &member)).unwrap();
        if member["in_touch"] == true { Ok(()) } else { Err(member) }
    });
    drop((held, follows));
    nodes.into_iter().for_each(super::Running::stop);
}
