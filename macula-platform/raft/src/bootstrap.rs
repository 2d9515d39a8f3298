//! Start of a cluster: a snapshot whose index is greater than any that an earlier cluster issued.
//!
//! Revisions, leases and fencing tokens follow the indexes of entries. A cluster that began at 0 would
//! issue the tokens of its predecessor once more. So the first entry of a cluster follows a
//! snapshot. The snapshot is empty if a node founds a cluster, or has the data of a survivor if
//! most voters are lost. Voters join by that snapshot, as by any other.
//!
//! A single voter cannot know whether its files were restored from a backup. So it continues after such a
//! snapshot at each start, at an index that follows from the wall clock.

use macula_core::counters::{Counters, INCARNATION};

/// Starting point of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Beginning {
    /// Index before the first entry.
    pub index: u64,
    /// Maximum lifetime in milliseconds of leases that an earlier cluster has granted and this one
    /// does not know; none if there can be none.
    pub unknown_ttl_ms: Option<u64>,
}

/// Counter of indexes, in microseconds since the Unix epoch: no cluster issues revisions faster than
/// the clock advances. JavaScript can read them exactly up to the year 2255.
const INDEX: &str = "raft_index";

/// Counter of the microseconds by which the indexes of this node may be ahead of the wall clock.
const LEAD: &str = "raft_index_lead";

/// Counter of the longest lease, in milliseconds.
const LEASE: &str = "lease_ttl_ms";

/// Counter that is odd from the start of a rebuild until the new member knows its cluster.
const REBUILDING: &str = "raft_rebuilding";

/// Counter that is odd while the cluster of this node has other voters.
const SHARED: &str = "raft_shared";

/// Number of indexes that are reserved in advance, so that little is written.
const RESERVED_INDEXES: u64 = 1 << 32;

/// Default TTL of an election's lease, in milliseconds. Assumed for unknown leases.
const DEFAULT_TTL_MS: u64 = 5_000;

/// Counters of the numbers that the clusters of a node have issued. They are not stored with the
/// files of the cluster, so that they outlive them.
#[derive(Debug, Clone)]
pub struct RaftCounters {
    counters: Counters,
    /// Start time of the node in milliseconds since the Unix epoch, or later.
    incarnation: u64,
}

impl RaftCounters {
    /// Creates the view of a node's counters; `incarnation` is the current incarnation.
    #[must_use]
    pub const fn new(counters: Counters, incarnation: u64) -> Self {
        Self { counters, incarnation }
    }

    /// Returns the start time of the node in milliseconds since the Unix epoch, or a later time.
    #[doc(hidden)]
    #[must_use]
    pub const fn started_ms(&self) -> u64 {
        self.incarnation
    }

    /// Returns the starting point of a new cluster. Waits for the disk.
    #[must_use]
    pub fn founding(&self) -> Beginning {
        let had_leases = self.counters.last(INDEX) > 0 && self.counters.last(LEASE) > 0;
        let unknown_ttl_ms = had_leases.then(|| self.counters.last(LEASE));
        Beginning { index: self.next(0), unknown_ttl_ms }
    }

    /// Returns the starting point of a cluster that has lost most voters, if `last` is the index of
    /// its last known entry. Waits for the disk.
    #[must_use]
    pub fn recovering(&self, last: u64) -> Beginning {
        let unknown_ttl_ms = Some(self.longest_ttl_ms());
        Beginning { index: self.next(last.saturating_add(RESERVED_INDEXES)), unknown_ttl_ms }
    }

    /// Returns the point at which a single voter continues, if `last` is the index of its last entry.
    /// Waits for the disk.
    ///
    /// The index is the start time plus a lead that is stored. So a later start has a greater index, even
    /// with the same files and counters.
    pub(super) fn resume_point(&self, last: u64, is_copy: bool) -> Beginning {
        self.record_lead(last.saturating_add(1));
        let index = self.started_us().saturating_add(self.counters.last(LEAD));
        Beginning { index, unknown_ttl_ms: is_copy.then(|| self.longest_ttl_ms()) }
    }

    /// Returns true if a voter of this node has applied entries before. An empty one only reserves indexes.
    pub(super) fn has_run(&self) -> bool {
        self.counters.last(INDEX) > 2 * RESERVED_INDEXES
    }

    fn longest_ttl_ms(&self) -> u64 {
        self.counters.last(LEASE).max(DEFAULT_TTL_MS)
    }

    const fn started_us(&self) -> u64 {
        self.incarnation.saturating_mul(1_000)
    }

    fn record_lead(&self, index: u64) {
        let lead = index.saturating_sub(self.started_us());
        if lead > self.counters.last(LEAD) {
            let _stored = self.counters.next(LEAD, lead);
        }
    }

    fn next(&self, at_least: u64) -> u64 {
        let index =
            self.counters.next_reserving(INDEX, self.started_us().max(at_least), RESERVED_INDEXES);
        self.record_lead(index);
        index
    }

    /// Returns a number that no log of the node had. Waits for the disk.
    #[must_use]
    pub fn next_incarnation(&self) -> u64 {
        self.counters.next(INCARNATION, self.incarnation.saturating_add(1))
    }

    /// Returns true if the node was stopped while a member was being rebuilt. Its cluster exists,
    /// so the node founds no other one.
    #[must_use]
    pub fn is_rebuilding(&self) -> bool {
        self.counters.last(REBUILDING) % 2 == 1
    }

    /// Records the beginning or end of the rebuild of a member. Waits for the disk on a change.
    pub fn rebuilds(&self, is_rebuilding: bool) {
        if self.is_rebuilding() != is_rebuilding {
            let _stored = self.counters.next(REBUILDING, 0);
        }
    }

    /// Returns true if the last cluster of this node had other voters, which may still have its data.
    pub fn has_other_voters(&self) -> bool {
        self.counters.last(SHARED) % 2 == 1
    }

    /// Records whether the cluster of this node has other voters. Waits for the disk on a change.
    pub fn set_other_voters(&self, has_others: bool) {
        if self.has_other_voters() != has_others {
            let _stored = self.counters.next(SHARED, 0);
        }
    }

    /// Records the last applied index of a cluster. Waits for the disk if the stored value is much lower.
    pub fn reached(&self, index: u64) {
        if self.counters.last(INDEX) < index.saturating_add(RESERVED_INDEXES / 2) {
            let _stored = self.counters.next_reserving(
                INDEX,
                index.saturating_add(RESERVED_INDEXES),
                RESERVED_INDEXES,
            );
        }
    }

    /// Returns true if a lease of `ttl_ms` would be the longest so far.
    #[must_use]
    pub fn is_longest(&self, ttl_ms: u64) -> bool {
        self.counters.last(LEASE) < ttl_ms
    }

    /// Records the lifetime of a lease before it is granted. Waits for the disk if it is the
    /// longest so far.
    pub fn grants(&self, ttl_ms: u64) {
        if self.is_longest(ttl_ms) {
            let _stored = self.counters.next(LEASE, ttl_ms);
        }
    }
}
