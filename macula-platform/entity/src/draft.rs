//! An entity's record with the changes that no commit has yet. A draft has no IO and no clock.
//!
//! All changes of an entity become rows here: those of a host, and those of an operator while no host runs.
//! [`TurnChanges`](turn_changes::TurnChanges) checks the outcome of a turn and applies it, and [`EntityDraft::seal`] returns the rows.
//!
//! The record is private to this file. [`EntityDraft::record_mut`] and [`EntityDraft::change_record`] mark it for the next
//! commit. The few changes that need no commit of their own have a method each, which gives the reason.
//!
//! *Pending* changes still grow, and the *seal* fixes them as the rows of one commit. The *index of due times* has the rows by
//! which a host finds entities whose time has come. A *keeper* is an entity of the system kind that keeps items for other entities.
//! A *volatile* entity has its state only in memory.

pub(crate) mod changes;
mod marks;
pub(crate) mod repair;
pub(crate) mod space;
pub(crate) mod turn_changes;

use std::sync::Arc;

use bytes::Bytes;

use crate::address::EntityAddress;
use crate::limits::LABELS_MAX;
use crate::rows;
use crate::rows::projection::{ChangeMark, ProjectionKeys};
use crate::rows::record::EntityRecord;
use crate::rows::record::failures::WorkFailures;
use crate::rows::usage::{self, signed};
use crate::store::StoreCommit;
use crate::wire::{CallAttempt, EntityMessage};
use changes::{EntityChanges, RecordWrite};
use marks::ProjectedState;
use space::{EntityRemoval, RowBalance, StoreSpace};

#[derive(Debug, Default)]
pub(crate) struct EntityDraft {
    /// The record with all changes, sealed or not.
    record: EntityRecord,
    /// Changes since the last seal.
    pending: EntityChanges,
    /// Rows of the record once all sealed changes are committed.
    stored: RecordRows,
    /// `None` if the kind has no projection.
    projected: Option<Box<ProjectedState>>,
    /// State of an entity whose kind stores none.
    volatile_state: Option<Bytes>,
    /// Bytes of the quota that are reserved for replies which such an entity has not written yet.
    unwritten_growth: i64,
    /// The record as it was last read or sealed.
    #[cfg(test)]
    sealed_record: EntityRecord,
}

#[derive(Debug, Default)]
struct RecordRows {
    /// True if the record itself has a row.
    exists: bool,
    /// Times of its rows in the index of due times.
    indexed_ms: [Option<u64>; 2],
}

/// Changes that have all their rows, and take no further ones.
#[derive(Debug)]
pub(crate) struct SealedChanges {
    pub(crate) changes: EntityChanges,
    pub(crate) space: StoreSpace,
}

impl EntityDraft {
    /// Begins with the record in the store; `None` if the entity has no row.
    pub(crate) fn new(stored: Option<EntityRecord>) -> Self {
        let exists = stored.is_some();
        let record = stored.unwrap_or_default();
        Self {
            stored: RecordRows { exists, indexed_ms: record.indexed_ms() },
            #[cfg(test)]
            sealed_record: record.clone(),
            record,
            ..Self::default()
        }
    }

    /// Leaves space in each commit for a turn that deletes the rows of all old labels, and writes as many new ones.
    pub(crate) const fn reserve_label_rows(&mut self) {
        self.pending.reserve_rows(2 * LABELS_MAX);
    }

    /// Makes each commit that changes the state write marks for some projections.
    pub(crate) fn project(&mut self, projections: Arc<[ProjectionKeys]>) {
        let projected = ProjectedState::new(projections, &self.record);
        self.pending.reserve_rows(projected.rows_max());
        self.projected = Some(Box::new(projected));
    }

    pub(crate) const fn record(&self) -> &EntityRecord {
        &self.record
    }

    pub(crate) const fn volatile_state(&self) -> Option<&Bytes> {
        self.volatile_state.as_ref()
    }

    pub(crate) const fn pending(&self) -> &EntityChanges {
        &self.pending
    }

    pub(crate) const fn pending_mut(&mut self) -> &mut EntityChanges {
        &mut self.pending
    }

    /// Returns the earliest time that the entity has in the index of due times, once all sealed changes are committed.
    pub(crate) fn first_indexed_ms(&self) -> Option<u64> {
        self.stored.indexed_ms.into_iter().flatten().min()
    }

    /// Deletes a row in the index of due times, unless the record has that time.
    pub(crate) fn remove_stale_index_row(&mut self, address: &EntityAddress, due_ms: u64) {
        if !self.stored.indexed_ms.contains(&Some(due_ms)) {
            self.pending.set_row(rows::due(address, due_ms), None);
        }
    }

    /// Returns the record for a change, and marks it for the next commit.
    pub(crate) fn record_mut(&mut self) -> &mut EntityRecord {
        self.pending.write_record(RecordWrite::Record);
        &mut self.record
    }

    /// Runs a function that returns whether the record has to be written, and marks the record if so.
    pub(crate) fn change_record(&mut self, change: impl FnOnce(&mut EntityRecord) -> bool) {
        if change(&mut self.record) {
            self.pending.write_record(RecordWrite::Record);
        }
    }

    /// As [`change_record`](Self::change_record), and the commit also writes the entity's rows in the index of due times.
    pub(crate) fn change_reminders(&mut self, change: impl FnOnce(&mut EntityRecord) -> bool) {
        if change(&mut self.record) {
            self.pending.write_record(RecordWrite::RecordAndIndex);
        }
    }

    /// Removes something from the record. Only a record that has a row needs a commit for that.
    pub(crate) fn shrink_record(&mut self, shrink: impl FnOnce(&mut EntityRecord)) {
        shrink(&mut self.record);
        if self.stored.exists {
            self.pending.write_record(RecordWrite::Record);
        }
    }

    /// Removes the replies that have expired. That needs no commit: the stored ones have the same time limits.
    pub(crate) fn prune_replies(&mut self, wall_ms: u64) {
        self.record.prune(wall_ms);
    }

    /// Removes the replies for which a client no longer waits. That needs no commit: each of its calls says so again.
    pub(crate) fn acknowledge(&mut self, call: &CallAttempt) {
        self.record.acknowledge(call);
    }

    /// Continues with the failures of an activation whose commit has failed. They wait for the next commit, because one of
    /// their own would be repeated without a back-off for as long as the store fails.
    pub(crate) fn restore_failures(&mut self, failures: WorkFailures) {
        self.record.failures = failures;
        self.record.prune_failures();
    }

    /// Keeps the state of a volatile entity, which no commit writes.
    fn set_volatile_state(&mut self, state: Bytes) {
        self.volatile_state = Some(state);
    }

    /// Returns the bytes of the quota that are reserved for replies which are only in memory.
    pub(crate) const fn unwritten_growth(&self) -> i64 {
        self.unwritten_growth
    }

    /// Counts a reply that stays in memory until the record is written, and returns the bytes that it takes of the quota.
    pub(crate) fn add_unwritten_reply(&mut self, growth: i64) -> i64 {
        // Without a write, the replies in the store are not freed.
        let growth = growth.max(-self.unwritten_growth);
        self.unwritten_growth += growth;
        growth
    }

    /// Removes the replies that have expired before they were written, and returns the bytes of the quota that this frees.
    pub(crate) fn expire_unwritten_replies(
        &mut self,
        address: &EntityAddress,
        wall_ms: u64,
    ) -> i64 {
        if self.unwritten_growth == 0 || self.pending.has_record() {
            return 0;
        }

        self.record.prune(wall_ms);
        let valid = signed(usage::of_replies(address.id(), &self.record));
        let expired = (self.unwritten_growth - valid).max(0);
        self.unwritten_growth -= expired;
        expired
    }

    /// Removes the expired replies from the record, if the time of its cleanup has come.
    pub(crate) fn clean_up(&mut self, wall_ms: u64) {
        if self.record.cleanup_ms.is_some_and(|at_ms| at_ms <= wall_ms) {
            self.record_mut().cleanup_ms = None;
            self.record.prune(wall_ms);
            self.pending.note_balance(RowBalance::Frees);
        }
    }

    /// Makes sure that a record which will be written has a time for its next cleanup. Call this before a seal.
    pub(crate) fn plan_cleanup(&mut self, wall_ms: u64) {
        if self.pending.has_record() {
            self.record.plan_cleanup(wall_ms);
        }
    }

    /// Adds a message from the entity to another one.
    pub(crate) fn send(
        &mut self,
        from: &EntityAddress,
        to: EntityAddress,
        message: EntityMessage,
        wall_ms: u64,
    ) {
        let (stamp, value) = self.record_mut().next_message(message, wall_ms);
        let key = rows::message(&to, stamp, from);
        self.pending.add_message(to, key, value);
    }

    /// Deletes the state, the reminders, the expiry and the labels. The stored replies stay.
    pub(crate) fn delete(&mut self, address: &EntityAddress) {
        if self.stored.exists {
            self.pending.note_removal(EntityRemoval::Expiry);
        }
        self.volatile_state = None;
        self.record_mut().delete();
        for (key, value) in self.record.clear_labels(address) {
            self.pending.set_row(key, value);
        }
    }

    /// Deletes all data of the entity, and closes it. [`crate::rows::record::deletion`] has the phases that follow.
    pub(crate) fn begin_final_deletion(&mut self, address: &EntityAddress, wall_ms: u64) {
        self.delete(address);
        self.record.begin_deletion(wall_ms);
        self.pending.note_removal(EntityRemoval::Final);
    }

    /// Sends the request of a deletion to the next keeper that has got none, and returns that keeper.
    pub(crate) fn ask_next_keeper(
        &mut self,
        address: &EntityAddress,
        wall_ms: u64,
    ) -> Option<EntityAddress> {
        let request = self.record.next_erasure(address, wall_ms)?;
        self.pending.write_record(RecordWrite::Record);
        self.pending.add_message(request.keeper.clone(), request.key, request.value);
        self.pending.note_removal(EntityRemoval::Final);
        Some(request.keeper)
    }

    /// Takes the pending changes, and adds the rows of the record to them. Only a kind with projections needs a `new_mark`.
    pub(crate) fn seal(
        &mut self,
        address: &EntityAddress,
        new_mark: impl FnOnce() -> ChangeMark,
    ) -> SealedChanges {
        if let Some(projected) = &mut self.projected
            && self.pending.has_record()
        {
            for (key, value) in projected.seal(address.id(), &mut self.record, new_mark) {
                self.pending.add_row(key, value);
            }
        }
        self.seal_record(address)
    }

    /// Returns the commit of the pending changes, for a writer that is no host and has an epoch of the shard.
    ///
    /// The commit always has the record. It has no marks for projections, because only a host knows those of a kind.
    pub(crate) fn take_commit(
        &mut self,
        address: &EntityAddress,
        epoch: u64,
        wall_ms: u64,
    ) -> StoreCommit {
        self.record_mut().plan_cleanup(wall_ms);
        let SealedChanges { changes, space } = self.seal_record(address);
        StoreCommit {
            fences: vec![(rows::fence(address.shard()), epoch)],
            writes: changes.into_rows(),
            is_deletion: space == StoreSpace::Reserve,
        }
    }

    /// Takes the pending changes. If they mark the record, adds its row and its rows in the index of due times.
    fn seal_record(&mut self, address: &EntityAddress) -> SealedChanges {
        let mut changes = self.pending.take();
        let space = changes.needed_space(address.class(), &self.record);
        if !changes.has_record() {
            return SealedChanges { changes, space };
        }

        // The record also has the replies that were only in memory so far.
        changes.add_growth(std::mem::take(&mut self.unwritten_growth));

        let value = self.record.to_row(address);
        let stored = RecordRows { exists: value.is_some(), indexed_ms: self.record.indexed_ms() };
        changes.add_row(rows::state(address), value);

        // The value of a row in the index depends on the reminders, so it can change while the time stays.
        if stored.indexed_ms != self.stored.indexed_ms || changes.has_index() {
            // For a time that stays, the write below replaces this deletion.
            for old_ms in self.stored.indexed_ms.into_iter().flatten() {
                changes.set_row(rows::due(address, old_ms), None);
            }
            for (key, value) in self.record.due_rows(address) {
                changes.set_row(key, value);
            }
        }

        self.stored = stored;
        #[cfg(test)]
        self.sealed_record.clone_from(&self.record);
        SealedChanges { changes, space }
    }

    /// Returns true if the state, the reminders or the expiry have a change that no commit will write.
    #[cfg(test)]
    pub(crate) fn has_unmarked_change(&self) -> bool {
        let EntityRecord { state, reminders, expires_ms, .. } = &self.sealed_record;
        let is_equal = self.record.state == *state
            && self.record.reminders == *reminders
            && self.record.expires_ms == *expires_ms;
        !is_equal && !self.pending.has_record()
    }
}
