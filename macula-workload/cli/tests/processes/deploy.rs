//! Deploys of a program under load, in place and by new identities. No call fails, and no job or increment is lost.
//!
//! `MACULA_DEPLOY_ROUNDS` sets the number of rounds.

mod journal;
mod program;
mod versions;

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use test_needs::needs;

use super::{Folders, HANG_TIMEOUT, Polling, Running, macula, run_json, text, this_test};
use journal::{Record, Switch};
use versions::{A, B, Version};

/// Time limit for a state of the deployment.
const TIMEOUT: Duration = Duration::from_mins(2);

/// The way in which a node of the next version takes the place of one that runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replacement {
    InPlace,
    /// A new identity starts after the old node has stopped.
    StopFirst,
    /// A new identity starts before the old node stops.
    StartFirst,
}

/// Running process of the program.
struct Instance {
    /// Name of its folder.
    name: String,
    process: Running,
    /// Number of the process among all that were started.
    number: u32,
}

struct Deployment {
    folders: Folders,
    /// The oldest is the first.
    instances: Vec<Instance>,
    started: u32,
}

impl Deployment {
    fn new(rounds: u32) -> Self {
        let folders = Folders::lasting("deploy", HANG_TIMEOUT * 2 * rounds);
        folders.init("realm", None);
        let mut deployment = Self { folders, instances: Vec::new(), started: 0 };
        for _ in 0..3 {
            deployment.start::<A>(None);
        }
        deployment.instances.iter().for_each(|instance| deployment.until_working(instance));
        deployment
    }

    /// Starts a process in a folder, or with a new identity.
    fn start<V: Version>(&mut self, folder: Option<String>) {
        self.started += 1;
        let name = folder.unwrap_or_else(|| format!("node{}", self.started));
        self.folders.init_voter(&name);
        let seeds: Vec<_> =
            self.instances.iter().map(|it| it.process.address.to_string()).collect();
        let mut command = this_test();
        command.stdout(Stdio::null());
        command.env(program::FOLDER, self.folders.at(&name)).env(program::VERSION, V::NAME);
        command.env(program::NUMBER, self.started.to_string());
        command.env("MACULA_CONSENSUS__EXPECTED_VOTERS", "3").env("MACULA_ADMIN__LISTEN", "none");
        command.env("MACULA_MESH__SEEDS", format!("{seeds:?}")).env("MACULA_LOG", "info");
        command.env_remove("MACULA_DEPLOY_ROUNDS");
        let process = Running::run(command, String::new());
        self.instances.push(Instance { name, process, number: self.started });
    }

    /// Replaces the three nodes, one after the other. The deploy waits only until each new node is ready and works.
    fn deploy<V: Version>(&mut self, how: Replacement) {
        for left in (0..3).rev() {
            if V::NAME == A::NAME && left == 0 {
                // Version A cannot handle the new variant, so its use has to end before the last node of B stops.
                self.set(Switch::NewVariant, false);
            }
            if how == Replacement::StartFirst {
                self.start::<V>(None);
                self.until_working(self.instances.last().unwrap());
            }
            let Instance { name, process, .. } = self.instances.remove(0);
            process.stop();
            if how != Replacement::StartFirst {
                self.start::<V>((how == Replacement::InPlace).then_some(name));
                self.until_working(self.instances.last().unwrap());
            }
            if V::NAME == B::NAME && left == 2 {
                self.set(Switch::NewVariant, true);
            }
        }
    }

    /// Sets a switch of all programs. After it is off, waits until the work that it has allowed is done.
    fn set(&self, switch: Switch, is_on: bool) {
        switch.set(&self.folders.path, is_on);
        if is_on {
            return;
        }
        self.instances.iter().for_each(|instance| self.until_working(instance));
        let published = Record::jobs(&self.records(), Record::Published);
        self.until("all jobs are handled", |records| {
            published.is_subset(&Record::jobs(records, Record::Handled))
        });
    }

    /// Waits until a process has completed further cycles of its load.
    fn until_working(&self, instance: &Instance) {
        let cycles = |records: &[Record]| {
            records.iter().filter(|record| **record == Record::Cycle(instance.number)).count()
        };
        let before = cycles(&self.records());
        self.until(&format!("{} works", instance.name), |records| cycles(records) >= before + 3);
    }

    fn until(&self, state: &str, is_reached: impl Fn(&[Record]) -> bool) {
        let holds = || {
            let records = self.records();
            let failure = records.iter().find(|record| matches!(record, Record::Failed(_)));
            assert!(failure.is_none(), "{failure:?}\n{}", self.logs());
            is_reached(&records)
        };
        Polling::new(TIMEOUT).interval_ms(100).until_true(state, holds, || self.logs());
    }

    fn records(&self) -> Vec<Record> {
        journal::read(&self.folders.path)
    }

    fn logs(&self) -> String {
        let lines = self.instances.iter().flat_map(|instance| instance.process.log.try_iter());
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Pauses the load, and compares the state of the nodes with the journal.
    fn check(&self) {
        self.set(Switch::Load, false);
        let records = self.records();
        let increments = records.iter().filter(|record| **record == Record::Incremented).count();
        for instance in &self.instances {
            let config = self.folders.configuration(&instance.name);
            let get = ["crdt", "get", program::COUNTER, "--level", "all", "--config", &config];
            let counter = macula(&get).output().unwrap();
            assert_eq!(text(&counter.stdout).trim(), increments.to_string(), "{counter:?}");
        }
        let config = self.folders.configuration(&self.instances[0].name);
        self.until("the cluster has three voters", |_records| {
            let status = run_json(&["raft", "status", "--json", "--config", &config]);
            status["members"].as_array().unwrap().len() == 3
        });
        let tokens = records.iter().filter_map(|record| match record {
            Record::Led(token) => Some(*token),
            _ => None,
        });
        let tokens: Vec<u64> = tokens.collect();
        assert!(tokens.is_sorted(), "an earlier leader has written after a later one: {tokens:?}");
        let before = records.len();
        self.until("the elected task runs", |records| {
            records[before..].iter().any(|record| matches!(record, Record::Led(_)))
        });
        self.set(Switch::Load, true);
    }
}

#[needs(slow_tier)]
#[test]
fn deploys_lose_no_call_job_or_increment() {
    match std::env::var(program::VERSION).as_deref() {
        Ok(A::NAME) => return program::run::<A>(),
        Ok(_) => return program::run::<B>(),
        Err(_unset) => {}
    }
    let rounds = std::env::var("MACULA_DEPLOY_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    let mut deployment = Deployment::new(rounds);
    deployment.set(Switch::Load, true);
    for round in 0..rounds {
        let mut by_new_identities = [Replacement::StartFirst, Replacement::StopFirst];
        by_new_identities.rotate_left(usize::from(round % 2 == 1));
        for [forth, back] in [[Replacement::InPlace; 2], by_new_identities] {
            deployment.deploy::<B>(forth);
            deployment.check();
            deployment.deploy::<A>(back);
            deployment.check();
        }
    }
    let records = deployment.records();
    assert!(records.contains(&Record::NewVariant), "no request had the variant of version B");
    let leaders = records.iter().filter(|record| matches!(record, Record::Led(_)));
    assert!(leaders.collect::<BTreeSet<_>>().len() > 4, "the elected task has not moved");
    deployment.instances.drain(..).for_each(|instance| instance.process.stop());
}
