//! Members of the mesh, whose entries have precedence over those of unknown authors.

use std::time::Instant;

use macula_core::identity::NodeId;

use super::{Kademlia, REPLICATE_DELAY_MAX};
use crate::dht::key::KademliaId;
use crate::dht::proto::table;
use crate::dht::proto::usage::EntryOrigin;

/// Maximum number of remembered members. The entries of others have no precedence.
const MEMBERS_MAX: usize = 262_144;

impl Kademlia {
    /// Handles a node that has joined or left the mesh.
    pub(super) fn set_member(&mut self, now: Instant, node: NodeId, is_member: bool) {
        let has_changed = match is_member {
            true => self.members.len() < MEMBERS_MAX && self.members.insert(node),
            false => self.members.remove(&node),
        };
        if !has_changed {
            return;
        }

        self.records.set_member(node, is_member);
        self.providers.set_member(now, node, is_member);
        self.members_changed_at = Some(now);

        if !is_member {
            self.has_lost_members = true;
            self.published.expedite_stored_by(now, node, REPLICATE_DELAY_MAX);
        } else if self.has_lost_members {
            // A partition may have healed, whose other side has dropped the providers of this node.
            self.published.expedite_providers(now, REPLICATE_DELAY_MAX);
        }
    }

    /// Returns true if a refresh of a key may find a node that the routing table lacks. The membership reports each new
    /// node, so that is only so if the table is incomplete, and the members have changed since the last refresh.
    pub(super) fn needs_refresh(&self, now: Instant, key: KademliaId) -> bool {
        let table::Config { refresh_after, refresh_own_after, .. } = self.config.table;
        let interval = if key == self.own.key() { refresh_own_after } else { refresh_after };
        // The interval of a refresh has jitter, so a quarter more covers the time since the last
        // one.
        let has_changed = self.members_changed_at.is_some_and(|at| now < at + interval * 5 / 4);

        let table = self.table.stats();
        let is_incomplete = table.entries + table.cached < self.members.len();
        self.members.is_empty() || table.questionable > 0 || (has_changed && is_incomplete)
    }

    /// Returns true for a member. Without known members, all nodes are equal.
    ///
    /// A search returns such providers before others. The routing table keeps such a node although it
    /// has failed.
    pub(super) fn is_preferred(&self, node: NodeId) -> bool {
        self.members.is_empty() || self.members.contains(&node) || node == self.own.node()
    }

    /// Returns the origin of an entry that `sender` hands over.
    pub(super) fn origin(&self, author: NodeId, sender: NodeId) -> EntryOrigin {
        let is_member = author == self.own.node() || self.members.contains(&author);
        EntryOrigin { relayed_by: (sender != author).then_some(sender), is_member }
    }
}
