//! Handoff of records and providers to a new node that is now responsible for them. Those stored
//! here are sent, and those published by this node. All nodes that stored one of these may have
//! left, and the new node may be one of them, which has lost it.
//!
//! # Leaving
//!
//! Orderly stop: the node withdraws its providers, and hands over what it stores.
//!
//! Each entry goes to the k closest other nodes of the routing table. Most of them have the entry already. But
//! during a deploy all of them may be new, and the node that was to hand it to them may have left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::transfers::{QUEUED_MAX, TransferItem};
use super::{
    CommandId, DhtQueryError, DhtQueryResult, Kademlia, MAINTENANCE_TIMEOUT, OUTPUTS_MAX, Output,
    Purpose,
};
use crate::dht::key::KademliaId;
use crate::dht::proto::peer::KeyedContact;
use crate::dht::proto::published::RepublishKey;
use crate::dht::proto::requests::DhtOperationOutcome;
use crate::dht::provider::{SignedProviderEnvelope, VerifiedProviderEntry};
use crate::dht::signed::Signed;
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult};

/// Time after which a node that leaves gives up on a silent peer.
const LEAVE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Failure of a command that would publish after the node has begun to leave.
pub(super) const LEAVING: DhtQueryError = DhtQueryError::Busy("the node is stopping");

/// Progress of a node that leaves.
#[derive(Debug, Default)]
pub(super) struct Departure {
    /// Commands that wait for the end.
    commands: Vec<CommandId>,
    /// Withdrawals that are being signed, with the nodes that got the last issue.
    unsigned: BTreeMap<KademliaId, Vec<KeyedContact>>,
    withdrawals: BTreeMap<KademliaId, SignedProviderEnvelope>,
    /// Records that were queued for other nodes, and that none has confirmed yet.
    unconfirmed: BTreeSet<KademliaId>,
}

impl Departure {
    fn withdrawal(&self, key: &KademliaId) -> Option<&SignedProviderEnvelope> {
        self.withdrawals.get(key)
    }

    /// Handles the response of a node to a record.
    fn on_response(&mut self, key: KademliaId, result: &OpResult) {
        use DhtRejectReason::{Conflict, Expired, Older};
        // A peer with a newer or conflicting record confirms it too, and so does one that finds it
        // expired.
        let is_confirmed = matches!(
            result,
            OpResult::Kept { .. } | OpResult::Refused(Older { .. } | Conflict { .. } | Expired)
        );
        if is_confirmed {
            self.unconfirmed.remove(&key);
        }
    }
}

impl Kademlia {
    /// Sends a new node the records and providers that it is responsible for: those that this node
    /// publishes, and stored ones if this node is the closest of those that have them.
    pub(super) fn hand_off(&mut self, now: Instant, newcomer: &KeyedContact) {
        let should_hand_off = |key: &KademliaId| self.should_hand_off(key, newcomer);
        let records = self.records.keys(now).take(QUEUED_MAX).filter(should_hand_off);
        let providers =
            self.providers.keys().take(QUEUED_MAX).filter(should_hand_off).flat_map(|key| {
                let nodes = self.providers.entries(now, &key).map(Signed::author);
                // The newcomer would store the providers of a departed member until they expire.
                let nodes = nodes.filter(|node| self.is_preferred(*node));
                nodes.map(move |node| TransferItem::Provider(key, node))
            });

        let published = self.published.keys().filter(|item_key| {
            let (RepublishKey::Record(key) | RepublishKey::Provider(key)) = item_key;
            self.is_close(key, newcomer)
        });
        let published = published.map(TransferItem::Published);

        let items: Vec<_> =
            published.chain(records.map(TransferItem::Record)).chain(providers).collect();
        items.into_iter().for_each(|item| self.transfers.push(newcomer, item));
        self.transfer(now, newcomer.node());
    }

    /// Sends a node its queued entries, as far as its window is open.
    pub(super) fn transfer(&mut self, now: Instant, node: NodeId) {
        let is_leaving = self.departure.is_some();
        let timeout = if is_leaving { LEAVE_RESPONSE_TIMEOUT } else { MAINTENANCE_TIMEOUT };

        while let Some((peer, item)) = self.transfers.next(node) {
            let Some(op) = self.transfer_request(now, item) else {
                self.transfers.complete(node);
                continue;
            };
            self.stats.repaired += 1;
            self.submit(now, peer, op, now + timeout, Purpose::Transfer(item));
        }
    }

    /// Returns the request that stores an entry, unless the entry has ended.
    fn transfer_request(&self, now: Instant, item: TransferItem) -> Option<KademliaRpc> {
        let provider = match item {
            TransferItem::Record(key) => {
                return self.records.get(now, &key).cloned().map(KademliaRpc::store);
            }
            TransferItem::Published(item_key) => return self.published.request(now, item_key),
            TransferItem::Provider(key, node) => self.providers.get(now, key, node),
            TransferItem::Withdrawal(key) => self.departure.as_ref()?.withdrawal(&key),
        };
        Some(KademliaRpc::Provide { provider: provider?.clone() })
    }

    /// Handles the outcome of an entry that was sent to a node.
    pub(super) fn on_transfer_outcome(
        &mut self,
        now: Instant,
        node: NodeId,
        item: TransferItem,
        outcome: &DhtOperationOutcome,
    ) {
        match outcome {
            DhtOperationOutcome::Busy(_)
            | DhtOperationOutcome::Undelivered(_)
            | DhtOperationOutcome::Answered(OpResult::Refused(DhtRejectReason::Busy { .. })) => {
                self.transfers.retry(now, node, item);
            }
            DhtOperationOutcome::TimedOut | DhtOperationOutcome::Misbehaved(_) => {
                self.transfers.cancel(node);
            }
            DhtOperationOutcome::TooLong { .. } => self.transfers.complete(node),
            DhtOperationOutcome::Answered(result) => {
                let is_too_long =
                    matches!(result, OpResult::Refused(DhtRejectReason::LivesTooLong));
                if is_too_long && matches!(item, TransferItem::Published(RepublishKey::Provider(_)))
                {
                    self.published.shorten_ttl(now, super::REISSUE_DELAY);
                }
                if let (Some(departure), TransferItem::Record(key)) = (&mut self.departure, item) {
                    departure.on_response(key, result);
                }
                self.transfers.complete(node);
            }
        }

        self.transfer(now, node);
    }

    /// Returns true if a peer is one of the k closest to a key.
    fn is_close(&self, key: &KademliaId, peer: &KeyedContact) -> bool {
        let closest = self.table.closest(*key, self.config.table.k);
        closest.iter().any(|close| close.node() == peer.node())
    }

    /// Returns true if a new node is one of the k closest to a key, and this node is the closest of
    /// the others.
    fn should_hand_off(&self, key: &KademliaId, newcomer: &KeyedContact) -> bool {
        let k = self.config.table.k;
        let mine = key.distance(&self.own.key());
        let closest = self.table.closest(*key, k + 1);
        let mut others = closest
            .iter()
            .filter(|peer| peer.node() != newcomer.node())
            .map(|peer| key.distance(&peer.key()));
        if others.clone().next().is_some_and(|nearest| nearest < mine) {
            return false;
        }

        // This node is the closest one, so the k-th closest is number k - 1 of the others.
        let kth = others.nth(k.saturating_sub(2));
        kth.is_none_or(|kth| key.distance(&newcomer.key()) < kth)
    }

    /// Sends a store request that no command waits for.
    pub(super) fn send_repair(&mut self, now: Instant, peer: &KeyedContact, op: KademliaRpc) {
        if peer.node() == self.own.node() || self.out.len() >= OUTPUTS_MAX {
            return;
        }
        self.stats.repaired += 1;
        self.submit(now, peer.clone(), op, now + MAINTENANCE_TIMEOUT, Purpose::Repair);
    }

    /// Begins to leave. The command ends once each peer has responded to its entries, or has failed.
    pub(super) fn leave(&mut self, now: Instant, command: CommandId) {
        if let Some(departure) = &mut self.departure {
            return departure.commands.push(command);
        }

        let mut departure = Departure { commands: vec![command], ..Departure::default() };
        for (provider, replicas) in self.published.withdraw_all(self.read_clocks(now)) {
            let key = provider.key();
            departure.unsigned.insert(key, replicas);
            self.emit(Output::Sign { key, provider });
        }

        let k = self.config.table.k;
        for key in self.records.keys(now).take(QUEUED_MAX) {
            for peer in self.table.closest(key, k) {
                departure.unconfirmed.insert(key);
                self.transfers.push(&peer, TransferItem::Record(key));
            }
        }

        for key in self.providers.keys().take(QUEUED_MAX) {
            let closest = self.table.closest(key, k);
            for node in self.providers.nodes(now, &key).filter(|node| *node != self.own.node()) {
                let item = TransferItem::Provider(key, node);
                closest.iter().for_each(|peer| self.transfers.push(peer, item));
            }
        }

        self.departure = Some(departure);
        self.transfers.nodes().into_iter().for_each(|node| self.transfer(now, node));
    }

    /// Sends a withdrawal that was signed for the departure to all nodes that may store the provider.
    /// Returns false for any other withdrawal.
    pub(super) fn send_last_withdrawal(
        &mut self,
        now: Instant,
        withdrawal: &VerifiedProviderEntry,
    ) -> bool {
        let at = self.read_clocks(now);
        let key = withdrawal.key();
        let Some(departure) = &mut self.departure else { return false };
        let Some(mut peers) = departure.unsigned.remove(&key) else { return false };
        departure.withdrawals.insert(key, withdrawal.signed().clone());
        // The node responds to searches until its end. A store that refuses the withdrawal lacks the provider.
        let _outcome = self.providers.put(at, withdrawal);

        peers.retain(|peer| peer.node() != self.own.node() && self.is_preferred(peer.node()));
        peers.extend(self.table.closest(key, self.config.table.k));
        peers.sort_by_key(KeyedContact::node);
        peers.dedup_by_key(|peer| peer.node());
        for peer in peers {
            self.transfers.push(&peer, TransferItem::Withdrawal(key));
            self.transfer(now, peer.node());
        }
        true
    }

    /// Stops waiting for the withdrawal of a key, which no node would accept.
    pub(super) fn skip_last_withdrawal(&mut self, key: KademliaId) {
        if let Some(departure) = &mut self.departure {
            departure.unsigned.remove(&key);
        }
    }

    /// Ends the commands that wait for the departure, once nothing is left to send.
    pub(super) fn end_departure(&mut self) {
        let Some(departure) = &mut self.departure else { return };
        if departure.commands.is_empty() {
            return;
        }
        let has_open_work = !departure.unsigned.is_empty()
            || !self.transfers.is_empty()
            || self.queries.values().any(|query| query.kind.is_withdrawal());
        if has_open_work {
            return;
        }

        let unconfirmed = departure.unconfirmed.len();
        for command in std::mem::take(&mut departure.commands) {
            self.done(command, DhtQueryResult::Left { unconfirmed });
        }
    }
}
