//! The log of a node: JSON, the trace of a call in two processes, and reports of a wrong configuration.

use std::collections::VecDeque;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::{Folders, Running, lines_of, macula, run_json, text, wait_for_line};

/// Logs the spans over calls.
const CALLS: &str = "info,macula_infra::remote=debug";

fn with_json(mut command: Command) -> Command {
    command.env("MACULA_LOG_FORMAT", "json");
    command
}

fn parsed(line: &str) -> Value {
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))
}

#[test]
fn json_log_has_node_path_and_trace_of_call() {
    let folders = Folders::new("log");
    let node = folders.init("a", None);
    folders.init("guest", Some("a"));
    let config = folders.configuration("a");
    let mut command = with_json(macula(&["run", "--config", &config]));
    let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
    let (log, mut early) = (lines_of(process.stderr.take().unwrap()), VecDeque::new());
    let up = parsed(&wait_for_line(&log, "node started", &mut early));
    let address = up["fields"]["listening"].as_str().unwrap().trim_matches(['[', ']']);
    let address = address.parse().unwrap();
    let a = Running { node, address, process, log, early: early.into() };
    assert_eq!((&up["level"], &up["node"]), (&"info".into(), &"a".into()), "{up}");

    let home = folders.at("a");
    for wrong in ["info=debug=", "inof"] {
        let wrong = macula(&["log-level", wrong, "--config", &home]).output().unwrap();
        assert_eq!(wrong.status.code(), Some(2), "{}", text(&wrong.stderr));
    }
    run_json(&["log-level", CALLS, "--config", &home, "--json"]);

    let (config, at) = (folders.configuration("guest"), a.address.to_string());
    let arguments = ["call", &a.node, "node/ping", "7", "--config", &config, "--at", &at];
    let output = with_json(macula(&arguments)).env("MACULA_LOG", CALLS).output().unwrap();
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{stderr}");
    let called = stderr.lines().map(parsed).find(|line| line["message"] == "called");
    let called = called.unwrap_or_else(|| panic!("no span of the call in {stderr}"));
    assert_eq!(called["fields"]["outcome"], "answered", "{called}");
    let trace = called["spans"][0]["trace"].as_str().unwrap();
    assert_eq!(trace.len(), 32, "{called}");

    let answered = parsed(&a.wait_for_log(trace));
    assert_eq!(answered["message"], "answered", "{answered}");
    assert_eq!(answered["path"], "workload/ping", "{answered}");
    a.stop();
}

#[test]
fn nodes_with_same_name_warn_about_each_other() {
    let folders = Folders::new("log-name");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let a = Running::start(&folders, "a", a);
    let seed = format!("mesh.seeds={}", a.address);
    let b = Running::start_with(&folders, "b", b, &[&seed, "node.name=a"]);
    for (node, other) in [(&a, &b), (&b, &a)] {
        let warning = node.wait_for_log("another node has the same name as this node");
        assert!(warning.contains("WARN") && warning.contains(&other.node), "{warning}");
    }
    b.stop();
    a.stop();
}

#[test]
fn failed_start_is_reported_in_one_line_with_its_cause() {
    let folders = Folders::new("log-start");
    folders.init("a", None);
    let config = folders.configuration("a");
    // The folder of the voter is a file.
    let folder = format!("consensus.folder={config}");
    let output = macula(&["run", "--config", &config, "--set", &folder]).output().unwrap();
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(!stderr.contains("ERROR"), "{stderr}");
    let last = stderr.lines().last().unwrap();
    let expected = "macula: the node did not start: platform/consensus/raft: ";
    assert!(last.starts_with(expected) && last.ends_with("(consensus.folder)"), "{stderr}");
}
