//! Nodes that find each other and the records of the DHT, also after the loss of their seed.

use std::path::Path;

use serde_json::json;
use test_needs::needs;

use super::{Folders, Running, macula, run_json, text};

#[needs(slow_tier)]
#[test]
fn dht_record_is_found_after_seed_node_was_killed() {
    let folders = Folders::new("three");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let c = folders.init("c", Some("a"));
    let a = Running::start(&folders, "a", a);
    let seed = format!("mesh.seeds={}", a.address);
    let b = Running::start_with(&folders, "b", b, &[&seed]);
    let c = Running::start_with(&folders, "c", c, &[&seed]);
    let (b_joins, c_joins) = (format!("joined node={}", b.node), format!("joined node={}", c.node));
    b.wait_for_log(&c_joins);
    c.wait_for_log(&b_joins);
    let config = |name: &str| folders.configuration(name);
    let peers = run_json(&["peers", "--config", &config("b"), "--json"]);
    assert_eq!(peers["peers"].as_array().unwrap().len(), 2, "{peers}");
    assert_eq!(peers["peers"][1]["version"], env!("CARGO_PKG_VERSION"), "{peers}");
    let put =
        ["dht", "put", "greeting", "hello", "--quorum", "all", "--config", &config("b"), "--json"];
    let stored = run_json(&put);
    assert_eq!((&stored["reached"], &stored["sequence"]), (&json!(true), &json!(1)), "{stored}");

    // The node that both others know is killed.
    a.signal("KILL");
    c.wait_for_log(&format!("departed node={}", a.node));
    let got = run_json(&["dht", "get", "greeting", "--config", &config("c"), "--json"]);
    assert_eq!((&got["value"], &got["agreed"]), (&json!("hello"), &json!(2)), "{got}");
    let late = ["dht", "put", "greeting", "bye", "--expected", "0", "--config", &config("c")];
    let late = macula(&late).output().unwrap();
    assert_eq!(late.status.code(), Some(1));
    assert!(text(&late.stderr).contains("sequence number 1"), "{}", text(&late.stderr));
    let missing = macula(&["dht", "get", "nothing", "--config", &config("c")]).output().unwrap();
    assert_eq!(missing.status.code(), Some(1));
    let wrong = |how: [&str; 4], reason: &str| {
        let [command, name, flag, value] = how;
        let mut words = vec!["dht", command, name];
        if command == "put" {
            words.push("value");
        }
        let at_c = config("c");
        words.extend([flag, value, "--config", at_c.as_str()]);
        let output = macula(&words).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{words:?}");
        assert!(text(&output.stderr).contains(reason), "{}", text(&output.stderr));
    };
    wrong(["put", "name", "--quorum", "nonsense"], "invalid quorum");
    wrong(["get", "name", "--space", "nowhere"], "unknown key space");
    wrong(["providers", &"n".repeat(513), "--space", "any"], "must be at most 512");
    wrong(["put", "name", "--ttl", "365d"], "must be at most 2days");
    let table = run_json(&["dht", "table", "--config", &config("c"), "--json"]);
    assert!(table["records"].as_u64().unwrap() >= 1, "{table}");
    b.stop();
    c.stop();
    let gone = macula(&["peers", "--config", &config("b")]).output().unwrap();
    assert_eq!(gone.status.code(), Some(1));
    assert!(text(&gone.stderr).contains("start the node"), "{}", text(&gone.stderr));
}

#[test]
fn node_rejoins_mesh_without_seeds_after_restart() {
    let folders = Folders::new("table");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let a = Running::start(&folders, "a", a);
    let (joined, id) = (format!("joined node={}", a.node), b.clone());
    let seed = format!("mesh.seeds={}", a.address);
    let b = Running::start_with(&folders, "b", b, &[&seed]);
    b.wait_for_log(&joined);
    b.stop();
    // The node now has another port, so the other node cannot be the one that finds it.
    let b = Running::start(&folders, "b", id);
    b.wait_for_log(&joined);
    b.stop();
    assert!(Path::new(&folders.at("b/table.json")).exists());
    a.stop();
}
