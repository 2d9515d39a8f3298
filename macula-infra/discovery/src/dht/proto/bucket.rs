//! A bucket: up to k peers whose keys have a prefix of one length in common with the table's own.

use std::cmp::Reverse;
use std::time::Instant;

use macula_core::identity::NodeId;

use super::diversity::{Limits, NetworkPrefix};
use super::peer::KeyedContact;

/// A peer in a bucket or its replacement cache.
#[derive(Debug, Clone)]
pub(super) struct RoutingEntry {
    pub(super) peer: KeyedContact,
    /// Network prefix of the peer. The entry holds a copy, because prefixes are counted often, and
    /// peers lie far apart in memory.
    pub(super) prefix: Option<NetworkPrefix>,
    pub(super) last_seen: Instant,
    /// Number of consecutive failures.
    pub(super) failures: u8,
}

/// k-bucket: entries, the least recently seen first, and a replacement cache.
#[derive(Debug)]
pub(super) struct KBucketState {
    pub(super) entries: Vec<RoutingEntry>,
    pub(super) cache: Vec<RoutingEntry>,
    /// Time of the next refresh, unless a lookup comes first.
    pub(super) refresh_at: Instant,
    /// Peer that is being pinged, and the time when the ping expires.
    pub(super) ping: Option<(NodeId, Instant)>,
}

impl KBucketState {
    pub(super) const fn new(refresh_at: Instant) -> Self {
        Self { entries: Vec::new(), cache: Vec::new(), refresh_at, ping: None }
    }

    pub(super) fn position(&self, peer: &KeyedContact) -> Option<usize> {
        self.entries.iter().position(|entry| entry.peer.node() == peer.node())
    }

    pub(super) fn entry_mut(&mut self, peer: &KeyedContact) -> Option<&mut RoutingEntry> {
        self.entries.iter_mut().find(|entry| entry.peer.node() == peer.node())
    }

    /// Returns the number of entries with a network prefix.
    pub(super) fn count(&self, prefix: NetworkPrefix) -> usize {
        count(&self.entries, prefix)
    }

    /// Inserts an entry in the order of last contact.
    pub(super) fn insert(&mut self, entry: RoutingEntry) {
        let at = self.entries.partition_point(|other| other.last_seen <= entry.last_seen);
        self.entries.insert(at, entry);
    }

    /// Removes an entry.
    pub(super) fn remove(&mut self, peer: &KeyedContact) -> Option<RoutingEntry> {
        self.position(peer).map(|at| self.entries.remove(at))
    }

    /// Removes a peer from the replacement cache.
    pub(super) fn uncache(&mut self, peer: &KeyedContact) {
        self.cache.retain(|entry| entry.peer.node() != peer.node());
    }

    /// Adds a peer to the replacement cache, and evicts the least recently seen one if necessary.
    /// Returns true if the peer was added.
    pub(super) fn add_replacement(
        &mut self,
        entry: RoutingEntry,
        cache_len: usize,
        limits: &Limits,
    ) -> bool {
        self.uncache(&entry.peer);
        let full = |prefix| count(&self.cache, prefix) >= limits.bucket_max;
        if entry.prefix.is_some_and(full) {
            return false;
        }

        if self.cache.len() >= cache_len && !self.cache.is_empty() {
            self.cache.remove(0);
        }
        if self.cache.len() < cache_len {
            self.cache.push(entry);
        }
        true
    }

    /// Returns the index of the least recently seen entry that has failed too often.
    pub(super) fn stale_entry(&self, failures_max: u8) -> Option<usize> {
        self.entries.iter().position(|entry| entry.failures >= failures_max)
    }

    /// Returns an entry of the host with most entries, the least recently seen one. `None` if that host
    /// has at most `share` entries, or if the host of the newcomer has as many.
    pub(super) fn excess_entry(&self, newcomer: &KeyedContact, share: usize) -> Option<usize> {
        let host = |peer: &KeyedContact| peer.address().map(|at| at.ip().to_canonical());
        let hosts: Vec<_> = self.entries.iter().map(|entry| host(&entry.peer)).collect();
        let count = |host| hosts.iter().filter(|other| **other == host).count();
        if count(host(newcomer)) >= share {
            return None;
        }

        // Among equal counts the first entry wins, which was seen least recently.
        let counts = hosts.iter().map(|host| count(*host)).enumerate();
        let (at, most) = counts.max_by_key(|(at, count)| (*count, Reverse(*at)))?;
        (most > share).then_some(at)
    }

    /// Returns the heap memory of the bucket, in bytes.
    pub(super) const fn heap_len(&self) -> usize {
        (self.entries.capacity() + self.cache.capacity()) * size_of::<RoutingEntry>()
    }
}

fn count(entries: &[RoutingEntry], prefix: NetworkPrefix) -> usize {
    entries.iter().filter(|entry| entry.prefix == Some(prefix)).count()
}
