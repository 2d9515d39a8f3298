//! Orderly stop: the node withdraws its providers, and hands over what it stores.
//!
//! Each entry goes to the k closest other nodes of the routing table. Most of them have the entry already. But
//! during a deploy all of them may be new, and the node that was to hand it to them may have left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::transfers::{QUEUED_MAX, TransferItem};
use super::{CommandId, DhtQueryError, DhtQueryResult, Kademlia, Output};
use crate::dht::key::KademliaId;
use crate::dht::proto::peer::KeyedContact;
use crate::dht::provider::{SignedProviderEnvelope, VerifiedProviderEntry};
use crate::dht::wire::{DhtRejectReason, OpResult};

/// Time after which a node that leaves gives up on a silent peer.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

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
    pub(super) fn withdrawal(&self, key: &KademliaId) -> Option<&SignedProviderEnvelope> {
        self.withdrawals.get(key)
    }

    /// Handles the response of a node to a record.
    pub(super) fn on_response(&mut self, key: KademliaId, result: &OpResult) {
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
