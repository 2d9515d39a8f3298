//! Wall clock of a host, and the correction of reminders after it was set back.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::address::EntityAddress;
use crate::record::{EntityRecord, is_ahead};

/// Step forward after which the timers are set again, in milliseconds.
pub(in crate::proto) const CLOCK_STEP_MS: u64 = 250;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClockStep {
    Forward,
    Back,
}

#[derive(Debug)]
pub(super) struct HostClock {
    /// Monotonic time, and the wall clock just before it.
    sample: (Instant, Duration),
    /// Time from which the clock was last set back, and the length of that step, in milliseconds. A step forward clears it.
    step_back: (u64, u64),
    /// Entities with a reminder that was set in the future. The sample may be out of date, so the next one decides.
    pub(super) ahead: BTreeSet<EntityAddress>,
}

impl HostClock {
    pub(super) const fn new(sample: (Instant, Duration)) -> Self {
        Self { sample, step_back: (0, 0), ahead: BTreeSet::new() }
    }

    /// Returns the time, rounded down.
    pub(super) fn wall_ms(&self, now: Instant) -> u64 {
        let since_epoch = self.sample.1 + now.saturating_duration_since(self.sample.0);
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn set(&mut self, now: Instant, sample: (Instant, Duration)) -> Option<ClockStep> {
        let expected_ms = self.wall_ms(now);
        self.sample = sample;
        let wall_ms = self.wall_ms(now);
        if is_ahead(expected_ms, wall_ms) {
            self.step_back = (expected_ms, expected_ms - wall_ms);
            return Some(ClockStep::Back);
        }
        if wall_ms.saturating_sub(expected_ms) > CLOCK_STEP_MS {
            self.step_back = (0, 0);
            return Some(ClockStep::Forward);
        }
        None
    }

    /// Moves the reminders that were set in the future to this clock. Returns true if there were any.
    pub(super) fn correct(&self, now: Instant, record: &mut EntityRecord) -> bool {
        let (wall_ms, (from_ms, step_ms)) = (self.wall_ms(now), self.step_back);
        let mut has_changed = false;
        for reminder in record.reminders.values_mut() {
            if let Some(began_ms) = reminder.began_ms().filter(|at| is_ahead(*at, wall_ms)) {
                // Without a known step, the delay begins again now.
                let shift_ms = if began_ms <= from_ms { step_ms } else { began_ms - wall_ms };
                reminder.due_ms = reminder.due_ms.saturating_sub(shift_ms);
                reminder.set_ms = reminder.set_ms.map(|at| at.saturating_sub(shift_ms));
                reminder.shift_ms = Some(reminder.shift_ms.unwrap_or(0).saturating_add(shift_ms));
                has_changed = true;
            }
        }
        record.prune_failures();
        has_changed
    }

    /// Undoes each correction for which the clock no longer gives a reason. Returns true if there were any.
    ///
    /// A correction by the step that this host has measured stays: it is exact, whichever time was the right one.
    pub(super) fn restore(&self, record: &mut EntityRecord, wall_ms: u64) -> bool {
        let mut has_changed = false;
        for reminder in record.reminders.values_mut() {
            let began_ms = reminder.began_ms().unwrap_or_default();
            let is_over = |shift_ms: &mut u64| {
                *shift_ms != self.step_back.1
                    && !is_ahead(began_ms.saturating_add(*shift_ms), wall_ms)
            };
            if let Some(shift_ms) = reminder.shift_ms.take_if(is_over) {
                reminder.due_ms = reminder.due_ms.saturating_add(shift_ms);
                reminder.set_ms = reminder.set_ms.map(|at| at.saturating_add(shift_ms));
                has_changed = true;
            }
        }
        record.prune_failures();
        has_changed
    }
}
