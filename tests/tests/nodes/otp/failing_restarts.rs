//! Requests to a supervisor while the restart of a child keeps failing.

use std::time::Duration;

use macula_core::supervision::{
    AdminError, Availability, Backoff, ChildSpec, ChildState, ExitReason, Strategy, Supervisor,
    SupervisorHandle,
};
use macula_tests::nodes::trees::{child_id, id, start};

use crate::otp::puppet::{
    Command, Log, PuppetHandle, StartOutcome, all, counts, key, permanent, pool, puppet, settle,
    states, stop, top,
};
use ChildState::{Down, Restarting, Running};

/// A child with a wait between its restarts, so that the loop can be looked at.
fn looping(log: &Log) -> (ChildSpec, PuppetHandle) {
    let wait = Backoff { jitter: 0.0, ..Backoff::exponential(SECOND, SECOND) };
    puppet("loop", log, |worker| worker.backoff(wait))
}

const SECOND: Duration = Duration::from_secs(1);

/// A supervisor that may restart as often as the test takes.
fn with_high_intensity(supervisor: Supervisor, strategy: Strategy) -> Supervisor {
    supervisor.strategy(strategy).intensity(10_000, SECOND)
}

/// Makes the loop begin, and waits until it has failed a few times.
async fn begin_loop(child: &PuppetHandle) {
    child.always(StartOutcome::Fail);
    child.execute(Command::fail()).await;
    tokio::time::sleep(SECOND * 3).await;
    assert!(child.attempts() > 3);
    assert_eq!(child.handle.presence(), Availability::Restarting);
}

/// Checks the responses of a supervisor about the child in the loop.
async fn assert_responsive(supervisor: &SupervisorHandle, spec: ChildSpec) {
    let name = child_id("loop");
    let present = supervisor.start_child(spec).await;
    assert_eq!(present, Err(AdminError::AlreadyPresent(name.clone())));
    let restarting = AdminError::Restarting(name);
    assert_eq!(supervisor.restart_child(id("loop")).await, Err(restarting.clone()));
    assert_eq!(supervisor.delete_child(id("loop")).await, Err(restarting));
}

#[tokio::test(start_paused = true)]
async fn hanging_restart_loop() {
    let log = Log::default();
    let ((spec, child), (other_spec, other)) = (looping(&log), permanent("other", &log));
    let supervisor = with_high_intensity(top(), Strategy::OneForOne);
    let root = start(supervisor.child(spec.clone()).child(other_spec)).await;
    begin_loop(&child).await;
    let expected = all([("loop", Restarting), ("other", Running)]);
    assert_eq!(states(root.handle()).await, expected);
    assert_eq!(counts(root.handle()).await, [2, 1, 0, 2]);
    assert_responsive(root.handle(), spec).await;
    root.handle().terminate_child(id("loop")).await.unwrap();
    let attempts = child.attempts();
    tokio::time::sleep(SECOND * 10).await;
    assert_eq!(child.attempts(), attempts, "the loop is over");
    let expected = all([("loop", Down), ("other", Running)]);
    assert_eq!(states(root.handle()).await, expected);
    assert_eq!(other.incarnation(), 1);

    child.always(StartOutcome::Run);
    root.handle().restart_child(id("loop")).await.unwrap();
    begin_loop(&child).await;
    stop(&root).await;
    assert_eq!(log.last_end("other"), Some(ExitReason::Shutdown));
}

#[tokio::test(start_paused = true)]
async fn hanging_restart_loop_rest_for_one() {
    let log = Log::default();
    let ((a_spec, a), (c_spec, c)) = (permanent("a", &log), permanent("c", &log));
    let (spec, child) = looping(&log);
    let supervisor = with_high_intensity(top(), Strategy::RestForOne);
    let root = start(supervisor.child(a_spec).child(spec.clone()).child(c_spec)).await;
    begin_loop(&child).await;
    let expected = all([("a", Running), ("loop", Restarting), ("c", Down)]);
    assert_eq!(states(root.handle()).await, expected);
    assert_eq!(counts(root.handle()).await, [3, 1, 0, 3]);
    assert_responsive(root.handle(), spec).await;
    root.handle().terminate_child(id("loop")).await.unwrap();
    tokio::time::sleep(SECOND * 10).await;
    let expected = all([("a", Running), ("loop", Down), ("c", Down)]);
    assert_eq!(states(root.handle()).await, expected);
    assert_eq!((a.incarnation(), c.handle.presence()), (1, Availability::Down));

    child.always(StartOutcome::Run);
    root.handle().restart_child(id("loop")).await.unwrap();
    root.handle().restart_child(id("c")).await.unwrap();
    begin_loop(&child).await;
    // An earlier child that fails during the loop is restarted without waiting for its end.
    a.execute(Command::fail()).await;
    assert!(a.responds().await);
    child.always(StartOutcome::Run);
    tokio::time::sleep(SECOND * 2).await;
    let expected = all([("a", Running), ("loop", Running), ("c", Running)]);
    assert_eq!(states(root.handle()).await, expected);
    stop(&root).await;
}

#[tokio::test(start_paused = true)]
async fn hanging_restart_loop_simple() {
    let log = Log::default();
    let root = start(with_high_intensity(pool(), Strategy::OneForOne)).await;
    let (spec, child) = looping(&log);
    let started = root.handle().start_child(spec.clone()).await.unwrap();
    let (other_spec, other) = permanent("other", &log);
    root.handle().start_child(other_spec).await.unwrap();
    begin_loop(&child).await;
    let expected = all([("loop", Restarting), ("other", Running)]);
    assert_eq!(states(root.handle()).await, expected);
    assert_eq!(counts(root.handle()).await, [2, 1, 0, 2]);
    let (restarted, deleted) = (
        root.handle().restart_child(id("loop")).await,
        root.handle().delete_child(id("loop")).await,
    );
    assert_eq!((restarted, deleted), (Err(AdminError::Dynamic), Err(AdminError::Dynamic)));
    root.handle().terminate_child(key(&started)).await.unwrap();
    let attempts = child.attempts();
    tokio::time::sleep(SECOND * 10).await;
    assert_eq!(child.attempts(), attempts);
    assert_eq!(states(root.handle()).await, all([("other", Running)]));

    child.always(StartOutcome::Run);
    root.handle().start_child(spec).await.unwrap();
    begin_loop(&child).await;
    stop(&root).await;
    settle().await;
    assert!(!other.is_up());
}
