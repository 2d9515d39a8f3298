//! Values in the replicated store survive when all processes are killed.
//!
//! `MACULA_POWER_ROUNDS=50 cargo test -p macula --test processes consensus -- --include-ignored` kills all
//! voters that many times.

mod backup;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use serde_json::{Value, json};
use test_needs::needs;

use super::{Folders, HANG_TIMEOUT, Running, run, run_json, text, until_done};

/// Default number of times that all voters are killed.
const ROUNDS: u32 = 3;

/// Number of values that are acknowledged before each kill. More writes are under way then.
const WRITES: usize = 20;

/// Number of concurrent writers.
const WRITERS: usize = 6;

/// Maximum wait for an acknowledged write.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts the nodes, of which the first is known to the others.
pub(super) fn start(folders: &Folders, ids: &[String; 3]) -> [Running; 3] {
    start_with(folders, ids, &[])
}

/// Starts the nodes, the second and third one with some settings.
pub(super) fn start_with(folders: &Folders, ids: &[String; 3], sets: &[&str]) -> [Running; 3] {
    let [a, b, c] = ids.clone();
    let a = Running::start(folders, "a", a);
    let seed = format!("mesh.seeds={}", a.address);
    let sets = [&[seed.as_str(), "consensus.role=voter"], sets].concat();
    let voter = |name, id| Running::start_with(folders, name, id, &sets);
    let (b, c) = (voter("b", b), voter("c", c));
    [a, b, c]
}

/// A key and what it has.
type Pair = (String, String);

/// Writes one value after the other until `stops` is set, and reports each acknowledged one.
fn write(
    folders: &Folders,
    named: &str,
    through: &str,
    stops: &AtomicBool,
    sender: &SyncSender<Pair>,
) {
    for number in 0.. {
        if stops.load(Ordering::Relaxed) {
            return;
        }
        let (key, value) = (format!("{named}/{number}"), format!("value {number}"));
        let is_done = run(folders, through, &["kv", "put", &key, &value]).status.success();
        if is_done && sender.send((key, value)).is_err() {
            return;
        }
    }
}

/// Returns all keys and values, read page by page.
fn all_of(folders: &Folders, through: &str) -> BTreeMap<String, String> {
    let (mut all, mut from) = (BTreeMap::new(), String::new());
    loop {
        let page = until_done(folders, through, &["kv", "range", "--from", &from, "--json"]);
        let page: Value = serde_json::from_str(&page).unwrap();
        for item in page.get("items").and_then(Value::as_array).unwrap() {
            let text = |name: &str| item.get(name).and_then(Value::as_str).unwrap().to_owned();
            from = text("key");
            all.insert(text("key"), text("value"));
        }
        if page.get("has_more") == Some(&json!(false)) {
            return all;
        }
    }
}

/// Kills all nodes while many clients write. Returns the acknowledged values.
fn kill_in_mid_load(folders: &Folders, nodes: &[Running], round: u32) -> Vec<Pair> {
    let stops = AtomicBool::new(false);
    let (sender, acknowledged) = sync_channel(WRITERS);
    std::thread::scope(|scope| {
        for (writer, through) in (0..WRITERS).zip(["a", "b", "c"].into_iter().cycle()) {
            let (sender, stops) = (sender.clone(), &stops);
            let named = format!("{round}/{writer}");
            scope.spawn(move || write(folders, &named, through, stops, &sender));
        }
        drop(sender);
        let pairs = (0..WRITES).map(|_| acknowledged.recv_timeout(TIMEOUT));
        let pairs: Result<Vec<Pair>, _> = pairs.collect();
        nodes.iter().for_each(|node| node.signal("KILL"));
        stops.store(true, Ordering::Relaxed);
        // Values that were acknowledged and not yet received.
        let rest: Vec<Pair> = acknowledged.iter().collect();
        let pairs = pairs.expect("nothing is acknowledged");
        pairs.into_iter().chain(rest).collect()
    })
}

#[needs(slow_tier)]
#[test]
fn acknowledged_writes_survive_kill_of_all_voters() {
    let rounds = std::env::var("MACULA_POWER_ROUNDS").ok().and_then(|text| text.parse().ok());
    let rounds: u32 = rounds.unwrap_or(ROUNDS);
    let folders = Folders::lasting("agreement", HANG_TIMEOUT * rounds);
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let mut nodes = start(&folders, &ids);
    let [_, b, c] = &ids;
    for voter in [b, c] {
        until_done(&folders, "a", &["raft", "add-voter", voter]);
    }
    let status = run_json(&["raft", "status", "--json", "--config", &folders.configuration("c")]);
    let voters = status["members"].as_array().unwrap();
    assert_eq!(voters.len(), 3, "{status}");
    assert!(voters.iter().all(|member| member["role"] == json!("voter")), "{status}");
    let mut acknowledged = Vec::new();
    for round in 0..rounds {
        acknowledged.extend(kill_in_mid_load(&folders, &nodes, round));
        drop(nodes);
        nodes = start(&folders, &ids);
        let there = all_of(&folders, "c");
        for (key, value) in &acknowledged {
            assert_eq!(there.get(key), Some(value), "{key}");
        }
    }
    assert!(acknowledged.len() >= WRITES, "{} were acknowledged", acknowledged.len());
    for node in nodes {
        node.stop();
    }
}

#[needs(slow_tier)]
#[test]
fn forbidden_raft_changes_are_refused_and_audited_while_reads_and_writes_work() {
    let folders = Folders::new("changes");
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let [a, b, c] = ids.clone();
    // Neither b nor the leader's own node may; c is in no rule.
    let rule = format!(
        r#"access.rules=[{{ effect = "deny", actions = ["call"], names = ["macula.raft.change"], nodes = ["{b}", "{a}"] }}]"#
    );
    let first = Running::start_with(&folders, "a", a, &[&rule, "admin.audit_folder=auto"]);
    let seed = format!("mesh.seeds={}", first.address);
    let voter =
        |name, id| Running::start_with(&folders, name, id, &[&seed, "consensus.role=voter"]);
    let (second, third) = (voter("b", b.clone()), voter("c", c.clone()));
    until_done(&folders, "b", &["kv", "put", "a", "1"]);
    let refused = |through: &str, words: &[&str]| {
        let output = run(&folders, through, words);
        assert_eq!(output.status.code(), Some(1), "{words:?}: {}", text(&output.stdout));
        assert!(text(&output.stderr).contains("denied by rule 1"), "{}", text(&output.stderr));
    };
    let id = first.node.clone();
    for words in [
        ["raft", "add-voter", &b, ""],
        ["raft", "add-learner", &b, ""],
        ["raft", "remove-voter", &id, ""],
        ["raft", "transfer", &id, ""],
        ["raft", "replace", &id, &b],
        ["raft", "snapshot", "--node", &id],
    ] {
        let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
        refused("b", &words);
    }
    let audit = run_json(&["audit", "--config", &folders.configuration("a"), "--json"]);
    let is_it = |entry: &&Value| {
        let name = entry["name"].as_str().unwrap();
        entry["node"] == json!(b)
            && entry["action"] == "call"
            && name.contains("macula/raft/change")
    };
    let entries = audit["refused"].as_array().unwrap();
    assert_eq!(entries.iter().filter(is_it).count(), 6, "{audit}");
    refused("a", &["raft", "add-voter", &b]);
    until_done(&folders, "c", &["raft", "add-voter", &c]);
    // The voter knows the node that has changed the cluster, and that node knows its operator.
    let changes = |name| {
        let audit = run_json(&["audit", "--config", &folders.configuration(name), "--json"]);
        audit["changes"].as_array().unwrap().clone()
    };
    let is_change =
        |entry: &Value| entry["action"] == "raft_add_voter" && entry["allowed"] == json!(true);
    let found = changes("a").into_iter().find(is_change).unwrap();
    assert_eq!((&found["node"], &found["name"]), (&json!(c), &json!(c)));
    let found = changes("c").into_iter().find(is_change).unwrap();
    assert!(found["operator"].as_str().unwrap().starts_with("uid "), "{found}");
    let file = std::fs::read_to_string(folders.path.join("a/audit/changes.jsonl")).unwrap();
    assert!(file.lines().any(|line| is_change(&serde_json::from_str(line).unwrap())), "{file}");
    assert_eq!(until_done(&folders, "b", &["kv", "get", "a"]), "1");
    [first, second, third].into_iter().for_each(Running::stop);
}

#[test]
fn voter_without_role_to_join_does_not_allow_its_removal_at_its_stop() {
    let folders = Folders::new("no-return");
    let [a, b] = [folders.init("a", None), folders.init("b", Some("a"))];
    let (folder, join) = (folders.at("c"), folders.at("a"));
    let c = run_json(&["init", &folder, "--json", "--listen", "127.0.0.1:0", "--join", &join]);
    let ids = [a, b, c["node"].as_str().unwrap().to_owned()];
    let [first, second, third] = start_with(&folders, &ids, &["consensus.join=true"]);
    for id in &ids[1..] {
        until_done(&folders, "a", &["raft", "add-voter", id]);
    }
    until_done(&folders, "c", &["kv", "put", "macula-not", "1"]);
    third.stop();
    let keys = until_done(&folders, "a", &["kv", "range", "macula"]);
    assert!(keys.contains("macula-not") && !keys.contains("departed/"), "{keys}");
    [first, second].into_iter().for_each(Running::stop);
}

#[needs(slow_tier)]
#[test]
fn raft_status_shows_silent_voters_and_missing_majority() {
    let folders = Folders::new("silent");
    let [a, b] = [folders.init("a", None), folders.init("b", Some("a"))];
    let c = folders.init("c", Some("a"));
    let first = Running::start(&folders, "a", a);
    let seed = format!("mesh.seeds={}", first.address);
    let second = Running::start_with(&folders, "b", b.clone(), &[&seed, "consensus.role=voter"]);
    // A node outside the cluster reports that. A node without a Raft member cannot become a voter.
    second.wait_for_log("joined node=");
    let outside = run(&folders, "a", &["raft", "status", "--node", &b]);
    assert_eq!(outside.status.code(), Some(1), "{}", text(&outside.stderr));
    let outside = text(&outside.stdout);
    assert!(outside.contains("in no cluster yet") && !outside.contains("MAJORITY"), "{outside}");
    let client = Running::start_with(&folders, "c", c.clone(), &[&seed]);
    client.wait_for_log(&format!("joined node={}", first.node));
    let refused = run(&folders, "a", &["raft", "add-voter", &c]);
    let reason = "the node has no voter: set `role = \"voter\"`";
    assert!(text(&refused.stderr).contains(reason), "{}", text(&refused.stderr));
    client.stop();
    until_done(&folders, "a", &["raft", "add-voter", &b]);
    let status =
        || run_json(&["raft", "status", "--json", "--config", &folders.configuration("a")]);
    let answers = |status: &Value, node: &str| {
        let members = status["members"].as_array().unwrap();
        let member = members.iter().find(|member| member["node"] == json!(node)).unwrap();
        member["answers"].as_bool().unwrap()
    };
    let whole = status();
    assert_eq!((&whole["silent_voters"], &whole["has_majority"]), (&json!(0), &json!(true)));
    assert!(answers(&whole, &b), "{whole}");
    // A voter cannot become a learner.
    let wrong = run(&folders, "a", &["raft", "add-learner", &b]);
    assert_eq!(wrong.status.code(), Some(1));
    assert!(text(&wrong.stderr).contains("is a voter: to make"), "{}", text(&wrong.stderr));

    second.signal("KILL");
    drop(second);
    let put = run(&folders, "a", &["kv", "put", "x", "1", "--within", "2s"]);
    assert_eq!(put.status.code(), Some(1));
    let reason = "there is no majority: 1 of 2 voters respond, and 2 are needed";
    assert!(text(&put.stderr).contains(reason), "{}", text(&put.stderr));
    let broken = run(&folders, "a", &["raft", "status", "--json"]);
    assert_eq!(broken.status.code(), Some(1), "{}", text(&broken.stderr));
    let broken: Value = serde_json::from_slice(&broken.stdout).unwrap();
    assert_eq!((&broken["silent_voters"], &broken["has_majority"]), (&json!(1), &json!(false)));
    assert!(!answers(&broken, &b) && answers(&broken, &first.node), "{broken}");
    let shown = run(&folders, "a", &["raft", "status"]);
    assert!(text(&shown.stdout).contains("THERE IS NO MAJORITY"), "{}", text(&shown.stdout));
    first.wait_for_log("there is no majority: 1 of 2 voters respond");
    let second = Running::start_with(&folders, "b", b, &[&seed, "consensus.role=voter"]);
    first.wait_for_log("a majority of the voters responds again");
    second.stop();
    first.stop();
}

#[needs(slow_tier)]
#[test]
fn node_becomes_voter_by_own_request_right_after_start() {
    let folders = Folders::new("joins");
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let nodes = start(&folders, &ids);
    // Neither node knows a voter yet, and one request each is enough.
    for (name, id) in [("b", &ids[1]), ("c", &ids[2])] {
        let output = run(&folders, name, &["raft", "add-voter", id]);
        assert!(output.status.success(), "{}", text(&output.stderr));
    }
    let status = run_json(&["raft", "status", "--json", "--config", &folders.configuration("a")]);
    assert_eq!(status["members"].as_array().unwrap().len(), 3, "{status}");
    nodes.into_iter().rev().for_each(Running::stop);
}
