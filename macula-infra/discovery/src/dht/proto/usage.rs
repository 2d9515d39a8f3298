//! Usage of a store with limits: number and size of its entries, their eviction order, and the part
//! that each sender takes.
//!
//! Any member of the mesh can invent authors, so limits for each author alone protect no store. An
//! entry has a *known author* if the author has handed it over itself, over an authenticated
//! connection, or is a member of the mesh. When a store is full, its entries are evicted in this order:
//!
//! 1. entries without a known author;
//! 2. entries of a sender that has handed over more than an eighth of the store for other authors;
//! 3. entries whose keys are far from this node's key.
//!
//! A sender with more than its eighth displaces only entries of the first kind and its own ones. As
//! long as there is capacity, a sender may take more: a new node gets all its entries from a few others.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::time::Instant;

use macula_core::identity::NodeId;

/// Number of equal parts of a store. Each sender is guaranteed one.
const PARTS: usize = 8;

/// Maximum number and total size of entries.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoreCapacity {
    pub(super) count_max: usize,
    pub(super) bytes_max: usize,
}

/// Origin of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntryOrigin {
    /// Node that handed the entry over for another author; `None` if the author did so itself.
    pub(super) relayed_by: Option<NodeId>,
    /// True if the author is a member of the mesh, as far as this node knows.
    pub(super) is_member: bool,
}

impl EntryOrigin {
    /// Origin of an entry that its author has handed over itself.
    pub(super) const DIRECT: Self = Self { relayed_by: None, is_member: true };

    /// Returns true if the author certainly exists.
    pub(super) const fn has_known_author(self) -> bool {
        self.is_member || self.relayed_by.is_none()
    }
}

/// Position in the eviction order, lowest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EvictionRank<I> {
    /// True if the entry has a known author.
    pub(super) has_known_author: bool,
    /// Number of bits that the key shares with this node's key.
    pub(super) common_prefix: usize,
    pub(super) expires_at: Instant,
    pub(super) id: I,
}

/// Entries in their eviction order, with their sizes.
#[derive(Debug)]
pub(super) struct StoreUsage<I> {
    entries: BTreeMap<EvictionRank<I>, usize>,
    bytes: usize,
}

impl<I: Copy + Ord> StoreUsage<I> {
    pub(super) const fn new() -> Self {
        Self { entries: BTreeMap::new(), bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the ids of the entries.
    pub(super) fn ids(&self) -> impl Iterator<Item = I> + '_ {
        self.entries.keys().map(|rank| rank.id)
    }

    pub(super) fn add(&mut self, rank: EvictionRank<I>, len: usize) {
        self.entries.insert(rank, len);
        self.bytes += len;
    }

    /// Removes an entry, and returns its size.
    pub(super) fn remove(&mut self, rank: &EvictionRank<I>) -> usize {
        let len = self.entries.remove(rank).unwrap_or(0);
        self.bytes -= len;
        len
    }

    /// Returns the entries that rank below another one.
    fn below(&self, rank: EvictionRank<I>) -> btree_map::Range<'_, EvictionRank<I>, usize> {
        self.entries.range(..rank)
    }

    /// Returns true if a new entry of `len` bytes stays within the maximum count and size. The new
    /// entry may replace an old one.
    pub(super) fn has_capacity(
        &self,
        capacity: StoreCapacity,
        len: usize,
        replaced: Option<EvictionRank<I>>,
    ) -> bool {
        self.displace(capacity, len, replaced, std::iter::empty(), &mut Vec::new()).is_some()
    }

    /// Adds `candidates` to `evicted` until a new entry of `len` bytes fits. Returns `None` if there
    /// are not enough.
    fn displace<'a>(
        &'a self,
        StoreCapacity { count_max, bytes_max }: StoreCapacity,
        len: usize,
        replaced: Option<EvictionRank<I>>,
        mut candidates: impl Iterator<Item = (&'a EvictionRank<I>, &'a usize)>,
        evicted: &mut Vec<EvictionRank<I>>,
    ) -> Option<()>
    where
        I: 'a,
    {
        // Begin with the usage after the insertion, without the entries that are already planned to
        // go.
        let mut count = self.len() + 1;
        let mut bytes = self.bytes + len;
        for len in evicted.iter().chain(&replaced).filter_map(|victim| self.entries.get(victim)) {
            count -= 1;
            bytes -= len;
        }

        while count > count_max || bytes > bytes_max {
            let (lowest, len) =
                candidates.find(|(rank, _)| replaced != Some(**rank) && !evicted.contains(rank))?;
            count -= 1;
            bytes -= len;
            evicted.push(*lowest);
        }
        Some(())
    }
}

/// Usage of a whole store, which many senders share.
#[derive(Debug)]
pub(super) struct SharedUsage<I> {
    capacity: StoreCapacity,
    all: StoreUsage<I>,
    /// Entries that each node has handed over for other authors. An author's own entries have a
    /// limit of their own.
    senders: BTreeMap<NodeId, StoreUsage<I>>,
    /// Senders with more than their part: fewer than [`PARTS`] by count, and by size.
    greedy: BTreeSet<NodeId>,
}

impl<I: Copy + Ord> SharedUsage<I> {
    pub(super) const fn new(capacity: StoreCapacity) -> Self {
        Self { capacity, all: StoreUsage::new(), senders: BTreeMap::new(), greedy: BTreeSet::new() }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// Returns the total size, in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.all.bytes
    }

    /// Adds an entry, with the node that has handed it over for another author, if any.
    pub(super) fn add(&mut self, rank: EvictionRank<I>, len: usize, relayed_by: Option<NodeId>) {
        self.all.add(rank, len);
        if let Some(sender) = relayed_by {
            self.senders.entry(sender).or_insert_with(StoreUsage::new).add(rank, len);
            self.update_greedy(sender);
        }
    }

    /// Removes an entry, and returns its size.
    pub(super) fn remove(&mut self, rank: &EvictionRank<I>, relayed_by: Option<NodeId>) -> usize {
        if let Some(sender) = relayed_by
            && let Some(usage) = self.senders.get_mut(&sender)
        {
            usage.remove(rank);
            if usage.len() == 0 {
                self.senders.remove(&sender);
            }
            self.update_greedy(sender);
        }
        self.all.remove(rank)
    }

    /// Records whether a sender has more than its part.
    fn update_greedy(&mut self, sender: NodeId) {
        let is_greedy = |usage: &StoreUsage<I>| self.exceeds_part(usage.len(), usage.bytes);
        if self.senders.get(&sender).is_some_and(is_greedy) {
            self.greedy.insert(sender);
        } else {
            self.greedy.remove(&sender);
        }
    }

    fn exceeds_part(&self, count: usize, bytes: usize) -> bool {
        let StoreCapacity { count_max, bytes_max } = self.capacity;
        count > (count_max / PARTS).max(1) || bytes > bytes_max / PARTS
    }

    /// Adds the entries to `evicted` that a new one displaces. Returns `None` if the new entry ranks
    /// too low to fit.
    pub(super) fn plan_eviction(
        &self,
        rank: EvictionRank<I>,
        len: usize,
        relayed_by: Option<NodeId>,
        replaced: Option<EvictionRank<I>>,
        evicted: &mut Vec<EvictionRank<I>>,
    ) -> Option<()> {
        let unknown = self.all.below(rank).take_while(|(lower, _)| {
            // An entry without a known author has no precedence over others.
            rank.has_known_author && !lower.has_known_author
        });

        // A sender beyond its part displaces only entries without a known author, and its own ones.
        let own = relayed_by.and_then(|sender| self.senders.get(&sender));
        let own = own.filter(|own| self.exceeds_part(own.len() + 1, own.bytes + len));
        if let Some(own) = own {
            let candidates = unknown.chain(own.below(rank));
            return self.all.displace(self.capacity, len, replaced, candidates, evicted);
        }

        let greedy = self.greedy.iter().filter_map(|sender| self.senders.get(sender));
        let greediest = greedy.max_by_key(|usage| (usage.len(), usage.bytes));
        let excess = greediest.into_iter().flat_map(|usage| &usage.entries);
        // An entry without a known author displaces none that has one.
        let excess = excess.filter(|(other, _)| rank.has_known_author || !other.has_known_author);
        let candidates = unknown.chain(excess).chain(self.all.below(rank));
        self.all.displace(self.capacity, len, replaced, candidates, evicted)
    }
}
