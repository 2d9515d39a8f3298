//! Rolling upgrade of the voters, and the features that begin with it.
//!
//! `MACULA_OLD=FILE cargo test -p macula --test processes upgrade` needs the command of the previous release. The tests with
//! `MACULA_OLDER` need that of release 0.3.0.

mod collections;
mod enrolment;
mod jobs;
mod outdated;
mod program;
mod rolling;

use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde_json::{Value, json};
use test_needs::needs;

use super::{Folders, Polling, Running, macula, run, run_json, text, until, until_done};

const VOTERS: [&str; 3] = ["a", "b", "c"];

/// Settings by which a voter that was down needs a snapshot.
const SHORT_LOG: [&str; 2] = ["consensus.snapshot_entries=10", "consensus.kept_entries=0"];

fn ask(folders: &Folders, through: &str, words: &[&str]) -> Value {
    serde_json::from_slice(&run(folders, through, &[words, &["--json"]].concat()).stdout)
        .unwrap_or_default()
}

/// Waits until a node shows these states of its last features.
fn until_features(folders: &Folders, through: &str, expected: &[&str]) {
    Polling::SLOW.until(&format!("{expected:?} at {through}"), || {
        let features = &ask(folders, through, &["status"])["features"];
        let states: Vec<_> = features
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|feature| feature["state"].as_str())
            .collect();
        if states.ends_with(expected) { Ok(()) } else { Err(features.to_string()) }
    });
}

#[test]
fn status_shows_feature_that_a_voter_holds_back() {
    let folders = Folders::new("features");
    let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
    let a = Running::start_with(&folders, "a", a, &["node.held_features=kv-batches"]);
    let b = Running::start_with(&folders, "b", b, &[&format!("mesh.seeds={}", a.address)]);
    until_done(&folders, "b", &["kv", "put", "key", "1"]);
    until_features(&folders, "a", &["held", "active", "active", "active", "active"]);
    until_features(&folders, "b", &["waiting", "active", "active", "active", "active"]);
    let shown = until_done(&folders, "b", &["status"]);
    assert!(shown.contains("kv-batches (waits for a), kv-forwarding"), "{shown}");
    let config = folders.configuration("a");
    let unknown =
        macula(&["run", "--check", "--config", &config, "--set", "node.held_features=batches"])
            .output()
            .unwrap();
    assert!(text(&unknown.stderr).contains("kv-batches"), "{}", text(&unknown.stderr));
    [b, a].into_iter().for_each(Running::stop);
}

/// Voters of both releases, and a client of this one.
struct MixedCluster<'a> {
    folders: &'a Folders,
    old: String,
    ids: [String; 3],
    voters: [Option<Running>; 3],
    /// True if new voters hold back the feature that changes their files.
    keeps_way_back: bool,
    /// Number of acknowledged writes.
    written: &'a AtomicU64,
}

impl MixedCluster<'_> {
    fn start(&mut self, number: usize, is_old: bool) {
        let mut command = if is_old { Command::new(&self.old) } else { macula(&[]) };
        command.args(["run", "--config", &self.folders.configuration(VOTERS[number])]);
        let others: Vec<_> =
            self.voters.iter().flatten().map(|voter| voter.address.to_string()).collect();
        let seeds = format!("mesh.seeds={}", json!(others));
        let sets = [&seeds, "consensus.role=voter", "admin.listen=none"];
        command.args(sets.iter().chain(&SHORT_LOG).flat_map(|set| ["--set", set]));
        if self.keeps_way_back && !is_old {
            command.args(["--set", "node.held_features=kv-shared-entries"]);
        }
        self.voters[number] = Some(Running::run(command, self.ids[number].clone()));
    }

    /// Waits for more writes than a log keeps.
    fn await_writes(&self) {
        let wanted = self.written.load(Ordering::Relaxed) + 40;
        until("writes", || self.written.load(Ordering::Relaxed) >= wanted);
    }

    /// Kills a voter, and starts it once it needs a snapshot. Waits until it has caught up.
    fn replace(&mut self, number: usize, is_old: bool) {
        self.voters[number] = None;
        self.await_writes();
        let applied = |id: &str| {
            ask(self.folders, "client", &["raft", "status", "--node", id])["applied"].as_u64()
        };
        let wanted = applied(&self.ids[(number + 1) % 3]).unwrap();
        let id = self.ids[number].clone();
        self.start(number, is_old);
        let status = ["raft", "status", "--node", &id];
        until("catch-up", || {
            ask(self.folders, "client", &status)["applied"].as_u64() >= Some(wanted)
        });
    }

    fn transfer(&self, number: usize) {
        until_done(self.folders, "client", &["raft", "transfer", &self.ids[number]]);
        self.await_writes();
    }

    /// `large_commits` is the state of that feature beside an old voter.
    fn upgrade(&mut self, large_commits: &str) {
        // An old leader sends a snapshot to a new voter, and a new leader to an old one.
        self.transfer(0);
        self.replace(2, false);
        self.transfer(2);
        self.replace(1, true);
        // The new leader fails, and only old voters remain.
        self.replace(2, false);
        until_features(self.folders, "client", &["waiting", large_commits]);
        self.replace(1, false);
        // The old leader fails, and only new voters remain.
        self.transfer(0);
        self.replace(0, false);
        until_features(
            self.folders,
            "client",
            &["active", "active", "active", "waiting", "active"],
        );
        // One voter is rolled back.
        self.replace(1, true);
        self.transfer(1);
        self.keeps_way_back = false;
        (0..3).for_each(|number| self.replace(number, false));
        until_features(self.folders, "client", &["active"; 5]);
        until("a shared entry", || {
            let status = ask(self.folders, "client", &["raft", "status"]);
            status["revision"].as_u64() > status["applied"].as_u64().map(|applied| applied + 10)
        });
        // A voter catches up by a snapshot in the new format, and leads.
        self.replace(0, false);
        self.transfer(0);
    }
}

/// Sets a flag when it is dropped, also by a failed assertion.
pub(crate) struct SetOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[needs(MACULA_OLD)]
#[test]
fn voters_are_upgraded_one_after_the_other_under_load() {
    let old = std::env::var("MACULA_OLD").expect("MACULA_OLD is not set");
    upgrade_voters_under_load("upgrade", old, "active");
}

#[needs(MACULA_OLDER)]
#[test]
fn voters_skip_a_release_under_load() {
    let older = std::env::var("MACULA_OLDER").expect("MACULA_OLDER is not set");
    upgrade_voters_under_load("upgrade-older", older, "waiting");
}

fn upgrade_voters_under_load(name: &str, old: String, large_commits: &str) {
    let (folders, written, is_over) =
        (Folders::new(name), AtomicU64::new(0), AtomicBool::new(false));
    let ids = VOTERS.map(|name| {
        let (folder, first) = (folders.at(name), folders.at("a"));
        let mut init = Command::new(&old);
        init.args(["init", &folder, "--listen", "127.0.0.1:0", "--role", "operator"]);
        assert!(
            init.args(["--join", &first].iter().filter(|_| name != "a"))
                .output()
                .unwrap()
                .status
                .success()
        );
        run_json(&["identity", "show", "--dir", &folder, "--json"])["node"]
            .as_str()
            .unwrap()
            .to_owned()
    });
    let mut cluster = MixedCluster {
        folders: &folders,
        old,
        ids,
        voters: [None, None, None],
        keeps_way_back: true,
        written: &written,
    };
    (0..3).for_each(|number| cluster.start(number, true));
    let seeds: Vec<_> =
        cluster.voters.iter().flatten().map(|voter| voter.address.to_string()).collect();
    let (id, seeds) = (folders.init("client", Some("a")), format!("mesh.seeds={}", json!(seeds)));
    let _client = Running::start_with(&folders, "client", id, &[&seeds]);
    for id in &cluster.ids[1..] {
        until_done(&folders, "client", &["raft", "add-voter", id]);
    }
    let write = |writer: usize| {
        let keys = (0..).map(|number| format!("key/{writer}/{number}"));
        let keys = keys.take_while(|_| !is_over.load(Ordering::Relaxed)).inspect(|key| {
            let output = run(&folders, "client", &["kv", "put", key, "1"]);
            assert!(output.status.success(), "{key}: {}", text(&output.stderr));
            written.fetch_add(1, Ordering::Relaxed);
        });
        keys.collect::<Vec<_>>()
    };
    let keys = std::thread::scope(|scope| {
        let (end, writers) = (
            SetOnDrop(&is_over),
            [0, 1, 2, 3, 4, 5].map(|writer| scope.spawn(move || write(writer))),
        );
        cluster.upgrade(large_commits);
        drop(end);
        writers.map(|writer| writer.join().unwrap()).concat()
    });
    let listed =
        until_done(&folders, "client", &["kv", "range", "key/", "--keys-only", "--max", "100000"]);
    let listed: Vec<_> = listed.lines().filter_map(|line| line.split_whitespace().next()).collect();
    let lost: Vec<_> = keys.iter().filter(|key| !listed.contains(&key.as_str())).collect();
    assert!(lost.is_empty(), "{} of {} writes are lost: {lost:?}", lost.len(), keys.len());
}

#[needs(MACULA_OLD)]
#[test]
fn entities_move_between_hosts_whose_only_voter_runs_the_earlier_release() {
    let old = std::env::var("MACULA_OLD").expect("MACULA_OLD is not set");
    let folders = Folders::new("entities-old-voter");
    let mut init = Command::new(&old);
    assert!(
        init.args(["init", &folders.at("a"), "--listen", "127.0.0.1:0"])
            .output()
            .unwrap()
            .status
            .success()
    );
    let mut command = Command::new(&old);
    command.args(["run", "--config", &folders.configuration("a"), "--set", "admin.listen=none"]);
    let voter = Running::run(command, String::new());
    let [b, c] = ["b", "c"].map(|name| {
        let (id, seeds) = (folders.init(name, Some("a")), format!("mesh.seeds={}", voter.address));
        Running::run(
            macula(&[
                "run",
                "--host-bench-entities",
                "--config",
                &folders.configuration(name),
                "--set",
                &seeds,
            ]),
            id,
        )
    });
    let write_all = |expected: &str| {
        for id in (0..8).map(|id| id.to_string()) {
            let write = ["entity", "call", "hot", &id, "Work", "\"Write\"", "--within", "50s"];
            assert_eq!(text(&run(&folders, "c", &write).stdout).trim(), expected);
        }
    };
    write_all("1");
    drop(b);
    write_all("2");
    [c, voter].into_iter().for_each(Running::stop);
}
