//! Nodes of `macula init --serve-only`.

use std::collections::VecDeque;
use std::process::Output;

use serde_json::{Value, json};

use super::{
    Folders, Running, assert_echo, macula, run_json, text, until, until_done, until_failed,
    wait_for_line,
};

/// Folder of a device, and a running voter with the rules that `macula init` has printed.
struct Site {
    voter: Running,
    device: String,
    folders: Folders,
}

impl Site {
    fn new(name: &str, pattern: &str, default: &str) -> Self {
        let folders = Folders::new(name);
        let voter = folders.init("voter", None);
        let created = init_device(&folders, &["--serve-only", pattern, "--json"]);
        assert!(created.status.success(), "{created:?}");

        let summary: Value = serde_json::from_slice(&created.stdout).unwrap();
        let device = summary["node"].as_str().unwrap().to_owned();
        let advice = text(&created.stderr);
        let printed: String = advice.lines().filter(|line| line.contains("effect =")).collect();

        let rules = format!("access.rules=[{printed} {OPERATOR_RULE}]");
        let voter = Running::start_with(&folders, "voter", voter, &[&rules, default]);
        Self { voter, device, folders }
    }

    fn start_device(&self, setting: &str) -> Running {
        let seed = format!("mesh.seeds={}", self.voter.address);
        let device =
            Running::start_with(&self.folders, "device", self.device.clone(), &[&seed, setting]);
        until("the device is ready", || {
            until_done(&self.folders, "device", &["status"]).contains("is ready")
        });
        device
    }
}

const OPERATOR_RULE: &str = r#"{ effect = "allow", roles = ["operator"] }"#;
const ALLOW: &str = "access.default=allow";
const DENY: &str = "access.default=deny";

fn init_device(folders: &Folders, options: &[&str]) -> Output {
    let mut command = macula(&["init", &folders.at("device"), "--join", &folders.at("voter")]);
    command.args(options).output().unwrap()
}

/// Stops a node in order, and asserts that its whole log has no line with one of some words.
fn stop_without(mut node: Running, words: &[&str]) {
    node.signal("TERM");
    let mut log: VecDeque<String> = node.early.take();
    wait_for_line(&node.log, "node stopped", &mut log);

    assert!(node.process.wait().unwrap().success());
    log.retain(|line| words.iter().any(|word| line.contains(word)));
    assert!(log.is_empty(), "{log:#?}");
}

/// Words of log lines about rights and failures. Other warnings depend on the machine.
const COMPLAINTS: [&str; 4] = ["denied", "forbid", "may not", "ERROR"];

#[test]
fn serve_only_node_serves_its_names_quietly() {
    for default in [ALLOW, DENY] {
        let site = Site::new("serve-only", "node.**", default);
        // With the default `deny`, the device needs a rule for its callers.
        let file = site.folders.configuration("device");
        let created = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, created.replace("},\n]", &format!("}},\n{OPERATOR_RULE}]"))).unwrap();
        let device = site.start_device(default);

        // The voter serves the same procedure, and the directory must list the device too.
        until("the directory lists the device", || {
            let providers = ["rpc", "list", "node.ping", "--json"];
            until_done(&site.folders, "voter", &providers).contains(&site.device)
        });
        let caller = site.folders.at("caller");
        run_json(&[
            "init",
            &caller,
            "--join",
            &site.folders.at("voter"),
            "--role",
            "operator",
            "--json",
        ]);
        assert_echo(&site.folders.ping("caller", &device, "1"), &device, &json!(1));

        stop_without(device, &COMPLAINTS);
        stop_without(site.voter, &COMPLAINTS);
    }
}

#[test]
fn serve_only_node_is_quiet_without_right_to_serve_ping() {
    let site = Site::new("serve-only-tool", "tool.acme.**", DENY);
    stop_without(site.start_device(DENY), &COMPLAINTS);
    stop_without(site.voter, &COMPLAINTS);
}

#[test]
fn other_nodes_restrict_serve_only_node_that_drops_its_rules() {
    let site = Site::new("serve-only-edited", "tool.acme.**", ALLOW);
    let device = site.start_device("access.rules=[]");

    until_failed(&site.folders, "device", &["kv", "put", "key", "1"], "denied by rule 2");
    device.stop();
    site.voter.stop();
}

#[test]
fn init_refuses_serve_only_with_invalid_pattern_or_further_rights() {
    let folders = Folders::new("serve-only-invalid");
    folders.init("voter", None);

    for options in
        ["**", "tool", "tool.*.**", "macula.**", "tool.** --voter", "tool.** --role operator"]
    {
        let options: Vec<&str> = ["--serve-only"].into_iter().chain(options.split(' ')).collect();
        assert_eq!(init_device(&folders, &options).status.code(), Some(2), "{options:?}");
    }
}
