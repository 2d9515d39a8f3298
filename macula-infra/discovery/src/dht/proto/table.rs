//! Routing table: many nodes near this one, and few distant ones.
//!
//! The index of a peer's bucket is the length of the prefix that its key shares with the table's
//! own. A bucket has up to [`k`](Config::k) entries in the order in which they were last seen. Only
//! a node that took part in a verified exchange enters ([`KBuckets::on_alive`]). A node reported by
//! others causes no more than a [`Ping`](Output::Ping) to it.
//!
//! Nodes with a long uptime are likely to stay (section 2.2 of the paper). So a newcomer to a full
//! bucket waits in the replacement cache while the least recently seen entry is pinged. The
//! newcomer enters only if the ping fails [twice](Config::failures_max). An entry that failed and
//! has no replacement stays as *questionable*: it is not reported to others, and the next newcomer
//! replaces it.
//!
//! A bucket in whose range there was no lookup for an hour requests a lookup of a random key in it
//! ([`Refresh`](Output::Refresh)). That applies to the buckets down to the depth at which the k
//! nearest nodes begin. Deeper ones are refreshed together, by a lookup of the own key, every ten
//! minutes. The caller skips refreshes while the membership reports all nodes.
//!
//! [Limits](super::diversity) keep the nodes of one public network from filling a bucket. In private
//! networks a full bucket admits nodes of other hosts in place of those of a host with many.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::random::{SeededRng, SeededRngInternals as _};
use macula_core::settings::{DAY, HOUR, InvalidValue, MINUTE, Settings as _, check_range, secs};
use macula_infra_transport::contact::Contact;
use serde::{Deserialize, Serialize};

use super::bucket::{KBucketState, RoutingEntry};
use super::diversity::{Limits, NetworkPrefix};
use super::peer::KeyedContact;
use crate::dht::key::{BITS, Distance, KademliaId};

/// Maximum number of queued outputs. Further ones are dropped until they are due again.
pub const OUTPUTS_MAX: usize = 64;

/// Maximum number of peers with which a lookup begins, as a multiple of k.
const SEEDS_FACTOR: usize = 3;

/// Minimum interval between refreshes.
const REFRESH_PACE: Duration = Duration::from_secs(1);

/// Jitter of the refresh interval, as a fraction of it to either side.
const REFRESH_JITTER: f64 = 0.1;

/// Maximum number of questionable entries pinged again with one refresh of their bucket.
const RETRIES_MAX: usize = 4;

macula_core::settings! {
    /// Configuration of the routing table.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Config in "table." {
        /// Number of nodes that store a record, and maximum number of nodes in a bucket of the
        /// routing table.
        pub k: usize = 20, 1..=64, internal;
        /// Maximum number of peers in the replacement cache of a bucket.
        pub cache_len: usize = 8, 0..=64, internal;
        /// Number of consecutive failures after which an entry is questionable: 1 to 16.
        pub failures_max: u8 = 2;
        /// Time without a lookup after which a bucket is refreshed, plus or minus a tenth. A node skips
        /// refreshes while the members of its mesh do not change.
        pub refresh_after: Duration = HOUR, MINUTE..=DAY;
        /// Time without a lookup after which the neighbourhood of this node is refreshed. Records
        /// are stored there, so nodes that join and leave must be noticed sooner.
        pub refresh_own_after: Duration = secs(600), secs(10)..=DAY;
        /// Time for which an entry is not pinged after it was seen.
        pub fresh: Duration = MINUTE, Duration::ZERO..=HOUR, internal;
        /// Timeout of a ping. A node that did not respond is not pinged again for as long when
        /// others report it.
        pub question_ttl: Duration = MINUTE, secs(1)..=HOUR, internal;
        /// Maximum number of concurrent pings to nodes reported by others.
        pub candidates_max: usize = 64, 0..=1_024, internal;
        /// Maximum numbers of nodes of one network.
        pub limits: Limits = Limits::default();
        /// Planted bug.
        #[cfg(any(test, feature = "turmoil"))]
        pub bug: Option<super::bug::DhtDefect> = None;
    }
}

impl Config {
    /// Checks that the values are in range.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()?;
        check_range("table.failures_max", u16::from(self.failures_max), 1, 16)?;
        self.limits.check()
    }
}

/// Action for the caller, which reports the result of a ping with [`KBuckets::on_alive`] or
/// [`KBuckets::on_failure`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Ping a peer.
    Ping {
        /// Peer to ping.
        peer: KeyedContact,
    },
    /// Look up a key, to discover nodes on the way.
    Refresh {
        /// Key to look up.
        key: KademliaId,
    },
}

/// Result of inserting a peer that was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerInsertResult {
    /// The peer was already in the table.
    Known,
    /// The peer was inserted.
    Entered,
    /// The peer waits in the replacement cache.
    Cached,
    /// The peer is this node, cannot be dialled, or exceeds the limit of its network.
    Refused,
}

/// Saved entry of the routing table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedPeer {
    /// The node and its addresses.
    pub contact: Contact,
    /// Time from the last contact to the snapshot, in seconds.
    pub seen_ago_s: u64,
}

/// Snapshot of the entries of a routing table, least recently seen first in each bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingSnapshot {
    /// The entries, the farthest buckets first.
    pub entries: Vec<SavedPeer>,
}

/// Statistics of the routing table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of entries.
    pub entries: usize,
    /// Number of questionable entries.
    pub questionable: usize,
    /// Number of peers in replacement caches.
    pub cached: usize,
    /// Number of buckets with an entry.
    pub buckets: usize,
    /// Number of peers refused so far because of the limit of their network.
    pub crowded: u64,
    /// Number of entries replaced so far.
    pub replaced: u64,
}

/// The table of one node. See the [module](self).
#[derive(Debug)]
pub struct KBuckets {
    own: KademliaId,
    config: Config,
    entropy: SeededRng,
    /// Buckets by the length of the common prefix, as far as there are entries.
    buckets: Vec<KBucketState>,
    /// Time of the next lookup of the own key.
    refresh_own_at: Instant,
    /// Earliest time of the next refresh.
    refresh_not_before: Instant,
    /// Nodes that were pinged after a report by others, and the time until which they are not
    /// pinged again.
    candidates: BTreeMap<NodeId, Instant>,
    out: VecDeque<Output>,
    crowded: u64,
    replaced: u64,
}

impl KBuckets {
    /// Creates an empty table of the node with this key.
    #[must_use]
    pub fn new(now: Instant, own: KademliaId, config: Config, entropy: SeededRng) -> Self {
        let refresh_own_at = now + config.refresh_own_after;
        Self {
            own,
            config,
            entropy,
            buckets: Vec::new(),
            refresh_own_at,
            refresh_not_before: now,
            candidates: BTreeMap::new(),
            out: VecDeque::new(),
            crowded: 0,
            replaced: 0,
        }
    }

    /// Returns the key of the node that has this table.
    #[must_use]
    pub const fn own(&self) -> KademliaId {
        self.own
    }

    /// Handles a peer that has taken part in a verified exchange at its first address.
    pub fn on_alive(&mut self, now: Instant, peer: &KeyedContact) -> PeerInsertResult {
        let Some(index) = self.bucket_for(peer) else {
            return PeerInsertResult::Refused;
        };

        self.candidates.remove(&peer.node());
        self.create_buckets(now, index);
        if self.update_entry(now, index, peer) {
            return PeerInsertResult::Known;
        }

        let prefix = self.config.limits.prefix(peer);
        let entry = RoutingEntry { peer: peer.clone(), prefix, last_seen: now, failures: 0 };
        if prefix.is_some_and(|prefix| self.prefix_fills_bucket(index, prefix)) {
            self.crowded += 1;
            return PeerInsertResult::Refused;
        }

        // A full bucket takes the peer only in place of a questionable entry, or of an entry of a
        // host with too many.
        let Some(bucket) = self.buckets.get_mut(index) else { return PeerInsertResult::Refused };
        let is_full = bucket.entries.len() >= self.config.k;
        let stale = || bucket.stale_entry(self.config.failures_max);
        let excess = || bucket.excess_entry(peer, self.config.limits.bucket_max);
        let leaving = if is_full { stale().or_else(excess) } else { None };
        if is_full && leaving.is_none() {
            // The limits of the whole table are checked when the peer leaves the cache.
            let is_cached =
                bucket.add_replacement(entry, self.config.cache_len, &self.config.limits);
            self.ping_oldest(now, index);
            return if is_cached { PeerInsertResult::Cached } else { PeerInsertResult::Refused };
        }

        if prefix.is_some_and(|prefix| self.prefix_fills_table(prefix)) {
            self.crowded += 1;
            return PeerInsertResult::Refused;
        }

        let Some(bucket) = self.buckets.get_mut(index) else { return PeerInsertResult::Refused };
        if let Some(at) = leaving {
            bucket.entries.remove(at);
            self.replaced += 1;
        }
        bucket.uncache(peer);
        bucket.insert(entry);
        PeerInsertResult::Entered
    }

    /// Handles a peer reported by others. The peer is pinged if it could enter.
    pub fn add_candidate(&mut self, now: Instant, peer: &KeyedContact) {
        let Some(index) = self.bucket_for(peer) else { return };
        let bucket = self.buckets.get(index);
        let known = bucket.is_some_and(|bucket| bucket.position(peer).is_some());
        let full = bucket.is_some_and(|bucket| {
            bucket.entries.len() >= self.config.k
                && bucket.stale_entry(self.config.failures_max).is_none()
        });
        if known || full || self.is_crowded(index, peer) {
            return;
        }

        self.candidates.retain(|_, until| *until > now);
        if !self.candidates.contains_key(&peer.node())
            && self.candidates.len() < self.config.candidates_max
            && self.ping(peer.clone())
        {
            self.candidates.insert(peer.node(), now + self.config.question_ttl);
        }
    }

    /// Handles a peer that did not respond.
    pub fn on_failure(&mut self, now: Instant, peer: &KeyedContact) {
        let Some(index) = self.index(peer.key()) else { return };
        let Some(bucket) = self.buckets.get_mut(index) else { return };
        bucket.uncache(peer);
        bucket.ping.take_if(|(pinged, _)| *pinged == peer.node());

        let Some(entry) = bucket.entry_mut(peer) else { return };
        entry.failures = entry.failures.saturating_add(1);
        if entry.failures >= self.config.failures_max {
            self.replace(index, peer);
        } else {
            // The entry is pinged until its state is clear, or dead nodes would be reported to
            // others.
            bucket.ping = Some((peer.node(), now + self.config.question_ttl));
            self.ping(peer.clone());
        }
    }

    /// Removes a peer that has left or is ignored, even if it responds.
    pub fn forget(&mut self, peer: &KeyedContact) {
        let Some(index) = self.index(peer.key()) else { return };
        let Some(bucket) = self.buckets.get_mut(index) else { return };
        bucket.uncache(peer);
        if bucket.remove(peer).is_some() {
            self.promote(index);
        }
    }

    /// Handles the start of a lookup of a key, which also refreshes the bucket of the key.
    pub fn on_lookup_started(&mut self, now: Instant, key: KademliaId) {
        match self.index(key) {
            None => {
                self.refresh_own_at = self.jittered_deadline(now, self.config.refresh_own_after);
            }
            Some(index) => {
                let at = self.next_refresh(now);
                if let Some(bucket) = self.buckets.get_mut(index) {
                    bucket.refresh_at = at;
                }
            }
        }
    }

    /// Requests a refresh of every bucket, one after the other, when this node has just joined.
    pub fn refresh_all(&mut self, now: Instant) {
        self.buckets.iter_mut().for_each(|bucket| bucket.refresh_at = now);
    }

    /// Returns up to `count` entries closest to a key, closest first, and at most k. Questionable
    /// entries are left out.
    #[must_use]
    pub fn closest(&self, key: KademliaId, count: usize) -> Vec<KeyedContact> {
        let failures_max = self.config.failures_max;
        self.nearest(key, count.min(self.config.k), |entry| entry.failures < failures_max)
    }

    /// Returns up to `count` entries closest to a key, closest first, including questionable ones.
    /// Only this node's own lookups use them.
    #[must_use]
    pub fn closest_known(&self, key: KademliaId, count: usize) -> Vec<KeyedContact> {
        self.nearest(key, count, |_| true)
    }

    /// Returns the peers with which a lookup of a key begins: the k closest, and then some that are
    /// farther, in case that none of the k responds.
    #[must_use]
    pub fn seeds(&self, key: KademliaId, k: usize) -> Vec<KeyedContact> {
        let mut seeds = self.closest(key, k);
        let mut others = self.closest_known(key, SEEDS_FACTOR * k);
        others.retain(|other| !seeds.iter().any(|seed| seed.node() == other.node()));
        seeds.append(&mut others);
        seeds
    }

    /// Returns true if a peer is an entry.
    #[must_use]
    pub fn contains(&self, peer: &KeyedContact) -> bool {
        let bucket = self.index(peer.key()).and_then(|index| self.buckets.get(index));
        bucket.is_some_and(|bucket| bucket.position(peer).is_some())
    }

    /// Returns all entries, those of the farthest buckets first.
    pub fn entries(&self) -> impl Iterator<Item = &KeyedContact> {
        self.buckets.iter().flat_map(|bucket| &bucket.entries).map(|entry| &entry.peer)
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let entries = || self.buckets.iter().flat_map(|bucket| &bucket.entries);
        let questionable = |entry: &&RoutingEntry| entry.failures >= self.config.failures_max;
        Stats {
            entries: entries().count(),
            questionable: entries().filter(questionable).count(),
            cached: self.buckets.iter().map(|bucket| bucket.cache.len()).sum(),
            buckets: self.buckets.iter().filter(|bucket| !bucket.entries.is_empty()).count(),
            crowded: self.crowded,
            replaced: self.replaced,
        }
    }

    /// Returns the memory of the table in bytes, without the peers, which others share.
    #[must_use]
    pub fn memory(&self) -> usize {
        let buckets: usize = self.buckets.iter().map(KBucketState::heap_len).sum();
        let out = self.out.capacity() * size_of::<Output>();
        size_of::<Self>() + self.buckets.capacity() * size_of::<KBucketState>() + buckets + out
    }

    /// Returns a snapshot to save in a file, so that the node finds the mesh again.
    #[must_use]
    pub fn save(&self, now: Instant) -> RoutingSnapshot {
        let entries = self.buckets.iter().flat_map(|bucket| &bucket.entries);
        let saved = entries.map(|entry| SavedPeer {
            contact: entry.peer.contact().clone(),
            seen_ago_s: now.saturating_duration_since(entry.last_seen).as_secs(),
        });
        RoutingSnapshot { entries: saved.collect() }
    }

    /// Restores saved entries, as far as the limits allow. An entry is questionable after one more
    /// failure, since the snapshot may be outdated.
    pub fn restore(&mut self, now: Instant, snapshot: &RoutingSnapshot) {
        let most = BITS * self.config.k;
        for saved in snapshot.entries.iter().take(most) {
            let peer = KeyedContact::new(saved.contact.clone());
            let Some(index) = self.bucket_for(&peer) else {
                continue;
            };
            self.create_buckets(now, index);
            let crowded = self.is_crowded(index, &peer);
            let Some(bucket) = self.buckets.get_mut(index) else { continue };
            let known = bucket.position(&peer).is_some();
            if !crowded && !known && bucket.entries.len() < self.config.k {
                let ago = Duration::from_secs(saved.seen_ago_s);
                let last_seen = now.checked_sub(ago).unwrap_or(now);
                let failures = self.config.failures_max.saturating_sub(1);
                let prefix = self.config.limits.prefix(&peer);
                bucket.insert(RoutingEntry { peer, prefix, last_seen, failures });
            }
        }
    }

    /// Begins the refresh that is due, if one is.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_none_or(|(at, _)| at > now) {
            return;
        }

        self.refresh_not_before = now + REFRESH_PACE;
        if self.refresh_own_at <= now {
            self.refresh_own_at = self.jittered_deadline(now, self.config.refresh_own_after);
            self.refresh(self.own);
            return;
        }

        let next = self.next_refresh(now);
        let refresh_depth = self.refresh_depth();
        let due = |(_, bucket): &(usize, &mut KBucketState)| bucket.refresh_at <= now;
        let mut buckets = self.buckets.iter_mut().take(refresh_depth + 1).enumerate();
        let Some((index, bucket)) = buckets.find(due) else { return };
        bucket.refresh_at = next;

        let failures_max = self.config.failures_max;
        let questionable = bucket.entries.iter().filter(|entry| entry.failures >= failures_max);
        let again: Vec<KeyedContact> =
            questionable.take(RETRIES_MAX).map(|entry| entry.peer.clone()).collect();

        let key = self.random_key(index);
        self.refresh(key);
        for peer in again {
            self.ping(peer);
        }
    }

    /// Takes the next output, oldest first.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// Returns the time of the next refresh; `None` for an empty table.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let buckets = self.buckets.iter().take(self.refresh_depth() + 1);
        let first = buckets.map(|bucket| bucket.refresh_at).min()?;
        Some((first.min(self.refresh_own_at).max(self.refresh_not_before), "refresh"))
    }
}

impl KBuckets {
    /// Returns the bucket of a key; `None` for the own key.
    fn index(&self, key: KademliaId) -> Option<usize> {
        Some(self.own.common_prefix(&key)).filter(|index| *index < BITS)
    }

    /// Returns the bucket that a peer would enter; `None` for this node, and for a peer that cannot
    /// be dialled.
    fn bucket_for(&self, peer: &KeyedContact) -> Option<usize> {
        if peer.is_dialable() { self.index(peer.key()) } else { None }
    }

    /// Creates the missing buckets up to this one.
    fn create_buckets(&mut self, now: Instant, index: usize) {
        while self.buckets.len() <= index {
            let refresh_at = self.next_refresh(now);
            self.buckets.push(KBucketState::new(refresh_at));
        }
    }

    /// Updates the entry of a peer that was seen. Returns false if there is none.
    fn update_entry(&mut self, now: Instant, index: usize, peer: &KeyedContact) -> bool {
        let limits = &self.config.limits;
        let Some(bucket) = self.buckets.get_mut(index) else { return false };
        bucket.ping.take_if(|(pinged, _)| *pinged == peer.node());
        let Some(mut entry) = bucket.remove(peer) else { return false };

        // A peer that has moved into a network at its limit keeps its old addresses.
        let prefix = limits.prefix(peer);
        if entry.prefix == prefix || !self.is_crowded(index, peer) {
            entry.peer = peer.clone();
            entry.prefix = prefix;
        }
        entry.last_seen = now;
        entry.failures = 0;

        if let Some(bucket) = self.buckets.get_mut(index) {
            bucket.insert(entry);
        }
        true
    }

    /// Returns true if the network of a peer has reached its limit in a bucket or in the table.
    fn is_crowded(&self, index: usize, peer: &KeyedContact) -> bool {
        self.config.limits.prefix(peer).is_some_and(|prefix| {
            self.prefix_fills_bucket(index, prefix) || self.prefix_fills_table(prefix)
        })
    }

    fn prefix_fills_bucket(&self, index: usize, prefix: NetworkPrefix) -> bool {
        let count = self.buckets.get(index).map_or(0, |bucket| bucket.count(prefix));
        count >= self.config.limits.bucket_max
    }

    fn prefix_fills_table(&self, prefix: NetworkPrefix) -> bool {
        let count: usize = self.buckets.iter().map(|bucket| bucket.count(prefix)).sum();
        count >= self.config.limits.table_max
    }

    /// Pings the least recently seen entry, unless it was seen lately or a ping is pending.
    fn ping_oldest(&mut self, now: Instant, index: usize) {
        let Some(bucket) = self.buckets.get_mut(index) else { return };
        let Some(oldest) = bucket.entries.first() else { return };
        let is_pinging = bucket.ping.is_some_and(|(_, until)| until > now);
        if is_pinging || now.saturating_duration_since(oldest.last_seen) < self.config.fresh {
            return;
        }

        let peer = oldest.peer.clone();
        bucket.ping = Some((peer.node(), now + self.config.question_ttl));
        self.ping(peer);
    }

    /// Replaces a questionable entry with a peer of the replacement cache, if one may enter.
    fn replace(&mut self, index: usize, peer: &KeyedContact) {
        let Some(entry) = self.buckets.get_mut(index).and_then(|bucket| bucket.remove(peer)) else {
            return;
        };
        if self.promote(index) {
            self.replaced += 1;
        } else if let Some(bucket) = self.buckets.get_mut(index) {
            bucket.insert(entry);
        }
    }

    /// Inserts the most recently seen peer of the replacement cache that may enter.
    fn promote(&mut self, index: usize) -> bool {
        let cache = self.buckets.get(index).map_or(&[][..], |bucket| &bucket.cache);
        let Some(at) = cache.iter().rposition(|entry| !self.is_crowded(index, &entry.peer)) else {
            return false;
        };
        if let Some(bucket) = self.buckets.get_mut(index) {
            let entry = bucket.cache.remove(at);
            bucket.insert(entry);
        }
        true
    }

    fn ping(&mut self, peer: KeyedContact) -> bool {
        let has_capacity = self.out.len() < OUTPUTS_MAX;
        if has_capacity {
            self.out.push_back(Output::Ping { peer });
        }
        has_capacity
    }

    fn refresh(&mut self, key: KademliaId) {
        let never = planted!(self.config.bug, super::bug::DhtDefect::NeverRefreshes);
        if !never && self.out.len() < OUTPUTS_MAX {
            self.out.push_back(Output::Refresh { key });
        }
    }

    fn next_refresh(&mut self, now: Instant) -> Instant {
        self.jittered_deadline(now, self.config.refresh_after)
    }

    fn jittered_deadline(&mut self, now: Instant, after: Duration) -> Instant {
        now + self.entropy.jitter(after, REFRESH_JITTER)
    }

    /// Returns the deepest bucket that is refreshed separately: those beyond have fewer than k
    /// entries.
    fn refresh_depth(&self) -> usize {
        let mut entries = 0;
        let full = self.buckets.iter().rposition(|bucket| {
            entries += bucket.entries.len();
            entries >= self.config.k
        });
        full.unwrap_or(0)
    }

    /// Returns a random key of a bucket.
    fn random_key(&mut self, index: usize) -> KademliaId {
        let mut key = KademliaId::random(&mut self.entropy);
        // The keys of a bucket share `index` bits with the own key, and differ in the next one.
        for bit in 0..=index {
            if self.own.has_bit(bit) != key.has_bit(bit) {
                key = key.with_flipped(bit);
            }
        }
        key.with_flipped(index)
    }

    /// Returns the buckets in the order of their distance from a key. A bucket is near if the key
    /// differs from the own one at the bucket's bit, and nearer the earlier that bit is. The others
    /// are far, and farther the earlier their bit is.
    fn by_distance(&self, key: KademliaId) -> impl Iterator<Item = &KBucketState> {
        let differs = move |index: &usize| self.own.has_bit(*index) != key.has_bit(*index);
        let near = (0..self.buckets.len()).filter(differs);
        let far = (0..self.buckets.len()).rev().filter(move |index| !differs(index));
        near.chain(far).filter_map(|index| self.buckets.get(index))
    }

    fn nearest(
        &self,
        key: KademliaId,
        count: usize,
        filter: impl Fn(&RoutingEntry) -> bool,
    ) -> Vec<KeyedContact> {
        let mut found: Vec<KeyedContact> = Vec::new();
        for bucket in self.by_distance(key) {
            let entries = bucket.entries.iter().filter(|entry| filter(entry));
            let mut sorted: Vec<(Distance, &KeyedContact)> =
                entries.map(|entry| (key.distance(&entry.peer.key()), &entry.peer)).collect();
            sorted.sort_unstable_by_key(|(distance, _)| *distance);
            let wanted = count - found.len();
            found.extend(sorted.into_iter().take(wanted).map(|(_, peer)| peer.clone()));
            if found.len() >= count {
                break;
            }
        }
        found
    }
}
