//! Time limits of stops: for the order in a dynamic supervisor, for a child that stops itself, and for accepted work.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use crate::clock::deadline_after;
use crate::exit::ExitReason;
use crate::path::ChildId;
use crate::policy::Shutdown;

use super::child::{Child, OwnStop, State};
use super::{ChildKey, Phase, SupervisorMachine};

/// Maximum number of children that a dynamic supervisor stops one by one. Later children stop together, before these.
pub(super) const ORDERED_MAX: usize = 1_000;

/// Time in which a child without a `shutdown` limit may finish its accepted work.
const UNLIMITED_FINISH_TIME: Duration = Duration::from_secs(60);

/// The shutdown of a dynamic supervisor.
impl<P: Clone + Debug> SupervisorMachine<P> {
    /// Makes a later shutdown stop the children in reverse order. Those that are left after `limit` stop together.
    pub(crate) const fn set_order_limit(&mut self, limit: Duration) {
        self.stop_order.limit = Some(limit);
    }

    /// Returns, once, the number of children that were stopped before their turn.
    pub(crate) fn take_overdue(&mut self) -> usize {
        std::mem::take(&mut self.stop_order.overdue)
    }

    /// Stops the children that do not wait for a turn.
    pub(super) fn begin_dynamic_shutdown(&mut self, now: Instant) {
        if let Some(limit) = self.stop_order.limit {
            // Keys grow with each new child, and a restart keeps the key.
            let live = self.children.iter().filter(|(_, child)| child.is_live());
            self.stop_order.remaining = live.map(|(&key, _)| key).collect();
            self.wave = self.stop_order.remaining.get(ORDERED_MAX).copied();
            self.timers.set_order_limit(deadline_after(now, limit));
        } else {
            self.wave = self.children.keys().next().copied();
        }
        self.stop_wave(now);
    }

    /// Stops the newest live child, while the order holds.
    pub(super) fn stop_newest(&mut self, now: Instant) {
        while let Some(&key) = self.stop_order.remaining.last() {
            if self.children.get(&key).is_some_and(Child::is_live) {
                self.stop(now, key);
                return;
            }
            self.stop_order.remaining.pop();
        }
    }

    /// Puts all remaining children into the next waves. Each child keeps its whole `shutdown` limit.
    pub(super) fn abandon_order(&mut self) {
        let remaining = std::mem::take(&mut self.stop_order.remaining);
        let children = remaining.iter().filter_map(|key| self.children.get(key));
        self.stop_order.overdue = children.filter(|child| child.is_up()).count();
        self.wave = remaining.first().copied();
    }
}

/// Stops of one child.
impl<P: Clone + Debug> SupervisorMachine<P> {
    /// Handles a child that has begun to stop. Returns `true` if the supervisor has not requested that, so that the
    /// next deadline may have changed. No output follows at once.
    ///
    /// The child keeps its state, because its exit is still one that was not requested.
    pub(crate) fn on_stopping(&mut self, now: Instant, id: &ChildId, incarnation: u64) -> bool {
        let Some(key) = self.key_of(id) else { return false };
        let Some(child) = self.children.get_mut(&key) else { return false };
        let is_known = matches!(child.state, State::Stopping { .. }) || child.own_stop.is_some();
        if child.incarnation != incarnation || !child.is_live() || is_known {
            return false;
        }

        let deadline = child.own_stop_limit().map(|limit| deadline_after(now, limit));
        child.own_stop = Some(deadline.map_or(OwnStop::Unlimited, OwnStop::Until));

        // If the result of the start is still to come, that result sets the timer.
        if child.is_up() && child.hung.is_none() {
            self.schedule_probe(now, key);
        }
        true
    }

    /// Gives the children no time for their accepted work in the shutdown, because the parent gives none.
    pub(crate) const fn skip_accepted_work(&mut self) {
        self.skips_accepted_work = true;
    }

    /// Returns the time in which a child that is requested to stop may finish its accepted work.
    ///
    /// Only a final stop has such time. A restart or a failure must not wait for the work.
    pub(crate) fn finish_within(&self, key: ChildKey) -> Duration {
        let Some(child) = self.children.get(&key) else { return Duration::ZERO };
        let is_final = if let Phase::Ending(reason) = &self.phase {
            *reason == ExitReason::Shutdown && !self.skips_accepted_work
        } else {
            !child.waiters.is_empty() && !child.restart_requested
        };
        if !is_final {
            return Duration::ZERO;
        }

        match child.policy.shutdown {
            Shutdown::Brutal => Duration::ZERO,
            Shutdown::Timeout(limit) => limit / 2,
            Shutdown::Infinity => UNLIMITED_FINISH_TIME,
        }
    }
}
