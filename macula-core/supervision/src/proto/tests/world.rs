//! Simulated children that start, fail, hang and end by random numbers, and checks of everything
//! that the supervisor orders.

mod outcomes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::restarts::Restarts;
use super::script::{Make, Op};
use crate::clock::{Clock, TokioClock};
use crate::exit::ExitReason;
use crate::machine::Machine;
use crate::path::ChildId;
use crate::policy::{ChildPolicy, Intensity, Restart, Strategy, SupervisorFlags};
use crate::proto::child::{OwnStop, StartCause, State};
use crate::proto::{
    AdminReply, AdminRequestId, ChildKey, FailureRow, GiveUpAction, Input, LifecycleChange, Output,
    Phase, Request, Spec, SupervisorMachine, SupervisorSettings, Target,
};
use crate::random::SeededRng;

#[derive(Debug, Clone, Copy)]
struct Alive {
    incarnation: u64,
    /// True if the child was requested to stop, or killed.
    called: bool,
    /// A handler of it never comes back.
    hung: bool,
}

#[derive(Debug, Clone, Copy)]
struct Birth {
    incarnation: u64,
    /// True if the exit arrived before the result of the start.
    ended: bool,
    /// True if the start was cancelled.
    aborted: bool,
}

/// The world, with what it knows about what the plan should know.
#[derive(Debug)]
pub(super) struct World {
    plan: SupervisorMachine<u32>,
    dynamic: bool,
    order_limit: Option<Duration>,
    /// Time until which the shutdown of a dynamic supervisor keeps the order.
    ordered_until: Option<Instant>,
    now: Instant,
    pub(super) restarts: Restarts,
    births: BTreeMap<ChildKey, Birth>,
    alive: BTreeMap<ChildKey, Alive>,
    last_life: BTreeMap<ChildKey, u64>,
    open: BTreeSet<AdminRequestId>,
    next: u64,
    /// Children that may be down for good, because of a request or because they chose so.
    excused: BTreeSet<ChildKey>,
    stuck: BTreeSet<ChildId>,
    /// Children that have exceeded their own intensity, and were not started since.
    given_up: BTreeSet<ChildKey>,
    /// Requests to terminate, and the children that such a request has taken down.
    wishes: BTreeMap<AdminRequestId, ChildKey>,
    terminated: BTreeSet<ChildKey>,
    /// Requests to terminate that are handled after the first start.
    held_wishes: BTreeSet<AdminRequestId>,
    starts: Vec<ChildKey>,
    stops: Vec<ChildKey>,
    /// True if the previous output reported a hang.
    follows_hang: bool,
    ending: bool,
    finished: bool,
}

impl World {
    pub(super) fn new(make: &Make, intensity: u32) -> Self {
        let flags =
            SupervisorFlags { strategy: make.strategy, intensity, ..SupervisorFlags::default() };
        let now = TokioClock.now();
        let specs: Vec<Spec<u32>> =
            (0..make.policies.len()).map(|at| listed(make, at, now)).collect();
        let settings = SupervisorSettings {
            intensity_of: own_intensity,
            retries_first_start: if make.retries_first_starts { |_| true } else { |_| false },
            give_up: make.child_backoff.map_or(GiveUpAction::Release, |_| GiveUpAction::Keep),
            ..SupervisorSettings::new(flags)
        };
        let entropy = SeededRng::from_seed(7);
        let plan = SupervisorMachine::new(settings, make.dynamic.then_some(20), specs, entropy);
        let plan = match make.child_backoff {
            Some(backoff) => plan.unwrap().with_intensity_per_child(backoff),
            None => plan.unwrap(),
        };
        let mut world = Self {
            restarts: Restarts::new(make),
            plan,
            dynamic: make.dynamic,
            order_limit: make.order_limit,
            ordered_until: None,
            now,
            births: BTreeMap::new(),
            alive: BTreeMap::new(),
            last_life: BTreeMap::new(),
            open: BTreeSet::new(),
            next: 100,
            excused: BTreeSet::new(),
            stuck: BTreeSet::new(),
            given_up: BTreeSet::new(),
            wishes: BTreeMap::new(),
            terminated: BTreeSet::new(),
            held_wishes: BTreeSet::new(),
            starts: Vec::new(),
            stops: Vec::new(),
            follows_hang: false,
            ending: false,
            finished: false,
        };
        if let Some(limit) = make.order_limit {
            world.plan.set_order_limit(limit);
        }
        world.tell(Input::Boot);
        world
    }

    pub(super) const fn now(&self) -> Instant {
        self.now
    }

    pub(super) fn pass(&mut self, time: Duration) {
        self.now += time;
    }

    pub(super) fn starts(&self) -> &[ChildKey] {
        &self.starts
    }

    /// Returns the children that the shutdown stopped, in order.
    pub(super) fn stops(&self) -> &[ChildKey] {
        &self.stops
    }

    /// Applies one random event.
    pub(super) fn step(&mut self, Op(what, whom): Op) {
        match what {
            0..=39 => self.bear(whom, 0),
            40..=59 => self.bear(whom, 1),
            60..=66 => self.bear(whom, 2),
            67..=75 => self.end_early(whom),
            76..=119 => self.end_one(whom),
            120..=179 => self.ask(what % 11, whom),
            180..=224 => self.next_deadline(),
            225..=231 => self.idle(u64::from(whom)),
            232..=239 => self.begin_own_stop(whom),
            240..=254 => {
                if let Some(key) = pick(self.alive.keys(), whom) {
                    self.alive.entry(key).and_modify(|alive| alive.hung = true);
                }
            }
            255 => self.tell(Input::Stop(ExitReason::Shutdown)),
        }
    }

    /// Answers an order to start: up, failed, or ignored.
    pub(super) fn bear(&mut self, whom: u8, how: u8) {
        let Some(key) = pick(self.births.keys(), whom) else { return };
        let Birth { incarnation, ended, aborted } = self.births[&key];
        self.births.remove(&key);
        match how {
            1 if !ended => {
                if self.admin_start(key) && !self.is_retried(key) {
                    self.excused.insert(key);
                }
                let reason = ExitReason::panic("no", None);
                self.tell(Input::StartFailed { key, incarnation, reason });
            }
            2 if !ended => {
                self.excused.insert(key);
                self.tell(Input::Ignored { key, incarnation });
            }
            _ => {
                if !ended {
                    self.alive.insert(key, Alive { incarnation, called: aborted, hung: false });
                }
                self.tell(Input::Started { key, incarnation, info: None });
            }
        }
    }

    /// Returns `true` for a requested start, whose failure only leads to a reply.
    fn admin_start(&self, key: ChildKey) -> bool {
        self.plan.children.get(&key).is_some_and(|child| {
            matches!(
                child.state,
                State::Starting { cause: StartCause::Admin { .. }, .. }
                    | State::Aborting { cause: StartCause::Admin { .. }, .. }
            )
        })
    }

    /// Returns `true` for the requested first start of a child that must run even if this start fails.
    fn is_retried(&self, key: ChildKey) -> bool {
        self.plan.retries_first_start(key)
            && matches!(
                self.plan.children[&key].state,
                State::Starting { cause: StartCause::Admin { fresh: true, .. }, .. }
            )
    }

    fn end_early(&mut self, whom: u8) {
        let Some(key) = pick(self.births.keys(), whom) else { return };
        let birth = self.births[&key];
        if !birth.ended {
            self.births.insert(key, Birth { ended: true, ..birth });
            let reason = ExitReason::panic("at once", None);
            self.tell(Input::Exited { key, incarnation: birth.incarnation, reason });
        }
    }

    /// Lets a child begin a stop that only a kill or a random exit ends.
    fn begin_own_stop(&mut self, whom: u8) {
        let key = pick(self.alive.keys().chain(self.births.keys()), whom);
        let Some(child) = key.and_then(|key| self.plan.children.get(&key)) else { return };
        let id = child.id.clone();
        self.plan.on_stopping(self.now, &id, child.incarnation);
        self.drain(0);
    }

    fn end_one(&mut self, whom: u8) {
        let Some(key) = pick(self.alive.keys(), whom) else { return };
        let reason = match whom % 4 {
            0 => ExitReason::Normal,
            1 => ExitReason::Shutdown,
            2 => ExitReason::Killed,
            _ => ExitReason::panic("x", None),
        };
        self.exit(key, reason);
    }

    pub(super) fn exit(&mut self, key: ChildKey, reason: ExitReason) {
        let Some(Alive { incarnation, .. }) = self.alive.remove(&key) else { return };
        self.tell(Input::Exited { key, incarnation, reason });
    }

    fn ask(&mut self, what: u8, whom: u8) {
        let ticket = AdminRequestId(self.next);
        self.next += 1;
        let listed = pick(self.plan.children.keys(), whom);
        let target = Target::Key(listed.unwrap_or(ChildKey(0)));
        let request = match what {
            0 | 1 => Request::Start(spec(self.next, ChildPolicy::worker())),
            2 | 3 => {
                self.excuse(ticket, listed);
                self.wishes.extend(listed.map(|key| (ticket, key)));
                Request::Terminate(target)
            }
            4 | 5 => Request::Restart(target),
            6 => Request::Delete(target),
            7 => Request::Retry(target),
            10 => Request::RestartRunning(target),
            8 => Request::Reconfigure {
                flags: SupervisorFlags {
                    strategy: if self.dynamic {
                        Strategy::OneForOne
                    } else {
                        [Strategy::OneForOne, Strategy::OneForAll, Strategy::RestForOne]
                            [usize::from(whom % 3)]
                    },
                    intensity: self.plan.flags.intensity,
                    ..SupervisorFlags::default()
                },
                specs: Vec::new(),
            },
            // A request that is held could add a deleted child again, which then stays down.
            _ if whom % 2 == 1 && self.plan.phase == Phase::Running => self.move_to_end(listed),
            _ => [Request::Which, Request::Count, Request::WhichOne(target)][usize::from(whom % 3)]
                .clone(),
        };
        self.submit(ticket, request);
    }

    /// Returns a request that makes a child the last one in the start order.
    pub(super) fn move_to_end(&self, key: Option<ChildKey>) -> Request<u32> {
        let child = key.and_then(|key| self.plan.children.get(&key));
        let child = child.filter(|child| child.policy.restart != Restart::Temporary);
        let moved = child.map(|child| {
            let (id, payload) = (Some(child.id.clone()), child.payload.unwrap_or(0));
            Spec { id, payload, ..spec(0, child.policy) }
        });
        Request::Reconfigure { flags: self.plan.flags, specs: moved.into_iter().collect() }
    }

    pub(super) fn request(&mut self, request: Request<u32>) {
        let ticket = AdminRequestId(self.next);
        self.next += 1;
        self.submit(ticket, request);
    }

    fn submit(&mut self, ticket: AdminRequestId, request: Request<u32>) {
        self.open.insert(ticket);
        self.tell(Input::Request { ticket, request });
    }

    /// A child that is terminated may stay down; one whose back-off a group waits out takes the
    /// group's other members with it. A request during the first start is handled after it, when the
    /// child may be such a one, and earlier requests may have added members.
    fn excuse(&mut self, ticket: AdminRequestId, key: Option<ChildKey>) {
        if matches!(self.plan.phase, Phase::NotStarted | Phase::Booting) {
            self.held_wishes.insert(ticket);
        }
        let waits = key
            .and_then(|key| self.plan.children.get(&key))
            .is_some_and(|child| child.state == State::Waiting);
        self.excused.extend(key);
        if waits && self.plan.group.is_some() {
            self.excused.extend(self.plan.children.keys());
        }
    }

    pub(super) fn next_deadline(&mut self) {
        if let Some((at, _)) = self.plan.poll_timeout() {
            self.now = self.now.max(at);
            self.plan.handle_timeout(self.now);
            self.drain(0);
        }
    }

    /// Time passes, and nothing is due.
    fn idle(&mut self, millis: u64) {
        let due = self.plan.poll_timeout();
        let then = self.now + Duration::from_millis(millis);
        if due.is_none_or(|(at, _)| at > then) {
            self.now = then;
            let before = format!("{:?}", self.plan);
            self.plan.handle_timeout(then);
            assert_eq!(before, format!("{:?}", self.plan), "an early timeout did something");
        }
    }

    fn tell(&mut self, input: Input<u32>) {
        let held = self.plan.held.len();
        self.plan.handle(self.now, input);
        self.drain(held);
    }

    fn drain(&mut self, held: usize) {
        let max = 32 + 8 * (self.plan.children.len() + self.open.len() + held);
        let mut probes = Vec::new();
        let mut count = 0;
        while let Some(output) = self.plan.poll_output() {
            count += 1;
            self.check(output, &mut probes);
        }
        assert!(count <= max, "{count} outputs for one input");
        self.check_books();
        for (key, incarnation) in probes {
            let liveness_count = self.alive.get(&key).map_or(0, |alive| u64::from(alive.hung));
            self.tell(Input::Pulse { key, incarnation, liveness_count });
        }
    }

    fn check(&mut self, output: Output<u32>, probes: &mut Vec<(ChildKey, u64)>) {
        assert!(!self.finished || matches!(output, Output::Reply { .. }), "late: {output:?}");
        self.restarts.check(self.now, self.plan.flags, &output);
        let is_hang = matches!(output, Output::Event { change: LifecycleChange::Hung { .. }, .. });
        let follows_hang = std::mem::replace(&mut self.follows_hang, is_hang);
        match output {
            Output::Start { key, incarnation, .. } => self.check_start(key, incarnation),
            Output::AbortStart { key } => {
                let birth = self.births.get_mut(&key).expect("a start to give up");
                birth.aborted = true;
                // A start that is cancelled because it hangs was not requested to stop.
                if !follows_hang {
                    self.note_stop(key);
                }
            }
            // A child that is killed because it hung, in a handler or in its own stop, was not requested to stop.
            Output::Kill { key } if self.is_killed_for_hang(key) => {
                self.alive.entry(key).and_modify(|alive| alive.called = true);
            }
            Output::Stop { key } | Output::Kill { key } => {
                if let Some(alive) = self.alive.get_mut(&key) {
                    let first = !std::mem::replace(&mut alive.called, true);
                    if first {
                        self.note_stop(key);
                    }
                }
            }
            Output::Probe { key, incarnation } => probes.push((key, incarnation)),
            Output::Reply { ticket, reply } => {
                assert!(self.open.remove(&ticket), "{ticket:?} is answered twice: {reply:?}");
                if let (Some(key), AdminReply::Done) = (self.wishes.remove(&ticket), &reply) {
                    self.terminated.insert(key);
                }
                if self.held_wishes.remove(&ticket) {
                    self.excused.extend(self.plan.children.keys());
                }
                if let AdminReply::Started { key, .. } = reply
                    && self.plan.children.get(&key).is_some_and(|child| child.is_up())
                {
                    self.excused.remove(&key);
                }
            }
            Output::Event { id: Some(id), change: LifecycleChange::Stuck, .. } => {
                self.stuck.insert(id);
            }
            Output::Event { id: Some(id), change: LifecycleChange::GivenUp, .. } => {
                let key = self.plan.key_of(&id);
                self.excused.extend(key);
                self.given_up.extend(key);
            }
            Output::Ending => {
                self.ending = true;
                self.ordered_until = self.order_limit.map(|limit| self.now + limit);
            }
            Output::Finish(_) => self.check_finish(),
            Output::Settle { .. }
            | Output::Report { .. }
            | Output::Event { .. }
            | Output::Postpone { .. }
            | Output::KeepFailures { .. } => {}
            Output::Booted => assert!(!self.ending, "booted while ending"),
        }
    }

    fn is_killed_for_hang(&self, key: ChildKey) -> bool {
        let child = self.plan.children.get(&key);
        child.is_some_and(|child| child.is_up() || child.own_stop == Some(OwnStop::Killed))
    }

    fn check_start(&mut self, key: ChildKey, incarnation: u64) {
        assert!(!self.ending, "{key:?} is started by a supervisor that ends");
        assert!(!self.alive.contains_key(&key), "two lives of {key:?} at once");
        let cause = self.plan.children.get(&key).map(|child| child.state.clone());
        let alone = matches!(cause, Some(State::Starting { cause: StartCause::Restart, .. }));
        assert!(!self.terminated.remove(&key) || !alone, "{key:?} comes back by itself");
        let is_requested = self.admin_start(key);
        assert!(!self.given_up.remove(&key) || is_requested, "{key:?} was given up");
        let birth = Birth { incarnation, ended: false, aborted: false };
        assert!(self.births.insert(key, birth).is_none(), "{key:?} is started twice");
        let last = self.last_life.insert(key, incarnation);
        assert!(last.is_none_or(|last| last < incarnation), "a life counted twice");
        self.starts.push(key);
    }

    /// The end of a list goes from the last to the first, one at a time.
    fn note_stop(&mut self, key: ChildKey) {
        if !self.ending {
            return;
        }
        self.stops.push(key);
        if !self.dynamic || self.ordered_until.is_some_and(|until| self.now < until) {
            let rank = |key| self.plan.children.get(key).map_or(u64::MAX, |child| child.rank);
            let live = self.alive.keys().chain(self.births.keys());
            let later = live.filter(|other| rank(other) > rank(&key));
            for other in later {
                let id = self.plan.children.get(other).map(|child| &child.id);
                assert!(id.is_some_and(|id| self.stuck.contains(id)), "{key:?} before {other:?}");
            }
        }
    }

    fn check_finish(&mut self) {
        self.finished = true;
        for key in self.alive.keys().chain(self.births.keys()) {
            let id = self.plan.children.get(key).map(|child| &child.id);
            let abandoned = id.is_none_or(|id| self.stuck.contains(id));
            assert!(abandoned, "{key:?} is left behind");
        }
    }

    /// The plan's own counts and deadlines agree with its children.
    fn check_books(&self) {
        let children = &self.plan.children;
        let live = children.values().filter(|child| child.is_live()).count();
        assert_eq!(live, self.plan.live);
        assert_eq!(children.len(), self.plan.ids.len());
        for (key, child) in children {
            let timed = child.timer.is_some();
            match child.state {
                State::Down => assert!(!timed, "a timer of {key:?}, which is down"),
                State::Waiting => assert!(timed, "{key:?} waits for ever"),
                State::Starting { .. }
                | State::Aborting { .. }
                | State::Up { .. }
                | State::Stopping { .. } => {}
            }
            let ours = self.alive.contains_key(key) || self.births.contains_key(key);
            assert!(ours || !child.is_live(), "{key:?} is taken for alive: {:?}", child.state);
        }
        if self.finished {
            assert!(self.open.is_empty(), "never answered: {:?}", self.open);
        }
    }
}

/// A child of the list, with its past.
fn listed(make: &Make, at: usize, now: Instant) -> Spec<u32> {
    let past = make.pasts.get(at).copied().flatten();
    let failures = past.map(|(count, seconds)| FailureRow {
        count,
        retry_at: now + Duration::from_secs(u64::from(seconds)),
    });
    let last_incarnation = u64::from(past.is_some());
    let payload = make.limits.get(at).copied().flatten().map_or(0, |limit| limit + 1);
    Spec { last_incarnation, failures, payload, ..spec(at as u64, make.policies[at]) }
}

/// Returns the limit of a child. A payload above 0 is the number of the failure at which the child is given up.
#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "the settings take a reference to any payload"
)]
fn own_intensity(payload: &u32) -> Option<Intensity> {
    Some(Intensity { restarts: payload.checked_sub(1)?, period: Duration::from_secs(3600) })
}

fn spec(number: u64, policy: ChildPolicy) -> Spec<u32> {
    let id = Some(ChildId::new(format!("c{number}")).unwrap());
    Spec { id, policy, last_incarnation: 0, failures: None, payload: 0 }
}

fn pick<'a>(keys: impl Iterator<Item = &'a ChildKey>, whom: u8) -> Option<ChildKey> {
    let keys: Vec<ChildKey> = keys.copied().collect();
    (!keys.is_empty()).then(|| keys[usize::from(whom) % keys.len()])
}
