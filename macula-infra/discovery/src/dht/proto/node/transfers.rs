//! Queues of entries for other nodes.
//!
//! A handoff may have more entries than the queue of requests to a peer takes. So its entries wait
//! here by their keys, and are sent as responses arrive.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;

use crate::dht::key::KademliaId;
use crate::dht::proto::peer::KeyedContact;
use crate::dht::proto::published::RepublishKey;
use crate::dht::wire::OPS_MAX;

/// Maximum number of queued entries for all nodes. Further ones follow with the next replication or issue.
pub(super) const QUEUED_MAX: usize = 524_288;

/// Maximum number of entries under way to one node.
const WINDOW: usize = OPS_MAX;

/// Pause after a node was busy or unreachable.
pub(super) const PAUSE: Duration = Duration::from_millis(250);

/// Maximum number of consecutive pauses, after which the entries for a node are dropped.
const PAUSES_MAX: u32 = 4;

/// Entry for another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TransferItem {
    /// Stored record.
    Record(KademliaId),
    /// Stored provider or withdrawal of a node.
    Provider(KademliaId, NodeId),
    /// Record or provider that this node publishes.
    Published(RepublishKey),
    /// Withdrawal of this node, which leaves.
    Withdrawal(KademliaId),
}

/// Entries for one node.
#[derive(Debug)]
struct Transfer {
    peer: KeyedContact,
    items: VecDeque<TransferItem>,
    in_flight: usize,
    pauses: u32,
}

/// Entries for all nodes.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    by_node: BTreeMap<NodeId, Transfer>,
    queued: usize,
    /// Ends of pauses.
    timers: TimerQueue<NodeId>,
}

impl Transfers {
    /// Returns true if no entry is queued or under way.
    pub(super) fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }

    /// Returns the nodes with entries.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.by_node.keys().copied().collect()
    }

    /// Queues an entry for a node. Withdrawals come first, because callers wait for stale providers.
    pub(super) fn push(&mut self, peer: &KeyedContact, item: TransferItem) {
        let is_urgent = matches!(item, TransferItem::Withdrawal(_));
        if self.queued >= QUEUED_MAX && !is_urgent {
            return;
        }

        self.queued += 1;
        let new =
            || Transfer { peer: peer.clone(), items: VecDeque::new(), in_flight: 0, pauses: 0 };
        let items = &mut self.by_node.entry(peer.node()).or_insert_with(new).items;
        if is_urgent { items.push_front(item) } else { items.push_back(item) }
    }

    /// Returns the next entry that may be sent to a node. Report its end with [`complete`](Self::complete) or
    /// [`retry`](Self::retry).
    pub(super) fn next(&mut self, node: NodeId) -> Option<(KeyedContact, TransferItem)> {
        let transfer = self.by_node.get_mut(&node)?;
        if transfer.in_flight >= WINDOW || self.timers.get(node).is_some() {
            return None;
        }

        let item = transfer.items.pop_front()?;
        transfer.in_flight += 1;
        self.queued -= 1;
        Some((transfer.peer.clone(), item))
    }

    /// Handles an entry that a node has responded to, or that no longer exists.
    pub(super) fn complete(&mut self, node: NodeId) {
        let Some(transfer) = self.by_node.get_mut(&node) else { return };
        transfer.in_flight = transfer.in_flight.saturating_sub(1);
        transfer.pauses = 0;
        if transfer.in_flight == 0 && transfer.items.is_empty() {
            self.cancel(node);
        }
    }

    /// Queues an entry again that a busy or unreachable node has not taken, and pauses.
    pub(super) fn retry(&mut self, now: Instant, node: NodeId, item: TransferItem) {
        let Some(transfer) = self.by_node.get_mut(&node) else { return };
        transfer.in_flight = transfer.in_flight.saturating_sub(1);
        transfer.items.push_front(item);
        self.queued += 1;

        // Entries that fail during a pause share that pause.
        if self.timers.get(node).is_none() {
            transfer.pauses += 1;
            if transfer.pauses > PAUSES_MAX {
                return self.cancel(node);
            }
            self.timers.set(node, now + PAUSE);
        }
    }

    /// Drops all entries for a node.
    pub(super) fn cancel(&mut self, node: NodeId) {
        self.queued -= self.by_node.remove(&node).map_or(0, |transfer| transfer.items.len());
        self.timers.clear(node);
    }

    /// Returns a node whose pause is over.
    pub(super) fn next_resumed(&mut self, now: Instant) -> Option<NodeId> {
        self.timers.due(now)
    }

    pub(super) fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, _node)| (at, "handoff"))
    }
}

#[cfg(test)]
mod tests;
