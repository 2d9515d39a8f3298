//! Members that missed garbage collections.
//!
//! Each garbage collection begins an *epoch*, and messages of other epochs are ignored. A member
//! that missed one collection is sent it, and applies it too. An evicted member that missed more
//! must resynchronize. It keeps only its own updates that no other member knew, and takes
//! everything else from the others. So it brings back nothing that was removed meanwhile.
//!
//! A node that enters an epoch, in one of these ways or as a new member, is sent the last
//! collection. So each member can forward it to the next.
//!
//! A member that was *not* evicted cannot miss more than one collection, because each collection
//! waits for all members. The exception is a member whose files were restored from a backup. All
//! members had seen all data of such a copy. So the member retains what it has written since it was
//! restored, and what it has removed since.
//!
//! A group that was never connected to this one has another *lineage*. Neither group ever had what
//! the other has forgotten, so both are merged as they are.

use std::sync::Arc;
use std::time::Instant;

use macula_core::replica::ReplicaId;
use macula_core::settings::ms;

use super::epoch::{GcGeneration, GcRound, GroupAncestry};
use crate::bucket::Bucket;
use crate::context::DotSet;
use crate::replication::buffer::Buffer;
use crate::replication::consistency::LoadState;
use crate::replication::members::{ALL_BEFORE, known_of_member};
use crate::replication::message::Message;
use crate::replication::replica::Replica;

/// Returns the data that a replica retains when it resynchronizes, given its updates that others
/// know. Also returns the updates of others that it has removed since its files were restored.
fn retained_part(bucket: &Bucket, node: u64, known: &DotSet) -> (Bucket, DotSet) {
    let has_marker =
        |replica: &ReplicaId| replica.node == node && known.last(*replica) == ALL_BEFORE;
    let Some(last) = known.replicas().find(has_marker) else {
        return (bucket.own_part(node, known), DotSet::default());
    };
    // The present incarnation is a new one in any case, also if the clock was set back.
    let is_new = |replica: ReplicaId| replica >= last || replica == bucket.replica();
    bucket.new_part(node, |dot| is_new(dot.replica) && !known.contains(dot))
}

impl Replica {
    /// Returns `true` if a node of a group has missed more than the last collection of this group, or
    /// has collected different replicas.
    pub(crate) fn has_missed_too_much(
        &self,
        epoch: GcGeneration,
        ancestry: &GroupAncestry,
    ) -> bool {
        let group = &self.group;
        group.ancestry.is_too_old(group.epoch, group.collection.before, epoch, ancestry)
    }

    /// Records that the states of this epoch are still missing. The other members may be gone, so
    /// this ends after a timeout.
    fn catch_up(&mut self, now: Instant) {
        self.catches_up_until = Some(now + ms(self.config.collect_ms));
    }

    /// Sends a node that is in an earlier epoch what it has missed.
    pub(crate) fn send_epoch(&mut self, to: u64, epoch: GcGeneration, theirs: &GroupAncestry) {
        let collection = self.group.collection.clone();
        let ancestry = self.group.ancestry.clone();
        if !self.has_missed_too_much(epoch, theirs) {
            return self.send(to, &Message::Collect { collection, ancestry });
        }

        let now = self.wall_clock.map(|(now, _)| now);
        let is_catching_up =
            self.catches_up_until.is_some_and(|until| now.is_none_or(|now| now < until));
        if is_catching_up {
            // Other members know which updates of the peer are known. A replica that is still
            // catching up does not.
            return;
        }

        // The known updates of a node that is not in the member table cannot be determined.
        let known = self.group.members.entry(to).map(|_| {
            let context = self.bucket.context();
            let Some(evicted) = self.group.members.known_of(to) else {
                return known_of_member(context, to);
            };
            let mut known = context.of_node(to);
            known.join(evicted);
            known
        });
        self.send(to, &Message::Resync { collection, known, ancestry });
    }

    /// Handles a collection that another member reports.
    pub(crate) fn on_collect(
        &mut self,
        now: Instant,
        from: u64,
        collection: &GcRound,
        ancestry: &GroupAncestry,
    ) {
        let is_other_group = !self.group.ancestry.shares(ancestry);
        let is_next = collection.before == self.group.epoch;
        if collection.epoch() > self.group.epoch && (is_next || is_other_group) {
            // This member leaves its group for the other one. The remaining members of its group
            // have missed nothing there, except those that had missed something before.
            if is_other_group {
                self.catch_up(now);
                self.group.ancestry.cross(self.group.epoch, collection.epoch(), ancestry);
            }
            self.collect(now, collection);
            self.join_ancestry(ancestry);
            self.greet(now, from, true);
        }
    }

    /// Forgets the collected replicas, and enters the next epoch.
    pub(super) fn collect(&mut self, now: Instant, collection: &GcRound) {
        let changed = self.bucket.forget(&collection.departed);
        let replicas: Vec<ReplicaId> =
            collection.departed.iter().map(|(replica, _)| *replica).collect();
        self.buffer.forget(&replicas);

        self.group.epoch = collection.epoch();
        self.group.collection = collection.clone();
        if replicas.contains(&self.bucket.replica()) {
            self.begin_incarnation(now);
        }

        self.journal.rewrite(Some(changed));
        self.discard_previous_epoch(now);
    }

    /// Discards surveys, sessions and deferred changes of the previous epoch.
    fn discard_previous_epoch(&mut self, now: Instant) {
        self.journal.group_changed();
        self.forget_stability();
        self.deferred.clear();
        self.end_sessions(now);
        self.pending.stale = true;
    }

    /// Writes as a new incarnation from now on.
    pub(crate) fn begin_incarnation(&mut self, now: Instant) {
        self.group.incarnation = self.wall_ms(now).max(self.group.incarnation.saturating_add(1));
        let replica = ReplicaId { node: self.node, incarnation: self.group.incarnation };
        self.bucket.write_as(replica, 0, u64::MAX);
        self.on_members_changed(now);
    }

    /// Repeats the removals that were made here since the files were restored, now that the states
    /// of the other members are here.
    pub(crate) fn repeat_removals(&mut self, now: Instant) {
        let removed = std::mem::take(&mut self.group.removed);
        if removed.is_empty() {
            return;
        }

        self.journal.group_changed();
        for change in self.bucket.remove_updates(&removed).unwrap_or_default() {
            self.record_local_change(Arc::new(change));
        }
        self.push_all(now);
    }

    /// Enters the epoch of another member, after missing too much. Keeps only the local updates that
    /// are not in `known`.
    pub(crate) fn resync(
        &mut self,
        now: Instant,
        collection: GcRound,
        known: Option<&DotSet>,
        ancestry: &GroupAncestry,
    ) {
        let group = &self.group;
        if !ancestry.is_too_old(collection.epoch(), collection.before, group.epoch, &group.ancestry)
        {
            return;
        }

        // Without `known`, all local updates count as known, so that none of them comes back.
        let mut all = self.bucket.context().clone();
        if known.is_none() {
            // The others have dropped the entry of this node, and maybe those of further members.
            self.unconfirm_members(|_| true);
            if self.stats.compared == 0 {
                // No member has the writes since the start.
                all.forget(self.bucket.replica());
            }
        }

        (self.bucket, self.group.removed) =
            retained_part(&self.bucket, self.node, known.unwrap_or(&all));
        self.stats.resyncs += 1;
        self.loading = LoadState::Waiting(None);
        self.catch_up(now);

        self.group.epoch = collection.epoch();
        self.group.ancestry.clone_from(ancestry);
        self.group.collection = collection;
        self.begin_incarnation(now);

        // The remaining changes are sent by anti-entropy.
        self.buffer = Buffer::after(self.buffer.last());
        self.journal.rewrite(None);
        self.discard_previous_epoch(now);

        for peer in self.peers.values_mut() {
            peer.active = false;
            peer.needs_sync = true;
            peer.has_synced = false;
        }
        let peers: Vec<u64> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|node| self.mark_unresponsive(now, node));
    }
}
