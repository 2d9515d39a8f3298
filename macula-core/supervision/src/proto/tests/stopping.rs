//! Deadlines of children that hang or stop, and the shutdown of their supervisor.

use std::time::Duration;

use super::stepper::{DELAYED, SECOND, Stepper, TRANSIENT, WORKER, flags, spec};
use crate::exit::ExitReason;
use crate::policy::Strategy::OneForOne;
use crate::policy::{AutoShutdown, ChildPolicy, Shutdown, SupervisorFlags};
use crate::proto::{
    ChildInfo, ChildState, Input, KILL_GRACE, LifecycleChange, ReportContext, Request,
    STOP_WAVE_MAX,
};

const BOUND: Duration = Duration::from_secs(4);
const PROBED: ChildPolicy = ChildPolicy { liveness: Some(BOUND), ..WORKER };
const BRUTAL: ChildPolicy = ChildPolicy { shutdown: Shutdown::Brutal, ..WORKER };

#[test]
fn liveness_probe_kills_child_only_if_one_handler_runs_for_whole_bound() {
    let mut tree = Stepper::running(flags(OneForOne), &[PROBED]);
    let ChildInfo { key, incarnation, .. } = tree.child("a").unwrap();
    let mut probe = |liveness_count| {
        assert_eq!(tree.expire(SECOND), "probe a");
        tree.input(Input::Pulse { key, incarnation, liveness_count })
    };
    assert_eq!([2; 5].map(&mut probe), [""; 5], "an idle child was killed");
    assert_eq!([3, 5, 7, 9, 11].map(&mut probe), [""; 5], "a busy child was killed");
    assert_eq!([13; 5].map(&mut probe), ["", "", "", "", "kill a"]);
    assert_eq!(tree.expire(KILL_GRACE), "");
    assert_eq!(tree.reports, [ReportContext::Stuck]);
    assert_eq!(tree.crashed("a"), "start a");
    assert_eq!(*tree.child("a").unwrap().last_exit.unwrap(), ExitReason::Hung { bound: BOUND });
}

#[test]
fn timeout_fires_all_timers_that_are_due() {
    let mut tree = Stepper::running(flags(OneForOne), &[PROBED, PROBED]);
    assert_eq!(tree.expire(SECOND), "probe a, probe b");
}

#[test]
fn slow_start_continues_after_removal_of_its_bound() {
    let mut tree = Stepper::running(flags(OneForOne), &[PROBED]);
    assert_eq!(tree.crashed("a"), "start a");
    tree.reconfigure(OneForOne, vec![spec("a", WORKER)]);
    assert_eq!(tree.expire(BOUND), "");
    assert_eq!(tree.child("a").unwrap().state, ChildState::Starting);
}

fn with_hung_start() -> Stepper {
    let mut tree = Stepper::running(flags(OneForOne), &[PROBED]);
    tree.crashed("a");
    assert_eq!(tree.expire(BOUND), "abort a");
    tree
}

#[test]
fn hung_start_counts_if_it_succeeds_before_cancellation() {
    let mut tree = with_hung_start();
    assert_eq!(tree.started("a"), "");
    assert_eq!(tree.child("a").unwrap().state, ChildState::Running);
}

#[test]
fn hung_start_is_not_repeated_after_terminate() {
    let mut tree = with_hung_start();
    assert_eq!(tree.request(Request::Terminate("a".into())), "");
    assert_eq!(tree.start_failed("a"), "done");
    assert_eq!(tree.child("a").unwrap().state, ChildState::Down);
}

#[test]
fn shutdown_gives_stuck_child_another_grace_period() {
    let mut tree = with_hung_start();
    assert_eq!(tree.expire(KILL_GRACE), "");
    assert_eq!(tree.shut_down(), "");
    assert_eq!(tree.expire(KILL_GRACE), "finish");
}

#[test]
fn shutdown_continues_after_grace_period_of_each_kill() {
    let mut tree = Stepper::running(flags(OneForOne), &[WORKER, BRUTAL]);
    assert_eq!(tree.shut_down(), "kill b");
    assert_eq!(tree.expire(KILL_GRACE), "stop a");
    assert_eq!(tree.expire(ChildPolicy::SHUTDOWN_DEFAULT), "kill a");
    assert!(!tree.machine.has_ended());
    assert_eq!(tree.expire(KILL_GRACE), "finish");
    assert!(tree.machine.has_ended());
}

#[test]
fn shutdown_reports_only_unexpected_exits() {
    for (id, reason, reports) in [
        ("a", ExitReason::Normal, 1),
        ("b", ExitReason::Normal, 0),
        ("c", ExitReason::Normal, 1),
        ("c", ExitReason::Killed, 0),
    ] {
        let mut tree = Stepper::running(flags(OneForOne), &[WORKER, TRANSIENT, BRUTAL]);
        tree.shut_down();
        tree.exited(id, reason);
        assert_eq!(tree.reports, vec![ReportContext::ShutdownError; reports], "{id}");
    }
}

#[test]
fn shutdown_cancels_pending_restarts() {
    let mut tree = Stepper::running(flags(OneForOne), &[DELAYED, WORKER]);
    tree.crashed("a");
    assert_eq!(tree.shut_down(), "stop b");
    assert_eq!(tree.pass(SECOND), "");
    assert_eq!(tree.stopped("b"), "finish");
}

#[test]
fn dynamic_supervisor_stops_children_in_waves_and_waits_for_all() {
    let mut tree = Stepper::dynamic(STOP_WAVE_MAX + 1, WORKER);
    assert_eq!(tree.shut_down().matches("stop").count(), STOP_WAVE_MAX);
    assert_eq!(tree.expire(Duration::ZERO), format!("stop #{STOP_WAVE_MAX}"));
    for number in 1..=STOP_WAVE_MAX {
        assert_eq!(tree.stopped(&format!("#{number}")), "");
    }
    assert_eq!(tree.stopped("#0"), "finish");
}

#[test]
fn auto_shutdown_follows_first_or_last_significant_child() {
    let significant = ChildPolicy { significant: true, ..TRANSIENT };
    for (auto_shutdown, orders) in [
        (AutoShutdown::AnySignificant, ["", "stop d", ""]),
        (AutoShutdown::AllSignificant, ["", "", "stop d"]),
    ] {
        let flags = SupervisorFlags { auto_shutdown, ..flags(OneForOne) };
        let mut tree = Stepper::running(flags, &[TRANSIENT, significant, significant, WORKER]);
        assert_eq!(["a", "b", "c"].map(|id| tree.exited(id, ExitReason::Normal)), orders);
        assert!(tree.changes.contains(&LifecycleChange::AutoShutdown));
    }
}
