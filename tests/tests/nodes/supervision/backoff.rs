//! Restarts that wait: how long, and what can be done meanwhile.

use std::time::Duration;

use macula_core::random::SeededRng;
use macula_core::supervision::proto::LifecycleChange;
use macula_core::supervision::{
    AdminError, Backoff, ChildState, ExitReason, Handle, RunningTree, Strategy, Supervisor,
    TreeEventKind, TreeOptions,
};
use macula_tests::nodes::trees::{id, ms, start, timed};

use crate::supervision::probe::{
    Log, ProbeMessage, Step, await_event, restart_with, settle, start_alone, top, worker,
};

const PLAIN: Backoff =
    Backoff { initial: ms(100), max: ms(1000), jitter: 0.0, reset_after: Duration::from_secs(10) };

async fn waiting() -> (RunningTree, Handle<ProbeMessage>) {
    let (root, handle) = start_alone(worker("a", &Log::default()).backoff(PLAIN)).await;
    handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    settle().await;
    let info = root.handle().which_child(id("a")).await.unwrap();
    assert_eq!(info.state, ChildState::Restarting);
    (root, handle)
}

#[tokio::test(start_paused = true)]
async fn backoff_doubles_up_to_maximum() {
    let (_root, handle) = start_alone(worker("a", &Log::default()).backoff(PLAIN)).await;
    for expected in [100, 200, 400, 800, 1000, 1000] {
        let (_, took) = timed(restart_with(&handle, ProbeMessage::Do(Step::Panic))).await;
        assert_eq!(took.as_millis(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn backoff_resets_after_healthy_uptime() {
    let (_root, handle) = start_alone(worker("a", &Log::default()).backoff(PLAIN)).await;
    for _ in 0..3 {
        restart_with(&handle, ProbeMessage::Do(Step::Panic)).await;
    }
    tokio::time::sleep(Duration::from_secs(11)).await;
    let (_, took) = timed(restart_with(&handle, ProbeMessage::Do(Step::Panic))).await;
    assert_eq!(took, ms(100));
}

#[tokio::test(start_paused = true)]
async fn backoff_jitter_stays_in_range_and_follows_seed() {
    let mut runs = Vec::new();
    for seed in [7, 7, 8] {
        let backoff = Backoff { initial: ms(1000), max: ms(1000), jitter: 0.2, ..PLAIN };
        let (spec, handle) = worker("a", &Log::default()).backoff(backoff).split();
        let entropy = Some(SeededRng::from_seed(seed));
        let options = TreeOptions { entropy, ..TreeOptions::default() };
        let root = top().child(spec).start(options).await.unwrap();
        let mut events = root.events();
        let mut waits = Vec::new();
        for _ in 0..20 {
            handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
            let wait = await_event(&mut events, |event| match event.what {
                TreeEventKind::Life(LifecycleChange::Restarting { delay_ms }) => Some(delay_ms),
                _ => None,
            });
            waits.push(wait.await);
            handle.ready().await.unwrap();
        }
        assert!(waits.iter().all(|wait| (800..=1200).contains(wait)), "{waits:?}");
        let (least, most) = (waits.iter().min().unwrap(), waits.iter().max().unwrap());
        assert!(most - least > 100, "{waits:?}");
        runs.push(waits);
    }
    assert_eq!(runs[0], runs[1]);
    assert_ne!(runs[0], runs[2]);
}

#[tokio::test(start_paused = true)]
async fn supervisor_answers_requests_during_backoff() {
    let (root, _handle) = waiting().await;
    let (children, took) = timed(root.handle().which_children()).await;
    assert_eq!((children.unwrap().len(), took), (1, Duration::ZERO));
    let (counts, took) = timed(root.handle().count_children()).await;
    assert_eq!((counts.unwrap().active, took), (0, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn supervisor_starts_another_child_during_backoff() {
    let (root, _handle) = waiting().await;
    let (started, took) = timed(root.handle().start_child(worker("b", &Log::default()))).await;
    started.unwrap();
    assert_eq!(took, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn terminate_child_ends_backoff() {
    let (root, handle) = waiting().await;
    let (done, took) = timed(root.handle().terminate_child(id("a"))).await;
    assert_eq!((done, took), (Ok(()), Duration::ZERO));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(handle.incarnation(), 1);
    assert_eq!(root.handle().which_child(id("a")).await.unwrap().state, ChildState::Down);
}

#[tokio::test(start_paused = true)]
async fn retry_child_ends_backoff_and_starts_child() {
    let (root, handle) = waiting().await;
    let (done, took) = timed(root.handle().retry_child(id("a"))).await;
    assert_eq!((done, took), (Ok(()), Duration::ZERO));
    assert_eq!(handle.ready().await, Some(2));
    assert_eq!(root.handle().retry_child(id("a")).await, Ok(()));
    assert_eq!(root.handle().retry_child(id("x")).await, Err(AdminError::NotFound("x".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn supervisor_stops_immediately_during_backoff() {
    let (root, handle) = waiting().await;
    let (reason, took) = timed(root.stop()).await;
    assert_eq!((reason, took), (ExitReason::Shutdown, Duration::ZERO));
    assert_eq!(handle.incarnation(), 1);
}

#[tokio::test(start_paused = true)]
async fn group_waits_for_backoff_of_failed_child() {
    let log = Log::default();
    let (first, handle) = worker("a", &log).backoff(PLAIN).split();
    let (second, other) = worker("b", &log).split();
    let root = start(top().strategy(Strategy::OneForAll).child(first).child(second)).await;
    handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    let (incarnation, took) = timed(other.wait_restarted(1)).await;
    assert_eq!((incarnation, took), (Some(2), ms(100)));
    handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    settle().await;
    let (reason, took) = timed(root.stop()).await;
    assert_eq!((reason, took), (ExitReason::Shutdown, Duration::ZERO));
}

/// The inner supervisor fails with each failure of its child, and the outer one allows no immediate
/// restart.
#[tokio::test(start_paused = true)]
async fn supervisor_with_backoff_does_not_affect_siblings() {
    let log = Log::default();
    let (child, handle) = worker("a", &log).split();
    let inner = Supervisor::new("inner").unwrap().intensity(0, ms(1)).backoff(PLAIN).child(child);
    let (sibling, other) = worker("b", &log).split();
    let outer = Supervisor::new("outer").unwrap().intensity(0, Duration::from_secs(60));
    let root = start(outer.child(inner).child(sibling)).await;
    for expected in [100, 200, 400, 800, 1000, 1000] {
        let (_, took) = timed(restart_with(&handle, ProbeMessage::Do(Step::Panic))).await;
        assert_eq!(took.as_millis(), expected);
    }
    assert_eq!((root.handle().incarnation(), other.incarnation()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn child_backoff_continues_while_supervisor_restarts() {
    let log = Log::default();
    let (first, failing) = worker("a", &log).backoff(PLAIN).split();
    let (second, other) = worker("b", &log).split();
    let (inner, supervisor) = Supervisor::new("inner").unwrap().child(first).child(second).split();
    let _root = start(top().child(inner)).await;
    for _ in 0..3 {
        restart_with(&failing, ProbeMessage::Do(Step::Panic)).await;
    }
    failing.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    settle().await;
    supervisor.cell().unwrap().kill();
    let (incarnation, took) = timed(other.wait_restarted(1)).await;
    assert_eq!((incarnation, took), (Some(2), Duration::ZERO));
    let (incarnation, took) = timed(failing.wait_restarted(4)).await;
    assert_eq!((incarnation, took), (Some(5), ms(799)));
    let (_, took) = timed(restart_with(&failing, ProbeMessage::Do(Step::Panic))).await;
    assert_eq!(took, ms(1000));
}
