//! Handoff of records and providers to a new node that is now responsible for them. Those stored
//! here are sent, and those published by this node. All nodes that stored one of these may have
//! left, and the new node may be one of them, which has lost it.

use std::time::Instant;

use macula_core::identity::NodeId;

use super::transfers::{QUEUED_MAX, TransferItem};
use super::{Kademlia, MAINTENANCE_TIMEOUT, OUTPUTS_MAX, Purpose};
use crate::dht::key::KademliaId;
use crate::dht::proto::peer::KeyedContact;
use crate::dht::proto::published::RepublishKey;
use crate::dht::proto::requests::DhtOperationOutcome;
use crate::dht::signed::Signed;
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult};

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
        let timeout =
            if is_leaving { super::leaving::RESPONSE_TIMEOUT } else { MAINTENANCE_TIMEOUT };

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
}
