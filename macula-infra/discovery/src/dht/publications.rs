//! Records and providers that this node publishes, for the next incarnation of its actor.

use std::collections::BTreeMap;
use std::time::Duration;

use super::key::KademliaId;
use super::provider::DhtProviderRecord;
use super::record::{SignedRecordEnvelope, VerifiedRecordEntry};
use crate::registration::{ProviderPermit, ProviderQuota};

/// Publications of this node.
#[derive(Debug, Default)]
pub(super) struct Publications {
    /// Maximum number of records, and of providers.
    pub(super) count_max: usize,
    /// Providers, with their time to live.
    providers: BTreeMap<KademliaId, (DhtProviderRecord, Duration)>,
    /// Permits of the providers that the program publishes itself.
    permits: BTreeMap<KademliaId, ProviderPermit>,
    records: BTreeMap<KademliaId, RememberedPut>,
}

/// A record that this node has put.
#[derive(Debug)]
struct RememberedPut {
    record: SignedRecordEnvelope,
    sequence: u64,
    expires_at: Duration,
}

impl Publications {
    pub(super) fn new(count_max: usize) -> Self {
        Self { count_max, ..Self::default() }
    }

    /// Adds a record, unless a newer one is known.
    pub(super) fn add_record(&mut self, since_epoch: Duration, verified: &VerifiedRecordEntry) {
        if self.records.len() >= self.count_max {
            self.remove_expired(since_epoch);
        }

        let sequence = verified.record().sequence;
        let expires_at = verified.record().expires_at;
        let is_accepted = match self.records.get(&verified.key()) {
            Some(known) => known.sequence < sequence,
            None => self.records.len() < self.count_max,
        };
        if is_accepted {
            let record = verified.signed().clone();
            self.records.insert(verified.key(), RememberedPut { record, sequence, expires_at });
        }
    }

    pub(super) fn remove_expired(&mut self, since_epoch: Duration) {
        self.records.retain(|_, put| put.expires_at > since_epoch);
    }

    pub(super) fn add_provider(&mut self, provider: &DhtProviderRecord, ttl: Duration) {
        if self.providers.len() < self.count_max || self.providers.contains_key(&provider.key()) {
            self.providers.insert(provider.key(), (provider.clone(), ttl));
        }
    }

    /// Takes a permit for a provider, unless it has one. Returns false at the limit.
    pub(super) fn reserve(&mut self, key: KademliaId, quota: &ProviderQuota) -> bool {
        let Some(permit) = self.permits.remove(&key).or_else(|| quota.take()) else { return false };
        self.permits.insert(key, permit);
        true
    }

    pub(super) fn remove_provider(&mut self, key: &KademliaId) {
        self.permits.remove(key);
        self.providers.remove(key);
    }

    /// Removes all records and providers, and takes no further ones.
    pub(super) fn close(&mut self) {
        *self = Self::new(0);
    }

    pub(super) fn providers(&self) -> impl Iterator<Item = (DhtProviderRecord, Duration)> + '_ {
        self.providers.values().cloned()
    }

    pub(super) fn records(&self) -> impl Iterator<Item = SignedRecordEnvelope> + '_ {
        self.records.values().map(|put| put.record.clone())
    }
}
