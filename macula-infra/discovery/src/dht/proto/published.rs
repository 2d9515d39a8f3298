//! Records and providers that this node has published, and their republication.
//!
//! Nodes join and leave, so the closest nodes to a key change. A record is therefore stored again
//! from time to time, unchanged. A provider is reissued before its short time to live is over, and
//! withdrawn when it stops. The caller signs, and decides whether a put has reached enough nodes.
//! If not, the caller can [advance](Republisher::reschedule) the next one.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::random::{SeededRng, SeededRngInternals as _};
use macula_core::settings::{DAY, HOUR, InvalidValue, Settings as _, secs};

use super::peer::KeyedContact;
use super::time::ClockReading;
use crate::dht::key::KademliaId;
use crate::dht::provider::{self, DhtProviderRecord};
use crate::dht::record::{SignedRecordEnvelope, VerifiedRecordEntry};
use crate::dht::wire::KademliaRpc;

/// Maximum number of deadlines handled by one call of [`Republisher::handle_timeout`].
const DUE_MAX: usize = 64;

/// Minimum time between the issue times of two issues.
const STEP: Duration = Duration::from_millis(1);

/// Maximum time between an issue of a provider and the expiry of the one before, before its random variation.
const OVERLAP_MAX: Duration = Duration::from_secs(600);

macula_core::settings! {
    /// Configuration of the republication.
    #[derive(Debug, Clone, Copy, PartialEq)]
    pub struct Config in "published." {
        /// Maximum number of providers, and of records.
        pub count_max: usize = 4_096, 1..=1_000_000;
        /// Interval at which a record is published again until it expires.
        pub record_every: Duration = HOUR * 12, secs(1)..=DAY * 7;
        /// Fraction of its time to live after which a provider is issued again, but no earlier than about ten
        /// minutes before it expires.
        pub provider_part: f64 = 0.5, 0.1..=0.75;
        /// Random variation of both intervals, as a fraction of them to either side.
        pub jitter: f64 = 0.1, 0.0..=0.25, internal;
    }
}

impl Config {
    /// Checks that the values are in range.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()
    }
}

/// The maximum number is reached. No change was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the maximum of {max} published records or providers is reached")]
pub struct RepublisherFull {
    /// Maximum number.
    pub max: usize,
}

/// Key and kind of a publication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RepublishKey {
    /// A record.
    Record(KademliaId),
    /// Provider entry of this node.
    Provider(KademliaId),
}

#[derive(Debug)]
enum RepublishItem {
    Record {
        signed: SignedRecordEnvelope,
        until: Instant,
    },
    Provider {
        provider: Box<DhtProviderRecord>,
        ttl: Duration,
        signed: Option<provider::SignedProviderEnvelope>,
        /// Nodes to which the last issue was sent.
        replicas: Vec<KeyedContact>,
    },
}

/// Action for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Store a record again.
    Store {
        /// Key.
        key: KademliaId,
        /// The record.
        record: SignedRecordEnvelope,
    },
    /// Sign a provider and issue it.
    Issue {
        /// Key.
        key: KademliaId,
        /// The provider, with its new times.
        provider: DhtProviderRecord,
    },
}

/// Records and providers published by this node.
#[derive(Debug)]
pub struct Republisher {
    config: Config,
    /// Maximum time by which an issue may be ahead of the wall clock. Other nodes refuse it beyond
    /// that.
    skew_max: Duration,
    entropy: SeededRng,
    /// [`OVERLAP_MAX`] with the variation of this node. Providers that were issued together stay together, and share
    /// their connections.
    overlap_max: Duration,
    /// Limit of the time to live of providers, once another node has refused a longer one.
    ttl_max: Duration,
    items: BTreeMap<RepublishKey, RepublishItem>,
    /// Number of records among the items.
    record_count: usize,
    timers: TimerQueue<RepublishKey>,
    out: VecDeque<Output>,
}

impl Republisher {
    /// Creates a republisher without records and providers. The clocks of two nodes may differ by
    /// up to `skew_max`.
    #[must_use]
    pub fn new(config: Config, skew_max: Duration, mut entropy: SeededRng) -> Self {
        Self {
            config,
            skew_max,
            overlap_max: entropy.jitter(OVERLAP_MAX, config.jitter).max(skew_max * 2),
            entropy,
            ttl_max: Duration::MAX,
            items: BTreeMap::new(),
            record_count: 0,
            timers: TimerQueue::new(),
            out: VecDeque::new(),
        }
    }

    /// Returns the number of records and providers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns true if there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns true if no further record, or no further provider, can be published.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.record_count.max(self.items.len() - self.record_count) >= self.config.count_max
    }

    /// Republishes a record that was just put until it expires, in place of an older one.
    ///
    /// # Errors
    ///
    /// [`RepublisherFull`].
    pub fn record(
        &mut self,
        at: ClockReading,
        record: &VerifiedRecordEntry,
    ) -> Result<(), RepublisherFull> {
        let item_key = RepublishKey::Record(record.key());
        let Some(until) = at.deadline(record.record().expires_at) else { return Ok(()) };
        self.insert(item_key, RepublishItem::Record { signed: record.signed().clone(), until })?;
        self.schedule(at.now, item_key);
        Ok(())
    }

    /// Publishes a provider until it is [withdrawn](Self::withdraw). The first issue follows at
    /// once. Each issue is valid for `ttl`.
    ///
    /// # Errors
    ///
    /// [`RepublisherFull`].
    pub fn provide(
        &mut self,
        at: ClockReading,
        mut provider: DhtProviderRecord,
        ttl: Duration,
    ) -> Result<(), RepublisherFull> {
        let item_key = RepublishKey::Provider(provider.key());
        // The next issue must be newer than the last one, even if the wall clock was set back.
        if let Some(RepublishItem::Provider { provider: last, .. }) = self.items.get(&item_key) {
            provider.issued_at = last.issued_at;
        }

        let provider = Box::new(provider);
        let item = RepublishItem::Provider { provider, ttl, signed: None, replicas: Vec::new() };
        self.insert(item_key, item)?;
        self.republish(at, item_key);
        Ok(())
    }

    fn insert(
        &mut self,
        item_key: RepublishKey,
        item: RepublishItem,
    ) -> Result<(), RepublisherFull> {
        let is_record = matches!(item_key, RepublishKey::Record(_));
        let count =
            if is_record { self.record_count } else { self.items.len() - self.record_count };
        if count >= self.config.count_max && !self.items.contains_key(&item_key) {
            return Err(RepublisherFull { max: self.config.count_max });
        }

        let is_new = self.items.insert(item_key, item).is_none();
        if is_new && is_record {
            self.record_count += 1;
        }
        Ok(())
    }

    fn remove(&mut self, item_key: RepublishKey) -> Option<RepublishItem> {
        self.timers.clear(item_key);
        let item = self.items.remove(&item_key)?;
        if matches!(item, RepublishItem::Record { .. }) {
            self.record_count -= 1;
        }
        Some(item)
    }

    /// Adds the signed form of a provider, with the times requested last.
    pub fn set_signed(&mut self, key: KademliaId, issued: &provider::SignedProviderEnvelope) {
        if let Some(RepublishItem::Provider { signed, .. }) =
            self.items.get_mut(&RepublishKey::Provider(key))
        {
            *signed = Some(issued.clone());
        }
    }

    /// Records the nodes to which the last issue of a provider is sent.
    pub fn sent_to(&mut self, item_key: RepublishKey, nodes: &[KeyedContact]) {
        if let Some(RepublishItem::Provider { replicas, .. }) = self.items.get_mut(&item_key) {
            nodes.clone_into(replicas);
        }
    }

    /// Returns the keys of all records and providers.
    pub fn keys(&self) -> impl Iterator<Item = RepublishKey> + '_ {
        self.items.keys().copied()
    }

    /// Returns the store request of a valid record or provider, as it was signed last.
    #[must_use]
    pub fn request(&self, now: Instant, item_key: RepublishKey) -> Option<KademliaRpc> {
        match self.items.get(&item_key)? {
            RepublishItem::Record { signed, until } => {
                (*until > now).then(|| KademliaRpc::store(signed.clone()))
            }
            RepublishItem::Provider { signed, .. } => {
                Some(KademliaRpc::Provide { provider: signed.clone()? })
            }
        }
    }

    /// Stops providing all keys. Returns each withdrawal, with the nodes that got the last issue.
    pub fn withdraw_all(
        &mut self,
        at: ClockReading,
    ) -> Vec<(DhtProviderRecord, Vec<KeyedContact>)> {
        self.timers.clear_all();
        self.record_count = 0;
        let withdrawal = |item| match item {
            RepublishItem::Provider { provider, replicas, .. } => {
                Some((provider.withdrawal(whole_millis(at.since_epoch)), replicas))
            }
            RepublishItem::Record { .. } => None,
        };
        std::mem::take(&mut self.items).into_values().filter_map(withdrawal).collect()
    }

    /// Stops republishing a record that the mesh has replaced, unless a later one is published here.
    pub fn on_superseded(&mut self, record: &VerifiedRecordEntry) {
        let item_key = RepublishKey::Record(record.key());
        if let Some(RepublishItem::Record { signed, .. }) = self.items.get(&item_key)
            && signed == record.signed()
        {
            self.remove(item_key);
        }
    }

    /// Stops providing. Returns the withdrawal, which the caller signs and issues.
    pub fn withdraw(&mut self, at: ClockReading, key: KademliaId) -> Option<DhtProviderRecord> {
        match self.remove(RepublishKey::Provider(key))? {
            RepublishItem::Provider { provider, .. } => {
                Some(provider.withdrawal(whole_millis(at.since_epoch)))
            }
            RepublishItem::Record { .. } => None,
        }
    }

    /// Handles a node that stores an issue from the time `stored`, after the last one of this node. An
    /// earlier process made it, and the clock was set back since. The next issue is newer, and
    /// follows after `wait`.
    ///
    /// An issue too far ahead of the time is ignored: no node would accept a newer one.
    pub fn on_newer_issue(
        &mut self,
        at: ClockReading,
        key: KademliaId,
        stored: Duration,
        wait: Duration,
    ) {
        let item_key = RepublishKey::Provider(key);
        let Some(RepublishItem::Provider { provider, .. }) = self.items.get_mut(&item_key) else {
            return;
        };
        if stored > provider.issued_at && stored < at.since_epoch + self.skew_max {
            provider.issued_at = stored;
            self.reschedule(at.now, item_key, wait);
        }
    }

    /// Republishes an entry after `wait` at the latest, because the last attempt failed.
    pub fn reschedule(&mut self, now: Instant, item_key: RepublishKey, wait: Duration) {
        let at = now + wait;
        if self.timers.get(item_key).is_some_and(|due| due > at) {
            self.timers.set(item_key, at);
        }
    }

    /// Republishes all entries after `wait` at the latest, spread over time.
    pub fn expedite_all(&mut self, now: Instant, wait: Duration) {
        let keys: Vec<RepublishKey> = self.items.keys().copied().collect();
        for item_key in keys {
            self.expedite(now, item_key, wait);
        }
    }

    /// Handles a node that has refused the time to live of a provider: issues all providers again within `wait`, with
    /// one that nodes accept by default.
    pub(super) fn shorten_ttl(&mut self, now: Instant, wait: Duration) {
        if self.ttl_max != HOUR {
            self.ttl_max = HOUR;
            self.expedite_providers(now, wait);
        }
    }

    /// Issues all providers again within `wait`.
    pub(super) fn expedite_providers(&mut self, now: Instant, wait: Duration) {
        self.expedite_where(now, wait, |_replicas| true);
    }

    /// Issues the providers again within `wait` whose last issue a node has received.
    pub(super) fn expedite_stored_by(&mut self, now: Instant, node: NodeId, wait: Duration) {
        self.expedite_where(now, wait, |replicas| {
            replicas.iter().any(|replica| replica.node() == node)
        });
    }

    fn expedite_where(
        &mut self,
        now: Instant,
        wait: Duration,
        is_due: impl Fn(&[KeyedContact]) -> bool,
    ) {
        let due = self.items.iter().filter_map(|(item_key, item)| match item {
            RepublishItem::Provider { replicas, .. } if is_due(replicas) => Some(*item_key),
            _ => None,
        });
        for item_key in due.collect::<Vec<_>>() {
            self.expedite(now, item_key, wait);
        }
    }

    /// Republishes an entry within `wait`, at a random time: entries that have failed together are
    /// not tried together again.
    pub fn expedite(&mut self, now: Instant, item_key: RepublishKey, wait: Duration) {
        let share = 0.5 + 0.5 * self.entropy.gen_f64();
        self.reschedule(now, item_key, wait.mul_f64(share));
    }

    fn republish(&mut self, at: ClockReading, item_key: RepublishKey) {
        let output = match (item_key, self.items.get_mut(&item_key)) {
            (RepublishKey::Record(key), Some(RepublishItem::Record { signed, until }))
                if *until > at.now =>
            {
                Output::Store { key, record: signed.clone() }
            }
            (RepublishKey::Provider(key), Some(RepublishItem::Provider { provider, ttl, .. })) => {
                let now = whole_millis(at.since_epoch);
                let newer = provider.issued_at + STEP;
                // The clock was set back by more than others allow, so no node has accepted the
                // last issue.
                let is_refused = newer > now + self.skew_max;
                provider.issued_at = if is_refused { now } else { now.max(newer) };
                provider.expires_at = provider.issued_at + self.ttl_max.min(*ttl);
                Output::Issue { key, provider: (**provider).clone() }
            }
            _ => {
                self.remove(item_key);
                return;
            }
        };

        self.out.push_back(output);
        self.schedule(at.now, item_key);
    }

    fn schedule(&mut self, now: Instant, item_key: RepublishKey) {
        let (wait, wait_min) = match self.items.get(&item_key) {
            Some(RepublishItem::Record { .. }) => (self.config.record_every, Duration::ZERO),
            Some(RepublishItem::Provider { ttl, .. }) => {
                let ttl = self.ttl_max.min(*ttl);
                let part = self.config.provider_part.clamp(0.0, 1.0);
                (ttl.mul_f64(part), ttl.saturating_sub(self.overlap_max))
            }
            None => return,
        };

        let wait = self.entropy.jitter(wait, self.config.jitter).max(wait_min);
        let mut due = now + wait.max(Duration::from_millis(1));
        if let Some(RepublishItem::Record { until, .. }) = self.items.get(&item_key) {
            // The record is removed when it expires.
            due = due.min(*until);
        }
        self.timers.set(item_key, due);
    }

    /// Handles the timers that are due.
    pub fn handle_timeout(&mut self, at: ClockReading) {
        for _ in 0..DUE_MAX {
            let Some(item_key) = self.timers.due(at.now) else { return };
            self.republish(at, item_key);
        }
    }

    /// Returns the next output, oldest first.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// Returns the time and reason of the next timeout.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, _)| (at, "republish"))
    }
}

/// Returns a time in whole milliseconds, as in messages.
fn whole_millis(since_epoch: Duration) -> Duration {
    Duration::from_millis(crate::dht::validation::millis(since_epoch))
}

#[cfg(test)]
mod tests;
