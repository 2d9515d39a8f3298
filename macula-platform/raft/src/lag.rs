//! Lag of a follower behind the commit index of its leader.
//!
//! Time is the measure, because the number of entries in transit grows with the rate of writes.

use std::time::{Duration, Instant};

/// Time in which a follower that is up to date applies a committed entry.
const LAG_MAX: Duration = Duration::from_secs(5);

/// Progress of a follower towards a commit index.
#[derive(Debug, Default)]
pub(super) struct FollowerLag {
    target: Option<CommitTarget>,
    /// True if the follower has reached the previous target in time.
    is_keeping_up: bool,
}

/// Commit index that the follower has to reach next.
#[derive(Debug, Clone, Copy)]
struct CommitTarget {
    index: u64,
    reported_at: Instant,
}

impl CommitTarget {
    fn is_overdue(self, now: Instant) -> bool {
        now >= self.reported_at + LAG_MAX
    }
}

impl FollowerLag {
    /// Records the commit index of a leader.
    pub(super) fn record(&mut self, now: Instant, committed: u64, applied: u64) {
        if self.target.is_none_or(|target| applied >= target.index) {
            self.is_keeping_up = self.target.is_some_and(|reached| !reached.is_overdue(now));
            self.target = Some(CommitTarget { index: committed, reported_at: now });
        }
    }

    /// Returns true if the follower has not caught up since its start, or has fallen behind since.
    pub(super) fn is_behind(&self, now: Instant, applied: u64) -> bool {
        let Some(target) = self.target else { return true };
        applied < target.index && (!self.is_keeping_up || target.is_overdue(now))
    }
}

#[cfg(test)]
mod tests {
    use super::{FollowerLag, LAG_MAX};
    use crate::timer;

    #[test]
    fn follower_is_behind_until_it_has_caught_up_and_after_it_falls_back() {
        let (mut lag, start) = (FollowerLag::default(), timer::now());
        assert!(lag.is_behind(start, 0), "no leader has reported an index");
        lag.record(start, 100, 10);
        assert!(lag.is_behind(start, 99) && !lag.is_behind(start, 100));
        lag.record(start, 50_000, 100);
        assert!(!lag.is_behind(start, 100), "entries in transit count as lag");
        assert!(lag.is_behind(start + LAG_MAX, 100));
        // After a partition, the follower has to catch up first.
        lag.record(start + LAG_MAX, 60_000, 50_000);
        assert!(lag.is_behind(start + LAG_MAX, 50_000));
    }
}
