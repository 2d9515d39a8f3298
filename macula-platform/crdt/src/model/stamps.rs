//! Clock for the timestamps of updates.

use std::time::Duration;

use macula_core::hlc::{Hlc, SKEW_MAX_DEFAULT, Timestamp};

/// Hybrid logical clock that counts the timestamps that it does not follow.
///
/// Causality decides the value of a register first: a write replaces everything that it has seen,
/// whatever the timestamps. Timestamps decide only between concurrent writes, and any timestamps
/// let replicas agree there. So a timestamp from a wall clock that is far ahead is stored with its
/// value, and all replicas converge. But the clock does not follow it, and counts it.
#[derive(Debug, Clone, Copy)]
pub struct WriteClock {
    clock: Hlc,
    skew_max: Duration,
    refused: u64,
    set_back: u64,
}

impl Default for WriteClock {
    /// Creates a clock that follows timestamps up to [`SKEW_MAX_DEFAULT`] ahead of the wall clock.
    fn default() -> Self {
        Self::new(SKEW_MAX_DEFAULT)
    }
}

impl WriteClock {
    /// Creates a clock that follows timestamps up to `skew_max` ahead of the local wall clock.
    #[must_use]
    pub fn new(skew_max: Duration) -> Self {
        Self { clock: Hlc::new(skew_max), skew_max, refused: 0, set_back: 0 }
    }

    /// Returns the timestamp of an update, where `now` is the time since the Unix epoch. The
    /// timestamp is later than all before it, unless the wall clock was set back by more than the
    /// maximum skew. Then the clock restarts, since this replica would win over all others for as
    /// long as it was ahead.
    pub fn tick(&mut self, now: Duration) -> Timestamp {
        let last = Duration::from_millis(self.clock.last().wall_ms);
        if last > now.saturating_add(self.skew_max) {
            self.clock = Hlc::new(self.skew_max);
            self.set_back += 1;
        }
        self.clock.tick(now)
    }

    /// Observes a remote timestamp. Returns `true` if the clock follows it.
    pub fn observe(&mut self, stamp: Timestamp, now: Duration) -> bool {
        let followed = self.clock.observe(stamp, now).is_ok();
        if !followed {
            self.refused += 1;
        }
        followed
    }

    /// Returns the number of timestamps that were too far ahead to be followed.
    #[must_use]
    pub const fn refused(&self) -> u64 {
        self.refused
    }

    /// Returns how often the wall clock was set back so far that the clock restarted.
    #[must_use]
    pub const fn set_back(&self) -> u64 {
        self.set_back
    }
}

#[cfg(test)]
mod tests {
    use super::WriteClock;
    use macula_core::hlc::Timestamp;
    use std::time::Duration;

    #[test]
    fn write_clock_counts_and_ignores_timestamps_far_ahead() {
        let (mut stamps, now) = (WriteClock::default(), Duration::from_secs(100));
        let ahead = Timestamp { wall_ms: 3_700_000, counter: 0 };
        assert!(!stamps.observe(ahead, now));
        assert_eq!(stamps.refused(), 1);
        assert!(stamps.tick(now) < ahead);
        assert!(stamps.observe(Timestamp { wall_ms: 160_000, counter: 0 }, now));
        assert_eq!(stamps.refused(), 1);
    }

    #[test]
    fn write_clock_bridges_small_setback_and_follows_large_one() {
        let mut stamps = WriteClock::default();
        let first = stamps.tick(Duration::from_secs(4000));
        assert!(stamps.tick(Duration::from_secs(3940)) > first);
        assert_eq!(stamps.set_back(), 0);
        assert_eq!(stamps.tick(Duration::from_secs(400)).wall_ms, 400_000);
        assert_eq!(stamps.set_back(), 1);
    }
}
