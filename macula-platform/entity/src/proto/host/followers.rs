//! Nodes that follow entities. A node gets one notice for the first change after its read.
//!
//! The notice leaves before the commit of the change. The reply to the next read waits for that commit.

use std::collections::BTreeMap;
use std::time::Instant;

use macula_core::identity::NodeId;

use crate::address::EntityAddress;
use crate::limits::FOLLOW_INTERVAL;

/// Maximum number of entities of a host that have followers.
const FOLLOWED_MAX: usize = 1 << 18;

/// Maximum number of entities in a notice, so that the longest addresses fit into it.
const NOTICE_ENTITIES_MAX: usize = 128;

#[derive(Debug, Default)]
pub(super) struct FollowerNodes {
    /// Time of the last read of each node. An entity keeps its followers when it leaves memory.
    reads: BTreeMap<EntityAddress, BTreeMap<NodeId, Instant>>,
    notices: BTreeMap<NodeId, Vec<EntityAddress>>,
}

impl FollowerNodes {
    /// Notes a read. Returns false if too many entities have followers.
    pub(super) fn insert(&mut self, now: Instant, address: &EntityAddress, node: NodeId) -> bool {
        let fits = self.reads.len() < FOLLOWED_MAX || self.reads.contains_key(address);
        fits.then(|| self.reads.entry(address.clone()).or_default().insert(node, now)).is_some()
    }

    /// Notes that the state of an entity has changed.
    pub(super) fn notify(&mut self, address: &EntityAddress) {
        for node in self.reads.remove(address).unwrap_or_default().into_keys() {
            self.notices.entry(node).or_default().push(address.clone());
        }
    }

    pub(super) fn poll_notice(&mut self) -> Option<(NodeId, Vec<EntityAddress>)> {
        let (node, mut changed) = self.notices.pop_first()?;
        if changed.len() > NOTICE_ENTITIES_MAX {
            self.notices.insert(node, changed.split_off(NOTICE_ENTITIES_MAX));
        }
        Some((node, changed))
    }

    /// Forgets the nodes that no longer read.
    pub(super) fn prune(&mut self, now: Instant) {
        self.reads.retain(|_, nodes| {
            nodes.retain(|_, read| now < *read + 2 * FOLLOW_INTERVAL);
            !nodes.is_empty()
        });
    }
}
