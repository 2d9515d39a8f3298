//! The supervisor as a pure state machine: what to start, stop, kill and report, and when.
//!
//! The machine knows nothing of actors. A child is a key, an incarnation and a payload that is
//! returned with each order to start. Terms and decisions are those of OTP's `supervisor.erl`. The
//! delays of restarts, the liveness probes and the time limit of a kill are extensions.
//!
//! Two kinds of sequence never overlap. A *group* is a restart under `one_for_all` or
//! `rest_for_one`, or the first start. It stops its members one by one from the last, then starts
//! them one by one from the first. The *shutdown* stops all children: in reverse order, or all at
//! once in a dynamic supervisor, unless that keeps the order for a limited time.
//! Exits that arrive meanwhile are stored and handled afterwards.
//!
//! # Invariants
//!
//! - `live` is the number of children that are neither down nor waiting. Only the `become_*`
//!   methods of a child move it into or out of these two states.
//! - A child starts only when it is not live, so two of its incarnations never overlap. Each start
//!   increases the incarnation, and inputs about any other incarnation have no effect.
//! - A child has at most one timer, which both `Child::timer` and `timers` hold.
//! - Keys and ranks come from `next_key`, which only grows. So no key is used twice.
//! - A group waits for the start or the stop of at most one member.
//! - `ids`, `order` and the timers of children name only listed children. Other keys, such as those
//!   of inputs and groups, can outlive their child, and are checked before use.

mod admin;
mod child;
mod exits;
mod messages;
mod restart_intensity;
mod sequences;
mod settings;
mod stop_plan;
mod stops;
mod timer;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::time::{Duration, Instant};

use crate::clock::{deadline_after, millis};
use crate::machine::Machine;
use crate::path::ChildId;
use crate::random::SeededRng;

use super::error::AdminError;
use super::exit::ExitReason;
use super::policy::{Backoff, Restart, Shutdown, Strategy, SupervisorFlags};

use child::{Child, OwnStop, ProbedHandler, StartCause, State};
use restart_intensity::RestartWindow;
use sequences::{DeferredExit, RestartSequence};
use timer::{ChildDeadline, Timers};

pub(crate) use child::START_SLOW;
pub use messages::{
    AdminReply, AdminRequestId, ChildCounts, ChildFate, ChildInfo, ChildKey, ChildState,
    FailureRow, Input, LifecycleChange, Output, ReportContext, Request, Spec, Target,
};
pub(crate) use settings::{ChildWork, GiveUpAction, SupervisorSettings};
pub(crate) use stop_plan::{StopKind, StopPlan};

/// Time after a kill until a child is reported as stuck. A kill takes effect at the next await;
/// only code that never awaits outlives it.
pub const KILL_GRACE: Duration = Duration::from_secs(5);

/// Maximum number of children that one step stops. The next step follows at once.
pub const STOP_WAVE_MAX: usize = 256;

/// Maximum number of requests that wait for the end of the first start.
pub const HELD_MAX: usize = 1024;

/// A liveness bound is probed this many times, so that a hang is seen in 1.25 of it.
const PROBES_PER_BOUND: u32 = 4;

/// Lateness of a timer up to which it never counts as a pause.
const PAUSE_THRESHOLD_MIN: Duration = Duration::from_millis(50);

/// Lateness of a timer beyond which it always counts as a pause.
const PAUSE_THRESHOLD_MAX: Duration = Duration::from_secs(1);

/// Phase of a supervisor's life cycle.
#[derive(Debug, Clone, PartialEq)]
enum Phase {
    NotStarted,
    /// The first start of the children is not complete.
    Booting,
    Running,
    /// The children are being stopped, for this reason.
    Ending(ExitReason),
    Ended,
}

/// State machine of a supervisor. `P` is the payload that it returns with each order to start a
/// child.
#[derive(Debug)]
pub struct SupervisorMachine<P> {
    settings: SupervisorSettings<P>,
    /// Flags in effect.
    flags: SupervisorFlags,
    dynamic: bool,
    children_max: usize,
    children: BTreeMap<ChildKey, Child<P>>,
    /// Children by id, without those that the supervisor has numbered. Their key follows from the
    /// id.
    ids: BTreeMap<ChildId, ChildKey>,
    /// The start order, by rank. Empty in a dynamic supervisor, whose children have none.
    order: BTreeMap<u64, ChildKey>,
    /// First key. It differs between supervisors and between their incarnations, so that a foreign
    /// key matches no child.
    key_base: u64,
    next_key: u64,
    /// Number of children that are not down, so that the end of many is cheap to detect.
    live: usize,
    restart_window: RestartWindow,
    /// Back-off of children that exceed the intensity and have none of their own. `None`: the
    /// supervisor shuts down.
    child_backoff: Option<Backoff>,
    /// Recent restarts of such children, and of those with an intensity of their own.
    child_restart_windows: BTreeMap<ChildKey, RestartWindow>,
    phase: Phase,
    group: Option<RestartSequence>,
    /// Exits that are handled once the active group has finished.
    deferred: VecDeque<DeferredExit>,
    /// Requests that wait for the end of the first start.
    held: VecDeque<(AdminRequestId, Request<P>)>,
    /// First child of the next batch of stops.
    wave: Option<ChildKey>,
    stop_order: StopOrder,
    /// Kind of the stop that the parent has requested. Without a request, the parent may restart this supervisor.
    requested_stop: Option<StopKind>,
    timers: Timers,
    outputs: VecDeque<Output<P>>,
    entropy: SeededRng,
}

/// Order in which a dynamic supervisor stops its children.
#[derive(Debug, Default)]
struct StopOrder {
    /// Time from the begin of the shutdown for which the order holds. `None`: all children stop together.
    limit: Option<Duration>,
    /// Children that may still be live, in the order of their first starts. Empty unless the order holds.
    remaining: Vec<ChildKey>,
    /// End of the short turns that follow the limit, once they have begun.
    short_turns_end: Option<Instant>,
    /// Child that has a short turn, and the end of that turn.
    short_turn: Option<(ChildKey, Instant)>,
    /// Number of children that were still waiting for their turn at the end of the order, until it is reported.
    overdue: usize,
}

impl<P: Clone + Debug> SupervisorMachine<P> {
    /// Creates a supervisor whose children have a start order.
    ///
    /// # Errors
    ///
    /// The first error in the flags or the specs.
    pub fn with_list(
        flags: SupervisorFlags,
        specs: Vec<Spec<P>>,
        entropy: SeededRng,
    ) -> Result<Self, AdminError> {
        Self::new(SupervisorSettings::new(flags), None, specs, entropy)
    }

    /// Creates a dynamic supervisor that refuses more than `children_max` children. It starts with
    /// the children that outlive an earlier incarnation, which in OTP are none.
    ///
    /// # Errors
    ///
    /// The first error in the flags or the specs.
    pub fn dynamic(
        flags: SupervisorFlags,
        children_max: usize,
        specs: Vec<Spec<P>>,
        entropy: SeededRng,
    ) -> Result<Self, AdminError> {
        Self::new(SupervisorSettings::new(flags), Some(children_max), specs, entropy)
    }

    /// Applies the restart intensity to each child alone. A child that exceeds it waits before
    /// further restarts, and the supervisor never shuts down for it. A back-off without delay
    /// changes nothing.
    #[must_use]
    pub fn with_intensity_per_child(mut self, backoff: Backoff) -> Self {
        self.settings.child_backoff = Some(backoff);
        Self { child_backoff: self.settings.child_backoff_in_effect(), ..self }
    }

    pub(crate) fn new(
        settings: SupervisorSettings<P>,
        children_max: Option<usize>,
        specs: Vec<Spec<P>>,
        mut entropy: SeededRng,
    ) -> Result<Self, AdminError> {
        let dynamic = children_max.is_some();
        let flags = settings.flags_with(&settings.overrides);
        flags.check(dynamic)?;

        // Half of the range, so that no count of children runs over.
        let key_base = entropy.next_u64() >> 1;
        let mut machine = Self {
            flags,
            dynamic,
            children_max: children_max.unwrap_or(usize::MAX),
            children: BTreeMap::new(),
            ids: BTreeMap::new(),
            order: BTreeMap::new(),
            key_base,
            next_key: 0,
            live: 0,
            restart_window: RestartWindow::default(),
            child_backoff: settings.child_backoff_in_effect(),
            settings,
            child_restart_windows: BTreeMap::new(),
            phase: Phase::NotStarted,
            group: None,
            deferred: VecDeque::new(),
            held: VecDeque::new(),
            wave: None,
            stop_order: StopOrder::default(),
            requested_stop: None,
            timers: Timers::default(),
            outputs: VecDeque::new(),
            entropy,
        };

        for spec in specs {
            machine.add_child(spec)?;
        }
        Ok(machine)
    }

    /// Returns `true` if the machine has finished.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.phase == Phase::Ended
    }

    fn boot(&mut self, now: Instant) {
        if self.phase == Phase::NotStarted {
            self.phase = Phase::Booting;
            self.form_boot_group(now);
            self.advance_group(now);
        }
    }

    fn finish_boot(&mut self, now: Instant) {
        self.phase = Phase::Running;
        self.outputs.push_back(Output::Booted);

        while let Some((ticket, request)) = self.held.pop_front() {
            self.request(now, ticket, request);
        }
    }

    /// Orders a start. The child must be listed and down or waiting.
    fn start(&mut self, now: Instant, key: ChildKey, cause: StartCause) {
        let Some(child) = self.children.get_mut(&key) else { return };
        child.incarnation += 1;
        child.start_began = Some(now);
        child.extended = None;

        let backoff = child.backoff(self.child_backoff);
        child.failures.take_if(|row| row.is_over(now, &backoff));
        if let Some(failures) = child.failures.as_mut().filter(|row| row.retry_at > now) {
            // The child starts before the end of its delay.
            failures.retry_at = now;
            self.outputs.push_back(Output::KeepFailures { key, failures: *failures });
        }

        let is_first_start =
            matches!(cause, StartCause::Boot | StartCause::Admin { fresh: true, .. });
        if !is_first_start {
            child.restarts += 1;
        }
        child.become_live(State::Starting { cause, early_exit: None }, &mut self.live);

        // A temporary child is started once, so its payload is not kept.
        let payload = match child.policy.restart {
            Restart::Temporary => child.payload.take(),
            Restart::Permanent | Restart::Transient => child.payload.clone(),
        };
        let payload = payload.expect("a temporary child is started only once");
        let incarnation = child.incarnation;
        let id = child.id.clone();

        if let Some(bound) = child.policy.liveness {
            self.timers.set(key, child, deadline_after(now, bound), ChildDeadline::StartBound);
        } else {
            self.timers.clear(key, child);
        }

        self.outputs.push_back(Output::Start { key, incarnation, id, payload });
    }

    /// Stops a child by its policy. The child must be starting or up.
    fn stop(&mut self, now: Instant, key: ChildKey) {
        let Some(child) = self.children.get_mut(&key) else { return };
        match child.state.clone() {
            State::Starting { cause, early_exit } => {
                child.state = State::Aborting { cause, early_exit };
                self.timers.set(key, child, now + KILL_GRACE, ChildDeadline::Stuck);
                self.outputs.push_back(Output::AbortStart { key });
            }
            State::Up { .. } => {
                child.reset_failures_if_stable(now, self.child_backoff);
                child.state = State::Stopping { killed: false };
                if child.own_stop == Some(OwnStop::Killed) {
                    return self.kill(now, key);
                }
                match child.policy.shutdown {
                    Shutdown::Brutal => return self.kill(now, key),
                    Shutdown::Timeout(bound) => {
                        let at = deadline_after(now, bound);
                        let at = child.own_stop_deadline().map_or(at, |own| own.min(at));
                        self.timers.set(key, child, at, ChildDeadline::Kill);
                    }
                    Shutdown::Infinity => self.timers.clear(key, child),
                }
                self.outputs.push_back(Output::Stop { key });
            }
            State::Aborting { .. } | State::Stopping { killed: true } => {
                child.clear_hang();
                // A child that was already reported as stuck has no timer left that would end the
                // wait.
                if child.timer.is_none() {
                    self.timers.set(key, child, now + KILL_GRACE, ChildDeadline::Stuck);
                }
            }
            State::Down | State::Waiting | State::Stopping { killed: false } => {}
        }
    }

    /// Kills a stopping child whose policy allows no further time.
    fn kill(&mut self, now: Instant, key: ChildKey) {
        let Some(child) = self.children.get_mut(&key) else { return };
        if let State::Stopping { killed } = &mut child.state {
            *killed = true;
        } else {
            debug_assert!(child.own_stop.is_some(), "only a child that stops is killed");
            child.own_stop = Some(OwnStop::Killed);
        }

        self.timers.set(key, child, now + KILL_GRACE, ChildDeadline::Stuck);
        self.outputs.push_back(Output::Kill { key });
    }

    /// Handles a child that outlives its kill. Nothing replaces it while it runs, but a shutdown
    /// continues.
    fn on_stuck(&mut self, now: Instant, key: ChildKey) {
        self.event(key, LifecycleChange::Stuck);
        self.report(now, key, ReportContext::Stuck, ExitReason::Killed);

        if matches!(self.phase, Phase::Ending(_))
            && let Some(child) = self.children.get_mut(&key)
        {
            if let State::Starting { cause, .. } | State::Aborting { cause, .. } = child.state {
                self.reply_to_start(key, cause, AdminReply::Refused(AdminError::ShuttingDown));
            }
            let Some(child) = self.children.get_mut(&key) else { return };
            child.become_down(key, &mut self.timers, &mut self.live);
            self.reply_to_waiters(key);
            self.set_next_state(key, ChildFate::Down);
            self.advance_shutdown(now);
        }
    }

    /// Returns a child that must be listed.
    fn listed_child(&self, key: ChildKey) -> &Child<P> {
        self.children.get(&key).expect("the child is listed")
    }

    fn event(&mut self, key: ChildKey, change: LifecycleChange) {
        let child = self.listed_child(key);
        let id = Some(child.id.clone());
        let incarnation = child.incarnation;
        self.outputs.push_back(Output::Event { id, incarnation, change });
    }

    fn own_event(&mut self, change: LifecycleChange) {
        self.outputs.push_back(Output::Event { id: None, incarnation: 0, change });
    }

    fn report(&mut self, now: Instant, key: ChildKey, context: ReportContext, reason: ExitReason) {
        let child = Box::new(self.listed_child(key).info(now, key));
        self.outputs.push_back(Output::Report { context, reason, child });
    }

    fn reply(&mut self, ticket: AdminRequestId, reply: AdminReply) {
        self.outputs.push_back(Output::Reply { ticket, reply });
    }

    fn refuse(&mut self, ticket: AdminRequestId, error: AdminError) {
        self.reply(ticket, AdminReply::Refused(error));
    }

    /// Removes a child from the list.
    fn remove(&mut self, key: ChildKey) {
        let mut child = self.children.remove(&key).expect("a child is removed only once");
        self.child_restart_windows.remove(&key);
        child.become_down(key, &mut self.timers, &mut self.live);
        self.ids.remove(&child.id);
        self.order.remove(&child.rank);
        self.set_next_state(key, ChildFate::Gone);
    }

    /// Returns `true` if a failure restarts no siblings.
    fn restarts_alone(&self) -> bool {
        self.dynamic || self.flags.strategy == Strategy::OneForOne
    }

    fn set_next_state(&mut self, key: ChildKey, next: ChildFate) {
        self.outputs.push_back(Output::Settle { key, fate: next });
    }
}

/// Liveness probes, and time limits that a pause of the process must not use up.
impl<P: Clone + Debug> SupervisorMachine<P> {
    /// Sets the timer of a running child: its next probe, or the limit of its own stop if that comes first.
    fn schedule_probe(&mut self, now: Instant, key: ChildKey) {
        let Some(child) = self.children.get_mut(&key) else { return };
        let probe_at =
            child.policy.liveness.map(|bound| deadline_after(now, bound / PROBES_PER_BOUND));
        if let Some(at) = child.own_stop_deadline()
            && probe_at.is_none_or(|probe_at| at <= probe_at)
        {
            self.timers.set(key, child, at, ChildDeadline::Kill);
        } else if let Some(at) = probe_at {
            self.timers.set(key, child, at, ChildDeadline::Probe);
        }
    }

    /// Handles a child's liveness count. An odd count that does not change means that one handler
    /// is still running.
    fn on_pulse(&mut self, now: Instant, key: ChildKey, liveness_count: u64) {
        let Some(child) = self.children.get_mut(&key) else { return };
        let (State::Up { .. }, Some(bound)) = (&child.state, child.policy.liveness) else { return };
        if child.own_stop == Some(OwnStop::Killed) {
            return;
        }

        let since = match child.busy {
            Some(handler) if handler.liveness_count == liveness_count => handler.since,
            Some(_) | None => now,
        };
        let is_in_handler = liveness_count % 2 == 1;
        child.busy = is_in_handler.then_some(ProbedHandler { liveness_count, since });

        if is_in_handler && now.saturating_duration_since(since) >= bound {
            child.hung = Some(bound);
            self.timers.set(key, child, now + KILL_GRACE, ChildDeadline::Stuck);
            self.event(key, LifecycleChange::Hung { bound_ms: millis(bound) });
            self.outputs.push_back(Output::Kill { key });
        } else {
            self.schedule_probe(now, key);
        }
    }

    /// Gives a child more time if its timer is late. The supervisor has not run then, so neither may the child have.
    ///
    /// Returns `true` if the timer is set again. A start or a stop gets more time only once, so that it does end.
    fn excuse_pause(&mut self, now: Instant, key: ChildKey) -> bool {
        let Some(child) = self.children.get_mut(&key) else { return false };
        let Some((at, due)) = child.timer else { return false };
        let limit = match (due, child.policy.shutdown) {
            (ChildDeadline::Probe | ChildDeadline::StartBound, _) => child.policy.liveness,
            (ChildDeadline::Kill, _) if child.is_up() => child.own_stop_limit(),
            (ChildDeadline::Kill, Shutdown::Timeout(limit)) => Some(limit),
            _ => None,
        };
        let Some(limit) = limit else { return false };

        let pause_min = (limit / PROBES_PER_BOUND).clamp(PAUSE_THRESHOLD_MIN, PAUSE_THRESHOLD_MAX);
        let lateness = now.saturating_duration_since(at);
        if lateness <= pause_min {
            return false;
        }

        if let Some(handler) = &mut child.busy {
            // The pause may have begun at any time since the last probe. A small part counts, so that a hang is found
            // even if each probe is late.
            handler.since += lateness + limit / PROBES_PER_BOUND * 3 / 4;
        }

        if due == ChildDeadline::Probe || child.extended == Some(due) {
            return false;
        }
        child.extended = Some(due);
        let at = deadline_after(now, limit);
        if let Some(OwnStop::Until(deadline)) = &mut child.own_stop {
            *deadline = at;
        }
        self.timers.set(key, child, at, due);
        true
    }

    /// Returns the liveness bound that a child has exceeded, until the child has ended.
    pub(crate) fn exceeded_bound(&self, key: ChildKey) -> Option<Duration> {
        self.children.get(&key)?.hung
    }
}

impl<P: Clone + Debug> Machine for SupervisorMachine<P> {
    type Input = Input<P>;
    type Output = Output<P>;

    /// Handles an input. Results of an earlier incarnation of a child have no effect.
    fn handle(&mut self, now: Instant, input: Input<P>) {
        if self.phase == Phase::Ended {
            if let Input::Request { ticket, .. } = input {
                self.refuse(ticket, AdminError::ShuttingDown);
            }
            return;
        }

        match input {
            Input::Boot => self.boot(now),
            Input::Request { ticket, request } => self.request(now, ticket, request),
            Input::Stop(reason) => self.end(now, reason),
            // The result belongs to a removed child, or to an earlier incarnation.
            Input::Started { key, incarnation, .. }
            | Input::Ignored { key, incarnation }
            | Input::StartFailed { key, incarnation, .. }
            | Input::Exited { key, incarnation, .. }
            | Input::Pulse { key, incarnation, .. }
                if self.children.get(&key).is_none_or(|child| child.incarnation != incarnation) => {
            }
            Input::Started { key, info, .. } => self.on_started(now, key, info),
            Input::Ignored { key, .. } => self.on_ignored(now, key),
            Input::StartFailed { key, reason, .. } => self.on_start_failed(now, key, reason),
            Input::Exited { key, reason, .. } => self.on_exited(now, key, reason),
            Input::Pulse { key, liveness_count, .. } => self.on_pulse(now, key, liveness_count),
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        // Timers that are set for this very moment wait for the next call.
        for _ in 0..self.timers.due(now, STOP_WAVE_MAX) {
            if let Some((key, due)) = self.timers.pop(now)
                && !self.excuse_pause(now, key)
            {
                self.on_timer(now, key, due);
            }
        }
    }

    fn poll_output(&mut self) -> Option<Output<P>> {
        self.outputs.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next()
    }
}

#[cfg(test)]
mod tests;
