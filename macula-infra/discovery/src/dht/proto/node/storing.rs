//! Storage of records and providers with the closest nodes, and their republication.

use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::handoff::LEAVING;
use super::queries::OVERLOADED;
use super::query::{DhtQuery, DhtQueryId, DhtQueryKind, DhtStoreItem, DhtStoreQuery};
use super::{
    DhtMode, DhtQueryError, DhtQueryResult, DhtStoreStatus, Kademlia, MAINTENANCE_TIMEOUT, Purpose,
    Quorum, REISSUE_DELAY, REPLICATE_DELAY_MAX, RETRY_DELAY_MAX,
};
use crate::dht::key::KademliaId;
use crate::dht::proto::density::advise;
use crate::dht::proto::lookup::DhtLookupOutcome;
use crate::dht::proto::peer::KeyedContact;
use crate::dht::proto::published::RepublishKey;
use crate::dht::proto::records::RecordCondition;
use crate::dht::proto::requests::{DhtOperationOutcome, DhtOutboundFailure};
use crate::dht::provider::SignedProviderEnvelope;
use crate::dht::record::SignedRecordEnvelope;
use crate::dht::wire::{DhtRejectReason, OpResult};

/// Maximum time between the deadline of store requests and that of their command; an eighth of the
/// remaining time, if that is less. The caller waits until the same deadline, and the result needs
/// a moment to arrive.
const RESULT_MARGIN_MAX: Duration = Duration::from_millis(500);

/// Minimum number of nodes that store a provider, for it to wait long for its next issue.
const REPLICAS_SAFE: usize = 4;

impl Kademlia {
    /// Stores with the nodes that a lookup has found, or widens the lookup.
    pub(super) fn store(&mut self, now: Instant, id: DhtQueryId, outcome: &DhtLookupOutcome) {
        let k = self.config.lookup.k;
        let Some(query) = self.queries.get_mut(&id) else { return };
        let key = query.lookup.target();
        let deadline = query.deadline;
        let is_overloaded = query.is_overloaded;
        let DhtQueryKind::Store(store) = &mut query.kind else { return };

        // A region with an unlikely density needs more than k nodes. The lookup is widened only
        // once.
        let advice = advise(&key, &outcome.closest, k, self.estimator.population());
        if advice.nodes > k && store.widened.is_none() && outcome.closest.len() >= k {
            store.widened = Some(advice.nodes);
            let lookup = self.lookup(now, key, deadline, advice.nodes);
            if let Some(query) = self.queries.get_mut(&id) {
                query.lookup = lookup;
            }
            return self.drive(now, id);
        }

        let width = store.widened.unwrap_or(k);
        let item_key = store.item.republish_key();
        let peers = self.store_targets(&key, &outcome.closest, width);

        // A node that gets no response to its queries stores nothing for the mesh.
        let is_alone = peers.iter().all(|peer| peer.node() == self.own.node());
        let failure = self.no_response_error(outcome);
        let is_unanswered = matches!(failure, Some(DhtQueryError::Unanswered { .. }));
        if peers.is_empty() || (is_alone && is_unanswered) {
            return self.end_store(now, id, failure);
        }
        if is_overloaded && outcome.closest.len() < k {
            // The closest nodes are uncertain.
            self.published.expedite(now, item_key, RETRY_DELAY_MAX);
            if let Some(command) = self.close(id).and_then(|query| query.kind.command()) {
                self.fail(command, OVERLOADED);
            }
            return;
        }

        self.published.sent_to(item_key, &peers);
        let Some(store) = self.store_query(id) else { return };
        store.nodes = peers.iter().map(|peer| (peer.node(), None)).collect();

        let item = store.item.clone();
        let left = deadline.saturating_duration_since(now);
        let deadline = now + left.saturating_sub((left / 8).min(RESULT_MARGIN_MAX));
        for peer in peers {
            if peer.node() == self.own.node() {
                let result = self.store_here(now, &item);
                self.on_store_outcome(now, id, peer.node(), DhtOperationOutcome::Answered(result));
            } else {
                self.submit(now, peer, item.request(), deadline, Purpose::Store(id));
            }
        }
    }

    /// Returns a query that stores an item.
    fn store_query(&mut self, id: DhtQueryId) -> Option<&mut DhtStoreQuery> {
        match &mut self.queries.get_mut(&id)?.kind {
            DhtQueryKind::Store(store) => Some(store),
            _ => None,
        }
    }

    /// Returns the nodes that are to store an item, which may include this one.
    fn store_targets(
        &self,
        key: &KademliaId,
        closest: &[KeyedContact],
        width: usize,
    ) -> Vec<KeyedContact> {
        let mut peers = closest.to_vec();
        if self.mode == DhtMode::Server {
            peers.push(self.own.clone());
            peers.sort_by_key(|peer| key.distance(&peer.key()));
        }
        peers.truncate(width);
        peers
    }

    fn store_here(&mut self, now: Instant, item: &DhtStoreItem) -> OpResult {
        let at = self.read_clocks(now);
        let own = self.own.node();
        match item {
            DhtStoreItem::Record { record, condition } => {
                let origin = self.origin(record.record().author, own);
                self.records.put_from(at, record, *condition, origin).into()
            }
            DhtStoreItem::Provider { provider } => {
                let origin = self.origin(provider.provider().node(), own);
                self.providers.put_from(at, provider, origin).into()
            }
        }
    }

    /// Handles the result of a node that was to store an item.
    pub(super) fn on_store_outcome(
        &mut self,
        now: Instant,
        id: DhtQueryId,
        node: NodeId,
        outcome: DhtOperationOutcome,
    ) {
        if let Some(store) = self.store_query(id)
            && store.add_result(node, status(outcome))
        {
            self.end_store(now, id, None);
        }
    }

    fn end_store(&mut self, now: Instant, id: DhtQueryId, failure: Option<DhtQueryError>) {
        let Some(DhtQuery { kind: DhtQueryKind::Store(store), .. }) = self.close(id) else {
            return;
        };
        let at = self.read_clocks(now);
        let key = store.item.republish_key();
        if let (RepublishKey::Provider(key), Some(stored)) = (key, store.newer_issue()) {
            self.published.on_newer_issue(at, key, stored, REISSUE_DELAY);
        }

        let mut stored = store.result();
        let too_long = DhtStoreStatus::Refused(DhtRejectReason::LivesTooLong);
        let is_provider = matches!(key, RepublishKey::Provider(_));
        if is_provider && stored.nodes.iter().any(|(_, status)| *status == too_long) {
            self.published.shorten_ttl(now, REISSUE_DELAY);
        }

        // The record of a put is republished only if some node has stored it. The command for a
        // provider has updated `published` already.
        if store.command.is_some() {
            match &store.item {
                DhtStoreItem::Provider { .. } => stored.is_renewed = true,
                DhtStoreItem::Record { record, .. } if stored.kept > 0 => {
                    stored.is_renewed = self.published.record(at, record).is_ok();
                    self.cache.forget(&record.key());
                }
                DhtStoreItem::Record { .. } => {}
            }
        }
        if let DhtStoreItem::Record { record, .. } = &store.item
            && store.is_superseded()
        {
            self.published.on_superseded(record);
        }

        let has_few_replicas = stored.kept < REPLICAS_SAFE.max(stored.nodes.len() / 2);
        if !stored.is_reached() {
            self.published.expedite(now, key, RETRY_DELAY_MAX);
        } else if is_provider && has_few_replicas {
            self.published.expedite(now, key, REPLICATE_DELAY_MAX);
        }

        match (store.command, failure) {
            (None, _) => {}
            (Some(command), Some(failure)) => self.fail(command, failure),
            (Some(command), None) => self.done(command, DhtQueryResult::Stored(stored)),
        }
    }

    /// Issues a provider that was signed.
    pub(super) fn issue(&mut self, now: Instant, key: KademliaId, signed: &SignedProviderEnvelope) {
        let issue = self.issues.remove(&key);
        let since_epoch = self.read_clocks(now).since_epoch;
        let provider = match signed.verify(since_epoch, Some(key), &self.rules) {
            Ok(provider) => Box::new(provider),
            Err(refusal) => {
                self.skip_last_withdrawal(key);
                if let Some(issue) = issue {
                    if !refusal.is_of_rules() {
                        // No later issue would be valid either.
                        drop(self.published.withdraw(self.read_clocks(now), key));
                    }
                    self.fail(issue.command, refusal.into());
                }
                return;
            }
        };

        // A node that leaves issues no provider, and sends its last withdrawals without a query.
        let is_too_late = self.departure.is_some() && !provider.provider().is_withdrawal();
        if is_too_late || self.send_last_withdrawal(now, &provider) {
            if let Some(issue) = issue {
                self.fail(issue.command, LEAVING);
            }
            return;
        }

        self.published.set_signed(key, signed);
        let (command, quorum, deadline) = match issue {
            Some(issue) => (Some(issue.command), issue.quorum, issue.deadline),
            None => (None, Quorum::One, now + MAINTENANCE_TIMEOUT),
        };
        let item = DhtStoreItem::Provider { provider };
        self.start_store(now, DhtStoreQuery::new(command, item, quorum), deadline);
    }

    /// Republishes a record put by an earlier incarnation.
    pub(super) fn renew(&mut self, now: Instant, signed: &SignedRecordEnvelope) {
        let at = self.read_clocks(now);
        // Expired records are not republished.
        let Ok(record) = signed.verify(at.since_epoch, None, &self.rules) else { return };
        if self.published.record(at, &record).is_ok() {
            self.store_again(now, signed);
        }
    }

    /// Stores a record again, without a waiting command.
    pub(super) fn store_again(&mut self, now: Instant, signed: &SignedRecordEnvelope) {
        let since_epoch = self.read_clocks(now).since_epoch;
        let Ok(record) = signed.verify(since_epoch, None, &self.rules) else { return };
        let item =
            DhtStoreItem::Record { record: Box::new(record), condition: RecordCondition::Any };
        self.start_store(
            now,
            DhtStoreQuery::new(None, item, Quorum::One),
            now + MAINTENANCE_TIMEOUT,
        );
    }
}

/// Converts the outcome of an operation into the result of a store.
fn status(outcome: DhtOperationOutcome) -> DhtStoreStatus {
    match outcome {
        DhtOperationOutcome::Answered(OpResult::Kept { already: false }) => DhtStoreStatus::Kept,
        DhtOperationOutcome::Answered(OpResult::Kept { already: true }) => DhtStoreStatus::Already,
        DhtOperationOutcome::Answered(OpResult::Refused(refusal)) => {
            DhtStoreStatus::Refused(refusal)
        }
        DhtOperationOutcome::Answered(_) | DhtOperationOutcome::Misbehaved(_) => {
            DhtStoreStatus::Failed("invalid response")
        }
        DhtOperationOutcome::TimedOut => DhtStoreStatus::Failed("no response"),
        DhtOperationOutcome::Undelivered(DhtOutboundFailure::Lost) => {
            DhtStoreStatus::Failed("connection lost")
        }
        DhtOperationOutcome::Undelivered(_) => DhtStoreStatus::Failed("node unreachable"),
        DhtOperationOutcome::Busy(_) => DhtStoreStatus::Failed("request queue full"),
        DhtOperationOutcome::TooLong { .. } => DhtStoreStatus::Failed("too long to send"),
    }
}
