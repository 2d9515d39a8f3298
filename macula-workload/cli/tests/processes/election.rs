//! Elections by command. Each node sees the leader, a leader resigns on request, and another one
//! follows when its node is killed.

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use serde_json::{Value, json};
use test_needs::needs;

use super::consensus::start;
use super::{Folders, macula, run_json, text, until_done};

/// Command with continuous output, which is killed with its test.
pub(super) struct ElectionCommand {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl ElectionCommand {
    pub(super) fn start(folders: &Folders, through: &str, words: &[&str]) -> Self {
        let mut command = macula(words);
        command.args(["--json", "--config", &folders.configuration(through)]);
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, lines }
    }

    pub(super) fn next(&mut self) -> Value {
        serde_json::from_str(&self.lines.next().unwrap().unwrap()).unwrap()
    }

    /// The token of an election that this one has won.
    pub(super) fn elected(&mut self) -> u64 {
        let event = self.next();
        assert_eq!(event.get("event").and_then(Value::as_str), Some("elected"), "{event}");
        event.get("token").and_then(Value::as_u64).unwrap()
    }
}

impl Drop for ElectionCommand {
    fn drop(&mut self) {
        // The process may have ended already.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

#[needs(slow_tier)]
#[test]
fn election_leader_is_observed_resigns_on_request_and_is_replaced() {
    let folders = Folders::new("election");
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let nodes = start(&folders, &ids);
    let [a, b, c] = &ids;
    for voter in [b, c] {
        until_done(&folders, "a", &["raft", "add-voter", voter]);
    }
    let list = ["election", "list", "--json", "--config", &folders.configuration("a")];
    assert_eq!(run_json(&list), json!({ "elections": [], "has_more": false }));
    let missing = ["election", "resign", "job", "--config", &folders.configuration("a")];
    let output = macula(&missing).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stdout));
    assert!(text(&output.stderr).contains("has no leader"), "{}", text(&output.stderr));

    let mut seen = ElectionCommand::start(&folders, "a", &["election", "observe", "job"]);
    assert_eq!(seen.next()["leader"], json!(null));
    let campaign = ["election", "campaign", "job", "--ttl", "5s"];
    let mut at_b = ElectionCommand::start(&folders, "b", &campaign);
    let first = at_b.elected();
    let mut at_c = ElectionCommand::start(&folders, "c", &campaign);
    let listed = run_json(&list);
    let row = json!({
        "election": "job", "node": b, "node_name": "b", "token": first, "asked_to_resign": false
    });
    assert_eq!(listed["elections"], json!([row]), "{listed}");

    // The request comes from a node without a candidate, and waits for the result.
    let resign = ["election", "resign", "job", "--wait", "50s", "--json"];
    let resigned = until_done(&folders, "a", &resign);
    let resigned: Value = serde_json::from_str(&resigned).unwrap();
    assert_eq!(resigned, json!({ "token": first, "resigned": true }));
    assert_eq!(at_b.next(), json!({ "event": "deposed", "token": first, "why": "asked" }));
    let second = at_c.elected();
    assert!(second > first, "{second} after {first}");

    // The leader's node is killed. The other candidate may run again, since its pause is over.
    let [_, _, lost] = &nodes;
    lost.signal("KILL");
    let third = at_b.elected();
    assert!(third > second, "{third} after {second}");
    let mut led = Vec::new();
    while led.last() != Some(&(json!(b), third)) {
        let event = seen.next();
        assert_eq!(event["gap"], false, "{event}");
        let leader = &event["leader"];
        let is_asked = leader["asked_to_resign"] == json!(true);
        if !leader.is_null() && !is_asked {
            led.push((leader["node"].clone(), leader["token"].as_u64().unwrap()));
        }
    }
    assert_eq!(led, [(json!(b), first), (json!(c), second), (json!(b), third)]);

    // The candidacy ends with the command that requested it.
    drop(at_b);
    while !seen.next()["leader"].is_null() {}
    let wrong = ["election", "observe", "", "--config", &folders.configuration("a")];
    let output = macula(&wrong).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{}", text(&output.stdout));
    assert!(
        text(&output.stderr).contains("is not a valid election name"),
        "{}",
        text(&output.stderr)
    );
    drop((at_c, seen));
    let [a_runs, b_runs, lost] = nodes;
    assert_eq!(a_runs.node, *a);
    drop(lost);
    b_runs.stop();
    a_runs.stop();
}

#[test]
fn node_resigns_leadership_of_campaign_command_on_graceful_stop() {
    let folders = Folders::new("election-stop");
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let [a, b, c] = start(&folders, &ids);
    let campaign = ["election", "campaign", "job", "--ttl", "1m"];
    let mut at_b = ElectionCommand::start(&folders, "b", &campaign);
    let first = at_b.elected();
    let mut at_c = ElectionCommand::start(&folders, "c", &campaign);
    let began = TokioClock.now();
    b.stop();
    assert_eq!(at_b.next(), json!({ "event": "deposed", "token": first, "why": "resigned" }));
    let second = at_c.elected();
    let took = TokioClock.now() - began;
    assert!(second > first && took < Duration::from_secs(30), "nobody led for {took:?}");
    drop(at_c);
    c.stop();
    a.stop();
}
