//! Time limits of stops: for the order in a dynamic supervisor, for a child that stops itself, and for accepted work.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use crate::clock::deadline_after;
use crate::exit::ExitReason;
use crate::path::ChildId;
use crate::policy::Shutdown;

use super::child::{Child, OwnStop, State};
use super::stop_plan::{StopKind, StopPlan};
use super::{ChildKey, Phase, SupervisorMachine};

/// Maximum number of children that a dynamic supervisor stops one by one. Later children stop together, before these.
pub(super) const ORDERED_MAX: usize = 1_000;

/// Time in which a child without a `shutdown` limit may finish its accepted work.
const UNLIMITED_FINISH_TIME: Duration = Duration::from_secs(60);

/// The short turns after the limit of the order last for this fraction of that limit.
const SHORT_TURNS_DIVISOR: u32 = 5;

/// Number of short turns that fit into that time, if each child uses its whole turn.
const SHORT_TURNS_MIN: u32 = 4;

/// The shutdown of a dynamic supervisor.
impl<P: Clone + Debug> SupervisorMachine<P> {
    /// Makes a later shutdown stop the children in reverse order.
    ///
    /// After `limit`, each child gets only a short turn before the next one begins to stop. So a few slow children do not
    /// take the order from the quick ones behind them. Those that are left after the short turns stop together.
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
                self.begin_short_turn(now, key);
                return;
            }
            self.stop_order.remaining.pop();
        }
    }

    /// Limits the turn of a child, if the short turns have begun and the child has none yet.
    fn begin_short_turn(&mut self, now: Instant, key: ChildKey) {
        let order = &mut self.stop_order;
        let (Some(limit), Some(all_end)) = (order.limit, order.short_turns_end) else { return };
        if order.short_turn.is_some_and(|(current, _)| current == key) {
            return;
        }

        let end = deadline_after(now, limit / SHORT_TURNS_DIVISOR / SHORT_TURNS_MIN).min(all_end);
        order.short_turn = Some((key, end));
        self.timers.set_order_limit(end);
    }

    /// Handles the limit of the order, or the end of a short turn. The current child goes on to stop beside the next one.
    pub(super) fn end_turn(&mut self, now: Instant) {
        let order = &mut self.stop_order;
        // The timer of a child that has ended within its turn stays set.
        if order.short_turn.is_some_and(|(_, end)| now < end) {
            return;
        }

        let short_turns = order.limit.unwrap_or_default() / SHORT_TURNS_DIVISOR;
        if now < *order.short_turns_end.get_or_insert_with(|| deadline_after(now, short_turns)) {
            order.remaining.pop();
        } else {
            self.abandon_order();
        }
    }

    /// Puts all remaining children into the next waves. Each child keeps its whole `shutdown` limit.
    fn abandon_order(&mut self) {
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

    /// Notes that no exit of this incarnation leads to a restart. A failure is still reported.
    pub(crate) fn on_last_incarnation(&mut self, id: &ChildId, incarnation: u64) {
        if let Some(child) = self.key_of(id).and_then(|key| self.children.get_mut(&key))
            && child.incarnation == incarnation
        {
            child.is_last_incarnation = true;
        }
    }

    /// Returns how a child stops that ends normally by itself.
    pub(crate) fn own_stop_plan(&self, id: &ChildId) -> Option<StopPlan> {
        let child = self.children.get(&self.key_of(id)?)?;
        let is_restarted = child.is_restarted_after(&ExitReason::Normal);
        Some(StopPlan {
            kind: if is_restarted { StopKind::Graceful } else { StopKind::Final },
            finish_within: child.own_stop_limit().map_or(UNLIMITED_FINISH_TIME, |limit| limit / 2),
        })
    }

    /// Notes the kind of stop that the parent requests, which the children get too. An abrupt one stays abrupt.
    pub(crate) fn note_requested_stop(&mut self, kind: StopKind) {
        if self.requested_stop != Some(StopKind::Abrupt) {
            self.requested_stop = Some(kind);
        }
    }

    /// Returns the kind of stop that the shutdown gives all children.
    pub(crate) fn shutdown_kind(&self) -> StopKind {
        let has_failed =
            matches!(&self.phase, Phase::Ending(reason) if *reason != ExitReason::Shutdown);
        let has_parent = self.settings.path.parent().is_some();
        match self.requested_stop {
            _ if has_failed => StopKind::Abrupt,
            Some(kind) => kind,
            None if has_parent => StopKind::Graceful,
            None => StopKind::Final,
        }
    }

    /// Returns how a child that is requested to stop does so.
    pub(crate) fn stop_plan(&self, key: ChildKey) -> Option<StopPlan> {
        let child = self.children.get(&key)?;
        let kind = if matches!(self.phase, Phase::Ending(_)) {
            self.shutdown_kind()
        } else if !child.waiters.is_empty() && !child.restart_requested {
            StopKind::Final
        } else if child.restart_requested || self.is_group_requested() {
            StopKind::Graceful
        } else {
            StopKind::Abrupt
        };

        let finish_within = match child.policy.shutdown {
            _ if kind == StopKind::Abrupt => Duration::ZERO,
            Shutdown::Brutal => Duration::ZERO,
            Shutdown::Timeout(limit) => limit / 2,
            Shutdown::Infinity => UNLIMITED_FINISH_TIME,
        };
        Some(StopPlan { kind, finish_within })
    }
}
