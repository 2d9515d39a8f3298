//! Whole nodes on a faulty network in virtual time: calls keep their guarantees in the storm, and
//! the mesh heals after it.

mod bad_member;
mod counting;
mod invariants;

use std::collections::BTreeSet;
use std::time::Duration;

use counting::{Bug, Counting, STORM};
use macula_infra::pool::proto;
use macula_tests::seeds::{self, FailedSeed};
use macula_tests::world::{self, Incarnation, Log, Run, Scenario, View, World};
use test_needs::needs;

/// Number of worlds in which the guarantees are checked.
const SEEDS: u64 = 15;

/// Maximum number of seeds that are tried to find a planted bug.
const BUG_SEEDS: u64 = 200;

fn world(seed: u64) -> World {
    World::builder(seed).nodes(3).storm(STORM)
}

fn run(seed: u64, bug: Option<Bug>) -> Result<Run<counting::Observation>, String> {
    world(seed).run(&Counting { bug }).map_err(|violation| violation.to_string())
}

#[needs(slow_tier)]
#[test]
fn calls_keep_guarantees_during_faults_and_mesh_heals() -> Result<(), FailedSeed> {
    world::check_all(SEEDS, |seed| run(seed, None).map(drop))
}

#[needs(slow_tier)]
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

/// Returns the first seed that finds a bug of the scenario.
fn found(bug: Bug) -> Option<FailedSeed> {
    seeds::find(0..BUG_SEEDS, |seed| run(seed, Some(bug)).map(drop))
}

/// Returns the first seed from `first` on that finds a bug of the product: one that is planted in the pools
/// of all nodes.
fn found_in_pool(bug: proto::PoolDefect, first: u64) -> FailedSeed {
    let planted = |seed| world(seed).config(|config| config.pool.bug = Some(bug));
    seeds::must_find(first..first + BUG_SEEDS, bug, |seed| {
        planted(seed)
            .run(&Counting { bug: None })
            .map(drop)
            .map_err(|violation| violation.to_string())
    })
}

#[test]
fn injected_pool_that_keeps_duplicate_connections_is_detected() {
    let reason = found_in_pool(proto::PoolDefect::KeepsBothConnections, 1).reason;
    assert!(reason.contains("healed"), "{reason}");
}

/// Scenario that keeps virtual time from passing.
#[derive(Clone, Copy)]
enum Spins {
    InSilence,
    InTheLog,
}

impl Scenario for Spins {
    type Observation = ();

    async fn run_node(&self, incarnation: Incarnation<()>) {
        let (spins, recorder) = (*self, incarnation.clone());
        incarnation.spawn(async move {
            loop {
                match spins {
                    Self::InSilence => tokio::task::yield_now().await,
                    Self::InTheLog if recorder.now() < STORM => {
                        (0..100_000).for_each(|_| recorder.record(()));
                        tokio::time::sleep(STORM).await;
                    }
                    Self::InTheLog => return,
                }
            }
        });
    }

    fn healed(&self, _look: &View<'_, ()>) -> bool {
        true
    }

    fn check(&self, _log: &Log<()>) -> Result<(), String> {
        Ok(())
    }
}

#[test]
fn world_detects_node_that_spins_without_passing_time() {
    for spins in [Spins::InSilence, Spins::InTheLog] {
        let reason = world(1).run(&spins).unwrap_err().to_string();
        assert!(reason.contains("spins in one virtual instant"), "{reason}");
    }
}

#[test]
fn injected_repeat_of_interrupted_request_is_detected() {
    let reason = found(Bug::RepeatsRequest).unwrap().reason;
    assert!(reason.contains("was handled twice"), "{reason}");
}

#[test]
fn injected_mixed_up_responses_are_detected() {
    let reason = found(Bug::MixesUp).unwrap().reason;
    assert!(reason.contains("got the answer"), "{reason}");
}

#[test]
fn injected_missed_exit_notification_is_detected() {
    let reason = found(Bug::MissesTheEnd).unwrap().reason;
    assert!(reason.contains("was never notified"), "{reason}");
}

#[test]
fn storm_contains_all_fault_kinds() {
    let lines = run(0, None).unwrap().log.lines(usize::MAX);
    let words = ["Crashed", "Partitioned", "Held", "Repaired", "Responded", "Failed", "Down"];
    for word in words {
        assert!(lines.contains(word), "there is no {word}");
    }
    assert!(STORM > Duration::from_secs(5));
}
