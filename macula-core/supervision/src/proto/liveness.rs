//! Liveness probes, and time limits that a pause of the process must not use up.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use crate::clock::{deadline_after, millis};
use crate::policy::Shutdown;

use super::child::{RunningHandler, State};
use super::timer::ChildDeadline;
use super::{ChildKey, KILL_GRACE, LifecycleChange, Output, SupervisorMachine};

/// A liveness bound is probed this many times, so that a hang is seen in 1.25 of it.
const PROBES_PER_BOUND: u32 = 4;

/// Lateness of a timer up to which it never counts as a pause.
const PAUSE_THRESHOLD_MIN: Duration = Duration::from_millis(50);

/// Lateness of a timer beyond which it always counts as a pause.
const PAUSE_THRESHOLD_MAX: Duration = Duration::from_secs(1);

impl<P: Clone + Debug> SupervisorMachine<P> {
    pub(super) fn schedule_probe(&mut self, now: Instant, key: ChildKey) {
        if let Some(child) = self.children.get_mut(&key)
            && let Some(bound) = child.policy.liveness
        {
            let at = deadline_after(now, bound / PROBES_PER_BOUND);
            self.timers.set(key, child, at, ChildDeadline::Probe);
        }
    }

    /// Handles a child's liveness count. An odd count that does not change means that one handler
    /// is still running.
    pub(super) fn on_pulse(&mut self, now: Instant, key: ChildKey, liveness_count: u64) {
        let Some(child) = self.children.get_mut(&key) else { return };
        let (State::Up { .. }, Some(bound)) = (&child.state, child.policy.liveness) else { return };

        let since = match child.busy {
            Some(handler) if handler.liveness_count == liveness_count => handler.since,
            Some(_) | None => now,
        };
        let is_in_handler = liveness_count % 2 == 1;
        child.busy = is_in_handler.then_some(RunningHandler { liveness_count, since });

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
    pub(super) fn excuse_pause(&mut self, now: Instant, key: ChildKey) -> bool {
        let Some(child) = self.children.get_mut(&key) else { return false };
        let Some((at, due)) = child.timer else { return false };
        let limit = match (due, child.policy.shutdown) {
            (ChildDeadline::Probe | ChildDeadline::StartBound, _) => child.policy.liveness,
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
        self.timers.set(key, child, deadline_after(now, limit), due);
        true
    }

    /// Returns the liveness bound that a child has exceeded, until the child has ended.
    pub(crate) fn exceeded_bound(&self, key: ChildKey) -> Option<Duration> {
        self.children.get(&key)?.hung
    }
}
