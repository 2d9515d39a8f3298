//! Stay of an entity in memory: the limits against which it counts, its timer, and the time at which it leaves.

use std::time::{Duration, Instant};

use macula_core::clock::deadline_after;

use super::occupancy::{EntityOccupancy, EntityUse, OccupancyEntry};
use super::wake_queue::{WakePhase, WakeQueue};
use crate::address::EntityAddress;

/// Time for which an idle entity stays in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IdleStay {
    /// The idle time of its kind.
    Usual,
    /// No time, because no caller is expected. Such entities must not fill the memory.
    Brief,
}

#[derive(Debug)]
pub(super) struct Residence {
    occupancy: OccupancyEntry,
    /// `None` unless the entity was woken for its work, and has been busy since.
    wake: Option<WakePhase>,
    stay: IdleStay,
    last_used: Instant,
    /// Time to which the entity's timer was last set.
    timer_at: Option<Instant>,
}

impl Residence {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            occupancy: OccupancyEntry::Uncounted,
            wake: None,
            stay: IdleStay::Usual,
            last_used: now,
            timer_at: None,
        }
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.occupancy.is_idle()
    }

    #[cfg(any(test, feature = "harness"))]
    pub(super) fn is_counted(&self) -> bool {
        self.occupancy != OccupancyEntry::Uncounted
    }

    pub(super) const fn wake(&self) -> Option<WakePhase> {
        self.wake
    }

    pub(super) const fn stay(&self) -> IdleStay {
        self.stay
    }

    pub(super) const fn set_stay(&mut self, stay: IdleStay) {
        self.stay = stay;
    }

    pub(super) const fn note_use(&mut self, now: Instant) {
        self.last_used = now;
    }

    /// Returns the time from which the entity leaves if it is idle. `idle` is the idle time of its kind.
    pub(super) fn leaves_at(&self, idle: Duration) -> Instant {
        match self.stay {
            IdleStay::Usual => deadline_after(self.last_used, idle),
            IdleStay::Brief => self.last_used,
        }
    }

    /// Counts a new entity that was woken. `due_ms` is the time of its row in the index, if a scan has found it.
    pub(super) fn begin_wake(
        &mut self,
        address: &EntityAddress,
        due_ms: Option<u64>,
        wakes: &mut WakeQueue,
    ) {
        debug_assert_eq!(self.wake, None, "an entity is woken twice");
        self.wake = Some(wakes.begin(address, due_ms));
    }

    /// Counts the entity against the limits that apply to its current use, and releases the others.
    pub(super) fn count(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        usage: EntityUse,
        occupancy: &mut EntityOccupancy,
        wakes: &mut WakeQueue,
    ) {
        occupancy.count(address, &mut self.occupancy, usage);
        self.wake = self.wake.and_then(|phase| wakes.advance(now, address, phase, usage));
    }

    /// Releases all limits, because the entity leaves memory.
    pub(super) fn leave(
        &mut self,
        address: &EntityAddress,
        occupancy: &mut EntityOccupancy,
        wakes: &mut WakeQueue,
    ) {
        occupancy.remove(address, &mut self.occupancy);
        if let Some(phase) = self.wake.take() {
            wakes.end(address, phase);
        }
    }

    /// Returns true if the timer has to be set, so that it fires by a time.
    ///
    /// A timer that fires too early does no harm, and is cheaper than moving it for each request.
    pub(super) fn needs_timer(&self, now: Instant, by: Instant) -> bool {
        self.timer_at.is_none_or(|set| set <= now || set > by)
    }

    pub(super) const fn note_timer(&mut self, at: Instant) {
        self.timer_at = Some(at);
    }
}
