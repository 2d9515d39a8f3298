//! The deadlines of all children, and the smallest of them.

use std::collections::BTreeSet;
use std::time::Instant;

use super::ChildKey;
use super::child::Child;

/// Purpose of a child's timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ChildDeadline {
    /// The next wave of stops; it has no child of its own.
    Wave,
    /// The time for stops in order, or a short turn after it, is over; it has no child of its own.
    OrderLimit,
    /// The wait of a restart is over.
    Retry,
    /// A start takes longer than the liveness bound.
    StartBound,
    /// The next liveness probe is due.
    Probe,
    /// The time to stop is over.
    Kill,
    /// A killed child should have ended.
    Stuck,
}

impl ChildDeadline {
    const fn reason(self) -> &'static str {
        match self {
            Self::Wave => "stop wave",
            Self::OrderLimit => "stop order timeout",
            Self::Retry => "restart",
            Self::StartBound => "start timeout",
            Self::Probe => "liveness probe",
            Self::Kill => "shutdown timeout",
            Self::Stuck => "kill timeout",
        }
    }
}

/// Timers of all children. A child has at most one, whose purpose follows from its state.
#[derive(Debug, Default)]
pub(super) struct Timers(BTreeSet<(Instant, ChildKey, ChildDeadline)>);

impl Timers {
    pub(super) fn set<P>(
        &mut self,
        key: ChildKey,
        child: &mut Child<P>,
        at: Instant,
        due: ChildDeadline,
    ) {
        self.clear(key, child);
        child.timer = Some((at, due));
        self.0.insert((at, key, due));
    }

    pub(super) fn clear<P>(&mut self, key: ChildKey, child: &mut Child<P>) {
        if let Some((at, due)) = child.timer.take() {
            self.0.remove(&(at, key, due));
        }
    }

    pub(super) fn set_wave(&mut self, at: Instant) {
        self.0.insert((at, ChildKey(u64::MAX), ChildDeadline::Wave));
    }

    pub(super) fn set_order_limit(&mut self, at: Instant) {
        self.0.insert((at, ChildKey(u64::MAX), ChildDeadline::OrderLimit));
    }

    /// Returns the number of due timers, up to `max`.
    pub(super) fn due(&self, now: Instant, max: usize) -> usize {
        self.0.iter().take(max).take_while(|(at, _, _)| *at <= now).count()
    }

    pub(super) fn pop(&mut self, now: Instant) -> Option<(ChildKey, ChildDeadline)> {
        let (at, key, due) = *self.0.first()?;
        if at > now {
            return None;
        }
        self.0.pop_first();
        Some((key, due))
    }

    pub(super) fn next(&self) -> Option<(Instant, &'static str)> {
        self.0.first().map(|(at, _, due)| (*at, due.reason()))
    }
}
