//! A supervisor that a test drives input by input. Each step returns the resulting orders as text.

use std::time::{Duration, Instant};

use crate::clock::{Clock as _, TokioClock};
use crate::error::AdminError;
use crate::exit::ExitReason;
use crate::machine::Machine as _;
use crate::path::ChildId;
use crate::policy::{Backoff, ChildPolicy, Restart, Strategy, SupervisorFlags};
use crate::proto::{
    AdminReply, AdminRequestId, ChildInfo, ChildKey, FailureRow, Input, LifecycleChange, Output,
    ReportContext, Request, Spec, SupervisorMachine,
};
use crate::random::SeededRng;

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const TICK: Duration = Duration::from_millis(1);

pub(super) const WORKER: ChildPolicy = ChildPolicy::worker();
pub(super) const TRANSIENT: ChildPolicy = ChildPolicy { restart: Restart::Transient, ..WORKER };
pub(super) const TEMPORARY: ChildPolicy = ChildPolicy { restart: Restart::Temporary, ..WORKER };
pub(super) const DELAYED: ChildPolicy = ChildPolicy {
    backoff: Backoff { jitter: 0.0, ..Backoff::exponential(SECOND, Duration::from_secs(8)) },
    ..WORKER
};

const IDS: [&str; 4] = ["a", "b", "c", "d"];

pub(super) fn flags(strategy: Strategy) -> SupervisorFlags {
    SupervisorFlags { strategy, intensity: 100, ..SupervisorFlags::default() }
}

pub(super) fn spec(id: &str, policy: ChildPolicy) -> Spec<u32> {
    Spec {
        id: Some(ChildId::unchecked(id)),
        policy,
        last_incarnation: 0,
        failures: None,
        payload: 0,
    }
}

pub(super) struct Stepper {
    pub(super) machine: SupervisorMachine<u32>,
    pub(super) now: Instant,
    pub(super) reports: Vec<ReportContext>,
    pub(super) changes: Vec<LifecycleChange>,
    pub(super) failures: Vec<FailureRow>,
    reply: Option<AdminReply>,
}

impl Stepper {
    fn of(machine: SupervisorMachine<u32>) -> Self {
        let (reports, changes, failures) = Default::default();
        Self { machine, now: TokioClock.now(), reports, changes, failures, reply: None }
    }

    /// Returns a supervisor before its first start.
    pub(super) fn new(flags: SupervisorFlags, specs: Vec<Spec<u32>>) -> Self {
        Self::of(SupervisorMachine::with_list(flags, specs, SeededRng::from_seed(1)).unwrap())
    }

    /// Returns a supervisor whose children `a`, `b` and so on are running.
    pub(super) fn running(flags: SupervisorFlags, policies: &[ChildPolicy]) -> Self {
        let specs = IDS.iter().zip(policies).map(|(id, policy)| spec(id, *policy));
        let mut tree = Self::new(flags, specs.collect());
        tree.input(Input::Boot);
        for id in &IDS[..policies.len()] {
            tree.started(id);
        }
        tree
    }

    /// Returns a dynamic supervisor whose children `#0`, `#1` and so on are running.
    pub(super) fn dynamic(children: usize, policy: ChildPolicy) -> Self {
        let (flags, rng) = (flags(Strategy::OneForOne), SeededRng::from_seed(1));
        let mut tree = Self::of(SupervisorMachine::dynamic(flags, 1_000, Vec::new(), rng).unwrap());
        tree.input(Input::Boot);
        for number in 0..children {
            tree.request(Request::Start(Spec { id: None, ..spec("", policy) }));
            tree.started(&format!("#{number}"));
        }
        tree
    }

    pub(super) fn input(&mut self, input: Input<u32>) -> String {
        self.machine.handle(self.now, input);
        self.orders()
    }

    pub(super) fn pass(&mut self, time: Duration) -> String {
        self.now += time;
        self.machine.handle_timeout(self.now);
        self.orders()
    }

    /// Checks that the next timer expires after exactly this time, and fires it.
    #[track_caller]
    pub(super) fn expire(&mut self, time: Duration) -> String {
        assert_eq!(self.machine.poll_timeout().map(|(at, _)| at), Some(self.now + time));
        self.pass(time)
    }

    pub(super) fn request(&mut self, request: Request<u32>) -> String {
        self.reply = None;
        self.input(Input::Request { ticket: AdminRequestId(1), request })
    }

    #[track_caller]
    pub(super) fn ask(&mut self, request: Request<u32>) -> AdminReply {
        self.request(request);
        self.reply.take().unwrap()
    }

    #[track_caller]
    pub(super) fn refusal(&mut self, request: Request<u32>) -> AdminError {
        let AdminReply::Refused(error) = self.ask(request) else { panic!("not refused") };
        error
    }

    pub(super) fn reconfigure(&mut self, strategy: Strategy, specs: Vec<Spec<u32>>) {
        assert_eq!(self.request(Request::Reconfigure { flags: flags(strategy), specs }), "done");
    }

    /// Returns a child, if it is listed.
    pub(super) fn child(&mut self, id: &str) -> Option<ChildInfo> {
        let AdminReply::Child(info) = self.ask(Request::WhichOne(id.into())) else { return None };
        Some(*info)
    }

    pub(super) fn started(&mut self, id: &str) -> String {
        let ChildInfo { key, incarnation, .. } = self.child(id).unwrap();
        self.input(Input::Started { key, incarnation, info: None })
    }

    pub(super) fn start_failed(&mut self, id: &str) -> String {
        let ChildInfo { key, incarnation, .. } = self.child(id).unwrap();
        self.input(Input::StartFailed { key, incarnation, reason: ExitReason::Killed })
    }

    pub(super) fn exited(&mut self, id: &str, reason: ExitReason) -> String {
        let ChildInfo { key, incarnation, .. } = self.child(id).unwrap();
        self.input(Input::Exited { key, incarnation, reason })
    }

    pub(super) fn crashed(&mut self, id: &str) -> String {
        self.exited(id, ExitReason::Killed)
    }

    pub(super) fn stopped(&mut self, id: &str) -> String {
        self.exited(id, ExitReason::Shutdown)
    }

    pub(super) fn shut_down(&mut self) -> String {
        self.input(Input::Stop(ExitReason::Shutdown))
    }

    fn orders(&mut self) -> String {
        let mut orders = Vec::new();
        while let Some(output) = self.machine.poll_output() {
            let order =
                |verb: &str, key: ChildKey| format!("{verb} {}", self.machine.children[&key].id);
            match output {
                Output::Start { key, .. } => orders.push(order("start", key)),
                Output::Postpone { key, .. } => orders.push(order("postpone", key)),
                Output::AbortStart { key } => orders.push(order("abort", key)),
                Output::Stop { key } => orders.push(order("stop", key)),
                Output::Kill { key } => orders.push(order("kill", key)),
                Output::Probe { key, .. } => orders.push(order("probe", key)),
                Output::Booted => orders.push("booted".to_owned()),
                Output::Finish(_) => orders.push("finish".to_owned()),
                Output::Reply { reply, .. } => {
                    let is_refused = matches!(reply, AdminReply::Refused(_));
                    orders.push(if is_refused { "refused" } else { "done" }.to_owned());
                    self.reply = Some(reply);
                }
                Output::Report { context, .. } => self.reports.push(context),
                Output::Event { change, .. } => self.changes.push(change),
                Output::KeepFailures { failures, .. } => self.failures.push(failures),
                Output::Settle { .. } | Output::Ending => {}
            }
        }
        orders.join(", ")
    }
}
