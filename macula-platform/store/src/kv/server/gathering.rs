//! Decides whether the next entry of the log waits for requests that are about to come.
//!
//! A busy sender, such as a host of entities, sends its next request soon after the response to its last one. If each entry took
//! only the requests that are there, several such senders would take turns, and each entry would have a part of them. So while
//! the log is *crowded*, an entry *gathers*: it waits briefly for as many requests as the leader has just had at the same time.
//!
//! A request that meets no other one never waits. A wait in vain ends the gathering, until the log is crowded again.

use std::time::{Duration, Instant};

/// Number of entries in a row with concurrent requests from which the log is crowded. Requests that meet by chance stay below it.
const CROWDED_ENTRIES_MIN: u32 = 4;

/// Maximum time for which an entry gathers, as a multiple of the time that the last entry has taken.
const TIMEOUT_FACTOR: u32 = 3;

/// Maximum time for which an entry gathers, however slow the last one was.
const TIMEOUT_MAX: Duration = Duration::from_millis(8);

/// Recent requests and entries of a leader.
#[derive(Debug, Default)]
pub(super) struct WriteCrowd {
    /// Number of requests that have no response yet.
    present: usize,
    /// Maximum of `present` since the last entry was proposed.
    peak: usize,
    /// Number of entries in a row before which the leader had several requests.
    crowded_entries: u32,
    last_entry: Option<AppliedEntry>,
}

#[derive(Debug, Clone, Copy)]
struct AppliedEntry {
    at: Instant,
    took: Duration,
}

/// Wait of an entry for further requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Gathering {
    /// Number of requests that end the wait.
    pub(super) count: usize,
    pub(super) timeout: Duration,
}

impl WriteCrowd {
    pub(super) fn on_request(&mut self) {
        self.present += 1;
        self.peak = self.peak.max(self.present);
    }

    pub(super) const fn on_response(&mut self) {
        self.present -= 1;
    }

    pub(super) const fn on_proposed(&mut self) {
        self.crowded_entries =
            if self.peak > 1 { self.crowded_entries.saturating_add(1) } else { 0 };
        self.peak = self.present;
    }

    pub(super) const fn on_applied(&mut self, now: Instant, took: Duration) {
        self.last_entry = Some(AppliedEntry { at: now, took });
    }

    /// Notes that an entry has waited in vain.
    pub(super) const fn on_timeout(&mut self) {
        self.crowded_entries = 0;
    }

    /// Returns the wait of an entry that follows another one at once.
    pub(super) fn gathering(&self) -> Option<Gathering> {
        let last = self.last_entry?;
        let is_crowded = self.crowded_entries >= CROWDED_ENTRIES_MIN && self.peak > 1;
        let timeout = (last.took * TIMEOUT_FACTOR).min(TIMEOUT_MAX);
        is_crowded.then_some(Gathering { count: self.peak, timeout })
    }

    /// Returns true if a request that finds no entry in flight is the first of several.
    pub(super) fn expects_more(&self, now: Instant) -> bool {
        let (Some(gathering), Some(last)) = (self.gathering(), self.last_entry) else {
            return false;
        };
        now < last.at + gathering.timeout
    }
}

#[cfg(test)]
mod tests {
    use macula_core::settings::ms;
    use macula_platform_raft::timer;

    use super::{CROWDED_ENTRIES_MIN, Gathering, TIMEOUT_FACTOR, TIMEOUT_MAX, WriteCrowd};

    /// Commits entries that have `count` requests each.
    fn commit(crowd: &mut WriteCrowd, entries: u32, count: usize, took_ms: u64) {
        for _ in 0..entries {
            (0..count).for_each(|_| crowd.on_request());
            crowd.on_proposed();
            crowd.on_applied(timer::now(), ms(took_ms));
            (0..count).for_each(|_| crowd.on_response());
        }
    }

    #[test]
    fn entry_gathers_only_while_the_log_is_crowded() {
        let mut crowd = WriteCrowd::default();
        commit(&mut crowd, 100, 1, 1);
        commit(&mut crowd, CROWDED_ENTRIES_MIN - 1, 3, 1);
        assert_eq!(crowd.gathering(), None);

        commit(&mut crowd, 1, 3, 1);
        let timeout = ms(1) * TIMEOUT_FACTOR;
        assert_eq!(crowd.gathering(), Some(Gathering { count: 3, timeout }));
        assert!(!crowd.expects_more(timer::now() + timeout), "a write after a pause waits");

        commit(&mut crowd, 1, 2, 1_000);
        assert_eq!(crowd.gathering(), Some(Gathering { count: 2, timeout: TIMEOUT_MAX }));
        crowd.on_timeout();
        assert_eq!(crowd.gathering(), None);
    }
}
