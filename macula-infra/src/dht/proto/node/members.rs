//! Members of the mesh, whose entries have precedence over those of unknown authors.

use std::collections::BTreeSet;

use macula_core::identity::NodeId;

use super::Kademlia;
use crate::dht::proto::usage::EntryOrigin;

/// Maximum number of remembered members. The entries of others have no precedence.
const MEMBERS_MAX: usize = 262_144;

/// Members of the mesh, as far as this node knows.
#[derive(Debug, Default)]
pub(super) struct KnownMembers(BTreeSet<NodeId>);

impl KnownMembers {
    /// Adds or removes a node. Returns true if that changes anything.
    fn set(&mut self, node: NodeId, is_member: bool) -> bool {
        if is_member {
            self.0.len() < MEMBERS_MAX && self.0.insert(node)
        } else {
            self.0.remove(&node)
        }
    }
}

impl Kademlia {
    /// Handles a node that has joined or left the mesh.
    pub(super) fn set_member(&mut self, node: NodeId, is_member: bool) {
        if self.members.set(node, is_member) {
            self.records.set_member(node, is_member);
            self.providers.set_member(node, is_member);
        }
    }

    /// Returns true for a member. Without known members, all nodes are equal.
    ///
    /// A search returns such providers before others. The routing table keeps such a node although it
    /// has failed.
    pub(super) fn is_preferred(&self, node: NodeId) -> bool {
        let KnownMembers(members) = &self.members;
        members.is_empty() || members.contains(&node) || node == self.own.node()
    }

    /// Returns the origin of an entry that `sender` hands over.
    pub(super) fn origin(&self, author: NodeId, sender: NodeId) -> EntryOrigin {
        let is_member = author == self.own.node() || self.members.0.contains(&author);
        EntryOrigin { relayed_by: (sender != author).then_some(sender), is_member }
    }
}
