//! Updates to piggyback on messages, and how often each was sent.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use macula_core::identity::NodeId;

use super::super::update::Update;

/// Order of the updates: the least sent ones come first, and of these the newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BroadcastPriority {
    sent: u32,
    number: Reverse<u64>,
    node: NodeId,
}

/// Updates that are still to send: one for each node, the newest.
#[derive(Debug, Default)]
pub(super) struct BroadcastQueue {
    updates: BTreeMap<NodeId, (Update, BroadcastPriority)>,
    order: BTreeSet<BroadcastPriority>,
    number: u64,
}

impl BroadcastQueue {
    /// Adds an update, which replaces an earlier one about the same node.
    pub(super) fn add(&mut self, update: Update) {
        let node = update.node();
        self.number += 1;
        let priority = BroadcastPriority { sent: 0, number: Reverse(self.number), node };
        if let Some((_, before)) = self.updates.insert(node, (update, priority)) {
            self.order.remove(&before);
        }
        self.order.insert(priority);
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        if let Some((_, priority)) = self.updates.remove(&node) {
            self.order.remove(&priority);
        }
    }

    /// Returns up to `count` updates for one message. Each update is sent `limit` times altogether. This message
    /// gets none of the last `reserved` transmissions.
    pub(super) fn take(&mut self, count: usize, limit: u32, reserved: u32) -> Vec<Update> {
        // The limit falls with the number of members, so an update may have exceeded it.
        let is_free =
            |priority: &&BroadcastPriority| reserved == 0 || priority.sent + reserved < limit;
        let first: Vec<_> = self.order.iter().take(count).take_while(is_free).copied().collect();

        let mut taken = Vec::with_capacity(first.len());
        for before in first {
            let BroadcastPriority { sent, node, .. } = before;
            self.order.remove(&before);
            let Some((update, priority)) = self.updates.get_mut(&node) else { continue };
            taken.push(update.clone());
            if sent + 1 < limit {
                *priority = BroadcastPriority { sent: sent + 1, ..before };
                self.order.insert(*priority);
            } else {
                self.updates.remove(&node);
            }
        }
        taken
    }

    /// Returns true if an update was sent fewer than `times` times.
    pub(super) fn is_fresh(&self, times: u32) -> bool {
        self.order.first().is_some_and(|priority| priority.sent < times)
    }

    pub(super) fn len(&self) -> usize {
        self.updates.len()
    }
}

#[cfg(test)]
mod tests {
    use super::BroadcastQueue;
    use crate::membership::update::{Accusation, AccusedStatus, RecordVersion, Update};
    use macula_core::identity::{Keypair, NodeId};

    fn claim(seed: u8, version: u64) -> Update {
        let node = Keypair::from_seed([seed; 32]).node_id();
        let stamp = RecordVersion::new(1, version);
        Update::Claim(Accusation { node, stamp, verdict: AccusedStatus::Suspect, by: node })
    }

    fn nodes(updates: &[Update]) -> Vec<NodeId> {
        updates.iter().map(Update::node).collect()
    }

    #[test]
    fn broadcast_queue_sends_least_transmitted_updates_first() {
        let mut queue = BroadcastQueue::default();
        for seed in 1..=3 {
            queue.add(claim(seed, 0));
        }
        let [one, two, three] = [1, 2, 3].map(|seed| claim(seed, 0).node());
        assert_eq!(nodes(&queue.take(2, 2, 0)), [three, two]);
        assert!(queue.is_fresh(1));
        assert_eq!(nodes(&queue.take(2, 2, 0)), [one, three]);
        assert!(!queue.is_fresh(1));
        // A new update about a node replaces the old one, and is counted from zero.
        queue.add(claim(2, 1));
        assert_eq!(queue.take(9, 2, 0), [claim(2, 1), claim(1, 0)]);
        assert_eq!(queue.take(9, 2, 0), [claim(2, 1)]);
        assert_eq!(queue.len(), 0);
        queue.add(claim(1, 0));
        queue.remove(one);
        assert_eq!(queue.take(9, 2, 0), []);
    }

    #[test]
    fn broadcast_queue_removes_update_after_limit_has_fallen() {
        let mut queue = BroadcastQueue::default();
        queue.add(claim(1, 0));
        assert_eq!(queue.take(9, 6, 0), [claim(1, 0)]);
        assert_eq!(queue.take(9, 1, 0), [claim(1, 0)]);
        assert_eq!(queue.len(), 0);
    }
}
