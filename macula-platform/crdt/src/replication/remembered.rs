//! Members that a node remembers from before its restart.
//!
//! A replica in memory starts with an empty member table, and would take the nodes that it reaches
//! for all members. So the node stores the members. A remembered node counts for levels and for
//! garbage collection, until it is in the table again or is known to be gone.
//!
//! Remembered nodes are not in the table, so no other member learns of them. They may have left long
//! ago, and the others may have dropped their entries since.

use super::api::RememberedMembers;
use super::members::{BucketMemberTable, DEPARTURES_RETAINED};
use super::message::Message;
use super::replica::Replica;

impl Replica {
    /// Returns what the node has to store for its next start.
    #[must_use]
    pub fn members_to_remember(&self) -> RememberedMembers {
        let mut all = self.members_where(|_| true);
        all.join(self.remembered.clone());
        all
    }

    fn members_where(&self, is_wanted: impl Fn(u64) -> bool) -> RememberedMembers {
        let others = self.group.members.holders().filter(|node| *node != self.node);
        let members = others.filter(|node| is_wanted(*node)).collect();
        RememberedMembers { members, last_departure: self.group.members.last_departure() }
    }

    /// Returns the number of entries in the member table, and the number of peers with a state.
    #[cfg(test)]
    pub(crate) fn table_lens(&self) -> (usize, usize) {
        (self.group.members.entries().count(), self.peers.len())
    }

    /// Returns the members in the table, and then the remembered ones.
    pub(super) fn known_members(&self) -> impl Iterator<Item = u64> {
        self.group.members.holders().chain(self.remembered.members.iter().copied())
    }

    /// Adds remembered members.
    pub(super) fn remember(&mut self, more: RememberedMembers) {
        self.remembered.join(more);
        self.remembered.members.retain(|node| !self.group.members.holds(*node));
    }

    /// Moves unreachable members from the table to the remembered ones, because this node has been away.
    pub(super) fn unconfirm_members(&mut self, is_unconfirmed: impl Fn(u64) -> bool) {
        let unconfirmed =
            self.members_where(|node| !self.reachable.contains(&node) && is_unconfirmed(node));
        unconfirmed.members.iter().for_each(|node| self.group.members.remove(*node));
        self.remember(unconfirmed);
        self.journal.group_changed();
    }

    /// Forgets a remembered member. Returns `true` if the node was one.
    pub(super) fn forget_remembered(&mut self, node: u64) -> bool {
        let was_remembered = self.remembered.members.remove(&node);
        self.have_members_changed |= was_remembered;
        was_remembered
    }

    /// Forgets the remembered members that are gone according to the table of another member.
    pub(super) fn review_remembered(&mut self, table: &BucketMemberTable) {
        if self.remembered.members.is_empty() {
            return;
        }

        // A table without an entry proves nothing, unless enough later departures have displaced it.
        let has_dropped = table.left_after(self.remembered.last_departure) >= DEPARTURES_RETAINED;
        let is_gone =
            |node| table.entry(node).map_or(has_dropped, |entry| entry.incarnation().is_none());
        self.remembered.members.retain(|node| !is_gone(*node));
        self.have_members_changed = true;
        self.pending.stale = true;
    }

    /// Requests the table of a member, as long as there are remembered ones.
    pub(super) fn request_member_table(&mut self, member: u64) {
        if !self.remembered.members.is_empty() {
            // A member responds to a table that differs from its own.
            self.send(member, &Message::Members { table: BucketMemberTable::default() });
        }
    }
}
