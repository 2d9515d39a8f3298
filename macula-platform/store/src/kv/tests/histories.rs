//! Linearizability of the clients' histories, while members crash, lose power and connections, are
//! replaced, and have different clocks.
//!
//! `MACULA_SEEDS` sets the number of seeds, and `MACULA_SEED` the first one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;
use macula_platform_raft::harness::{self, SETTLED};
use macula_platform_raft::{Config, ConsensusStartError};
use macula_platform_storage::harness::faulty::Faulty;
use parking_lot::Mutex;
use test_needs::needs;

use super::linear::{Call, Op, is_linearizable};
use super::storm::{Faults, Storm, drawn_rate};
use crate::kv::command::Compare;
use crate::kv::harness::{Skewed, World};
use crate::kv::{Consistency, Error, Kv};

/// Default number of seeds.
const SEEDS: u64 = 10;

/// Number of seeds that run concurrently.
const PARTS: usize = 2;

/// Duration of the faults.
pub(super) const STORM: Duration = Duration::from_secs(20);

/// Distance between seeds whose cluster has a single voter.
const ALONE: u64 = 7;

/// Nodes of the clients. The clients of one node share batches.
pub(super) const CLIENT_NODES: [u8; 2] = [90, 91];

const CLIENTS: u64 = 6;
const KEYS: u64 = 6;

/// Injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bug {
    /// Members answer reads without a check that they still lead.
    StaleReads,
    /// Disks acknowledge writes that they do not make.
    SkippedSyncs,
    /// Clocks differ by more than leases allow for.
    WildClocks,
    /// Bug in the members.
    Raft(harness::RaftDefect),
}

/// All that clients have seen.
#[derive(Debug, Default)]
struct History {
    clock: u64,
    ops: BTreeMap<u64, Vec<Op>>,
}

fn key_of(key: u64) -> Bytes {
    Bytes::from(format!("key/{key}"))
}

fn bytes(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn number(value: &[u8]) -> u64 {
    u64::from_be_bytes(value.try_into().unwrap())
}

struct Client {
    id: u64,
    serial: u64,
    dice: SeededRng,
    kv: Kv,
    history: Arc<Mutex<History>>,
    bug: Option<Bug>,
}

impl Client {
    async fn run(mut self, until: Instant) {
        while TokioClock.now() < until {
            tokio::time::sleep(Duration::from_millis(20 + self.dice.gen_range(200))).await;
            let key = self.dice.gen_range(KEYS);
            self.serial += 1;
            let fresh = self.id << 32 | self.serial;
            let call = match self.dice.gen_range(4) {
                // After a failed write, the node of these clients would leave the old leader.
                _ if self.bug == Some(Bug::WildClocks) && self.id.is_multiple_of(2) => {
                    Call::Read(None)
                }
                0 => Call::Write(fresh),
                1 => Call::Swap(self.guess(key), fresh, None),
                _ => Call::Read(None),
            };
            let at = {
                let mut history = self.history.lock();
                history.clock += 1;
                let began = history.clock;
                let ops = history.ops.entry(key).or_default();
                ops.push(Op { call: call.clone(), began, ended: None });
                ops.len() - 1
            };
            let answer = self.ask(key, &call).await;
            let mut history = self.history.lock();
            history.clock += 1;
            let now = history.clock;
            let op = &mut history.ops.get_mut(&key).unwrap()[at];
            match answer {
                Ok(answered) => (op.call, op.ended) = (answered, Some(now)),
                Err(error) if error.may_have_run() => {}
                // The command is never applied, so it counts as a read without a result.
                Err(_) => op.call = Call::Read(None),
            }
        }
    }

    /// Returns the last known value of a key.
    fn guess(&self, key: u64) -> Option<u64> {
        let history = self.history.lock();
        let reads = history.ops.get(&key).into_iter().flatten().rev();
        reads.filter(|op| op.ended.is_some()).find_map(|op| match op.call {
            Call::Read(value) => value,
            Call::Write(value) => Some(Some(value)),
            Call::Swap(..) => None,
        })?
    }

    /// The call with its answer.
    async fn ask(&mut self, key: u64, call: &Call) -> Result<Call, Error> {
        let key = key_of(key);
        match call {
            Call::Read(_) => {
                let level = match self.bug {
                    Some(Bug::StaleReads) => Consistency::Stale,
                    Some(Bug::WildClocks) => Consistency::Lease,
                    _ if self.dice.gen_bool(0.5) => Consistency::Lease,
                    _ => Consistency::Linearizable,
                };
                let item = self.kv.get(key).consistency(level).await?;
                Ok(Call::Read(Some(item.map(|item| number(&item.value)))))
            }
            Call::Write(new) => {
                self.kv.put(key, bytes(*new)).await?;
                Ok(call.clone())
            }
            Call::Swap(old, new, _) => {
                let holds = old.map_or(Compare::Absent, |old| Compare::Is(bytes(old)));
                let held = self.kv.compare_and_set(key, holds, bytes(*new)).await?.is_ok();
                Ok(Call::Swap(*old, *new, Some(held)))
            }
        }
    }
}

/// Returns the number of voters: three or five, and sometimes a single one, which depends on its
/// own disk.
const fn voters(seed: u64) -> u8 {
    match (seed % ALONE, seed % 2) {
        (0, _) if seed > 0 => 1,
        (_, 0) => 3,
        _ => 5,
    }
}

/// Describes which leader each member follows, for the analysis of a seed.
fn seen_by_all(world: &World) -> String {
    let seen = world.group.members.values().map(|member| {
        let (leader, term) = (member.leader(), member.term());
        let (members, applied) = (member.members(), *member.applied().borrow());
        format!("{:?} at {applied} follows {leader:?} in term {term} of {members:?}", member.id())
    });
    seen.collect::<Vec<_>>().join("; ")
}

/// Runs a seed, and returns the violation in its history, if any.
async fn run(seed: u64, bug: Option<Bug>) -> Result<usize, String> {
    run_faults(seed, bug, Faults::Mixed).await
}

async fn run_faults(seed: u64, bug: Option<Bug>, faults: Faults) -> Result<usize, String> {
    let mut dice = SeededRng::from_seed(seed);
    let count = voters(seed);
    let config = Config { snapshot_entries: 50, kept_entries: 10, ..Config::default() };
    let mut world = World::empty(config);
    world.config.within_ms = 2_000;
    world.config.attempt_ms = 1_000;
    let mut clocks = BTreeMap::new();
    for number in 1..=count {
        let clock = Skewed::new(drawn_rate(&mut dice));
        clocks.insert(number, Arc::clone(&clock));
        world.group.timers.insert(number, clock);
    }
    if let Some(Bug::Raft(bug)) = bug {
        world.group.bug = Some(bug);
    }
    let mut world = world.grown(count).await;
    world.group.disks.values().for_each(Faulty::slow_down);
    if bug == Some(Bug::SkippedSyncs) {
        world.group.disks.values().for_each(Faulty::skip_syncs);
    }
    let history: Arc<Mutex<History>> = Arc::default();
    let until = TokioClock.now() + STORM;
    let mut clients = tokio::task::JoinSet::new();
    let nodes = CLIENT_NODES.map(|number| world.client_at(number, false));
    for (id, kv) in (1..=CLIENTS).zip(nodes.iter().cycle().cloned()) {
        let history = Arc::clone(&history);
        let client = Client { id, serial: 0, dice: dice.split(), kv, history, bug };
        clients.spawn(client.run(until));
    }
    let bursts = tokio::spawn(put_bursts(nodes[0].clone(), until));
    let refused =
        |error: ConsensusStartError| format!("seed {seed}: a member does not start: {error}");
    let storm = Storm { world: &mut world, dice: &mut dice, count, clocks, faults };
    storm.rage(bug).await.map_err(refused)?;
    while clients.join_next().await.is_some() {}
    // After the repair, all acknowledged writes must exist.
    world.mend();
    world.start_all(count).await.map_err(refused)?;
    let kv = world.client();
    let healed =
        tokio::time::timeout(SETTLED * 2, async { while kv.get("healed").await.is_err() {} });
    if healed.await.is_err() {
        return Err(format!("seed {seed}: it does not heal"));
    }
    let mut calls = 0;
    for key in 0..KEYS {
        let last = kv.get(key_of(key)).await;
        let last =
            last.map_err(|error| format!("seed {seed}: {error}; {}", seen_by_all(&world)))?;
        let mut history = history.lock();
        history.clock += 2;
        let (began, ended) = (history.clock - 1, Some(history.clock));
        let value = last.map(|item| number(&item.value));
        let ops = history.ops.entry(key).or_default();
        ops.push(Op { call: Call::Read(Some(value)), began, ended });
        calls += ops.iter().filter(|op| op.ended.is_some()).count();
        if !is_linearizable(ops) {
            return Err(format!("seed {seed}: key {key} is not linearizable"));
        }
    }
    check_bursts(&kv, bursts.await.unwrap())
        .await
        .map_err(|violation| format!("seed {seed}: {violation}"))?;
    Ok(calls)
}

/// Puts new keys, several at once so that they share log entries. Returns the result of each.
async fn put_bursts(kv: Kv, until: Instant) -> Vec<Result<u64, Error>> {
    let mut results = Vec::new();
    while TokioClock.now() < until {
        tokio::time::sleep(Duration::from_millis(400)).await;
        let puts = (results.len()..).take(4).map(|number| kv.put(format!("burst/{number}"), "1"));
        results.extend(futures_util::future::join_all(puts).await);
    }
    results
}

/// Checks that each put was applied at most once, at a revision of its own, and as its result says.
async fn check_bursts(kv: &Kv, results: Vec<Result<u64, Error>>) -> Result<(), String> {
    let page = kv.prefix("burst/").next().await.map_err(|error| error.to_string())?;
    let (items, mut revisions) =
        (BTreeMap::from_iter(page.unwrap().items), std::collections::BTreeSet::new());
    for (number, result) in results.into_iter().enumerate() {
        let item = items.get(format!("burst/{number}").as_bytes());
        let is_valid = item.map_or_else(
            || result.is_err(),
            |item| {
                let is_reported = result
                    .as_ref()
                    .map_or_else(Error::may_have_run, |revision| *revision == item.modified);
                is_reported && item.version == 1 && revisions.insert(item.modified)
            },
        );
        if !is_valid {
            return Err(format!("put {number} is not linearizable: {result:?}, {item:?}"));
        }
    }
    Ok(())
}

fn in_virtual_time<T>(what: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true).build().unwrap().block_on(what)
}

#[needs(slow_tier)]
#[test]
fn client_histories_are_linearizable_for_each_key() {
    let seeds = macula_core::sim::seeds(SEEDS);
    let next = AtomicU64::new(seeds.start);
    let part = || {
        let all = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let all = all.take_while(|seed| seeds.contains(seed));
        all.map(|seed| in_virtual_time(run(seed, None))).collect::<Vec<_>>()
    };
    let done: Vec<_> = std::thread::scope(|scope| {
        let parts = (0..PARTS).map(|_part| scope.spawn(part));
        let parts: Vec<_> = parts.collect();
        parts.into_iter().flat_map(|part| part.join().unwrap()).collect()
    });
    let calls: usize = done.iter().flatten().sum();
    let wrong: Vec<String> = done.into_iter().filter_map(Result::err).collect();
    assert!(wrong.is_empty(), "{wrong:#?}; MACULA_SEED replays one of them");
    // Most of a group may be cut off for long, but not always.
    let calls = calls / seeds.count().max(1);
    assert!(calls > 100, "a seed has {calls} calls that were answered");
}

/// Asserts that one of 40 seeds finds a planted bug.
fn finds(bug: Bug) {
    let found = (0..40).find_map(|seed| in_virtual_time(run(seed, Some(bug))).err());
    println!("{bug:?}: {found:?}");
    assert!(found.is_some(), "{bug:?} is not found");
}

/// Runs seeds in which voters with copied files return, and returns the first violation.
fn restored(seeds: impl IntoIterator<Item = u64>, bug: Option<Bug>) -> Option<String> {
    // The only voter of a cluster loses what its backup lacks.
    let mut seeds = seeds.into_iter().filter(|seed| voters(*seed) > 1);
    seeds.find_map(|seed| in_virtual_time(run_faults(seed, bug, Faults::Restores)).err())
}

#[needs(slow_tier)]
#[test]
fn histories_are_linearizable_while_voters_are_restored_from_backups() {
    assert_eq!(restored(macula_core::sim::seeds(6), None), None);
}

#[test]
fn histories_detect_restored_voter_that_votes_at_once() {
    let bug = Bug::Raft(harness::RaftDefect::TrustsCopies);
    // With some seeds, an assertion of openraft finds the bug before the check of the history can.
    let mut failures = (0..40).filter_map(|seed| restored([seed], Some(bug)));
    assert!(failures.any(|why| why.contains("linearizable")), "{bug:?} is not found");
}

#[test]
fn histories_detect_reads_without_quorum() {
    finds(Bug::StaleReads);
}

#[test]
fn histories_detect_skipped_syncs() {
    finds(Bug::SkippedSyncs);
}

#[needs(slow_tier)]
#[test]
fn histories_detect_clock_drift_beyond_lease_margin() {
    // Three and five voters.
    for seed in [0, 1] {
        let why = in_virtual_time(run(seed, Some(Bug::WildClocks))).unwrap_err();
        assert!(why.contains("linearizable"), "{why}");
    }
}
