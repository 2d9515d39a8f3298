//! Whole nodes on a faulty network in virtual time: calls keep their promises in the storm, and
//! the mesh heals after it.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

mod bad_member;
mod counting;
mod invariants;

use std::collections::BTreeSet;
use std::time::Duration;

use counting::{Bug, Counting, STORM};
use macula_infra::pool::proto;
use macula_tests::seeds::{self, FailedSeed};
use macula_tests::world::{self, Life, Log, Look, Run, Scenario, World};

/// Number of worlds in which the promises are checked.
const SEEDS: u64 = 15;

/// Maximum number of seeds that are tried to find a planted bug.
const BUG_SEEDS: u64 = 200;

fn world(seed: u64) -> World {
    World::builder(seed).nodes(3).storm(STORM)
}

fn run(seed: u64, bug: Option<Bug>) -> Result<Run<counting::Seen>, String> {
    world(seed).run(&Counting { bug }).map_err(|broken| broken.to_string())
}

#[test]
fn calls_keep_guarantees_during_faults_and_mesh_heals() -> Result<(), FailedSeed> {
    world::check_all(SEEDS, |seed| run(seed, None).map(drop))
}

#[test]
fn seeds_have_one_distinct_trace_each() {
    let traces = || (0..2).map(|seed| run(seed, None).unwrap().log).collect::<Vec<_>>();
    let (once, again) = std::thread::scope(|scope| {
        let (once, again) = (scope.spawn(traces), scope.spawn(traces));
        (once.join().unwrap(), again.join().unwrap())
    });
    for (one, other) in once.iter().zip(&again) {
        one.read(|one| other.read(|other| assert_eq!(world::first_difference(one, other), None)));
        assert_eq!(one.hash(), other.hash(), "the datagrams differ");
    }
    assert_eq!(once.iter().map(Log::hash).collect::<BTreeSet<_>>().len(), once.len());
}

/// The first seed that finds a bug of the scenario.
fn found(bug: Bug) -> Option<FailedSeed> {
    seeds::find(0..BUG_SEEDS, |seed| run(seed, Some(bug)).map(drop))
}

/// The first seed from `first` on that finds a bug of the product: one that is planted in the pools
/// of all nodes.
fn found_in_pool(bug: proto::PoolDefect, first: u64) -> FailedSeed {
    let planted = |seed| world(seed).config(|config| config.pool.bug = Some(bug));
    seeds::must_find(first..first + BUG_SEEDS, bug, |seed| {
        planted(seed).run(&Counting { bug: None }).map(drop).map_err(|broken| broken.to_string())
    })
}

#[test]
fn injected_pool_that_keeps_duplicate_connections_is_detected() {
    let why = found_in_pool(proto::PoolDefect::KeepsBothConnections, 1).why;
    assert!(why.contains("healed"), "{why}");
}

#[test]
fn injected_pool_that_returns_lost_connections_is_detected() {
    found_in_pool(proto::PoolDefect::GrantsTheLost, 4);
}

/// Does not let time go on, in this or that way.
#[derive(Clone, Copy)]
enum Spins {
    InSilence,
    InTheLog,
}

impl Scenario for Spins {
    type Seen = ();

    async fn live(&self, life: Life<()>) {
        let (spins, told) = (*self, life.clone());
        life.spawn(async move {
            loop {
                match spins {
                    Self::InSilence => tokio::task::yield_now().await,
                    Self::InTheLog if told.now() < STORM => {
                        (0..100_000).for_each(|_| told.saw(()));
                        tokio::time::sleep(STORM).await;
                    }
                    Self::InTheLog => return,
                }
            }
        });
    }

    fn healed(&self, _look: &Look<'_, ()>) -> bool {
        true
    }

    fn check(&self, _log: &Log<()>) -> Result<(), String> {
        Ok(())
    }
}

#[test]
fn world_detects_node_that_spins_without_passing_time() {
    for spins in [Spins::InSilence, Spins::InTheLog] {
        let why = world(1).run(&spins).unwrap_err().to_string();
        assert!(why.contains("spins in one virtual instant"), "{why}");
    }
}

#[test]
fn injected_repeat_of_interrupted_request_is_detected() {
    let why = found(Bug::AsksAgain).unwrap().why;
    assert!(why.contains("was handled twice"), "{why}");
}

#[test]
fn injected_mixed_up_responses_are_detected() {
    let why = found(Bug::MixesUp).unwrap().why;
    assert!(why.contains("got the answer"), "{why}");
}

#[test]
fn injected_missed_exit_notification_is_detected() {
    let why = found(Bug::MissesTheEnd).unwrap().why;
    assert!(why.contains("was never told"), "{why}");
}

#[test]
fn storm_contains_all_fault_kinds() {
    let lines = run(0, None).unwrap().log.lines(usize::MAX);
    let words = ["Crashed", "Parted", "Held", "Mended", "Answered", "Failed", "Down"];
    for word in words {
        assert!(lines.contains(word), "there is no {word}");
    }
    assert!(STORM > Duration::from_secs(5));
}
