//! Requests, results and deadlines that arrive early, late or twice.

use std::time::{Duration, Instant};

use crate::clock::{Clock as _, TokioClock};
use crate::machine::Machine as _;
use crate::path::ChildId;
use crate::proto::{
    AdminReply, AdminRequestId, ChildKey, HELD_MAX, Input, KILL_GRACE, Output, Request, Spec,
    SupervisorMachine,
};
use crate::random::SeededRng;
use crate::{
    AdminError, AutoShutdown, ChildPolicy, ExitReason, Restart, Shutdown, Strategy, SupervisorFlags,
};

const WORKER: ChildPolicy = ChildPolicy::worker();

/// Supervisor of the children `a` and `b`.
struct Pair {
    machine: SupervisorMachine<()>,
    keys: [ChildKey; 2],
    now: Instant,
}

fn spec(id: &str, policy: ChildPolicy) -> Spec<()> {
    Spec {
        id: Some(ChildId::new(id).unwrap()),
        policy,
        last_incarnation: 0,
        failures: None,
        payload: (),
    }
}

impl Pair {
    fn new(flags: SupervisorFlags, [a, b]: [ChildPolicy; 2]) -> Self {
        let specs = vec![spec("a", a), spec("b", b)];
        let machine = SupervisorMachine::with_list(flags, specs, SeededRng::from_seed(1)).unwrap();
        Self { keys: [machine.ids["a"], machine.ids["b"]], machine, now: TokioClock.now() }
    }

    /// Starts both children, and returns the outputs after the second start.
    fn boot(&mut self) -> Vec<Output<()>> {
        self.handle(Input::Boot);
        self.handle(Input::Started { key: self.keys[0], incarnation: 1, info: None });
        self.handle(Input::Started { key: self.keys[1], incarnation: 1, info: None })
    }

    fn handle(&mut self, input: Input<()>) -> Vec<Output<()>> {
        self.machine.handle(self.now, input);
        self.outputs()
    }

    fn outputs(&mut self) -> Vec<Output<()>> {
        std::iter::from_fn(|| self.machine.poll_output()).collect()
    }

    fn request(&mut self, request: Request<()>) -> Vec<Output<()>> {
        self.handle(Input::Request { ticket: AdminRequestId(0), request })
    }

    fn refusal(&mut self, request: Request<()>) -> AdminError {
        match self.request(request).as_slice() {
            [Output::Reply { reply: AdminReply::Refused(error), .. }] => error.clone(),
            outputs => panic!("expected only a refusal: {outputs:?}"),
        }
    }
}

#[test]
fn supervisor_ignores_results_of_earlier_incarnation_and_unknown_child() {
    let policy = ChildPolicy { liveness: Some(Duration::from_secs(1)), ..WORKER };
    let mut pair = Pair::new(SupervisorFlags::default(), [policy, WORKER]);
    let (key, reason) = (pair.keys[0], || ExitReason::Killed);
    pair.boot();
    for step in [
        Input::Exited { key, incarnation: 1, reason: reason() },
        Input::Started { key, incarnation: 2, info: None },
    ] {
        assert!(!pair.handle(step).is_empty());
        let before = format!("{:?}", pair.machine);
        for (key, incarnation) in [(key, 1), (ChildKey(u64::MAX), 2)] {
            for input in [
                Input::Started { key, incarnation, info: None },
                Input::Ignored { key, incarnation },
                Input::StartFailed { key, incarnation, reason: reason() },
                Input::Exited { key, incarnation, reason: reason() },
                Input::Pulse { key, incarnation, liveness_count: 1 },
            ] {
                assert!(pair.handle(input.clone()).is_empty(), "{input:?}");
                assert_eq!(format!("{:?}", pair.machine), before, "{input:?}");
            }
        }
    }
}

#[test]
fn supervisor_holds_limited_number_of_requests_until_boot() {
    let mut pair = Pair::new(SupervisorFlags::default(), [WORKER; 2]);
    for _ in 0..HELD_MAX {
        assert!(pair.request(Request::Retry("a".into())).is_empty());
    }
    assert_eq!(pair.refusal(Request::Retry("a".into())), AdminError::Busy);
    let is_done =
        |output: &Output<()>| matches!(output, Output::Reply { reply: AdminReply::Done, .. });
    assert_eq!(pair.boot().into_iter().filter(is_done).count(), HELD_MAX);
}

#[test]
fn reconfiguration_with_duplicate_id_changes_nothing() {
    let mut pair = Pair::new(SupervisorFlags::default(), [WORKER; 2]);
    pair.boot();
    let before = format!("{:?}", pair.machine);
    let flags = SupervisorFlags { intensity: 9, ..SupervisorFlags::default() };
    let refusal = pair.refusal(Request::Reconfigure { flags, specs: vec![spec("c", WORKER); 2] });
    assert_eq!(refusal, AdminError::DuplicateId(ChildId::new("c").unwrap()));
    assert_eq!(format!("{:?}", pair.machine), before);
}

#[test]
fn temporary_child_is_not_found_while_its_exit_is_deferred() {
    let flags = SupervisorFlags {
        strategy: Strategy::RestForOne,
        auto_shutdown: AutoShutdown::AnySignificant,
        ..SupervisorFlags::default()
    };
    let temporary = ChildPolicy { restart: Restart::Temporary, significant: true, ..WORKER };
    let mut pair = Pair::new(flags, [temporary, WORKER]);
    let [a, b] = pair.keys;
    pair.boot();
    pair.handle(Input::Exited { key: b, incarnation: 1, reason: ExitReason::Killed });
    pair.handle(Input::Exited { key: a, incarnation: 1, reason: ExitReason::Normal });
    for request in [Request::Restart(a.into()), Request::Delete(a.into())] {
        assert_eq!(pair.refusal(request), AdminError::NotFound("a".to_owned()));
    }
    let outputs = pair.handle(Input::Started { key: b, incarnation: 2, info: None });
    assert!(outputs.iter().any(|output| matches!(output, Output::Ending)), "{outputs:?}");
}

#[test]
fn child_keeps_whole_shutdown_timeout_when_stop_replaces_due_probe() {
    let probed = ChildPolicy { liveness: Some(KILL_GRACE * 8), ..WORKER };
    let stuck = ChildPolicy { shutdown: Shutdown::Brutal, ..WORKER };
    let mut pair = Pair::new(SupervisorFlags::default(), [probed, stuck]);
    pair.boot();
    pair.handle(Input::Stop(ExitReason::Shutdown));
    let late = pair.now + KILL_GRACE * 3;
    pair.machine.handle_timeout(late);
    let outputs = pair.outputs();
    assert!(
        matches!(outputs.last(), Some(Output::Stop { key }) if *key == pair.keys[0]),
        "{outputs:?}"
    );
    let deadline = late + ChildPolicy::SHUTDOWN_DEFAULT;
    assert_eq!(pair.machine.poll_timeout(), Some((deadline, "shutdown timeout")));
}
