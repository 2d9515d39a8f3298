//! Peers of the DHT, as their connections show them. The state outlives the incarnations of the actor.

use std::collections::{BTreeMap, BTreeSet};

use macula_core::identity::NodeId;

/// Maximum number of peers whose incarnation or realm is remembered.
const PEERS_MAX: usize = 65_536;

/// Connections, incarnations and realms of peers.
#[derive(Debug, Default)]
pub(super) struct DhtPeers {
    /// Latest incarnation of each peer that was connected.
    incarnations: BTreeMap<NodeId, u64>,
    /// Peers that use the names of another realm, and so are not in this routing table.
    foreign: BTreeSet<NodeId>,
    /// Peers of the saved routing table that are no members any more. Lookups in progress may still have them.
    former: BTreeSet<NodeId>,
    /// Number of connections to each peer.
    connections: BTreeMap<NodeId, usize>,
}

impl DhtPeers {
    /// Records the incarnation of a peer. Returns true if it is new.
    pub(super) fn set_incarnation(&mut self, node: NodeId, incarnation: u64) -> bool {
        if self.incarnations.len() >= PEERS_MAX {
            self.incarnations.clear();
        }
        self.incarnations.insert(node, incarnation) != Some(incarnation)
    }

    /// Counts a new connection to a peer.
    pub(super) fn opened(&mut self, node: NodeId, is_foreign: bool) {
        if is_foreign {
            if self.foreign.len() >= PEERS_MAX {
                self.foreign.pop_first();
            }
            self.foreign.insert(node);
        } else {
            self.foreign.remove(&node);
        }
        self.former.remove(&node);
        *self.connections.entry(node).or_default() += 1;
    }

    /// Counts the end of a connection. Returns true if the peer has another one.
    pub(super) fn closed(&mut self, node: NodeId) -> bool {
        let left = self.connections.remove(&node).map_or(0, |count| count.saturating_sub(1));
        if left > 0 {
            self.connections.insert(node, left);
        }
        left > 0
    }

    /// Records that a saved peer is no member, unless it is connected. Returns true if so.
    pub(super) fn add_former(&mut self, node: NodeId) -> bool {
        !self.connections.contains_key(&node) && self.former.insert(node)
    }

    /// Records that a node is a member.
    pub(super) fn remove_former(&mut self, node: NodeId) {
        self.former.remove(&node);
    }

    /// Returns true if a request to a peer is of no use: the peer is of another realm, or a former member.
    pub(super) fn is_excluded(&self, node: NodeId) -> bool {
        self.is_foreign(node) || self.former.contains(&node)
    }

    pub(super) fn is_foreign(&self, node: NodeId) -> bool {
        self.foreign.contains(&node)
    }

    /// Forgets unknown peers, and returns the number of the remaining entries.
    pub(super) fn retain(&mut self, is_known: &dyn Fn(NodeId) -> bool) -> usize {
        self.former.clear();
        self.incarnations.retain(|node, _| is_known(*node));
        self.foreign.retain(|node| is_known(*node) || self.connections.contains_key(node));
        self.incarnations.len() + self.foreign.len()
    }
}
