//! Replies to admin requests, and the children that stay listed.

use std::time::Duration;

use super::stepper::{DELAYED, SECOND, Stepper, TEMPORARY, TICK, TRANSIENT, WORKER, flags, spec};
use crate::error::AdminError;
use crate::path::ChildId;
use crate::policy::Strategy::{OneForAll, OneForOne};
use crate::policy::{AutoShutdown, ChildPolicy, IllegalPolicy, Intensity, SupervisorFlags};
use crate::proto::{
    AdminReply, ChildCounts, ChildInfo, ChildKey, FailureRow, Input, Request, Spec,
    SupervisorMachine,
};
use crate::random::SeededRng;

#[test]
fn supervisor_refuses_list_with_duplicate_or_missing_id() {
    for (second, error) in [
        (spec("a", WORKER), AdminError::DuplicateId(ChildId::unchecked("a"))),
        (Spec { id: None, ..spec("", WORKER) }, AdminError::MissingId),
    ] {
        let (specs, rng) = (vec![spec("a", WORKER), second], SeededRng::from_seed(1));
        assert_eq!(SupervisorMachine::with_list(flags(OneForOne), specs, rng).err(), Some(error));
    }
}

#[test]
fn supervisor_counts_children_and_their_restarts() {
    let mut tree = Stepper::running(flags(OneForOne), &[WORKER, WORKER, ChildPolicy::supervisor()]);
    tree.request(Request::Start(spec("d", WORKER)));
    tree.crashed("b");
    let AdminReply::Counts(counts) = tree.ask(Request::Count) else { panic!("no counts") };
    assert_eq!(counts, ChildCounts { specs: 4, active: 2, supervisors: 1, workers: 3 });
    assert_eq!(["a", "b", "d"].map(|id| tree.child(id).unwrap().restarts), [0, 1, 0]);
}

#[test]
fn terminate_by_key_is_idempotent_only_in_dynamic_supervisor() {
    for (mut tree, id, repeated) in [
        (Stepper::dynamic(1, WORKER), "#0", "done"),
        (Stepper::running(flags(OneForOne), &[TEMPORARY]), "a", "refused"),
    ] {
        let key = tree.child(id).unwrap().key;
        assert_eq!(tree.request(Request::Terminate(key.into())), format!("stop {id}"));
        assert_eq!(tree.stopped(id), "done");
        assert_eq!(tree.request(Request::Terminate(key.into())), repeated);
        for foreign in [key.0 - 1, key.0 + 1] {
            let error = tree.refusal(Request::Terminate(ChildKey(foreign).into()));
            assert_eq!(error, AdminError::NotFound(format!("with key {foreign}")));
        }
    }
}

#[test]
fn terminate_removes_waiting_child_of_dynamic_supervisor() {
    let mut tree = Stepper::dynamic(1, DELAYED);
    tree.crashed("#0");
    assert_eq!(tree.request(Request::Terminate("#0".into())), "done");
    assert!(tree.child("#0").is_none());
}

#[test]
fn reconfigure_refuses_specs_for_dynamic_supervisor() {
    let mut tree = Stepper::dynamic(0, WORKER);
    tree.reconfigure(OneForOne, Vec::new());
    let request = Request::Reconfigure { flags: flags(OneForOne), specs: vec![spec("a", WORKER)] };
    assert_eq!(tree.refusal(request), AdminError::Dynamic);
}

#[test]
fn reconfigure_checks_flags_against_policies_that_stay() {
    let before =
        SupervisorFlags { auto_shutdown: AutoShutdown::AnySignificant, ..flags(OneForOne) };
    let mut tree = Stepper::running(before, &[ChildPolicy { significant: true, ..TRANSIENT }]);
    let error = tree.refusal(Request::Reconfigure { flags: flags(OneForOne), specs: Vec::new() });
    assert_eq!(error, AdminError::Illegal(IllegalPolicy::SignificantWithoutAutoShutdown));
    tree.reconfigure(OneForOne, vec![spec("a", TRANSIENT)]);
}

#[test]
fn reconfigure_changes_nothing_if_intensity_of_child_is_invalid() {
    for id in ["a", "c"] {
        let mut tree = Stepper::running(flags(OneForOne), &[WORKER]);
        tree.machine.settings.intensity_of =
            |payload| (*payload == 1).then_some(Intensity { restarts: 1, period: Duration::ZERO });

        let specs = vec![spec("b", WORKER), Spec { payload: 1, ..spec(id, WORKER) }];
        let error = tree.refusal(Request::Reconfigure { flags: flags(OneForAll), specs });
        assert_eq!(error, AdminError::Illegal(IllegalPolicy::PeriodTooShort));
        assert_eq!(tree.machine.flags().strategy, OneForOne);
        assert!(tree.child("b").is_none());
    }
}

#[test]
fn retry_stores_end_of_backoff_only_if_it_comes_early() {
    let mut tree = Stepper::running(flags(OneForOne), &[DELAYED]);
    tree.crashed("a");
    assert_eq!(tree.expire(SECOND), "start a");
    assert_eq!(tree.failures, [FailureRow { count: 1, retry_at: tree.now }]);
    tree.start_failed("a");
    tree.pass(TICK);
    assert_eq!(tree.request(Request::Retry("a".into())), "start a, done");
    assert_eq!(tree.failures[2..], [FailureRow { count: 2, retry_at: tree.now }]);
}

#[test]
fn child_that_declines_start_stays_listed_unless_temporary_or_dynamic() {
    let ordered = || Stepper::running(flags(OneForOne), &[]);
    for (mut tree, policy, stays) in [
        (ordered(), WORKER, true),
        (ordered(), TEMPORARY, false),
        (Stepper::dynamic(0, WORKER), WORKER, false),
    ] {
        tree.request(Request::Start(spec("a", policy)));
        let ChildInfo { key, incarnation, .. } = tree.child("a").unwrap();
        assert_eq!(tree.input(Input::Ignored { key, incarnation }), "done");
        assert_eq!(tree.child("a").is_some(), stays);
    }
}

#[test]
fn new_child_is_not_listed_after_failed_start() {
    let mut tree = Stepper::running(flags(OneForOne), &[]);
    tree.request(Request::Start(spec("a", WORKER)));
    assert_eq!(tree.start_failed("a"), "refused");
    assert!(tree.child("a").is_none());
}

#[test]
fn child_stays_listed_after_failed_restart_unless_temporary() {
    for (policy, stays, next) in [
        (WORKER, true, Request::Restart("a".into())),
        (TEMPORARY, false, Request::Start(spec("a", TEMPORARY))),
    ] {
        let mut tree = Stepper::running(flags(OneForOne), &[]);
        tree.reconfigure(OneForOne, vec![spec("a", policy)]);
        assert_eq!(tree.request(Request::Restart("a".into())), "start a");
        assert_eq!(tree.start_failed("a"), "refused");
        assert_eq!(tree.child("a").is_some(), stays, "{:?}", policy.restart);
        assert_eq!(tree.request(next), "start a");
    }
}
