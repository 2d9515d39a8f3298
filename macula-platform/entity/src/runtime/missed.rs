//! Notices that have not reached a following node. The owner keeps them until that node has fetched and confirmed them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use crate::address::EntityAddress;
use crate::wire::MissedNotice;

/// Time for which the notices of a silent node are kept. A node without contact reads all its entities again much earlier.
const MISSED_TTL: Duration = Duration::from_secs(60);

/// Number of kept entities of a node from which further notices are dropped. Periodic reads find those changes.
const WAITING_MAX: usize = 1 << 16;

/// Maximum number of entities in a response.
const OFFERED_MAX: usize = 1_024;

#[derive(Debug)]
pub(crate) struct MissedNotices {
    nodes: BTreeMap<NodeId, MissedByNode>,
    last_number: u64,
}

#[derive(Debug)]
struct MissedByNode {
    waiting: BTreeSet<EntityAddress>,
    /// Entities of the last response, which may have been lost too.
    offered: Vec<EntityAddress>,
    /// Number of that response.
    number: u64,
    used_at: Instant,
}

impl MissedNotices {
    /// Numbers begin at a random one of the process, so that a confirmation for an earlier process matches none.
    pub(crate) const fn new(process: u64) -> Self {
        Self { nodes: BTreeMap::new(), last_number: process / 2 }
    }

    pub(crate) fn insert(&mut self, now: Instant, node: NodeId, changed: Vec<EntityAddress>) {
        let missed = self.nodes.entry(node).or_insert_with(|| MissedByNode {
            waiting: BTreeSet::new(),
            offered: Vec::new(),
            number: 0,
            used_at: now,
        });
        missed.used_at = now;
        if missed.waiting.len() < WAITING_MAX {
            missed.waiting.extend(changed);
        }
    }

    /// Returns the first notice that a node has not confirmed, or an empty one.
    pub(crate) fn offer(&mut self, now: Instant, node: NodeId, confirmed: u64) -> MissedNotice {
        let Some(missed) = self.nodes.get_mut(&node) else { return MissedNotice::default() };
        missed.used_at = now;

        if missed.offered.is_empty() || missed.number == confirmed {
            let next = std::iter::from_fn(|| missed.waiting.pop_first());
            missed.offered = next.take(OFFERED_MAX).collect();
            self.last_number += 1;
            missed.number = self.last_number;
        }
        MissedNotice {
            number: missed.number,
            changed: missed.offered.clone(),
            assignments_digest: 0,
        }
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.nodes.retain(|_, missed| now < missed.used_at + MISSED_TTL);
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_platform_storage::harness::node;

    use super::{EntityAddress, MISSED_TTL, MissedNotices, WAITING_MAX};

    #[test]
    fn missed_notice_is_repeated_to_its_node_until_it_is_confirmed() {
        let now = TokioClock.now();
        let changed = vec![EntityAddress::new("cart", "a").unwrap()];
        let mut missed = MissedNotices::new(0);
        missed.insert(now, node(1), changed.clone());
        assert!(missed.offer(now, node(2), 0).changed.is_empty());

        let first = missed.offer(now, node(1), 0);
        assert_eq!(missed.offer(now, node(1), 0).changed, changed);

        // The confirmation does not cover a later change of the same entity.
        missed.insert(now, node(1), changed.clone());
        let second = missed.offer(now, node(1), first.number);
        assert_eq!(second.changed, changed);
        assert!(missed.offer(now, node(1), second.number).changed.is_empty());

        missed.expire(now + MISSED_TTL);
        assert!(missed.nodes.is_empty());
    }

    #[test]
    fn missed_notices_of_a_node_are_dropped_beyond_their_limit() {
        let now = TokioClock.now();
        let address = |id: usize| EntityAddress::new("cart", &id.to_string()).unwrap();
        let mut missed = MissedNotices::new(0);
        missed.insert(now, node(1), (0..WAITING_MAX).map(address).collect());
        missed.insert(now, node(1), vec![address(WAITING_MAX)]);
        assert_eq!(missed.nodes[&node(1)].waiting.len(), WAITING_MAX);
    }
}
