//! Commands that print streams: gaps, notices, and the position after a restart of the node.

use serde_json::{Value, json};

use super::scripted::{END, ScriptedNode, no_quorum, ok, stream, wrong};

#[test]
fn events_follow_prints_selected_events_and_continues_after_restart() {
    let report = json!({ "path": "a", "sequence": 4, "what": { "report": {} } });
    let letters = |path, id| json!({ "path": path, "event_id": id, "what": { "dead_letters": { "count": 3 } } });
    let script = [
        ok(json!({ "events": [report] })),
        stream([json!({}), report, letters("a/child", "6"), letters("b", "7")]),
        stream([
            json!({ "event_id": "7" }),
            json!({ "kind": "missed", "restarted": true }),
            json!({ "kind": "missed", "events": 2 }),
        ]),
    ];
    let node = ScriptedNode::new(script.clone());
    let (out, err) = node.run("events a --follow", 2);
    let events: Vec<&str> = out.lines().map(|line| line.split_once(' ').unwrap().1).collect();
    let restarted = "the node has restarted, and events may have been missed";
    assert_eq!(events, ["a/child 3 messages were not handled", restarted, "2 events were missed"]);
    assert!(err.contains("runs again; the command continues after its last event"), "{err}");
    assert_eq!(node.requested("after"), json!([null, 4, 7, 7]));

    let (out, _) = ScriptedNode::new(script).run("events a --follow --json", 2);
    let path = |line| serde_json::from_str::<Value>(line).unwrap()["path"].clone();
    assert_eq!(out.lines().map(path).collect::<Value>(), json!(["a", "a", "a/child", null, null]));
}

#[test]
fn kv_watch_waits_for_quorum_and_reports_it_once() {
    let events = stream([json!({}), json!({ "revision": 5, "key": "a", "deleted": true })]);
    let node = ScriptedNode::new([no_quorum(), no_quorum(), events]);
    let (out, err) = node.run("kv watch a --count 1", 0);
    assert_eq!(out, "5 delete a\n");
    assert_eq!(
        err,
        "macula: no quorum; waiting for a voter that accepts the watch (Ctrl-C to stop)\n"
    );
    assert_eq!(node.run("kv watch a", 2).1, format!("macula: {END}\n"));
}

#[test]
fn crdt_watch_warns_of_missed_changes_after_restart() {
    let node = ScriptedNode::new([ok(json!({})), [ok(json!({})), wrong(END)].concat()]);
    let (_, err) = node.run("crdt watch game", 2);
    assert!(err.contains("may be missed: `macula crdt get KEY`"), "{err}");
}

#[test]
fn election_observe_reports_ignored_position_and_replaced_cluster() {
    let replaced = json!({ "used_cluster": "old", "found_cluster": "new" });
    let node = ScriptedNode::new([stream([json!({}), replaced, json!({ "revision": 9 })])]);
    let (out, err) = node.run("election observe job --after 3 --count 1", 0);
    let replaced = "cluster new has replaced cluster old: other leaders may have been missed";
    assert_eq!(out, format!("{replaced}\n9 no leader\n"));
    assert_eq!(err, "macula: changes made meanwhile may be missed\n");
}

#[test]
fn election_observe_continues_after_last_event_at_restart() {
    let node = ScriptedNode::new([
        stream([json!({}), json!({ "revision": 5, "event_id": "5" })]),
        stream([json!({ "event_id": "5" }), json!({ "revision": 9 })]),
    ]);
    let (out, err) = node.run("election observe job --count 2", 0);
    assert_eq!(out, "5 no leader\n9 no leader\n");
    assert!(err.ends_with("runs again; the command continues after its last event\n"), "{err}");
    assert_eq!(node.requested("last_event_id"), json!([null, "5"]));
}

#[test]
fn election_campaign_reports_why_candidate_is_blocked() {
    let blocked = json!({ "notice": "blocked", "why": "no lease" });
    let elected = json!({ "event": "elected", "token": 7 });
    let node = ScriptedNode::new([stream([json!({}), blocked, elected])]);
    let (out, err) = node.run("election campaign job --count 1", 0);
    assert_eq!(out, "elected 7\n");
    assert_eq!(err, "macula: the candidate cannot be elected, and tries again: no lease\n");
}

#[test]
fn sub_counts_neither_gaps_nor_undecodable_messages() {
    let node = ScriptedNode::new([stream([
        json!({}),
        json!({ "topic": "a", "missed": 0 }),
        json!({ "topic": "a", "missed": 3 }),
        json!({ "topic": "a", "missed": 3, "covers_other_topics": true }),
        json!({ "topic": "a", "value": "text" }),
        json!({ "topic": "a", "value_hex": "c3" }),
    ])]);
    let (out, err) = node.run("sub a --typed --count 1", 0);
    let gaps =
        "a may have missed messages\na missed 3\na and other topics may have missed messages";
    assert_eq!(out, format!("{gaps}\na true\n"));
    assert_eq!(err, "macula: a message of a is not MessagePack\n");
}

#[test]
fn sub_suppresses_replay_of_last_4096_messages_only() {
    let message = |number| json!({ "topic": "a", "value": format!("m{number}"), "replayed": true });
    let messages = (0..=4_096).chain([1, 0]).map(message);
    let node = ScriptedNode::new([stream(std::iter::once(json!({})).chain(messages))]);
    assert_eq!(node.run("sub a --count 4098", 0).0.lines().next_back(), Some("a m0"));
}
