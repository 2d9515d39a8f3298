//! Hosts of an earlier release share a kind with hosts whose state has a log, through a deploy and a rollback.

use std::process::Command;

use macula_workload::entity::{Entities, Entity, EntityContext, EntityLog, Request};
use macula_workload::{Node, Result};
use serde::{Deserialize, Serialize};
use test_needs::needs;
use tokio::runtime::Runtime;

use super::VOTERS;
use crate::{Folders, Running, run, text, until_done};

/// Next version of the counter that the command hosts for its benchmark.
#[derive(Default, Serialize, Deserialize)]
struct LoggedCounter {
    writes: u64,
    #[serde(default)]
    log: EntityLog<u64>,
}

impl Entity for LoggedCounter {
    const KIND: &str = "hot";
}

#[derive(Serialize, Deserialize)]
enum LoggedWork {
    Write,
}

impl Request<LoggedCounter> for LoggedWork {
    type Reply = u64;

    fn name() -> &'static str {
        "Work"
    }

    async fn handle(
        self,
        counter: &mut LoggedCounter,
        _: &mut EntityContext<LoggedCounter>,
    ) -> Result<u64> {
        counter.writes += 1;
        counter.log.push(counter.writes);
        Ok(counter.writes)
    }
}

enum DeployedHost {
    Old(Running),
    /// The runtime stands for the process: its end frees the ports.
    New(Node, Runtime),
}

/// Voters that are also hosts, and a client of this release.
struct MixedHosts {
    hosts: [Option<DeployedHost>; 3],
    folders: Folders,
    old: String,
    writes: u64,
}

impl MixedHosts {
    fn stop(&mut self, index: usize) {
        match self.hosts[index].take() {
            Some(DeployedHost::Old(process)) => process.stop(),
            Some(DeployedHost::New(node, runtime)) => {
                drop(runtime.block_on(node.shutdown()).unwrap());
            }
            None => {}
        }
    }

    fn start_old(&mut self, index: usize) {
        self.stop(index);
        let mut command = Command::new(&self.old);
        command.args(["run", "--host-bench-entities", "--config", &self.folders.at(VOTERS[index])]);
        self.hosts[index] = Some(DeployedHost::Old(Running::run(command, String::new())));
    }

    fn start_new(&mut self, index: usize) {
        self.stop(index);
        let runtime = Runtime::new().unwrap();
        let node = runtime.block_on(Node::open(self.folders.at(VOTERS[index]))).unwrap();
        let counters = Entities::<LoggedCounter>::new().on::<LoggedWork>();
        runtime.block_on(node.spawn_entities(counters)).unwrap();
        self.hosts[index] = Some(DeployedHost::New(node, runtime));
    }

    fn write(&self, id: &str) -> std::process::Output {
        let call = ["entity", "call", "hot", id, "Work", "\"Write\"", "--within", "50s"];
        run(&self.folders, "client", &call)
    }

    /// Writes to each counter, once all hosts are ready.
    fn write_all(&mut self) {
        for voter in VOTERS {
            until_done(&self.folders, voter, &["status"]);
        }
        self.writes += 1;
        for id in ids() {
            let reply = self.write(&id);
            assert_eq!(
                text(&reply.stdout).trim(),
                self.writes.to_string(),
                "{}",
                text(&reply.stderr)
            );
        }
    }

    /// Returns the log of each counter: its entries, or with `--references` its stored form.
    fn logs(&self, flags: &[&str]) -> Vec<serde_json::Value> {
        let export = |id: String| {
            let words = [&["entity", "export", "hot", &id], flags].concat();
            let state = until_done(&self.folders, "client", &words);
            serde_json::from_str::<serde_json::Value>(&state).unwrap()["log"].take()
        };
        ids().map(export).collect()
    }
}

fn ids() -> impl Iterator<Item = String> {
    (0..12).map(|id| id.to_string())
}

#[needs(MACULA_OLD)]
#[test]
fn deploy_can_be_rolled_back_until_the_last_old_host_has_left() {
    let old = std::env::var("MACULA_OLD").expect("MACULA_OLD is not set");
    let folders = Folders::new("collections-old-hosts");
    let join = ["--join", &folders.at("a"), "--voter"];
    for (name, flags) in [("a", &[][..]), ("b", &join), ("c", &join), ("client", &join[..2])] {
        let init = Command::new(&old).args(["init", &folders.at(name)]).args(flags).output();
        assert!(init.unwrap().status.success());
    }
    let mut cluster = MixedHosts { hosts: [None, None, None], folders, old, writes: 0 };
    (0..3).for_each(|index| cluster.start_old(index));
    let client = Running::start_with(&cluster.folders, "client", String::new(), &[]);
    cluster.write_all();

    // Beside an old host, entries stay in the state. That host keeps them as an unknown field.
    for index in 0..2 {
        cluster.start_new(index);
        cluster.write_all();
    }
    let logs = cluster.logs(&["--references"]);
    assert!(logs.iter().any(|log| log.is_array()) && !logs.iter().any(|log| log.is_string()));
    for (index, voter) in VOTERS.iter().enumerate().take(2) {
        cluster.start_old(index);
        until_done(&cluster.folders, voter, &["status"]);
    }
    cluster.write_all();
    assert_eq!(cluster.logs(&[]), logs);

    for index in 0..3 {
        cluster.start_new(index);
        cluster.write_all();
    }
    cluster.write_all();
    assert!(cluster.logs(&["--references"]).iter().all(|log| log.is_string()));
    let logs = cluster.logs(&[]);
    until_done(&cluster.folders, "a", &["raft", "purge"]);

    // Now old hosts refuse the entities, and keep them. As voters, they still open the files.
    (0..3).for_each(|index| cluster.start_old(index));
    let refusal = text(&cluster.write("0").stderr);
    assert!(refusal.contains("cannot be decoded, and is kept"), "{refusal}");
    assert_eq!(cluster.logs(&[]), logs);

    (0..3).for_each(|index| cluster.start_new(index));
    cluster.write_all();
    client.stop();
    (0..3).for_each(|index| cluster.stop(index));
}
