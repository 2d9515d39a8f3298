//! Leases that were granted to one limited token. The store knows only the node of a lease.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_platform::kv::command::LeaseId;
use parking_lot::Mutex;

/// Time for which a lease is remembered beyond its TTL, since a new leader extends all leases.
const GRACE: Duration = Duration::from_secs(600);

/// Number of leases from which on the expired ones are removed.
const PRUNE_THRESHOLD: usize = 1024;

/// Leases of a token.
#[derive(Debug, Default)]
pub(super) struct TokenLeases(Mutex<LeaseExpiries>);

#[derive(Debug, Default)]
struct LeaseExpiries {
    until: BTreeMap<LeaseId, Instant>,
    /// Number of leases after the last removal of expired ones.
    pruned_len: usize,
}

impl TokenLeases {
    /// Records a grant or a renewal.
    pub(super) fn insert(&self, lease: LeaseId, ttl: Duration, now: Instant) {
        let mut leases = self.0.lock();
        // A removal visits all leases, so it waits until their number has doubled.
        if leases.until.len() >= PRUNE_THRESHOLD.max(2 * leases.pruned_len) {
            leases.until.retain(|_, until| *until > now);
            leases.pruned_len = leases.until.len();
        }
        leases.until.insert(lease, now + ttl + GRACE);
    }

    pub(super) fn remove(&self, lease: LeaseId) {
        self.0.lock().until.remove(&lease);
    }

    pub(super) fn contains(&self, lease: LeaseId) -> bool {
        self.0.lock().until.contains_key(&lease)
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};

    use super::{Duration, PRUNE_THRESHOLD, TokenLeases};

    #[test]
    fn expired_leases_are_forgotten_and_renewed_ones_stay() {
        let (leases, began, ttl) =
            (TokenLeases::default(), TokioClock.now(), Duration::from_secs(5));
        for second in 1..100_000 {
            let now = began + Duration::from_secs(second);
            leases.insert(0, ttl, now);
            leases.insert(second, ttl, now);
            assert!(leases.contains(0) && leases.contains(second - 1));
        }
        assert!(leases.0.lock().until.len() <= 2 * PRUNE_THRESHOLD);
    }
}
