//! Tally of the records and providers returned for one key.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_core::identity::NodeId;

use super::api::{GetRecordOk, ProviderList};
use crate::dht::proto::peer::KeyedContact;
use crate::dht::provider::{SignedProviderEnvelope, VerifiedProviderEntry};
use crate::dht::record::{SignedRecordEnvelope, VerifiedRecordEntry};
use crate::dht::wire::{self, CONTACTS_MAX};

/// Maximum number of different records considered for one key. Further ones are not counted.
const RECORDS_MAX: usize = 16;

/// Maximum number of providers collected.
const PROVIDERS_MAX: usize = 1_024;

/// Found records, and the nodes that have each.
#[derive(Debug, Default)]
pub(super) struct QuorumTally {
    records: Vec<(Arc<VerifiedRecordEntry>, Vec<NodeId>)>,
    answered: usize,
    /// Result of an earlier search. It does not count, but its signature is known to be valid.
    earlier: Option<Arc<VerifiedRecordEntry>>,
    /// True if any record is enough.
    takes_first: bool,
}

impl QuorumTally {
    /// Returns the tally for a search that ends with the first record.
    pub(super) fn with_first_record(self) -> Self {
        Self { takes_first: true, ..self }
    }

    /// Returns the tally for a search that may find the record of an earlier one again.
    pub(super) fn with_earlier(self, earlier: Option<Arc<VerifiedRecordEntry>>) -> Self {
        Self { earlier, ..self }
    }

    /// Returns true if an earlier search has verified the same signed bytes.
    pub(super) fn is_earlier(&self, signed: &SignedRecordEnvelope) -> bool {
        self.earlier.as_ref().is_some_and(|earlier| earlier.signed() == signed)
    }

    /// Returns true if the search can end before all nodes have responded. Usually `agree` nodes must have the same
    /// record.
    pub(super) fn is_enough(&self, agree: usize) -> bool {
        let required = if self.takes_first { 1 } else { agree };
        self.agreed() >= required
    }

    /// Returns true if the result may be older than the record of other nodes.
    pub(super) const fn may_be_outdated(&self) -> bool {
        self.takes_first
    }

    /// Returns the record that was verified from the same signed bytes, if there is one.
    pub(super) fn verified(&self, signed: &SignedRecordEnvelope) -> Option<&VerifiedRecordEntry> {
        self.records.iter().map(|(known, _)| &**known).find(|known| known.signed() == signed)
    }

    /// Adds a node that has this record.
    pub(super) fn add_record(&mut self, node: NodeId, record: VerifiedRecordEntry) {
        self.answered += 1;
        let same = |known: &VerifiedRecordEntry| {
            known.digest() == record.digest() && known.record().author == record.record().author
        };
        if let Some((_, nodes)) = self.records.iter_mut().find(|(known, _)| same(known)) {
            nodes.push(node);
        } else if self.records.len() < RECORDS_MAX {
            self.records.push((Arc::new(record), vec![node]));
        }
    }

    /// Adds a node that has no record.
    pub(super) const fn add_absent(&mut self) {
        self.answered += 1;
    }

    /// Returns the number of nodes that agree on the record that currently counts.
    pub(super) fn agreed(&self) -> usize {
        self.best().map_or(0, |(_, nodes)| nodes.len())
    }

    fn best(&self) -> Option<&(Arc<VerifiedRecordEntry>, Vec<NodeId>)> {
        self.records.iter().max_by(|(one, by_one), (other, by_other)| {
            let rank =
                |record: &VerifiedRecordEntry, by: &[NodeId]| (record.record().sequence, by.len());
            let ranks = rank(one, by_one).cmp(&rank(other, by_other));
            ranks.then_with(|| one.digest().cmp(other.digest()))
        })
    }

    /// Returns the record that counts.
    pub(super) fn result(&self) -> GetRecordOk {
        let record = self.best().map(|(record, _)| Arc::clone(record));
        GetRecordOk { record, agreed: self.agreed(), answered: self.answered }
    }

    /// Returns the nodes with an older record than the one that counts.
    pub(super) fn outdated(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let newest = self.best().map_or(0, |(record, _)| record.record().sequence);
        let older = move |record: &VerifiedRecordEntry| record.record().sequence < newest;
        let outdated = self.records.iter().filter(move |(record, _)| older(record));
        outdated.flat_map(move |(_, nodes)| nodes.iter().map(move |node| (*node, newest)))
    }

    /// Returns true if a node is not known to have the record that counts.
    pub(super) fn is_behind(&self, peer: &KeyedContact) -> bool {
        let Some((_, holders)) = self.best() else { return false };
        !holders.contains(&peer.node())
    }
}

/// Found providers: the newest issue of each.
///
/// Each node returns a few of its providers, by chance. If these samples miss some, the search is repeated once, with
/// longer responses.
#[derive(Debug, Default)]
pub(super) struct FoundProviders {
    providers: BTreeMap<NodeId, VerifiedProviderEntry>,
    answered: usize,
    /// Greatest number of providers at a node that has returned only some of them.
    expected: usize,
    is_repeated: bool,
}

impl FoundProviders {
    /// Returns the number of providers to request from a node.
    pub(super) const fn page_len(&self) -> usize {
        if self.is_repeated { wire::PROVIDERS_MAX } else { CONTACTS_MAX }
    }

    /// Records that a node has returned `returned` of its `stored` providers.
    pub(super) fn expect(&mut self, returned: usize, stored: usize) {
        if stored > returned {
            self.expected = self.expected.max(stored);
        }
    }

    /// Returns true if the search is to be repeated, because longer responses have further providers.
    pub(super) fn repeat(&mut self) -> bool {
        let repeats =
            !self.is_repeated && self.providers.len() < self.expected.min(wire::PROVIDERS_MAX);
        self.is_repeated |= repeats;
        repeats
    }

    /// Returns true if a repeated search has found the missing providers.
    pub(super) fn is_filled(&self) -> bool {
        self.is_repeated && self.providers.len() >= self.expected
    }

    /// Adds the providers in the response of a node.
    pub(super) fn add_response(&mut self, providers: Vec<VerifiedProviderEntry>) {
        // A repeated search asks the same nodes again, so their responses do not count twice.
        if !self.is_repeated {
            self.answered += 1;
        }
        providers.into_iter().for_each(|provider| self.add(provider));
    }

    /// Returns the entry that was verified from the same signed bytes, if there is one.
    pub(super) fn verified(
        &self,
        signed: &SignedProviderEnvelope,
    ) -> Option<&VerifiedProviderEntry> {
        self.providers.get(&signed.author()).filter(|known| known.signed() == signed)
    }

    pub(super) fn add(&mut self, found: VerifiedProviderEntry) {
        let node = found.provider().node();
        let issued = found.provider().issued_at;
        let has_space = self.providers.len() < PROVIDERS_MAX;
        let known = self.providers.get(&node).map(|known| known.provider().issued_at);
        if known.map_or(has_space, |known| known < issued) {
            self.providers.insert(node, found);
        }
    }

    /// Returns the number of preferred providers.
    pub(super) fn count(&self, is_preferred: impl Fn(NodeId) -> bool) -> usize {
        let valid = self.providers.values().filter(|found| !found.provider().is_withdrawal());
        valid.filter(|found| is_preferred(found.provider().node())).count()
    }

    /// Returns at most `max` providers, preferred ones first. `has_queried_all` is true if the search did not end
    /// before all closest nodes were asked.
    pub(super) fn take(
        self,
        max: usize,
        has_queried_all: bool,
        is_preferred: impl Fn(NodeId) -> bool,
    ) -> ProviderList {
        let found = self.providers.len();
        // At `PROVIDERS_MAX`, further providers may have been dropped.
        let has_all = (has_queried_all || self.is_repeated)
            && (self.expected..PROVIDERS_MAX).contains(&found);

        let valid = self.providers.into_values().filter(|found| !found.provider().is_withdrawal());
        let (first, others): (Vec<_>, Vec<_>) =
            valid.partition(|found| is_preferred(found.provider().node()));
        let is_complete = has_all && first.len() + others.len() <= max;
        let providers = first.into_iter().chain(others).take(max).collect();
        ProviderList { providers, answered: self.answered, is_complete }
    }
}
