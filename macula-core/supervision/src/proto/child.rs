//! The state of one child.

use std::time::{Duration, Instant};

use crate::exit::{ExitReason, SharedReason};
use crate::path::ChildId;
use crate::policy::{Backoff, ChildPolicy, Restart, Shutdown};

use super::settings::ChildWork;
use super::timer::{ChildDeadline, Timers};
use super::{AdminRequestId, ChildInfo, ChildKey, ChildState, FailureRow, Spec};

/// Time after which a start that has not ended is reported.
pub(crate) const START_SLOW: Duration = Duration::from_secs(10);

/// Cause of a start, which determines the receiver of its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartCause {
    /// The first start of the supervisor.
    Boot,
    /// Admin request. A fresh child is listed only if it starts.
    Admin { ticket: AdminRequestId, fresh: bool },
    /// Restart of the child alone.
    Restart,
    /// Restart of the child with its siblings.
    Group,
}

/// State of a child.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum State {
    Down,
    /// Waits for its next start.
    Waiting,
    /// A start is pending. The exit can arrive before the result of the start.
    Starting {
        cause: StartCause,
        early_exit: Option<ExitReason>,
    },
    /// A pending start was cancelled.
    Aborting {
        cause: StartCause,
        early_exit: Option<ExitReason>,
    },
    Up {
        since: Instant,
    },
    /// Requested to stop, or killed.
    Stopping {
        killed: bool,
    },
}

/// Stop that a child has begun without a request of its supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnStop {
    Unlimited,
    /// The child is killed at this time.
    Until(Instant),
    /// The child has exceeded its limit. Its exit counts as a failure, whatever the reason.
    Killed,
}

/// Handler that was running at the last probe.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProbedHandler {
    /// Odd liveness count, which identifies the call of the handler.
    pub(super) liveness_count: u64,
    /// Time of the first probe that saw this count.
    pub(super) since: Instant,
}

#[derive(Debug)]
pub(super) struct Child<P> {
    pub(super) id: ChildId,
    /// Position in the start order.
    pub(super) rank: u64,
    /// Policy in effect.
    pub(super) policy: ChildPolicy,
    /// Policy from the code, if overrides have changed it.
    declared: Option<Box<ChildPolicy>>,
    /// Back-off of the supervisor, if overrides of the child have changed it.
    pub(super) inherited_backoff: Option<Box<Backoff>>,
    pub(super) work: ChildWork,
    pub(super) payload: Option<P>,
    pub(super) state: State,
    pub(super) incarnation: u64,
    pub(super) restarts: u64,
    /// Failures in a row, for the back-off.
    pub(super) failures: Option<FailureRow>,
    pub(super) last_exit: Option<SharedReason>,
    pub(super) timer: Option<(Instant, ChildDeadline)>,
    pub(super) busy: Option<ProbedHandler>,
    /// Liveness bound that the child has exceeded. Its exit then counts as a hang, whatever the
    /// reason.
    pub(super) hung: Option<Duration>,
    pub(super) own_stop: Option<OwnStop>,
    /// True if the current incarnation is not restarted, whatever its exit reason.
    pub(super) is_last_incarnation: bool,
    /// Requests that wait until the child is down.
    pub(super) waiters: Vec<AdminRequestId>,
    /// True if the supervisor restarts the child after its stop, as an operator requested.
    pub(super) restart_requested: bool,
    /// Begin of the last start.
    pub(super) start_began: Option<Instant>,
    /// Time limit of this incarnation that has begun again after a pause of the process.
    pub(super) extended: Option<ChildDeadline>,
    /// True if the child has exceeded its own intensity. It stays so until a requested start succeeds.
    pub(super) is_given_up: bool,
}

impl<P> Child<P> {
    pub(super) fn new(id: ChildId, rank: u64, spec: Spec<P>) -> Self {
        Self {
            rank,
            payload: Some(spec.payload),
            incarnation: spec.last_incarnation,
            failures: spec.failures,
            ..Self::without_spec(id, spec.policy)
        }
    }

    /// Returns a child that has never run, and cannot be started.
    pub(super) const fn without_spec(id: ChildId, policy: ChildPolicy) -> Self {
        Self {
            id,
            rank: 0,
            policy,
            payload: None,
            state: State::Down,
            incarnation: 0,
            restarts: 0,
            failures: None,
            last_exit: None,
            timer: None,
            busy: None,
            hung: None,
            own_stop: None,
            is_last_incarnation: false,
            waiters: Vec::new(),
            restart_requested: false,
            declared: None,
            inherited_backoff: None,
            work: ChildWork::Other,
            start_began: None,
            extended: None,
            is_given_up: false,
        }
    }

    /// Returns the policy from the code.
    pub(super) fn declared(&self) -> ChildPolicy {
        self.declared.as_deref().copied().unwrap_or(self.policy)
    }

    pub(super) fn set_policy(&mut self, declared: ChildPolicy, policy: ChildPolicy) {
        self.declared = (declared != policy).then(|| Box::new(declared));
        self.policy = policy;
    }

    /// Returns `true` unless the child is down or waiting: part of it exists or is about to.
    pub(super) const fn is_live(&self) -> bool {
        !matches!(self.state, State::Down | State::Waiting)
    }

    pub(super) const fn is_up(&self) -> bool {
        matches!(self.state, State::Up { .. })
    }

    pub(super) fn become_live(&mut self, state: State, live: &mut usize) {
        debug_assert!(!self.is_live(), "two incarnations of a child never overlap");
        *live += 1;
        self.state = state;
    }

    pub(super) fn become_down(&mut self, key: ChildKey, timers: &mut Timers, live: &mut usize) {
        timers.clear(key, self);
        self.become_idle(State::Down, live);
    }

    pub(super) fn become_idle(&mut self, state: State, live: &mut usize) {
        if self.is_live() {
            *live -= 1;
        }
        self.state = state;
        self.busy = None;
        self.own_stop = None;
        self.hung = None;
    }

    /// Returns `true` if a group starts the child. A temporary child is started once, and may still
    /// wait for that.
    pub(super) fn may_start(&self) -> bool {
        match self.policy.restart {
            Restart::Temporary => !self.is_live() && self.payload.is_some(),
            Restart::Permanent | Restart::Transient => !self.is_given_up,
        }
    }

    pub(super) fn is_restarted_after(&self, reason: &ExitReason) -> bool {
        match self.policy.restart {
            _ if self.is_last_incarnation => false,
            Restart::Permanent => true,
            Restart::Transient => reason.is_abnormal(),
            Restart::Temporary => false,
        }
    }

    /// Returns the child's own back-off, or else the supervisor's for children without one.
    pub(super) fn backoff(&self, default: Option<Backoff>) -> Backoff {
        let own = self.policy.backoff;
        let inherited = self.inherited_backoff.as_deref().copied().or(default);
        if own.is_none() { inherited.unwrap_or(own) } else { own }
    }

    /// Resets the consecutive failures if the child has been up for long enough.
    pub(super) fn reset_failures_if_stable(&mut self, now: Instant, default: Option<Backoff>) {
        if let State::Up { since } = self.state
            && now.saturating_duration_since(since) >= self.backoff(default).reset_after
        {
            self.failures = None;
        }
    }

    /// Clears the hang of a cancelled start. A request now wants the child down, so the start no
    /// longer counts as failed.
    pub(super) const fn clear_hang(&mut self) {
        if matches!(self.state, State::Aborting { .. }) {
            self.hung = None;
        }
    }

    /// Returns the time limit of a stop that the child begins itself.
    pub(super) const fn own_stop_limit(&self) -> Option<Duration> {
        match self.policy.shutdown {
            Shutdown::Timeout(limit) if !limit.is_zero() => Some(limit),
            // These policies skip `post_stop` in a requested stop. They say nothing about the time that it needs.
            Shutdown::Brutal | Shutdown::Timeout(_) => Some(ChildPolicy::SHUTDOWN_DEFAULT),
            Shutdown::Infinity => None,
        }
    }

    pub(super) const fn own_stop_deadline(&self) -> Option<Instant> {
        match self.own_stop {
            Some(OwnStop::Until(at)) => Some(at),
            Some(OwnStop::Unlimited | OwnStop::Killed) | None => None,
        }
    }

    pub(super) const fn shown_state(&self) -> ChildState {
        match self.state {
            State::Down => ChildState::Down,
            State::Waiting => ChildState::Restarting,
            State::Starting { .. } => ChildState::Starting,
            State::Up { .. } if self.own_stop.is_none() => ChildState::Running,
            State::Up { .. } | State::Aborting { .. } | State::Stopping { .. } => {
                ChildState::Stopping
            }
        }
    }

    pub(super) fn info(&self, now: Instant, key: ChildKey) -> ChildInfo {
        let up_for = match self.state {
            State::Up { since } => {
                self.own_stop.is_none().then(|| now.saturating_duration_since(since))
            }
            State::Starting { .. } => {
                let starting_for = self.start_began.map(|at| now.saturating_duration_since(at));
                starting_for.filter(|time| *time >= START_SLOW)
            }
            State::Down | State::Waiting | State::Aborting { .. } | State::Stopping { .. } => None,
        };
        ChildInfo {
            key,
            id: self.id.clone(),
            policy: self.policy,
            state: self.shown_state(),
            incarnation: self.incarnation,
            restarts: self.restarts,
            last_exit: self.last_exit.clone(),
            up_for,
        }
    }
}
