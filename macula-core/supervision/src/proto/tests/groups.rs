//! The first start and the restart of siblings, with exits and requests that arrive meanwhile.

use std::time::Duration;

use super::stepper::{DELAYED, SECOND, Stepper, TEMPORARY, TICK, WORKER, flags, spec};
use crate::clock::{Clock as _, TokioClock};
use crate::error::AdminError;
use crate::path::ChildId;
use crate::policy::Strategy::{self, OneForAll, OneForOne, RestForOne};
use crate::proto::{FailureRow, Input, Request, Spec};

/// Returns a restarted supervisor whose child `b` has failed twice, and waits for one more second.
fn restarted(strategy: Strategy) -> Stepper {
    let now = TokioClock.now();
    let failures = Some(FailureRow { count: 2, retry_at: now + SECOND });
    let specs = vec![spec("a", WORKER), Spec { failures, ..spec("b", DELAYED) }];
    let mut tree = Stepper::new(flags(strategy), specs);
    tree.now = now;
    tree
}

#[test]
fn boot_postpones_waiting_child_and_its_group() {
    assert_eq!(restarted(OneForOne).input(Input::Boot), "postpone b, start a");
    assert_eq!(restarted(OneForAll).input(Input::Boot), "postpone a, postpone b, booted");
}

#[test]
fn boot_forgets_failures_after_reset_time() {
    let reset = SECOND + DELAYED.backoff.reset_after;
    for (elapsed, delay) in [(reset - TICK, SECOND * 4), (reset, SECOND)] {
        let mut tree = restarted(OneForOne);
        tree.pass(elapsed);
        tree.input(Input::Boot);
        assert_eq!(["a", "b"].map(|id| tree.started(id)), ["start b", "booted"]);
        tree.crashed("b");
        assert_eq!(tree.expire(delay), "start b");
    }
}

#[test]
fn boot_survives_failed_start_only_of_earlier_child_with_backoff() {
    for (policy, last_incarnation, orders) in
        [(DELAYED, 1, "booted"), (DELAYED, 0, "finish"), (WORKER, 1, "finish")]
    {
        let mut tree =
            Stepper::new(flags(OneForOne), vec![Spec { last_incarnation, ..spec("a", policy) }]);
        tree.input(Input::Boot);
        assert_eq!(tree.start_failed("a"), orders);
    }
}

#[test]
fn group_starts_new_temporary_child_once() {
    let mut tree = Stepper::running(flags(OneForAll), &[WORKER]);
    tree.reconfigure(OneForAll, vec![spec("b", TEMPORARY), spec("c", WORKER)]);
    assert_eq!(tree.crashed("a"), "start a");
    assert_eq!(tree.started("a"), "start b");
    assert_eq!(tree.start_failed("b"), "start c");
    assert!(tree.child("b").is_none());
}

#[test]
fn group_continues_after_failed_start_of_child_that_has_become_temporary() {
    let mut tree = Stepper::running(flags(OneForAll), &[WORKER; 2]);
    assert_eq!(tree.crashed("a"), "stop b");
    assert_eq!(tree.stopped("b"), "start a");
    tree.reconfigure(OneForAll, vec![spec("a", TEMPORARY), spec("b", WORKER)]);

    assert_eq!(tree.start_failed("a"), "");
    assert_eq!(tree.expire(Duration::ZERO), "start a");
    assert_eq!(tree.started("a"), "start b");
}

#[test]
fn temporary_child_frees_its_id_at_once_during_group_restart() {
    let mut tree = Stepper::running(flags(RestForOne), &[TEMPORARY, WORKER]);
    tree.crashed("b");
    tree.crashed("a");
    assert_eq!(tree.request(Request::Start(spec("a", TEMPORARY))), "start a");
}

/// Returns a supervisor whose child `b` waits for its back-off. Children `a` and `c` are running.
fn waiting(strategy: Strategy) -> Stepper {
    let mut tree = Stepper::running(flags(RestForOne), &[WORKER, DELAYED]);
    tree.crashed("b");
    tree.request(Request::Start(spec("c", WORKER)));
    tree.started("c");
    tree.reconfigure(strategy, Vec::new());
    tree
}

#[test]
fn failed_child_joins_waiting_group_that_includes_it() {
    for (strategy, id, first, second) in [(RestForOne, "c", "b", "c"), (OneForAll, "a", "a", "b")] {
        let mut tree = waiting(strategy);
        assert_eq!(tree.crashed(id), "");
        assert_eq!(tree.expire(SECOND), format!("start {first}"));
        assert_eq!(tree.started(first), format!("start {second}"));
    }
}

#[test]
fn requested_restart_joins_waiting_group_after_change_of_strategy() {
    let mut tree = waiting(OneForOne);
    assert_eq!(tree.request(Request::RestartRunning("c".into())), "stop c");
    tree.reconfigure(RestForOne, Vec::new());
    assert_eq!(tree.stopped("c"), "done");
    assert_eq!(tree.expire(SECOND), "start b");
    assert_eq!(tree.started("b"), "start c");
}

#[test]
fn failed_child_outside_of_waiting_group_restarts_at_once() {
    assert_eq!(waiting(OneForOne).crashed("c"), "start c");
    let mut tree = waiting(RestForOne);
    assert_eq!(tree.crashed("a"), "stop c");
    assert_eq!(tree.stopped("c"), "start a");
}

#[test]
fn waiting_group_reserves_its_members_until_its_cause_is_terminated() {
    let mut tree = Stepper::running(flags(OneForAll), &[DELAYED, WORKER]);
    tree.crashed("a");
    tree.stopped("b");
    for request in [Request::Restart, Request::RestartRunning, Request::Delete] {
        assert_eq!(
            tree.refusal(request("b".into())),
            AdminError::Restarting(ChildId::unchecked("b"))
        );
    }
    assert_eq!(tree.request(Request::Terminate("a".into())), "done");
    assert_eq!(tree.pass(SECOND), "");
    assert_eq!(tree.request(Request::Restart("b".into())), "start b");
}

#[test]
fn failed_start_in_group_follows_current_strategy() {
    for strategy in [OneForAll, OneForOne] {
        let mut tree = Stepper::running(flags(OneForAll), &[WORKER; 3]);
        tree.crashed("a");
        assert_eq!(["c", "b"].map(|id| tree.stopped(id)), ["stop b", "start a"]);
        tree.started("a");
        tree.reconfigure(strategy, Vec::new());
        if strategy == OneForAll {
            assert_eq!(tree.start_failed("b"), "stop a");
        } else {
            assert_eq!(tree.start_failed("b"), "");
            assert_eq!(tree.expire(Duration::ZERO), "start b");
            assert_eq!(tree.started("b"), "start c");
        }
    }
}

#[test]
fn requested_restart_takes_siblings_along() {
    let mut tree = Stepper::running(flags(RestForOne), &[WORKER; 3]);
    assert_eq!(tree.request(Request::RestartRunning("b".into())), "stop c");
    assert_eq!(["c", "b"].map(|id| tree.stopped(id)), ["stop b", "done, start b"]);
    assert_eq!(tree.started("b"), "start c");
}

#[test]
fn requested_restart_is_answered_if_its_child_crashes_while_siblings_stop() {
    let mut tree = Stepper::running(flags(RestForOne), &[WORKER; 2]);
    assert_eq!(tree.request(Request::RestartRunning("a".into())), "stop b");
    assert_eq!(tree.crashed("a"), "");
    assert_eq!(tree.stopped("b"), "done, start a");
}

#[test]
fn failed_start_outside_of_active_group_waits_for_its_end() {
    for (strategy, orders) in [(RestForOne, "stop b"), (OneForOne, "start a")] {
        let mut tree = Stepper::running(flags(OneForOne), &[WORKER; 2]);
        tree.request(Request::RestartRunning("a".into()));
        tree.reconfigure(RestForOne, Vec::new());
        assert_eq!(tree.crashed("b"), "start b");
        assert_eq!(tree.stopped("a"), "done, start a");
        tree.reconfigure(strategy, Vec::new());
        assert_eq!(tree.start_failed("a"), "");
        assert_eq!(tree.started("b"), orders);
    }
}

#[test]
fn exit_is_deferred_while_delayed_group_stops_members() {
    let mut tree = Stepper::running(flags(RestForOne), &[WORKER, DELAYED, WORKER]);
    assert_eq!(["b", "a"].map(|id| tree.crashed(id)), ["stop c", ""]);
    assert_eq!(tree.reports.len(), 1);
    assert_eq!(tree.stopped("c"), "start a");
    assert_eq!(tree.reports.len(), 2);
}

#[test]
fn deferred_exits_restart_one_group_at_a_time() {
    let mut tree = Stepper::running(flags(RestForOne), &[WORKER; 3]);
    assert_eq!(["c", "b", "a"].map(|id| tree.crashed(id)), ["start c", "", ""]);
    assert_eq!(tree.started("c"), "stop c");
    assert_eq!(tree.stopped("c"), "start b");
    assert_eq!(["b", "c"].map(|id| tree.started(id)), ["start c", "stop c"]);
    assert_eq!(["c", "b"].map(|id| tree.stopped(id)), ["stop b", "start a"]);
}

#[test]
fn request_replaces_deferred_exit() {
    for (request, orders) in
        [(Request::Terminate("a".into()), "done"), (Request::Restart("a".into()), "start a")]
    {
        let mut tree = Stepper::running(flags(RestForOne), &[WORKER; 2]);
        assert_eq!(["b", "a"].map(|id| tree.crashed(id)), ["start b", ""]);
        assert_eq!(tree.request(request), orders);
        assert_eq!(tree.started("b"), "");
    }
}
