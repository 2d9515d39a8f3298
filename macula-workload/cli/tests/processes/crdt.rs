//! Replicated data types by command. All nodes get the changes of one, invalid commands and
//! refusals are distinguished, and durable buckets survive a killed process.

use std::process::Stdio;

use serde_json::{Value, json};
use test_needs::needs;

use super::child::KillOnDrop;
use super::endpoint::Endpoint;
use super::{Folders, Polling, Running, macula, run, run_json, text, until_done, until_failed};

const HOLD: &str = "crdt.hold=lobby,disk";
const DURABLE: &str = "crdt.durable=disk";

/// Runs a command until its output is as expected.
fn until_printed(folders: &Folders, through: &str, words: &[&str], expected: &str) {
    Polling::COMMAND.until(&format!("{words:?} prints {expected:?}"), || {
        let printed = until_done(folders, through, words);
        if printed == expected { Ok(()) } else { Err(printed) }
    });
}

/// Runs a command that has to end with a code, and returns its stderr.
fn fails(folders: &Folders, words: &[&str], code: i32) -> String {
    let output = run(folders, "a", words);
    assert_eq!(output.status.code(), Some(code), "{words:?}: {}", text(&output.stderr));
    assert!(output.stdout.is_empty() || code == 1, "{words:?}: {}", text(&output.stdout));
    text(&output.stderr)
}

fn start(folders: &Folders, a: String, b: String) -> [Running; 2] {
    let a = Running::start_with(folders, "a", a, &[HOLD, DURABLE]);
    let seed = format!("mesh.seeds={}", a.address);
    let b = Running::start_with(folders, "b", b, &[HOLD, &seed]);
    Polling::COMMAND.until("both buckets have reached the other node", || {
        let held = run_json(&["crdt", "keys", "--json", "--config", &folders.configuration("b")]);
        let rows = held.get("buckets").and_then(Value::as_array).unwrap();
        let is_connected =
            rows.len() == 2 && rows.iter().all(|row| row.get("in_touch") == Some(&json!(1)));
        if is_connected { Ok(()) } else { Err(held) }
    });
    [a, b]
}

fn until_held(folders: &Folders, expected: &[&str]) {
    Polling::COMMAND.until(&format!("the node holds {expected:?}"), || {
        let held = run_json(&["crdt", "keys", "--json", "--config", &folders.configuration("a")]);
        let rows = held.get("buckets").and_then(Value::as_array).unwrap().iter();
        if rows.map(|row| &row["bucket"]).eq(expected) { Ok(()) } else { Err(held) }
    });
}

/// Checks the errors of invalid and of impossible commands, while there are two nodes.
fn check_refusals(folders: &Folders, other: &str) {
    // Wrong calls.
    for words in [
        &["crdt", "inc", "score"][..],
        &["crdt", "get", "lobby/score", "--level", "most"],
        &["crdt", "get", "lobby/score", "--level", "0"],
        &["crdt", "inc", "lobby/x", "-1", "--type", "g-counter"],
        &["crdt", "add", "lobby/x", "1", "--type", "pn-counter"],
        &["crdt", "set", "lobby/x", "{", "--parse"],
        &["crdt", "set", "lobby/x", "perhaps", "--type", "dw-flag"],
        &["crdt", "add", "lobby/x", "ada", "--within", "2m"],
        &["crdt", "inc", "lobby/score", "2.5"],
        &["crdt", "get", "score"],
        &["crdt", "keys", &"n".repeat(300)],
        &["crdt", "inc", &format!("wrong/{}", "n".repeat(600))],
    ] {
        let stderr = fails(folders, words, 2);
        assert!(stderr.len() < 700, "{stderr}");
    }
    // Valid commands for keys and elements that do not exist.
    assert!(fails(folders, &["crdt", "get", "lobby/x"], 1).contains("there is no key"));
    assert!(fails(folders, &["crdt", "inc", "lobby/players"], 1).contains("has type or-set"));
    fails(folders, &["crdt", "remove", "lobby/x"], 1);
    fails(folders, &["crdt", "remove", "lobby/players", "ada"], 1);
    // No node holds a bucket with a mistyped name.
    fails(folders, &["crdt", "get", "loby/score"], 1);
    fails(folders, &["crdt", "remove", "loby/score"], 1);
    fails(folders, &["crdt", "inc", "loby/score", "-1", "--type", "g-counter"], 2);
    until_done(folders, "a", &["crdt", "keys", "loby"]);
    assert!(fails(folders, &["crdt", "retire", "loby", other], 1).contains("does not hold"));
    let mut mistyped = macula(&["crdt", "watch", "loby", "--config", &folders.configuration("a")]);
    let mistyped = KillOnDrop(mistyped.spawn().unwrap());
    until_held(folders, &["disk", "lobby", "loby"]);
    drop(mistyped);
    until_held(folders, &["disk", "lobby"]);
    let many = ["crdt", "inc", "lobby/score", "--level", "3", "--within", "100ms"];
    // On a busy machine, the other member can miss that time.
    let late = until_failed(folders, "a", &many, "2 of 2 members were reached");
    assert_eq!(late.status.code(), Some(1));
    let late = until_failed(folders, "a", &[&many[..], &["--json"]].concat(), r#""reached":2"#);
    let late: Value = serde_json::from_slice(&late.stdout).unwrap();
    assert_eq!(late, json!({ "reached": 2, "members": 2, "wanted": 3 }));
}

#[needs(slow_tier)]
#[test]
fn crdt_updates_of_one_node_reach_all_nodes() {
    let folders = Folders::new("crdt");
    let ids = [folders.init("a", None), folders.init("b", Some("a"))];
    let [a, b] = ids.clone();
    let nodes = start(&folders, a, b);

    until_done(&folders, "a", &["crdt", "inc", "lobby/score", "5", "--level", "all"]);
    until_done(&folders, "b", &["crdt", "inc", "lobby/score", "-2", "--level", "2"]);
    until_printed(&folders, "a", &["crdt", "get", "lobby/score"], "3");
    until_done(&folders, "a", &["crdt", "add", "lobby/players", "ada"]);
    until_done(&folders, "a", &["crdt", "add", "lobby/players", "7", "--parse"]);
    until_printed(&folders, "b", &["crdt", "get", "lobby/players"], "7\nada");
    until_done(&folders, "b", &["crdt", "remove", "lobby/players", "ada", "--level", "all"]);
    until_printed(&folders, "a", &["crdt", "get", "lobby/players", "--level", "all"], "7");
    until_done(&folders, "a", &["crdt", "set", "lobby/open", "true", "--type", "ew-flag"]);
    until_printed(&folders, "b", &["crdt", "get", "lobby/open"], "true");
    until_done(&folders, "b", &["crdt", "set", "lobby/topic", "cheese"]);
    let config = folders.configuration("b");
    let got = run_json(&["crdt", "get", "lobby/topic", "--json", "--config", &config]);
    let found = json!([{ "type": "lww-register", "value": "cheese" }]);
    assert_eq!(got, json!({ "key": "lobby/topic", "found": found }));
    let keys =
        run_json(&["crdt", "keys", "lobby", "--prefix", "lobby/s", "--json", "--config", &config]);
    assert_eq!(keys, json!({ "keys": [{ "key": "lobby/score", "type": "pn-counter" }] }));

    // The other node reports changes from the start of the watch.
    let mut watch = macula(&["crdt", "watch", "lobby", "--prefix", "lobby/s", "--count", "1"]);
    watch.args(["--json", "--config", &config]).stdout(Stdio::piped());
    let mut watch = watch.spawn().unwrap();
    while watch.try_wait().unwrap().is_none() {
        until_done(&folders, "a", &["crdt", "inc", "lobby/score"]);
    }
    let received = watch.wait_with_output().unwrap();
    let received: Value = serde_json::from_slice(&received.stdout).unwrap();
    assert_eq!(received.get("key"), Some(&json!("lobby/score")));
    assert_eq!(received.get("local"), Some(&json!(false)));
    assert!(received.get("value").and_then(Value::as_i64) > Some(3), "{received}");

    check_refusals(&folders, &ids[1]);

    // A node releases a bucket, and its data stays. The last holder has no other node to hand the
    // data to.
    fails(&folders, &["crdt", "release", "nothing"], 1);
    fails(&folders, &["crdt", "retire", "lobby", "nobody"], 2);
    let alive = fails(&folders, &["crdt", "retire", "lobby", &ids[1]], 1);
    assert!(alive.contains("the member is alive"), "{alive}");
    until_done(&folders, "b", &["crdt", "release", "lobby"]);
    until_printed(&folders, "a", &["crdt", "get", "lobby/players"], "7");
    let alone = fails(&folders, &["crdt", "release", "lobby"], 1);
    assert!(alone.contains("no other node has its data"), "{alone}");
    until_printed(&folders, "b", &["crdt", "get", "lobby/topic"], "cheese");
    drop(nodes);
}

#[needs(slow_tier)]
#[test]
fn durable_crdt_bucket_survives_kill_of_node() {
    let folders = Folders::new("crdt-disk");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let [first, other] = start(&folders, a.clone(), b);
    for number in 0..10 {
        until_done(&folders, "a", &["crdt", "add", "disk/kept", &number.to_string()]);
    }
    until_done(&folders, "a", &["crdt", "inc", "disk/sum", "41"]);
    other.stop();
    first.signal("KILL");
    drop(first);
    // No other node has the data.
    let _again = Running::start_with(&folders, "a", a, &[HOLD, DURABLE]);
    let expected = (0..10).map(|number| number.to_string()).collect::<Vec<_>>().join("\n");
    assert_eq!(until_done(&folders, "a", &["crdt", "get", "disk/kept"]), expected);
    until_done(&folders, "a", &["crdt", "inc", "disk/sum"]);
    assert_eq!(until_done(&folders, "a", &["crdt", "get", "disk/sum"]), "42");
}

#[test]
fn typed_values_are_put_back_unchanged_and_missed_level_is_an_http_error() {
    let folders = Folders::new("crdt-typed");
    let node = Running::start(&folders, "a", folders.init("a", None));
    let done = |words: &[&str]| until_done(&folders, "a", words);
    let value = r#"{"big":{"$int128":"18446744073709551616"},"key":{"$bytes":"01ff"},"lines":{"$map":[[1,"a\nb"]]}}"#;
    done(&["kv", "put", "order", value, "--typed"]);
    assert_eq!(done(&["kv", "get", "order", "--typed"]), value);
    assert!(done(&["kv", "range", "order", "--typed"]).ends_with(value));
    done(&["crdt", "add", "shop/orders", value, "--parse"]);
    assert_eq!(done(&["crdt", "get", "shop/orders"]), value);
    done(&["crdt", "remove", "shop/orders", value, "--parse"]);
    for sent in [value, "7", "55"] {
        done(&["pub", "room.7", sent, "--typed", "--retain"]);
        let received = done(&["sub", "room.7", "--typed", "--retained", "--count", "1"]);
        assert_eq!(received, format!("room.7 {sent}"));
    }
    // The text is no value of another number.
    done(&["pub", "room.7", "7", "--retain"]);
    let received = done(&["sub", "room.7", "--retained", "--count", "1", "--json"]);
    assert_eq!(serde_json::from_str::<Value>(&received).unwrap()["value"], "7 ");

    let (endpoint, path) = (Endpoint::of(&folders, "a"), "/api/v1/crdt/shop/sum");
    let count = json!({ "deed": { "do": "count", "by": 1 }, "level": "2", "within_ms": 50 });
    let missed = endpoint.change("POST", path, &count);
    assert_eq!((missed.status, &missed.json()["wanted"]), (503, &json!(2)));
    assert!(missed.json()["error"].as_str().unwrap().contains("do not repeat"));
    let large = r#"{"deed": {"do": "set", "value": 18446744073709551617}}"#;
    let refused = endpoint.change("POST", "/api/v1/crdt/shop/large", &large);
    assert!(refused.status == 400 && refused.body.contains("64 bits"), "{}", refused.body);
    node.stop();
}

#[needs(slow_tier)]
#[test]
fn stopped_node_hands_bucket_over_and_counts_members_after_restart() {
    let folders = Folders::new("crdt-stop");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let first = Running::start(&folders, "a", a.clone());
    let other = Running::start_with(&folders, "b", b, &[&format!("mesh.seeds={}", first.address)]);
    first.wait_for_log(&format!("joined node={}", other.node));
    until_done(&folders, "a", &["crdt", "inc", "lobby/score", "5"]);
    first.stop();
    assert_eq!(until_done(&folders, "b", &["crdt", "get", "lobby/score", "--level", "all"]), "5");
    other.signal("KILL");
    drop(other);
    let _again = Running::start(&folders, "a", a);
    let write = ["crdt", "inc", "lobby/score", "--level", "majority", "--within", "500ms"];
    until_failed(&folders, "a", &write, "1 of 2 members were reached");
}
