//! Children affected by a failure: `one_for_one`, `one_for_all`, `rest_for_one`.

use macula_core::supervision::{ChildState, ExitReason, RunningTree, Strategy};
use macula_tests::nodes::trees::start;
use std::time::Duration;

use crate::otp::puppet::{
    Command, Log, PuppetHandle, StartOutcome, all, end_of, incarnations, permanent, settle, states,
    stop, top,
};
use ChildState::Running;

/// Three children `a`, `b` and `c`, and two restarts in a long time.
async fn three(strategy: Strategy, log: &Log) -> (RunningTree, [PuppetHandle; 3]) {
    let [a, b, c] = ["a", "b", "c"].map(|name| permanent(name, log));
    let supervisor = top().strategy(strategy).intensity(2, Duration::from_secs(3600));
    let root = start(supervisor.child(a.0).child(b.0).child(c.0)).await;
    log.clear();
    (root, [a.1, b.1, c.1])
}

/// Checks the incarnations after a failure of `b`. The third failure ends the supervisor.
async fn fails_thrice(strategy: Strategy, first: [u64; 3], ended: &[&str], up: &[&str]) {
    for how in [Command::fail as fn() -> Command, || Command::Panic, || Command::Kill] {
        let log = Log::default();
        let (root, [a, b, c]) = three(strategy, &log).await;
        b.execute(how()).await;
        assert_eq!(incarnations([&a, &b, &c]), first);
        assert_eq!(log.ended(), ended);
        assert_eq!(log.started(), up);
        let expected = all([("a", Running), ("b", Running), ("c", Running)]);
        assert_eq!(states(root.handle()).await, expected);
        assert!(a.responds().await && b.responds().await && c.responds().await);
        b.execute(how()).await;
        b.execute(how()).await;
        assert!(matches!(end_of(&root).await, ExitReason::Meltdown { intensity: 2, .. }));
        assert!(![&a, &b, &c].into_iter().any(PuppetHandle::is_up));
        assert_eq!(log.last_end("a"), Some(ExitReason::Shutdown));
        assert_eq!(log.last_end("c"), Some(ExitReason::Shutdown));
    }
}

/// Checks that the supervisor fails after its maximum number of restarts, if `b` cannot be started
/// again.
async fn escalates(strategy: Strategy) {
    let log = Log::default();
    let (root, [a, b, c]) = three(strategy, &log).await;
    b.always(StartOutcome::Fail);
    b.cast(Command::fail());
    let reason = end_of(&root).await;
    assert!(reason.is_shutdown(), "{reason}");
    assert_eq!(b.attempts(), 3, "the first start and the two restarts that are allowed");
    assert!(![&a, &b, &c].into_iter().any(PuppetHandle::is_up));
    for sibling in ["a", "c"] {
        assert_eq!(log.last_end(sibling), Some(ExitReason::Shutdown));
    }
}

#[tokio::test(start_paused = true)]
async fn one_for_one() {
    fails_thrice(Strategy::OneForOne, [1, 2, 1], &["b"], &["b"]).await;
}

#[tokio::test(start_paused = true)]
async fn one_for_one_escalation() {
    escalates(Strategy::OneForOne).await;
}

#[tokio::test(start_paused = true)]
async fn one_for_all() {
    let everybody = ["a", "b", "c"];
    fails_thrice(Strategy::OneForAll, [2, 2, 2], &["b", "c", "a"], &everybody).await;
}

#[tokio::test(start_paused = true)]
async fn one_for_all_escalation() {
    escalates(Strategy::OneForAll).await;
}

#[tokio::test(start_paused = true)]
async fn one_for_all_other_child_fails_restart() {
    let log = Log::default();
    let (root, [a, b, c]) = three(Strategy::OneForAll, &log).await;
    b.script([StartOutcome::Fail]);
    c.execute(Command::fail()).await;
    assert_eq!(log.ended(), ["c", "b", "a", "a"], "what was started again goes down again");
    assert_eq!(log.started(), ["a", "a", "b", "c"]);
    assert_eq!(incarnations([&a, &b, &c]), [3, 3, 2]);
    assert!(a.responds().await && b.responds().await && c.responds().await);
    stop(&root).await;
}

#[tokio::test(start_paused = true)]
async fn rest_for_one() {
    fails_thrice(Strategy::RestForOne, [1, 2, 2], &["b", "c"], &["b", "c"]).await;
}

#[tokio::test(start_paused = true)]
async fn rest_for_one_escalation() {
    escalates(Strategy::RestForOne).await;
}

#[tokio::test(start_paused = true)]
async fn rest_for_one_other_child_fails_restart() {
    let log = Log::default();
    let (root, [a, b, c]) = three(Strategy::RestForOne, &log).await;
    b.script([StartOutcome::Fail]);
    a.execute(Command::fail()).await;
    assert_eq!(log.ended(), ["a", "c", "b"], "the restarted `a` is left alone");
    assert_eq!(log.started(), ["a", "b", "c"]);
    assert_eq!(incarnations([&a, &b, &c]), [2, 3, 2]);
    settle().await;
    assert!(a.responds().await && b.responds().await && c.responds().await);
    stop(&root).await;
}
