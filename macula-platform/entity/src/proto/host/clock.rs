//! Wall clock of a host, and the correction of reminders after it was set back.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::address::EntityAddress;
use crate::rows::record::{EntityRecord, is_ahead};

/// Step forward after which the timers are set again, in milliseconds.
pub(in crate::proto) const CLOCK_STEP_MS: u64 = 250;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClockStep {
    Forward,
    Back,
}

/// Step by which the wall clock was set back.
#[derive(Debug, Clone, Copy, Default)]
struct BackwardStep {
    /// Time before the step.
    from_ms: u64,
    len_ms: u64,
}

#[derive(Debug)]
pub(super) struct HostClock {
    /// Monotonic time, and the wall clock just before it.
    sample: (Instant, Duration),
    /// Last step back, or zeros. A step forward clears it.
    step_back: BackwardStep,
    /// Entities with a reminder that was set in the future. The sample may be out of date, so the next one decides.
    waiting: BTreeSet<EntityAddress>,
}

impl HostClock {
    pub(super) fn new(sample: (Instant, Duration)) -> Self {
        Self { sample, step_back: BackwardStep::default(), waiting: BTreeSet::new() }
    }

    /// Notes an entity whose reminders the next sample may correct.
    pub(super) fn add_waiting(&mut self, address: &EntityAddress) {
        self.waiting.insert(address.clone());
    }

    pub(super) fn take_waiting(&mut self) -> BTreeSet<EntityAddress> {
        std::mem::take(&mut self.waiting)
    }

    /// Returns the time, rounded down.
    pub(super) fn wall_ms(&self, now: Instant) -> u64 {
        let (sampled_at, sampled) = self.sample;
        let since_epoch = sampled + now.saturating_duration_since(sampled_at);
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }

    /// Takes a new sample, and returns the step that the wall clock has made since the last one.
    pub(super) fn set(&mut self, now: Instant, sample: (Instant, Duration)) -> Option<ClockStep> {
        let expected_ms = self.wall_ms(now);
        self.sample = sample;
        let wall_ms = self.wall_ms(now);

        if is_ahead(expected_ms, wall_ms) {
            self.step_back = BackwardStep { from_ms: expected_ms, len_ms: expected_ms - wall_ms };
            return Some(ClockStep::Back);
        }
        if wall_ms.saturating_sub(expected_ms) > CLOCK_STEP_MS {
            self.step_back = BackwardStep::default();
            return Some(ClockStep::Forward);
        }
        None
    }

    /// Moves the reminders that were set in the future to this clock. Returns true if there were any.
    pub(super) fn correct(&self, now: Instant, record: &mut EntityRecord) -> bool {
        let wall_ms = self.wall_ms(now);
        let BackwardStep { from_ms, len_ms: step_ms } = self.step_back;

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

        // A failure names its reminder with the due time, so a moved reminder loses its failure and its back-off.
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
                *shift_ms != self.step_back.len_ms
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
