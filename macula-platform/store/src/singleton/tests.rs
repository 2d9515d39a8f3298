//! Singletons on nodes that are killed, cut off and stopped, with children that do not want to stop.

mod child;
mod starts;
mod storms;

use std::convert::Infallible;
use std::time::Duration;

use macula_core::supervision::Restart;
use macula_platform_raft::harness::until;
use macula_platform_raft::timer;

use crate::election::tests::world::{NAME, TTL, options};
use crate::election::{Error, Options};

use super::{ElectedChildError, Singleton};
use child::{Habit, Stage};

#[tokio::test(start_paused = true)]
async fn child_runs_on_leader_and_restarts_under_same_token() {
    let mut stage = Stage::new(1, None).await;
    stage.start(11, Habit::default()).await;
    stage.start(12, Habit::default()).await;
    let first = stage.running().await;
    stage.crash(first.number);
    until(|| stage.started() == 2).await;
    let again = stage.running().await;
    assert_eq!((again.number, again.token), (first.number, first.token));
    stage.tidy();
}

#[tokio::test(start_paused = true)]
async fn repeated_child_crashes_move_singleton_to_another_node() {
    let mut stage = Stage::new(2, None).await;
    stage.start(11, Habit::default()).await;
    let first = stage.running().await;
    stage.start(12, Habit::default()).await;
    for crash in 1..=2 {
        let started = stage.started();
        stage.crash(first.number);
        until(|| crash == 2 || stage.started() > started).await;
    }
    until(|| stage.seen().is_some_and(|seen| seen.number == 12)).await;
    assert!(stage.running().await.token > first.token);
    stage.tidy();
}

#[tokio::test(start_paused = true)]
async fn child_that_is_given_up_yields_leadership_to_another_node() {
    let mut stage = Stage::new(2, None).await;
    stage.start(11, Habit { is_limited: true, ..Habit::default() }).await;
    let first = stage.running().await;
    stage.start(12, Habit::default()).await;
    stage.crash(first.number);
    until(|| stage.seen().is_some_and(|seen| seen.number == 12)).await;
    stage.tidy();
}

#[tokio::test(start_paused = true)]
async fn finished_child_yields_leadership_to_another_node() {
    let mut stage = Stage::new(3, None).await;
    let habit = Habit { restart: Restart::Transient, ..Habit::default() };
    stage.start(11, habit).await;
    let first = stage.running().await;
    stage.start(12, habit).await;
    stage.finish(first.number);
    until(|| stage.seen().is_some_and(|seen| seen.number == 12)).await;
    stage.tidy();
}

/// Disconnects node 11, which runs the child. That child ends before the lease expires, and only
/// then the child of node 12 starts.
async fn is_taken_over(stage: &Stage, first: u8) {
    stage.nodes.cut(11);
    let cut = timer::now();
    until(|| stage.seen().is_none_or(|seen| seen.number != first)).await;
    let took = timer::now() - cut;
    assert!(took < TTL, "{took:?}");
    until(|| stage.seen().is_some_and(|seen| seen.number == 12)).await;
    assert!(timer::now() - cut > TTL * 9 / 10);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_child_is_killed_before_lease_expires() {
    let mut stage = Stage::new(4, None).await;
    let stubborn = Habit { is_stubborn: true, ..Habit::default() };
    stage.start(11, stubborn).await;
    let first = stage.running().await;
    stage.start(12, Habit::default()).await;
    is_taken_over(&stage, first.number).await;
    stage.tidy();
}

#[tokio::test(start_paused = true)]
async fn slow_starting_child_is_stopped_before_lease_expires() {
    for is_careless in [false, true] {
        let mut stage = Stage::new(10, None).await;
        let slow = Habit { is_careless, starts_for: TTL * 20, ..Habit::default() };
        stage.start(11, slow).await;
        let first = stage.running().await;
        stage.start(12, Habit::default()).await;
        // The node leads while it has contact to the cluster, however long its child takes to
        // start.
        tokio::time::sleep(TTL * 2).await;
        assert_eq!(stage.running().await.number, first.number);
        is_taken_over(&stage, first.number).await;
        stage.tidy();
    }
}

#[tokio::test(start_paused = true)]
async fn child_that_crashes_after_lease_expiry_is_not_restarted() {
    let mut stage = Stage::new(7, None).await;
    stage.start(11, Habit::default()).await;
    stage.running().await;
    // The keeper is suspended for longer than the lease, and the child's supervisor is not.
    stage.stop(11);
    tokio::time::sleep(TTL * 2).await;
    stage.crash(11);
    tokio::time::sleep(TTL).await;
    assert_eq!(stage.started(), 1);
    stage.go_on(11);
    until(|| stage.started() == 2).await;
    stage.tidy();
}

#[tokio::test(start_paused = true)]
async fn lease_is_held_until_child_without_leadership_clone_has_stopped() {
    let mut stage = Stage::new(8, None).await;
    let careless = Habit { is_stubborn: true, is_careless: true, ..Habit::default() };
    stage.start(11, careless).await;
    stage.running().await;
    stage.start(12, careless).await;
    tokio::time::sleep(TTL).await;
    let asked = timer::now();
    stage.ask_to_resign().await;
    until(|| stage.seen().is_some_and(|seen| seen.number == 12)).await;
    // The child did not stop, and was killed at its shutdown bound. Then the lease was revoked.
    let took = timer::now() - asked;
    assert!((TTL / 4..TTL / 2).contains(&took), "{took:?}");
    stage.tidy();
}

#[tokio::test(start_paused = true)]
async fn child_is_stopped_when_singleton_actor_ends() {
    let mut stage = Stage::new(9, None).await;
    let careless = Habit { is_stubborn: true, is_careless: true, ..Habit::default() };
    stage.start(11, careless).await;
    stage.running().await;
    stage.start(12, careless).await;
    stage.end_keeper(11).await;
    until(|| stage.seen().is_some_and(|seen| seen.number == 12)).await;
    stage.tidy();
}

#[tokio::test(start_paused = true)]
async fn orderly_node_stop_hands_singleton_over_immediately() {
    let mut stage = Stage::new(5, None).await;
    stage.start(11, Habit::default()).await;
    stage.running().await;
    stage.start(12, Habit::default()).await;
    tokio::time::sleep(TTL).await;
    let began = timer::now();
    stage.stop_in_order(11).await;
    until(|| stage.seen().is_some_and(|seen| seen.number == 12)).await;
    assert!(timer::now() - began < TTL / 2);
    stage.tidy();
}

#[tokio::test(start_paused = true)]
async fn singleton_rejects_shutdown_time_too_long_for_ttl() {
    let mut stage = Stage::new(6, None).await;
    let elections = stage.nodes.elections(11);
    let singleton = |options| {
        Singleton::new("x", &elections, NAME, |_| macula_core::supervision::Supervisor::new("y"))
            .options(options)
    };
    assert!(singleton(options()).shutdown(TTL / 2).spec().is_ok());
    let late = singleton(options()).shutdown(TTL).spec().unwrap_err();
    assert!(matches!(late, ElectedChildError::Election(Error::Shutdown { .. })), "{late}");
    let short = singleton(Options { ttl_ms: 1 }).spec().unwrap_err();
    assert!(matches!(short, ElectedChildError::Election(Error::Ttl(1))), "{short}");
}

#[tokio::test(start_paused = true)]
async fn singleton_ttl_replaces_default() {
    let mut stage = Stage::new(6, None).await;
    let elections = stage.nodes.elections(11);
    let task = |ttl| {
        let task = Singleton::task("x", &elections, |_| async { Ok::<_, Infallible>(()) });
        task.ttl(Duration::from_secs(ttl)).shutdown(Duration::from_secs(5))
    };
    assert!(task(10).spec().is_ok());
    let late = task(2).spec().unwrap_err();
    let expected = "`shutdown` is 5s, and must be at most half of the TTL of 2s";
    assert_eq!(late.to_string(), expected);
}
