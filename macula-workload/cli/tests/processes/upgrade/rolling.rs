//! A program goes through a rolling deploy from the previous release, a rollback and a second deploy, while callers write.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use macula_workload::Node;
use test_needs::needs;
use tokio::runtime::Runtime;

use super::VOTERS;
use super::program::{self, AuditedLedger};
use crate::{Folders, HANG_TIMEOUT, Polling, Running, this_test, until, until_done};

/// With several ledgers, hosts of both releases own some.
const LEDGERS: usize = 8;

/// Pause between two entries of a ledger, which keeps the jobs from falling behind.
const WRITE_INTERVAL: Duration = Duration::from_millis(400);

/// Callers that append the entries 0, 1, 2 and so on to each ledger.
#[derive(Default)]
struct LedgerLoad {
    acknowledged: [AtomicU64; LEDGERS],
    is_stopped: AtomicBool,
}

impl LedgerLoad {
    async fn write(self: Arc<Self>, node: Node, number: usize) {
        let ledger = node.entity::<AuditedLedger>(&number.to_string());
        let mut pace = tokio::time::interval(WRITE_INTERVAL);
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        while !self.is_stopped.load(Ordering::Relaxed) {
            pace.tick().await;
            let entry = self.acknowledged[number].load(Ordering::Relaxed);
            let index = ledger.append(entry).timeout(Duration::from_mins(1)).await.unwrap();
            assert_eq!(index, entry, "ledger {number} has lost or repeated an entry");
            self.acknowledged[number].store(entry + 1, Ordering::Relaxed);
        }
    }

    fn counts(&self) -> [u64; LEDGERS] {
        self.acknowledged.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    /// Waits until each ledger has got further entries.
    fn until_progress(&self) {
        let before = self.counts();
        until("entries in all ledgers", || {
            self.counts().iter().zip(before).all(|(now, before)| *now >= before + 3)
        });
    }
}

/// Starts the program of the previous release from its file, or else that of this release.
fn start_host(folders: &Folders, voter: &str, old: Option<&str>) -> Running {
    let mut command = old.map_or_else(this_test, Command::new);
    command.env(program::FOLDER, folders.at(voter)).stdout(Stdio::null());
    Running::run(command, String::new())
}

/// Returns the entries of each ledger by their index, as a copy has them that follows the lines of the projection.
fn archived(folders: &Folders) -> [BTreeMap<u64, u64>; LEDGERS] {
    let mut copy: [BTreeMap<_, _>; LEDGERS] = Default::default();
    let text = std::fs::read_to_string(folders.at(program::ARCHIVE)).unwrap_or_default();
    // A node may be in the middle of the last line.
    let whole_lines = text.rsplit_once('\n').unwrap_or_default().0;

    for line in whole_lines.lines() {
        let (number, change) = line.split_once(' ').unwrap();
        let entries = &mut copy[number.parse::<usize>().unwrap()];
        match change.split_once(' ') {
            Some((index, entry)) => {
                entries.insert(index.parse().unwrap(), entry.parse().unwrap());
            }
            None => entries.clear(),
        }
    }
    copy
}

/// Checks that a ledger has exactly the acknowledged entries, and one report of success for each.
fn check_ledger(runtime: &Runtime, node: &Node, number: usize, count: u64) {
    let ledger = node.entity::<AuditedLedger>(&number.to_string());
    let stored = |index| runtime.block_on(async { ledger.entry(index).await }).unwrap();
    assert_eq!(stored(count), None, "ledger {number} has an entry that no caller wrote");

    for entry in 0..count {
        assert_eq!(stored(entry), Some(entry), "ledger {number} has lost an entry");
        let reports = Polling::SLOW.until(&format!("report {entry} of ledger {number}"), || {
            runtime.block_on(async { ledger.reports_of(entry).await }).unwrap().ok_or("none")
        });
        assert_eq!(reports, [Some(entry)], "wrong reports of entry {entry} of ledger {number}");
    }
}

#[needs(slow_tier, MACULA_OLD, MACULA_OLD_PROGRAM)]
#[test]
fn collections_projection_and_running_jobs_outlast_a_deploy_and_its_rollback() {
    if std::env::var_os(program::FOLDER).is_some() {
        return program::main();
    }
    let old_command = std::env::var("MACULA_OLD").unwrap();
    let old_program = std::env::var("MACULA_OLD_PROGRAM").unwrap();
    let old = Some(old_program.as_str());

    let folders = Folders::lasting("rolling", HANG_TIMEOUT * 2);
    let join = ["--join", &folders.at("a"), "--voter"];
    for (name, flags) in [("a", &[][..]), ("b", &join), ("c", &join), ("client", &join[..2])] {
        let init =
            Command::new(&old_command).args(["init", &folders.at(name)]).args(flags).output();
        assert!(init.unwrap().status.success());
    }
    let until_ready = || {
        for voter in VOTERS {
            until_done(&folders, voter, &["status"]);
        }
    };
    let mut hosts = VOTERS.map(|voter| Some(start_host(&folders, voter, old)));
    until_ready();

    let runtime = Runtime::new().unwrap();
    let node = runtime.block_on(Node::open(folders.at("client"))).unwrap();
    let load = Arc::<LedgerLoad>::default();
    let callers: [_; LEDGERS] =
        std::array::from_fn(|number| runtime.spawn(Arc::clone(&load).write(node.clone(), number)));
    load.until_progress();

    for release in [None, old, None] {
        for (host, voter) in hosts.iter_mut().zip(VOTERS) {
            host.take().unwrap().stop();
            *host = Some(start_host(&folders, voter, release));
            until_ready();
            load.until_progress();
        }
    }
    load.is_stopped.store(true, Ordering::Relaxed);
    for caller in callers {
        runtime.block_on(caller).unwrap();
    }

    for (number, count) in load.counts().into_iter().enumerate() {
        check_ledger(&runtime, &node, number, count);
    }
    let written = load.counts().map(|count| (0..count).map(|entry| (entry, entry)).collect());
    let describe = || format!("{:?}", archived(&folders));
    Polling::SLOW.until_true("a complete archive", || archived(&folders) == written, describe);
}
