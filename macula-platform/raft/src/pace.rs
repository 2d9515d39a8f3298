//! Size of the requests to one member, and timeout of its responses.
//!
//! A request that times out is sent again from its start. So the timeout grows with the length of
//! the request, and after a timeout. A request is no longer than what the link transfers in about a
//! lease.

use std::time::Duration;

use macula_core::identity::NodeId;
use macula_core::network::RequestClient;
use openraft::EntryPayload;

use super::types::RaftEntry;

/// Maximum time that a timeout adds for the distance of a node.
const ROUND_TRIPS_MAX: Duration = Duration::from_secs(4);

/// The slowest link on which a long request gets through, in bytes a second.
const RATE_MIN: u64 = 32 << 10;

/// Maximum size of the entries in a request in bytes, unless the first entry alone is longer:
/// initial, minimum and maximum value.
const BATCH_LEN_FIRST: usize = 64 << 10;
const BATCH_LEN_MIN: usize = 16 << 10;
const BATCH_LEN_MAX: usize = 1 << 20;

/// Approximate size of an entry without its command, in bytes.
pub(super) const ENTRY_LEN: usize = 128;

/// Maximum timeout of a short request, in leases.
const TIMEOUT_LEASES_MAX: u32 = 4;

/// Returns the time that a timeout adds for the distance of a node: two round trips.
pub fn round_trips(call: &dyn RequestClient, node: NodeId) -> Duration {
    call.round_trip(node).unwrap_or_default().saturating_mul(2).min(ROUND_TRIPS_MAX)
}

/// Returns how long `len` bytes take on the slowest supported link.
#[must_use]
pub fn transfer_time(len: usize) -> Duration {
    Duration::from_millis(u64::try_from(len).unwrap_or(u64::MAX).saturating_mul(1_000) / RATE_MIN)
}

/// Returns the approximate size of entries, in bytes.
pub(super) fn entries_len(entries: &[RaftEntry]) -> usize {
    entries.iter().map(entry_len).sum()
}

fn entry_len(entry: &RaftEntry) -> usize {
    let command_len = match &entry.payload {
        EntryPayload::Normal(command) => command.0.len(),
        EntryPayload::Membership(_) | EntryPayload::Blank => 0,
    };
    ENTRY_LEN + command_len
}

/// Measured speed of the requests to one member.
#[derive(Debug, Clone)]
pub(super) struct Pace {
    lease: Duration,
    /// Timeout of a short request.
    timeout: Duration,
    batch_len_max: usize,
}

impl Pace {
    pub(super) fn new(lease: Duration) -> Self {
        Self { lease, timeout: lease / 2, batch_len_max: BATCH_LEN_FIRST }
    }

    /// Returns the timeout of a request of `len` bytes.
    pub(super) fn timeout(&self, len: usize) -> Duration {
        self.timeout + transfer_time(len)
    }

    /// Returns how many of these entries to send now: the first in any case.
    pub(super) fn batch(&self, entries: &[RaftEntry]) -> usize {
        let mut len = 0;
        let fits = entries.iter().take_while(|entry| {
            len += entry_len(entry);
            len <= self.batch_len_max
        });
        fits.count().max(1).min(entries.len())
    }

    /// Records that a request of `len` bytes was answered after this time, without the round trip.
    pub(super) fn on_response(&mut self, len: usize, elapsed: Duration) {
        if elapsed > self.lease {
            self.batch_len_max = (self.batch_len_max / 2).max(BATCH_LEN_MIN);
        } else if elapsed < self.lease / 4 && len >= self.batch_len_max / 2 {
            self.batch_len_max = (self.batch_len_max * 2).min(BATCH_LEN_MAX);
        }
        if elapsed < self.timeout / 4 {
            self.timeout = (self.timeout / 2).max(self.lease / 2);
        }
    }

    /// Records that a request of `len` bytes has timed out.
    pub(super) fn on_timeout(&mut self, len: usize) {
        if len > BATCH_LEN_MIN {
            self.batch_len_max = (self.batch_len_max / 2).max(BATCH_LEN_MIN);
        }
        self.timeout = (self.timeout * 2).min(self.lease * TIMEOUT_LEASES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use openraft::EntryPayload;

    use super::{BATCH_LEN_MAX, BATCH_LEN_MIN, Pace, RATE_MIN};
    use crate::tests::log_id;
    use crate::types::{Command, RaftEntry};

    const LEASE: Duration = Duration::from_millis(500);

    fn entries(count: u64, len: usize) -> Vec<RaftEntry> {
        let payload = || EntryPayload::Normal(Command(Bytes::from(vec![7; len])));
        (1..=count)
            .map(|index| RaftEntry { log_id: log_id(1, index), payload: payload() })
            .collect()
    }

    #[test]
    fn pace_sends_first_entry_of_any_length() {
        let pace = Pace::new(LEASE);
        assert_eq!(pace.batch(&entries(3, 2 << 20)), 1);
        assert_eq!(pace.batch(&[]), 0);
        assert_eq!(pace.batch(&entries(10, 10)), 10);
        assert!((30..64).contains(&pace.batch(&entries(100, 1_024))));
    }

    #[test]
    fn pace_waits_longer_for_long_requests_and_after_timeouts() {
        let mut pace = Pace::new(LEASE);
        assert_eq!(pace.timeout(0), LEASE / 2);
        let second = usize::try_from(RATE_MIN).unwrap();
        assert_eq!(pace.timeout(second), LEASE / 2 + Duration::from_secs(1));
        pace.on_timeout(0);
        assert_eq!(pace.timeout(0), LEASE);
        (0..10).for_each(|_| pace.on_timeout(0));
        assert_eq!(pace.timeout(0), LEASE * 4);
        (0..10).for_each(|_| pace.on_response(0, Duration::from_millis(5)));
        assert_eq!(pace.timeout(0), LEASE / 2);
    }

    #[test]
    fn pace_adapts_batches_to_the_link() {
        let mut pace = Pace::new(LEASE);
        // 10 Mbit/s.
        let elapsed = |len: usize| Duration::from_micros(u64::try_from(len).unwrap() * 8 / 10);
        for _ in 0..20 {
            pace.on_response(pace.batch_len_max, elapsed(pace.batch_len_max));
        }
        assert!(elapsed(pace.batch_len_max) <= LEASE, "{pace:?}");
        assert!(elapsed(pace.batch_len_max) >= LEASE / 8, "{pace:?}");
        // Short requests do not affect the limit of long ones.
        let before = pace.batch_len_max;
        pace.on_response(10, Duration::ZERO);
        assert_eq!(pace.batch_len_max, before);
        (0..20).for_each(|_| pace.on_response(pace.batch_len_max, Duration::ZERO));
        assert_eq!(pace.batch_len_max, BATCH_LEN_MAX);
        (0..20).for_each(|_| pace.on_timeout(0));
        assert_eq!(pace.batch_len_max, BATCH_LEN_MAX);
        (0..20).for_each(|_| pace.on_timeout(BATCH_LEN_MAX));
        assert_eq!(pace.batch_len_max, BATCH_LEN_MIN);
    }
}
