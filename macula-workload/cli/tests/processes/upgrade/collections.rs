//! Hosts of the previous release share a kind with hosts whose state has a log, through a deploy and a rollback.

use std::process::Command;

use macula_workload::entity::{Entities, Entity, EntityContext, EntityLog, Request};
use macula_workload::job::{Job, Queue};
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

/// Job of a queue that the new hosts own, and that has no handler.
#[derive(Serialize, Deserialize)]
struct ParkedJob(u64);

impl Job for ParkedJob {
    const QUEUE: &str = "parked";
    type Output = ();
}

enum DeployedHost {
    Old(Running),
    /// The runtime stands for the process: its end frees the ports.
    New(Node, Runtime),
}

/// Voters that are also hosts, and a client of this release.
pub(super) struct MixedHosts {
    hosts: [Option<DeployedHost>; 3],
    client: Option<Running>,
    pub(super) folders: Folders,
    old: String,
    writes: u64,
}

impl MixedHosts {
    /// Starts hosts with the command of an old release, and waits until they are ready.
    pub(super) fn start(name: &str, old: String) -> Self {
        let folders = Folders::new(name);
        let mut cluster = Self { hosts: [None, None, None], client: None, folders, old, writes: 0 };
        let first = cluster.folders.at("a");
        cluster.init("a", &[]);
        for voter in ["b", "c"] {
            cluster.init(voter, &["--join", &first, "--voter"]);
        }
        cluster.init("client", &["--join", &first]);

        (0..3).for_each(|index| cluster.start_old(index));
        cluster.client = Some(Running::start_with(&cluster.folders, "client", String::new(), &[]));
        cluster.until_ready();
        cluster
    }

    fn init(&self, name: &str, flags: &[&str]) {
        let mut init = Command::new(&self.old);
        init.args(["init", &self.folders.at(name)]).args(flags);
        assert!(init.output().unwrap().status.success());
    }

    fn run_old(&self, name: &str, flags: &[&str]) -> Running {
        let mut command = Command::new(&self.old);
        command
            .args(["run", "--host-bench-entities", "--config", &self.folders.at(name)])
            .args(flags);
        Running::run(command, String::new())
    }

    /// Starts a further old host of entities and queues, which is no voter.
    pub(super) fn add_old_host(&self, name: &str) -> Running {
        self.init(name, &["--join", &self.folders.at("a")]);
        self.run_old(name, &["--host-bench-jobs"])
    }

    pub(super) fn stop_all(mut self) {
        self.client.take().unwrap().stop();
        (0..3).for_each(|index| self.stop(index));
    }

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
        self.hosts[index] = Some(DeployedHost::Old(self.run_old(VOTERS[index], &[])));
    }

    pub(super) fn start_new(&mut self, index: usize) {
        self.stop(index);
        let runtime = Runtime::new().unwrap();
        let node = runtime.block_on(Node::open(self.folders.at(VOTERS[index]))).unwrap();
        let counters = Entities::<LoggedCounter>::new().on::<LoggedWork>();
        runtime.block_on(node.spawn_entities(counters)).unwrap();
        runtime.block_on(node.spawn_queue(Queue::<ParkedJob>::new())).unwrap();
        self.hosts[index] = Some(DeployedHost::New(node, runtime));
    }

    pub(super) fn until_ready(&self) {
        for voter in VOTERS {
            until_done(&self.folders, voter, &["status"]);
        }
    }

    pub(super) fn write(&self, through: &str, id: &str, timeout: &str) -> std::process::Output {
        let call = ["entity", "call", "hot", id, "Work", "\"Write\"", "--within", timeout];
        run(&self.folders, through, &call)
    }

    /// Writes to each counter, and checks that it has all earlier writes.
    pub(super) fn write_all(&mut self, through: &str) {
        self.writes += 1;
        for id in ids() {
            let reply = self.write(through, &id, "50s");
            assert_eq!(
                text(&reply.stdout).trim(),
                self.writes.to_string(),
                "{}",
                text(&reply.stderr)
            );
        }
    }

    /// Returns the log of each counter: its entries, or with `--references` its stored form.
    pub(super) fn logs(&self, flags: &[&str]) -> Vec<serde_json::Value> {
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
fn logs_outlast_a_deploy_a_rollback_and_another_deploy() {
    let old = std::env::var("MACULA_OLD").expect("MACULA_OLD is not set");
    let mut cluster = MixedHosts::start("collections-old-hosts", old);
    cluster.write_all("client");

    // Callers of both releases reach owners of both.
    for index in 0..3 {
        cluster.start_new(index);
        cluster.until_ready();
        cluster.write_all("c");
    }
    assert!(cluster.logs(&["--references"]).iter().all(|log| log.is_string()));

    // The old program keeps the log as an unknown field.
    for index in 0..3 {
        cluster.start_old(index);
        cluster.until_ready();
    }
    let mut logs = cluster.logs(&[]);
    assert!(logs.iter().all(|log| log.as_array().unwrap().ends_with(&[cluster.writes.into()])));
    cluster.write_all("client");
    assert_eq!(cluster.logs(&[]), logs);

    for index in 0..3 {
        cluster.start_new(index);
        cluster.until_ready();
    }
    cluster.write_all("client");
    for log in &mut logs {
        log.as_array_mut().unwrap().push(cluster.writes.into());
    }
    assert_eq!(cluster.logs(&[]), logs);
    cluster.stop_all();
}
