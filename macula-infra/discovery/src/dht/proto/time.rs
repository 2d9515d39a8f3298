//! Readings of the monotonic clock and the wall clock, and jitter.

use std::time::{Duration, Instant};

/// Reading of both clocks. Messages carry wall-clock times, which may jump. Local deadlines use the
/// monotonic clock, which does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// Time of the monotonic clock.
    pub now: Instant,
    /// Wall-clock time since the Unix epoch.
    pub since_epoch: Duration,
}

impl ClockReading {
    /// Converts a wall-clock time to the monotonic clock; `None` if it is not in the future.
    #[must_use]
    pub fn deadline(&self, at: Duration) -> Option<Instant> {
        let left = at.saturating_sub(self.since_epoch);
        if left.is_zero() { None } else { self.now.checked_add(left) }
    }
}
