//! Replicated state: keys, events, leases and sessions.
//!
//! # Invariants
//!
//! - The state follows from the log alone, so a command has the same result at all voters, of all releases. Only the
//!   values in the result of a blind transaction differ, which no client reads.
//! - Each command has a position of its own, which is the revision of its changes, or the id of the lease that it grants.
//! - A command is checked before its first change, so a refused one changes no key and no lease.
//! - `events` has all changes after the revision `compacted`, in order.
//! - A lease lists exactly the keys that name it.
//! - `len` and `events_len` are the sums of the sizes in `items` and in `events`.

mod applying;
mod item;
mod items;
pub(super) mod log_entry;
pub(super) mod purges;
pub(super) mod quota;
mod results;
mod sessions;
mod snapshot;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};

use super::command::{Event, KeyValue, KvRejection, LeaseId, Revision, SessionHeader};
use super::limits::{DIVIDED, EVENTS_SCAN_MAX, PAGE_LEN_MAX, PAGE_MAX};
use super::waiters::StateWaiters;
use crate::kv::wire::RawNodeId;
use item::StoredItem;
use items::ItemTable;
use purges::PurgeProgress;
use sessions::KvSessionTable;
pub(super) use sessions::SessionResults;

/// Number of events that are compared one by one before a binary search.
const NEWEST_EVENTS: usize = 4;

/// Raft member that replicates this state.
pub(super) type KvMember = std::sync::Arc<macula_platform_raft::ConsensusNode<State>>;

/// Replicated state. Clones share their data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// Position of the last applied entry: its index in the log, plus `offset`.
    index: u64,
    /// Number of commands in shared entries since the last beginning. Each takes a position of its own.
    offset: u64,
    /// Revision of the last change.
    revision: Revision,
    /// Last revision whose events are deleted.
    compacted: Revision,
    /// Revision at which the cluster was founded, if it was founded without data; 0 otherwise.
    origin: Revision,
    /// Ranges that a single voter has skipped at its starts, without both ends. A revision in one of
    /// them was issued after the backup from which the voter was restored.
    skipped: Vector<(Revision, Revision)>,
    items: ItemTable,
    /// Size of all keys and values, in bytes.
    len: u64,
    events: Vector<StoredItem>,
    events_len: u64,
    leases: OrdMap<LeaseId, Lease>,
    /// Lease that represents all unknown leases of an earlier cluster; 0 if there is none. Its id
    /// is the index at which this cluster began.
    unknown: LeaseId,
    /// Upper bound of the number of leaders so far, including those of releases without
    /// checkpoints.
    leaders: u64,
    sessions: KvSessionTable,
    purges: PurgeProgress,
    pub(super) waiters: StateWaiters,
}

/// Replicated state of a lease. Only the leader's clock determines its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// TTL from each keep-alive on, in milliseconds.
    pub ttl_ms: u64,
    /// Keys of the lease.
    pub keys: OrdSet<Bytes>,
    /// Remaining time, if a leader has made a checkpoint.
    #[serde(default)]
    left: Option<StoredCheckpoint>,
    /// Node that was granted the lease, if the leader has recorded it.
    /// No command depends on it: voters of early builds of 0.1.0 do not know the owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<RawNodeId>,
    /// True if the lease was granted for the TTL of a key. No command depends on it: voters of release 0.1.0 do not
    /// know it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_for_key: bool,
    /// True if such a lease has lost its last key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_unused: bool,
    /// True if the lease was granted for reserved keys. No command depends on it: voters of releases up to 0.2.0 do not
    /// know it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_private: bool,
}

/// Owner of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseOwner {
    /// Node that was granted the lease.
    Node(RawNodeId),
    /// Unknown nodes of an earlier cluster.
    EarlierCluster,
    /// The lease was granted by a leader of an early build of 0.1.0, which records no owners.
    Unrecorded,
    /// The lease has ended.
    Ended,
    /// No lease with this id was granted yet.
    NotGranted,
}

/// Checkpoint of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct StoredCheckpoint {
    left_ms: u64,
    /// Number of leaders so far, and number of the leader's checkpoint.
    leaders: u64,
    number: u64,
}

impl Lease {
    /// Creates a lease that was just granted.
    pub(super) const fn new(ttl_ms: u64, keys: OrdSet<Bytes>, owner: Option<RawNodeId>) -> Self {
        Self {
            ttl_ms,
            keys,
            left: None,
            owner,
            is_for_key: false,
            is_unused: false,
            is_private: false,
        }
    }
}

/// Page of keys and their values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPage {
    /// Keys and their values.
    pub items: Vec<(Bytes, KeyValue)>,
    /// True if more keys follow the last one.
    pub has_more: bool,
    /// Revision of the state that was read.
    pub revision: Revision,
}

impl KeyPage {
    /// Returns the key at which the next page begins; `None` after the last page.
    pub(super) fn next_key(&self) -> Option<Bytes> {
        if !self.has_more {
            return None;
        }
        // The next possible key after the last one is that key with a zero byte.
        let (last, _) = self.items.last()?;
        Some(Bytes::from([last.as_ref(), &[0]].concat()))
    }
}

/// Events after a revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Events {
    /// Events, in order.
    pub events: Vec<Event>,
    /// Revision up to which the events are complete.
    pub upto: Revision,
    /// True if more events exist already.
    pub has_more: bool,
}

/// Returns the end of the range of keys with a prefix; `None` if the range has no end.
#[must_use]
pub fn after_prefix(prefix: &[u8]) -> Option<Bytes> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.last_mut() {
        if *last < u8::MAX {
            *last += 1;
            return Some(Bytes::from(end));
        }
        end.pop();
    }
    None
}

impl State {
    /// Returns the keys that have changed after a revision, the newest first; `None` if those events are deleted.
    pub(super) fn keys_changed_after(
        &self,
        after: Revision,
    ) -> Option<impl Iterator<Item = &[u8]>> {
        let events = self.events.iter().rev().take_while(move |event| event.revision() > after);
        (after >= self.compacted).then(|| events.map(|event| event.key()))
    }

    /// Returns the revision of the last change.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the size of all keys and values, in bytes.
    #[must_use]
    pub const fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns true if the cluster was founded without data, and has never had any.
    pub(crate) fn is_unused(&self) -> bool {
        let has_leases = self.leases.keys().any(|lease| *lease != self.unknown);
        self.events.is_empty()
            && self.items.is_empty()
            && self.compacted == self.origin
            && !has_leases
    }

    /// Returns the value of a key.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.items.lend(key)
    }

    /// Returns the value of a key. Unlike [`get`](Self::get), this keeps no copy until the next change.
    pub(crate) fn item(&self, key: &[u8]) -> Option<KeyValue> {
        self.items.get(key).map(|item| item.to_key_value())
    }

    /// Returns true if a member needs the feature `kv-shared-entries` to follow this state.
    pub(super) const fn has_shared_entries(&self) -> bool {
        self.offset > 0
    }

    /// Returns the keys from `from` on, and before `to`: at most `max`, and as many as fit on a page.
    #[must_use]
    pub fn range(&self, from: &Bytes, to: Option<&Bytes>, max: usize) -> KeyPage {
        let is_in_range = |item: &StoredItem| to.is_none_or(|to| item.key() < to.as_ref());
        self.page_of(self.items.iter_from(from).take_while(is_in_range), max)
    }

    /// Returns the last keys of a [range](Self::range), in descending order.
    pub(super) fn range_rev(&self, from: &[u8], to: Option<&[u8]>, max: usize) -> KeyPage {
        self.page_of(self.items.iter_before(to).take_while(|item| item.key() >= from), max)
    }

    fn page_of(&self, found: impl Iterator<Item = StoredItem>, max: usize) -> KeyPage {
        let max = max.min(PAGE_MAX);
        let mut items = Vec::new();
        let mut len = 0;
        let mut has_more = false;
        for item in found {
            len += item.len();
            // The first item is returned at any size, so that a reader always advances.
            if items.len() >= max || (len > PAGE_LEN_MAX && !items.is_empty()) {
                has_more = true;
                break;
            }
            items.push((Bytes::copy_from_slice(item.key()), item.to_key_value()));
        }
        KeyPage { items, has_more, revision: self.revision }
    }

    /// Returns the events after a revision for the keys with a prefix: at most `max`, and as many
    /// as fit on a page. Events of one transaction are never split.
    ///
    /// # Errors
    ///
    /// [`KvRejection::NoRevision`] if some of the events are deleted, or if the revision does not exist
    /// yet. Revision 0 is the beginning of the cluster.
    pub fn events_after(
        &self,
        revision: Revision,
        prefix: &[u8],
        max: usize,
    ) -> Result<Events, KvRejection> {
        let knows_all = self.compacted == self.origin;
        let revision = if revision == 0 && knows_all { self.origin } else { revision };
        self.check_revision(revision)?;

        // A revision in a skipped range belongs to changes that this state has lost.
        let is_lost = |(from, to): &&(Revision, Revision)| *from < revision && revision < *to;
        if let Some((_, oldest)) =
            self.skipped.iter().rev().take_while(|(_, to)| revision < *to).find(is_lost)
        {
            return Err(KvRejection::NoRevision {
                revision,
                oldest: *oldest,
                newest: self.revision,
            });
        }

        let mut found = Vec::new();
        let mut len = 0;
        let mut upto = revision;
        let mut is_divided = false;
        for (seen, event) in self.stored_events_after(revision).enumerate() {
            let is_full = found.len() >= max || len >= PAGE_LEN_MAX || seen >= EVENTS_SCAN_MAX;
            if is_full && event.revision() != upto && !is_divided {
                return Ok(Events { events: found, upto, has_more: true });
            }
            upto = event.revision();

            // A backup can end with any page, and must have all parts of a wide transaction or none.
            if event.key() == DIVIDED.as_bytes() {
                is_divided = event.view().version > 0;
                continue;
            }
            if event.key().starts_with(prefix) {
                len += event.len();
                found.push(event.to_event());
            }
        }
        Ok(Events { events: found, upto: self.revision, has_more: false })
    }

    /// Returns the events after a revision. Most watches are up to date, so the search begins at the newest events.
    fn stored_events_after(&self, revision: Revision) -> impl Iterator<Item = &StoredItem> {
        // No event compares as equal, so the binary search ends behind all events of `revision`.
        let order = |event: &StoredItem| event.revision().cmp(&revision).then(Ordering::Less);
        let mut newest = self.events.iter().rev().take(NEWEST_EVENTS);
        let first = match newest.position(|event| order(event).is_lt()) {
            Some(count) => self.events.len() - count,
            None => self.events.binary_search_by(order).unwrap_or_else(|first| first),
        };
        (first..).map_while(|index| self.events.get(index))
    }

    /// Checks that a revision is neither compacted nor in the future.
    fn check_revision(&self, revision: Revision) -> Result<(), KvRejection> {
        let oldest = self.compacted;
        let newest = self.revision;
        if !(oldest..=newest).contains(&revision) {
            return Err(KvRejection::NoRevision { revision, oldest, newest });
        }
        Ok(())
    }

    /// Returns the size of the stored events, in bytes.
    pub(super) const fn events_len(&self) -> u64 {
        self.events_len
    }

    /// Returns the last revision whose events are not needed to keep the latest `kept_len` bytes of them.
    pub(super) fn last_revision_beyond(&self, kept_len: u64) -> Option<Revision> {
        let mut left = self.events_len;
        let first_kept = self.events.iter().find(|event| {
            left = left.saturating_sub(event.len() as u64);
            left < kept_len
        })?;
        Some(first_kept.revision() - 1).filter(|revision| *revision > self.compacted)
    }

    /// Returns the last revision whose events are deleted.
    #[must_use]
    pub const fn compacted(&self) -> Revision {
        self.compacted
    }

    /// Returns the last purge, and the next one.
    pub(super) const fn purges(&self) -> PurgeProgress {
        self.purges
    }

    /// Returns true if keys may have changed since the revision of the last purge.
    pub(super) fn has_unpurged_changes(&self) -> bool {
        self.revision > self.purges.revision && !self.is_unused()
    }

    /// Returns the results that are stored now, of the sessions that have at least `len_min` bytes of them.
    pub(super) fn session_results(&self, len_min: u64) -> Vec<SessionResults> {
        self.sessions.results(len_min)
    }

    /// Returns the header of a command that deletes these results; `None` if none with keys or values is left.
    pub(super) fn release_header(&self, results: SessionResults) -> Option<SessionHeader> {
        self.sessions.release_header(results)
    }

    /// Returns the leases, to be compared with a later state.
    pub(super) const fn lease_map(&self) -> &OrdMap<LeaseId, Lease> {
        &self.leases
    }

    /// Returns the remaining time of leases, from the checkpoints of the previous leader. Older
    /// ones are invalid: a leader in between may have renewed the lease.
    pub(super) fn left(&self) -> Vec<(LeaseId, u64)> {
        let leases = self.leases.iter().filter_map(|(id, lease)| {
            let checkpoint =
                lease.left.filter(|checkpoint| checkpoint.leaders + 1 == self.leaders)?;
            Some((*id, checkpoint.left_ms))
        });
        leases.collect()
    }

    /// Returns the leases.
    pub fn leases(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// Returns whether a client may still hold an unknown lease of an earlier cluster.
    #[must_use]
    pub fn has_unknown_leases(&self) -> bool {
        self.unknown != 0 && self.leases.contains_key(&self.unknown)
    }

    /// Returns the owner of a lease.
    pub(super) fn lease_owner(&self, id: LeaseId) -> LeaseOwner {
        match self.leases.get(&id) {
            Some(_) if id == self.unknown => LeaseOwner::EarlierCluster,
            Some(lease) => lease.owner.map_or(LeaseOwner::Unrecorded, LeaseOwner::Node),
            None if id <= self.index => LeaseOwner::Ended,
            None => LeaseOwner::NotGranted,
        }
    }

    /// Returns a lease.
    #[must_use]
    pub fn lease(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }
}
