//! Store of providers: many for a key, each for a short time.
//!
//! The newest issue of a node counts. A withdrawal replaces the issue that it withdraws, and
//! remains until that issue would have expired, so that no node hands it over again. A withdrawal
//! never keeps a provider out: at each limit, withdrawals are removed first.
//!
//! When a key has its maximum number of providers, a new one displaces one that is no member of the
//! mesh. Without such a provider, new ones are refused; stored ones can still be reissued. When the
//! store is full, providers that are no members are evicted first, then those from nodes that have
//! handed over more than an eighth of the store, and then those of keys far from this node. Among
//! keys that share as many bits with it, the earliest expiry goes first.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_core::settings::{GIB, InvalidValue, KIB, MIB, Settings as _, check_range};

use super::records::Bound;
use super::time::ClockReading;
use super::usage::{EntryOrigin, EvictionRank, SharedUsage, StoreCapacity};
use crate::dht::key::KademliaId;
use crate::dht::provider::{SignedProviderEnvelope, VerifiedProviderEntry};

/// Maximum number of deadlines handled by one call of [`Providers::handle_timeout`].
const DUE_MAX: usize = 256;

/// Time to live for a provider that is to end soon after its node. It is reissued after half that time.
pub const TTL: Duration = Duration::from_secs(300);

/// Maximum time for which a provider is stored after its node has left the mesh.
const DEPARTED_TTL: Duration = Duration::from_secs(300);

macula_core::settings! {
    /// Configuration of the store of providers.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Config in "providers." {
        /// Maximum number of providers, including withdrawals.
        pub count_max: usize = 65_536, 1..=10_000_000;
        /// Maximum total size of the providers, in bytes.
        pub bytes_max: usize = 64 * MIB, 128 * KIB..=GIB;
        /// Maximum number of providers of one key: up to `count_max`.
        pub key_count_max: usize = 1_000, 1..=10_000_000;
        /// Maximum number of providers from one node: up to `count_max`.
        pub node_count_max: usize = 4_096, 1..=10_000_000;
    }
}

impl Config {
    /// Checks that the values are in range and consistent.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()?;
        check_range("providers.key_count_max", self.key_count_max, 1, self.count_max)?;
        check_range("providers.node_count_max", self.node_count_max, 1, self.count_max)
    }
}

/// Result of storing a provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum ProvideOutcome {
    /// The provider was stored.
    Stored,
    /// The provider was stored before.
    Same,
    /// The provider was withdrawn.
    Withdrawn,
    /// Refused: the stored provider of the node is newer, or another one of the same time.
    Older {
        /// Time of the stored issue, since the Unix epoch.
        stored: Duration,
    },
    /// Refused: a limit is reached.
    Full(Bound),
    /// Refused: the provider has expired since it was verified.
    Expired,
}

/// Identity of a provider: its key and node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ProviderId {
    key: KademliaId,
    node: NodeId,
}

#[derive(Debug)]
struct StoredProvider {
    signed: SignedProviderEnvelope,
    issued_at: Duration,
    digest: [u8; 32],
    withdrawn: bool,
    rank: EvictionRank<ProviderId>,
    /// Node that has handed the provider over, if that was another one.
    relayed_by: Option<NodeId>,
}

/// Store of providers. See the [module](self).
#[derive(Debug)]
pub struct Providers {
    own: KademliaId,
    config: Config,
    entropy: SeededRng,
    providers: BTreeMap<ProviderId, StoredProvider>,
    usage: SharedUsage<ProviderId>,
    /// Nodes by key. Those without a known author come first.
    by_key: BTreeMap<KademliaId, BTreeSet<(bool, NodeId)>>,
    by_node: BTreeMap<NodeId, BTreeSet<KademliaId>>,
    /// Withdrawals by node, the earliest expiry first.
    withdrawals: BTreeMap<NodeId, BTreeSet<(Instant, KademliaId)>>,
    timers: TimerQueue<ProviderId>,
    /// Number of providers that were refused or evicted at a limit.
    crowded_out: u64,
}

impl Providers {
    /// Creates an empty store of the node with the key `own`.
    #[must_use]
    pub fn new(own: KademliaId, config: Config, entropy: SeededRng) -> Self {
        Self {
            own,
            config,
            entropy,
            providers: BTreeMap::new(),
            usage: SharedUsage::new(StoreCapacity {
                count_max: config.count_max,
                bytes_max: config.bytes_max,
            }),
            by_key: BTreeMap::new(),
            by_node: BTreeMap::new(),
            withdrawals: BTreeMap::new(),
            timers: TimerQueue::default(),
            crowded_out: 0,
        }
    }

    /// Returns the number of entries, including withdrawals.
    #[must_use]
    pub fn len(&self) -> usize {
        self.providers.len()
    }

    /// Returns true if there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.providers.is_empty()
    }

    /// Returns the total size, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.usage.bytes()
    }

    /// Returns the number of providers that were refused or evicted at a limit so far.
    #[must_use]
    pub const fn crowded_out(&self) -> u64 {
        self.crowded_out
    }

    /// Stores a provider that its node has handed over, or returns why not. A withdrawal removes the
    /// node's provider.
    pub fn put(&mut self, at: ClockReading, provider: &VerifiedProviderEntry) -> ProvideOutcome {
        self.put_from(at, provider, EntryOrigin::DIRECT)
    }

    /// Stores a provider of this origin, or returns why not.
    pub(super) fn put_from(
        &mut self,
        at: ClockReading,
        provider: &VerifiedProviderEntry,
        origin: EntryOrigin,
    ) -> ProvideOutcome {
        let id = ProviderId { key: provider.key(), node: provider.provider().node() };
        let Some(mut expires_at) = at.deadline(provider.kept_until()) else {
            return ProvideOutcome::Expired;
        };
        if self.providers.get(&id).is_some_and(|stored| stored.rank.expires_at <= at.now) {
            self.remove(id);
        }

        let issued_at = provider.provider().issued_at;
        let withdraws = provider.provider().is_withdrawal();
        if let Some(stored) = self.providers.get(&id) {
            if stored.digest == *provider.digest() {
                // The node itself has now handed the entry over, so the entry no longer counts for
                // the earlier sender.
                if origin.relayed_by.is_none() {
                    self.update_origin(id, None, true);
                }
                return ProvideOutcome::Same;
            }
            if issued_at <= stored.issued_at {
                return ProvideOutcome::Older { stored: stored.issued_at };
            }
            if withdraws {
                expires_at = expires_at.min(stored.rank.expires_at);
            }
        }

        let common_prefix = self.own.common_prefix(&id.key);
        let has_known_author = origin.has_known_author() && !withdraws;
        let rank = EvictionRank { has_known_author, common_prefix, expires_at, id };
        let evicted = match self.plan_eviction(rank, provider.stored_len(), origin.relayed_by) {
            Ok(evicted) => evicted,
            Err(bound) => {
                self.crowded_out += u64::from(!withdraws);
                return ProvideOutcome::Full(bound);
            }
        };

        for victim in evicted {
            let is_provider =
                self.providers.get(&victim.id).is_some_and(|stored| !stored.withdrawn);
            self.crowded_out += u64::from(is_provider);
            self.remove(victim.id);
        }

        self.remove(id);
        self.insert(rank, provider, origin.relayed_by);
        if withdraws { ProvideOutcome::Withdrawn } else { ProvideOutcome::Stored }
    }

    /// Removes all issues after `latest`. This node accepted them while its clock was ahead, and
    /// other nodes refuse them.
    pub fn drop_after(&mut self, latest: Duration) {
        let ahead = self.providers.iter().filter(|(_, stored)| stored.issued_at > latest);
        let ahead: Vec<ProviderId> = ahead.map(|(id, _)| *id).collect();
        ahead.into_iter().for_each(|id| self.remove(id));
    }

    fn insert(
        &mut self,
        rank: EvictionRank<ProviderId>,
        provider: &VerifiedProviderEntry,
        relayed_by: Option<NodeId>,
    ) {
        let id = rank.id;
        let stored = StoredProvider {
            signed: provider.signed().clone(),
            issued_at: provider.provider().issued_at,
            digest: *provider.digest(),
            withdrawn: provider.provider().is_withdrawal(),
            rank,
            relayed_by,
        };

        self.usage.add(rank, provider.stored_len(), relayed_by);
        self.by_key.entry(id.key).or_default().insert((rank.has_known_author, id.node));
        self.by_node.entry(id.node).or_default().insert(id.key);
        if stored.withdrawn {
            self.withdrawals.entry(id.node).or_default().insert((rank.expires_at, id.key));
        }
        self.timers.set(id, rank.expires_at);
        self.providers.insert(id, stored);
    }

    /// Returns the entries to evict for a new one.
    fn plan_eviction(
        &self,
        rank: EvictionRank<ProviderId>,
        len: usize,
        relayed_by: Option<NodeId>,
    ) -> Result<Vec<EvictionRank<ProviderId>>, Bound> {
        let Config { key_count_max, node_count_max, .. } = self.config;
        let EvictionRank { id, has_known_author, .. } = rank;
        let replaced = self.providers.get(&id).map(|stored| stored.rank);

        let mut evicted = Vec::new();
        // A replacement changes neither the count of its node nor that of its key.
        if replaced.is_none() {
            if self.by_node.get(&id.node).map_or(0, BTreeSet::len) >= node_count_max {
                // At the limit of a node, only one of its own withdrawals is evicted.
                let oldest = self.withdrawals.get(&id.node).and_then(BTreeSet::first);
                let stored =
                    oldest.and_then(|(_, key)| self.providers.get(&ProviderId { key: *key, ..id }));
                evicted.push(stored.ok_or(Bound::Author)?.rank);
            }

            let of_key = self.by_key.get(&id.key).filter(|nodes| nodes.len() >= key_count_max);
            if let Some(nodes) = of_key {
                // At the limit of a key, a withdrawal is evicted first. Withdrawals never have a
                // known author, so they are among these entries.
                let unknown = nodes.iter().take_while(|(is_known, _)| !is_known);
                let mut unknown = unknown
                    .filter_map(|(_, node)| self.providers.get(&ProviderId { node: *node, ..id }));
                let first = if has_known_author { unknown.clone().next() } else { None };
                let stored = unknown.find(|stored| stored.withdrawn).or(first);
                evicted.push(stored.ok_or(Bound::Key)?.rank);
            }
        }

        self.usage
            .plan_eviction(rank, len, relayed_by, replaced, &mut evicted)
            .ok_or(Bound::All)?;
        Ok(evicted)
    }

    /// Handles a node that has joined or left the mesh.
    pub(super) fn set_member(&mut self, now: Instant, node: NodeId, is_member: bool) {
        let keys: Vec<_> = self.by_node.get(&node).into_iter().flatten().copied().collect();
        for id in keys.into_iter().map(|key| ProviderId { key, node }) {
            let Some(stored) = self.providers.get(&id) else { continue };
            let relayed_by = stored.relayed_by;
            let expires_at = stored.rank.expires_at;
            let keeps_expiry = is_member || stored.withdrawn;
            self.timers.set(
                id,
                if keeps_expiry { expires_at } else { expires_at.min(now + DEPARTED_TTL) },
            );
            self.update_origin(id, relayed_by, is_member);
        }
    }

    /// Changes the sender of a provider, and its position in the eviction order.
    fn update_origin(
        &mut self,
        id: ProviderId,
        relayed_by: Option<NodeId>,
        has_known_author: bool,
    ) {
        let Some(stored) = self.providers.get_mut(&id) else { return };
        let old_rank = stored.rank;
        let old_sender = stored.relayed_by;
        let has_known_author = has_known_author && !stored.withdrawn;
        stored.rank.has_known_author = has_known_author;
        stored.relayed_by = relayed_by;

        let len = self.usage.remove(&old_rank, old_sender);
        self.usage.add(stored.rank, len, relayed_by);
        if let Some(nodes) = self.by_key.get_mut(&id.key) {
            nodes.remove(&(old_rank.has_known_author, id.node));
            nodes.insert((has_known_author, id.node));
        }
    }

    fn remove(&mut self, id: ProviderId) {
        let Some(stored) = self.providers.remove(&id) else { return };
        self.usage.remove(&stored.rank, stored.relayed_by);
        self.timers.clear(id);

        remove_from_index(&mut self.by_key, id.key, &(stored.rank.has_known_author, id.node));
        remove_from_index(&mut self.by_node, id.node, &id.key);
        remove_from_index(&mut self.withdrawals, id.node, &(stored.rank.expires_at, id.key));
    }

    /// Returns up to `max` providers of a key: a random choice if there are more, with members of the
    /// mesh before others.
    pub fn find(
        &mut self,
        now: Instant,
        key: &KademliaId,
        max: usize,
    ) -> Vec<SignedProviderEnvelope> {
        let mut entropy = self.entropy.split();
        let (mut members, mut others): (Vec<_>, Vec<_>) =
            self.providers_of(now, key).partition(|stored| stored.rank.has_known_author);
        shuffle_first(&mut members, max, &mut entropy);
        shuffle_first(&mut others, max, &mut entropy);
        members.into_iter().chain(others).take(max).map(|stored| stored.signed.clone()).collect()
    }

    /// Returns the keys with providers or withdrawals, in order.
    pub fn keys(&self) -> impl Iterator<Item = KademliaId> + '_ {
        self.by_key.keys().copied()
    }

    /// Returns all entries under a key, including withdrawals, which other replicas need just as
    /// much.
    pub fn entries(
        &self,
        now: Instant,
        key: &KademliaId,
    ) -> impl Iterator<Item = &SignedProviderEnvelope> + use<'_> {
        self.stored(now, key).map(|stored| &stored.signed)
    }

    /// Returns the entry of a node under a key, which may be a withdrawal.
    pub(super) fn get(
        &self,
        now: Instant,
        key: KademliaId,
        node: NodeId,
    ) -> Option<&SignedProviderEnvelope> {
        let id = ProviderId { key, node };
        let stored = self.providers.get(&id).filter(|stored| stored.rank.expires_at > now);
        stored.map(|stored| &stored.signed)
    }

    /// Returns the nodes that provide a key.
    pub(super) fn nodes(
        &self,
        now: Instant,
        key: &KademliaId,
    ) -> impl Iterator<Item = NodeId> + use<'_> {
        self.providers_of(now, key).map(|stored| stored.rank.id.node)
    }

    /// Returns the number of providers of a key.
    #[must_use]
    pub fn count(&self, now: Instant, key: &KademliaId) -> usize {
        self.providers_of(now, key).count()
    }

    fn providers_of(
        &self,
        now: Instant,
        key: &KademliaId,
    ) -> impl Iterator<Item = &StoredProvider> + use<'_> {
        self.stored(now, key).filter(|stored| !stored.withdrawn)
    }

    fn stored(
        &self,
        now: Instant,
        key: &KademliaId,
    ) -> impl Iterator<Item = &StoredProvider> + use<'_> {
        let key = *key;
        let nodes = self.by_key.get(&key).into_iter().flatten();
        nodes
            .filter_map(move |(_, node)| self.providers.get(&ProviderId { key, node: *node }))
            .filter(move |stored| stored.rank.expires_at > now)
    }

    /// Handles the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        for _ in 0..DUE_MAX {
            let Some(id) = self.timers.due(now) else { return };
            self.remove(id);
        }
    }

    /// Returns the time and reason of the next timeout.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, _)| (at, "expire"))
    }
}

/// Puts a random choice of the items at the first `count` positions.
fn shuffle_first<T>(items: &mut [T], count: usize, entropy: &mut SeededRng) {
    for at in 0..count.min(items.len()) {
        let left = u64::try_from(items.len() - at).unwrap_or(u64::MAX);
        let chosen = usize::try_from(entropy.gen_range(left)).unwrap_or(0);
        items.swap(at, at + chosen);
    }
}

/// Removes a value from the set under a key, and the set if it is empty then.
fn remove_from_index<K: Ord, V: Ord>(index: &mut BTreeMap<K, BTreeSet<V>>, key: K, value: &V) {
    if let Entry::Occupied(mut values) = index.entry(key) {
        values.get_mut().remove(value);
        if values.get().is_empty() {
            values.remove();
        }
    }
}

#[cfg(test)]
mod tests;
