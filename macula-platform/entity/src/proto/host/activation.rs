//! An entity in memory: its record with all changes, its queues, and what waits for its commits.
//!
//! The record is private to this file. [`Activation::record_mut`] and [`Activation::change_record`] mark it for the next
//! commit. The few changes that need no commit of their own have a method each, which gives the reason.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::inbox::EntityInbox;
use super::marks::ProjectedState;
use super::messages::CallResponder;
use super::occupancy::OccupancyEntry;
use super::overflow::ReplyRows;
use super::turn_changes::TurnChanges;
use crate::address::EntityAddress;
use crate::config::KindClass;
use crate::error::Error;
use crate::limits::{
    COMMIT_ROWS_MAX, FREED_LEN, LABELS_MAX, MESSAGES_MAX, REQUEST_LEN_MAX, WIDE_COMMIT_ROWS_MAX,
    WIDE_TURN_ROWS_MAX,
};
use crate::rows;
use crate::rows::own::{CallParking, TurnWakes};
use crate::rows::own::{RowWrite, RowWrites};
use crate::rows::projection::{ChangeMark, ProjectionKeys};
use crate::rows::record::EntityRecord;
use crate::rows::record::failures::{AttemptProcess, EntityWork, RunNumber, WorkFailures};
use crate::rows::upkeep::UpkeepPass;
use crate::wire::CallAttempt;

/// Rows of a commit that are not messages: the record, and its two old and two new rows in the index of due times.
const RECORD_ROWS: usize = 5;

/// Number of rows that one call can need for its outcome: that of its key, and that of its client.
pub(super) const CALL_ROWS: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadPhase {
    NotRequested,
    Requested,
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ActorPhase {
    NotRequested,
    /// The supervisor starts or restarts the actor.
    Awaited,
    Running,
}

/// Phase of an entity that was woken, and has been busy since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WakePhase {
    Reading,
    WakingUntil(Instant),
    /// The entity only takes memory.
    Slow,
}

#[derive(Debug)]
pub(super) struct WaitingCall {
    pub(super) attempt: Box<CallAttempt>,
    pub(super) responder: CallResponder,
    pub(super) deadline: Instant,
    /// Replies to the caller that were read from their rows.
    pub(super) stored: Option<Box<EntityRecord>>,
    /// True for a retry that has waited behind a deletion.
    pub(super) is_overtaken: bool,
    /// End of the wait of a call that has been parked.
    pub(super) parked_until: Option<Instant>,
}

/// Call that runs again when a turn wakes it, and otherwise gets the reply of its last turn.
#[derive(Debug)]
pub(super) struct ParkedCall {
    pub(super) call: WaitingCall,
    pub(super) parking: CallParking,
    pub(super) until: Instant,
    pub(super) reply: Bytes,
    pub(super) has_written: bool,
}

#[derive(Debug)]
pub(super) enum TurnSource {
    Call(WaitingCall),
    /// A message or a reminder.
    Background(EntityWork),
}

#[derive(Debug)]
pub(super) struct CurrentTurn {
    pub(super) number: u64,
    pub(super) source: TurnSource,
    /// Result of the handler, until the quota and the next commit can take it.
    pub(super) result: Option<Box<Result<TurnChanges, Error>>>,
}

#[derive(Debug)]
pub(super) struct HeldReply {
    pub(super) responder: CallResponder,
    pub(super) outcome: Result<Bytes, Error>,
    /// True if the call has added to the commit.
    pub(super) has_written: bool,
}

/// Message or reminder whose handler has succeeded.
#[derive(Debug, Clone)]
pub(super) struct HandledWork {
    pub(super) work: EntityWork,
    pub(super) number: RunNumber,
}

/// Content of one commit of an entity, and what leaves after it.
#[derive(Debug, Default)]
pub(super) struct EntityChanges {
    /// True if the commit writes the record.
    has_record: bool,
    /// True if a full store should take the commit, for example because a stored entity has expired.
    pub(super) is_deletion: bool,
    /// True if the commit has a step of a final deletion, which a full store should take together with its messages.
    pub(super) is_erasure: bool,
    /// True if the commit deletes rows, or prepares that. Unless it also `adds_data`, a full store should take it.
    pub(super) frees_rows: bool,
    /// True if a turn has made the entity grow.
    pub(super) adds_data: bool,
    /// True if a turn has found that the store takes a wide commit.
    pub(super) is_wide: bool,
    /// Length of the values that the turns of a keeper have deleted.
    pub(super) freed_len: usize,
    pub(super) rows: Vec<(String, Option<Bytes>)>,
    /// Number of the rows that the upkeep has added.
    pub(super) upkeep_rows: usize,
    /// Number of rows that one turn can need for labels, and the seal for projections.
    reserved_rows: usize,
    /// True if a message was removed from the inbox.
    handled_messages: bool,
    /// True if a reminder was set or removed.
    has_reminders: bool,
    /// True if the record has the start of an attempt, which waits for this commit.
    has_start: bool,
    pub(super) background: Vec<HandledWork>,
    /// Work whose handler has failed, and has used an attempt.
    pub(super) failed: Option<Box<EntityWork>>,
    /// Bytes by which the tenant's use of its quota changes.
    pub(super) growth: i64,
    /// Handlers that wait for this commit.
    pub(super) barriers: Vec<CallResponder>,
    pub(super) receivers: Vec<EntityAddress>,
    pub(super) publications: Vec<(String, Bytes)>,
    pub(super) replies: Vec<HeldReply>,
}

impl EntityChanges {
    pub(super) const fn has_record(&self) -> bool {
        self.has_record
    }

    pub(super) const fn is_empty(&self) -> bool {
        !self.has_record && self.rows.is_empty()
    }

    pub(super) fn rows_len(&self) -> usize {
        self.rows.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)).sum()
    }

    /// Returns true if the commit has capacity for all that another turn may add.
    pub(super) fn has_capacity(&self) -> bool {
        self.spare_rows() > 0 && self.rows_len() <= REQUEST_LEN_MAX && self.freed_len < FREED_LEN
    }

    /// Returns the number of rows that are left beside the record, and the messages and labels of one more turn.
    pub(super) const fn spare_rows(&self) -> usize {
        let beside_turn = if self.is_wide {
            WIDE_COMMIT_ROWS_MAX - WIDE_TURN_ROWS_MAX
        } else {
            COMMIT_ROWS_MAX - MESSAGES_MAX
        };
        beside_turn.saturating_sub(self.rows.len() + RECORD_ROWS + self.reserved_rows)
    }

    /// Returns true if the commit can take a row that belongs to no turn.
    pub(super) fn has_spare_row(&self) -> bool {
        self.spare_rows() > CALL_ROWS && self.has_capacity()
    }

    /// Adds the writes of rows below a prefix, in place of earlier ones with their keys.
    pub(super) fn set_rows(&mut self, prefix: &str, writes: RowWrites) {
        let is_replaced =
            |key: &str| key.strip_prefix(prefix).is_some_and(|key| writes.contains_key(key));
        self.rows.retain(|(key, _)| !is_replaced(key));
        self.rows.extend(writes.into_iter().map(|(key, value)| ([prefix, &key].concat(), value)));
    }

    /// Adds a write, in place of an earlier one with its key.
    pub(super) fn set_row(&mut self, key: String, value: Option<Bytes>) {
        self.rows.retain(|(known, _)| *known != key);
        self.rows.push((key, value));
    }
}

#[derive(Debug)]
pub(super) struct Activation {
    pub(super) number: u64,
    pub(super) class: KindClass,
    pub(super) load: LoadPhase,
    pub(super) actor: ActorPhase,

    /// The record with all changes, committed or not.
    record: EntityRecord,
    /// The record as it was last read or sealed.
    #[cfg(test)]
    sealed_record: EntityRecord,
    /// State of an entity whose kind stores none.
    pub(super) volatile_state: Option<Bytes>,
    /// Bytes of the quota that are reserved for replies which such an entity has not written yet.
    pub(super) unwritten_growth: i64,
    /// Times of the entity's rows in the index of due times, after the commit in flight.
    pub(super) indexed_ms: [Option<u64>; 2],
    /// True if the record has a row, after the commit in flight.
    is_stored: bool,
    /// `None` if the kind has no projection.
    projected: Option<Box<ProjectedState>>,

    pub(super) calls: VecDeque<WaitingCall>,
    /// Calls whose turn has ended, and whose reply waits until a later turn wakes them.
    pub(super) parked: VecDeque<ParkedCall>,
    /// Committed replies that wait until a deletion has emptied the inbox.
    pub(super) closed_replies: Vec<HeldReply>,
    pub(super) inbox: EntityInbox,
    pub(super) running: Option<CurrentTurn>,
    /// True if a call is next. Calls and background work alternate.
    pub(super) prefers_calls: bool,
    /// Time until which messages and reminders wait, after a turn was interrupted.
    pub(super) paused_until: Option<Instant>,
    pub(super) reply_rows: ReplyRows,
    pub(super) upkeep: Option<Box<UpkeepPass>>,

    /// Changes since the last seal.
    pub(super) pending: EntityChanges,
    pub(super) is_queued_for_commit: bool,
    /// Sealed changes, until their commit has succeeded.
    pub(super) committing: Option<EntityChanges>,

    pub(super) occupancy: OccupancyEntry,
    pub(super) last_used: Instant,
    /// True if only a check of labels has called the entity. A check must not fill the memory.
    pub(super) leaves_at_once: bool,
    /// Time to which the entity's timer was last set.
    pub(super) timer_at: Instant,
    /// Limits of woken entities against which this one counts.
    pub(super) wake: Option<WakePhase>,
}

impl Activation {
    pub(super) fn new(number: u64, class: KindClass, now: Instant) -> Self {
        Self {
            number,
            class,
            load: LoadPhase::NotRequested,
            actor: ActorPhase::NotRequested,
            record: EntityRecord::default(),
            #[cfg(test)]
            sealed_record: EntityRecord::default(),
            volatile_state: None,
            unwritten_growth: 0,
            indexed_ms: [None; 2],
            is_stored: false,
            projected: None,
            calls: VecDeque::new(),
            parked: VecDeque::new(),
            closed_replies: Vec::new(),
            inbox: EntityInbox::default(),
            running: None,
            prefers_calls: false,
            paused_until: None,
            reply_rows: ReplyRows::default(),
            upkeep: None,
            pending: EntityChanges::default(),
            is_queued_for_commit: false,
            committing: None,
            occupancy: OccupancyEntry::Uncounted,
            last_used: now,
            leaves_at_once: false,
            // `schedule` takes this time for a timer that has fired, and so sets the first one.
            timer_at: now,
            wake: None,
        }
    }

    /// Takes the record from the store; `None` if the entity has no row.
    pub(super) fn finish_load(
        &mut self,
        address: &EntityAddress,
        stored: Option<EntityRecord>,
        has_labels: bool,
    ) {
        self.load = LoadPhase::Done;
        self.is_stored = stored.is_some();
        self.record = stored.unwrap_or_default();
        #[cfg(test)]
        self.sealed_record.clone_from(&self.record);

        // A turn can delete the rows of all old labels, and write as many new ones.
        if has_labels || !self.record.labels.is_empty() {
            self.pending.reserved_rows = 2 * LABELS_MAX;
        }

        // The row that has woken the entity may be left from a record that an operator has deleted.
        let indexed_ms = self.record.indexed_ms();
        if let [Some(seen_ms), _] = self.indexed_ms
            && !indexed_ms.contains(&Some(seen_ms))
        {
            self.pending.rows.push((rows::due(address, seen_ms), None));
        }
        self.indexed_ms = indexed_ms;
    }

    /// Makes each commit that changes the loaded state write marks for some projections.
    pub(super) fn project(&mut self, projections: Arc<[ProjectionKeys]>) {
        let projected = ProjectedState::new(projections, &self.record);
        self.pending.reserved_rows += projected.rows_max();
        self.projected = Some(Box::new(projected));
    }

    pub(super) const fn record(&self) -> &EntityRecord {
        &self.record
    }

    /// Returns the record for a change, and marks it for the next commit.
    pub(super) const fn record_mut(&mut self) -> &mut EntityRecord {
        self.pending.has_record = true;
        &mut self.record
    }

    /// Runs a function that returns whether the record has to be written. If so, marks the record and returns true.
    pub(super) fn change_record(&mut self, change: impl FnOnce(&mut EntityRecord) -> bool) -> bool {
        let has_changed = change(&mut self.record);
        self.pending.has_record |= has_changed;
        has_changed
    }

    /// As [`change_record`](Self::change_record), and the commit also writes the entity's row in the index of due times.
    pub(super) fn change_reminders(&mut self, change: impl FnOnce(&mut EntityRecord) -> bool) {
        if self.change_record(change) {
            self.pending.has_reminders = true;
        }
    }

    /// Removes something from the record. Only a record that has a row needs a commit for that.
    pub(super) fn shrink_record(&mut self, shrink: impl FnOnce(&mut EntityRecord)) {
        shrink(&mut self.record);
        self.pending.has_record |= self.is_stored;
    }

    /// Removes the replies that have expired. That needs no commit: the stored ones have the same time limits.
    pub(super) fn prune_replies(&mut self, wall_ms: u64) {
        self.record.prune(wall_ms);
    }

    /// Removes the replies for which a client no longer waits. That needs no commit: each of its calls says so again.
    pub(super) fn acknowledge(&mut self, call: &CallAttempt) {
        self.record.acknowledge(call);
    }

    /// Continues with the failures of an activation whose commit has failed. They wait for the next commit, because one of
    /// their own would be repeated without a back-off for as long as the store fails.
    pub(super) fn restore_failures(&mut self, failures: WorkFailures) {
        self.record.failures = failures;
        self.record.prune_failures();
    }

    /// Adds the start of work to the next commit, if the work `is_suspect` or has crashed before.
    pub(super) fn record_start(
        &mut self,
        work: &EntityWork,
        process: AttemptProcess,
        is_suspect: bool,
    ) {
        let needs_start = is_suspect || self.record.failures.crashes(work) > 0;
        if needs_start && self.change_record(|record| record.failures.start(work, process)) {
            self.pending.has_start = true;
        }
    }

    /// Removes the starts of calls that have ended, because the next owner would count them as crashes.
    pub(super) fn cancel_call_starts(&mut self) {
        let running = self.running.as_ref().and_then(|turn| turn.source.call());
        let next = running.or_else(|| self.calls.front()).map(|call| &call.attempt);
        let failures = &mut self.record.failures;
        let crashed: Vec<_> = failures.failed().map(|(work, _)| work.clone()).collect();

        // A start names only the request. It stays if the next call has that request, and needs a start itself.
        self.pending.has_record |= failures.cancel_starts(|work| match work {
            EntityWork::Call(name) => next.is_some_and(|next| {
                next.message.name == *name && (next.is_retry || crashed.contains(work))
            }),
            EntityWork::Message(_) | EntityWork::Reminder { .. } => true,
        });
    }

    /// Deletes the state, the reminders, the expiry and the labels. The stored replies stay.
    pub(super) fn delete(&mut self, address: &EntityAddress) {
        self.pending.is_deletion |= self.is_stored;
        self.volatile_state = None;
        self.record_mut().delete();
        for (key, value) in self.record_mut().clear_labels(address) {
            self.pending.set_row(key, value);
        }
    }

    /// Turns the pending changes into the rows of a commit. Changes that were sealed before and are not committed come first.
    pub(super) fn seal(
        &mut self,
        address: &EntityAddress,
        new_mark: impl FnOnce() -> ChangeMark,
    ) -> &EntityChanges {
        let sealed = self.committing.take().unwrap_or_else(|| self.take_pending(address, new_mark));
        self.committing.insert(sealed)
    }

    fn take_pending(
        &mut self,
        address: &EntityAddress,
        new_mark: impl FnOnce() -> ChangeMark,
    ) -> EntityChanges {
        let mut changes = std::mem::take(&mut self.pending);
        self.pending.reserved_rows = changes.reserved_rows;
        self.is_queued_for_commit = false;
        if !changes.has_record {
            changes.is_deletion = changes.frees_rows && !changes.adds_data;
            return changes;
        }

        // The record also has the replies that were only in memory so far.
        changes.growth += std::mem::take(&mut self.unwritten_growth);

        // A turn after the expiry may have given the entity new data, or sent messages.
        changes.is_deletion &= self.record.obsolete_ms().is_some() && changes.receivers.is_empty();
        changes.is_deletion |= changes.is_erasure && self.record.data_len() == 0;
        changes.is_deletion |=
            (self.class.works_in_full_store() || changes.frees_rows) && !changes.adds_data;

        if let Some(projected) = &mut self.projected {
            changes.rows.extend(projected.seal(address.id(), &mut self.record, new_mark));
        }

        let value = self.record.to_row(address);
        self.is_stored = value.is_some();
        changes.rows.push((rows::state(address), value));
        #[cfg(test)]
        self.sealed_record.clone_from(&self.record);

        // The value of the row in the index depends on the reminders, so it can change while the time stays.
        let indexed_ms = self.record.indexed_ms();
        if self.indexed_ms != indexed_ms || changes.has_reminders {
            for old_ms in self.indexed_ms.into_iter().flatten() {
                changes.set_row(rows::due(address, old_ms), None);
            }
            for (key, value) in self.record.due_rows(address) {
                changes.set_row(key, value);
            }
        }
        self.indexed_ms = indexed_ms;
        changes
    }

    /// Returns true if the state, the reminders or the expiry have a change that no commit will write.
    #[cfg(test)]
    pub(super) fn has_unmarked_change(&self) -> bool {
        let EntityRecord { state, reminders, expires_ms, .. } = &self.sealed_record;
        let is_equal = self.record.state == *state
            && self.record.reminders == *reminders
            && self.record.expires_ms == *expires_ms;
        !is_equal && !self.pending.has_record
    }

    pub(super) fn has_uncommitted_record(&self) -> bool {
        self.uncommitted().any(|changes| changes.has_record)
    }

    pub(super) fn has_uncommitted_start(&self) -> bool {
        self.uncommitted().any(|changes| changes.has_start)
    }

    /// Returns true if the store may still have messages that were removed from the inbox.
    pub(super) fn has_uncommitted_removal(&self) -> bool {
        self.uncommitted().any(|changes| changes.handled_messages)
    }

    /// Returns true while the handler of a message or a reminder runs.
    pub(super) fn runs_background(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|turn| turn.result.is_none() && turn.source.call().is_none())
    }

    /// Returns true if a turn runs, or a change is not committed yet.
    pub(super) const fn has_unfinished_work(&self) -> bool {
        self.running.is_some() || self.committing.is_some() || !self.pending.is_empty()
    }

    /// Returns the changes that a reply has to wait for.
    pub(super) fn last_changes(&mut self) -> Option<&mut EntityChanges> {
        if self.pending.is_empty() { self.committing.as_mut() } else { Some(&mut self.pending) }
    }

    /// Returns the changes that are not committed, the newest first.
    pub(super) fn uncommitted(&self) -> impl DoubleEndedIterator<Item = &EntityChanges> {
        std::iter::once(&self.pending).chain(&self.committing)
    }

    /// Returns the writes that are not committed, the newest commit first.
    pub(super) fn uncommitted_rows(&self) -> impl DoubleEndedIterator<Item = &RowWrite> {
        self.uncommitted().flat_map(|changes| &changes.rows)
    }

    /// Puts the calls that a turn wakes before all other calls.
    pub(super) fn wake_parked(&mut self, wakes: &TurnWakes) {
        let mut wakes_one = wakes.wakes_one;
        let mut index = 0;
        while let Some(parked) = self.parked.get(index) {
            let is_signalled = wakes.signals.contains(&parked.parking.signal);
            let is_chosen =
                !is_signalled && parked.parking.takes_any && std::mem::take(&mut wakes_one);
            if (is_signalled || is_chosen)
                && let Some(ParkedCall { call, until, .. }) = self.parked.remove(index)
            {
                self.calls.push_front(WaitingCall { parked_until: Some(until), ..call });
            } else {
                index += 1;
            }
        }
    }

    /// Returns the call that runs, and then those that wait.
    pub(super) fn open_calls(&self) -> impl Iterator<Item = &WaitingCall> {
        self.running.as_ref().and_then(|turn| turn.source.call()).into_iter().chain(&self.calls)
    }

    /// Returns the first message and the reminders that are due, each with its time.
    fn due_work(&self, wall_ms: u64) -> impl Iterator<Item = (u64, EntityWork)> {
        let due = self.record.reminders.iter().filter(move |(_, entry)| entry.due_ms <= wall_ms);
        let message = self.inbox.first();
        due.map(|(name, reminder)| (reminder.due_ms, reminder.work(name)))
            .chain(message.map(|first| (first.sent_ms, EntityWork::Message(first.key.clone()))))
    }

    /// Returns the reminder or message that has waited for the longest time, and does not back off.
    pub(super) fn next_background(&self, wall_ms: u64) -> Option<(u64, EntityWork)> {
        let failures = &self.record.failures;
        self.due_work(wall_ms).filter(|(_, work)| failures.delaying(work, wall_ms).is_none()).min()
    }

    /// Returns true if a message or a reminder from before a time may still have to be handled.
    pub(super) fn has_work_before(&self, at_ms: u64) -> bool {
        self.inbox.may_have_message_before(at_ms)
            // A turn deletes its entity by an expiry at the time zero. That expiry waits for no work, not even for work with
            // the time zero.
            || self.due_work(at_ms).any(|(due_ms, _)| due_ms.max(1) <= at_ms)
    }

    /// Returns true if a message, a reminder or the expiry is due, even if it backs off.
    pub(super) fn has_due_work(&self, wall_ms: u64) -> bool {
        self.inbox.first().is_some() || self.record.deadlines_ms().any(|at_ms| at_ms <= wall_ms)
    }

    /// Removes a message from the inbox. Returns false if the queue does not have it.
    pub(super) fn remove_message(&mut self, key: &str) -> bool {
        let Some(removed) = self.inbox.remove(key) else { return false };
        self.pending.rows.push((removed.key, None));
        self.pending.handled_messages = true;
        true
    }

    /// Removes the first messages from the inbox.
    pub(super) fn remove_first_messages(&mut self, count: usize) {
        for _ in 0..count {
            let Some(key) = self.inbox.first().map(|first| first.key.clone()) else { return };
            self.remove_message(&key);
        }
    }

    /// Removes the failure of a message that is no longer the first one.
    pub(super) fn prune_message_failures(&mut self) {
        self.pending.has_record |= self.record.failures.retain(|work| match work {
            EntityWork::Message(key) => self.inbox.first().is_some_and(|first| first.key == *key),
            EntityWork::Reminder { .. } | EntityWork::Call(_) => true,
        });
    }
}

impl TurnSource {
    pub(super) const fn call(&self) -> Option<&WaitingCall> {
        match self {
            Self::Call(call) => Some(call),
            Self::Background(_) => None,
        }
    }
}
