//! An entity in memory: its record with all changes, its queues, and what waits for its commits.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;

use super::inbox::EntityInbox;
use super::job_changes::JobChanges;
use super::messages::CallResponder;
use super::overflow::ReplyRows;
use crate::address::EntityAddress;
use crate::error::Error;
use crate::limits::{COMMIT_ROWS_MAX, MESSAGES_MAX, REQUEST_LEN_MAX};
use crate::record::EntityRecord;
use crate::record::failures::EntityWork;
use crate::wire::CallAttempt;

/// Rows of a commit that are not messages: the record, and its old and new due time.
const RECORD_ROWS: usize = 3;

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
}

#[derive(Debug)]
pub(super) enum JobSource {
    Call(WaitingCall),
    /// A message or a reminder.
    Background(EntityWork),
}

#[derive(Debug)]
pub(super) struct CurrentJob {
    pub(super) number: u64,
    pub(super) source: JobSource,
    /// Result of the handler, until the quota and the next commit can take it.
    pub(super) result: Option<Box<Result<JobChanges, Error>>>,
}

#[derive(Debug)]
pub(super) struct HeldReply {
    pub(super) responder: CallResponder,
    pub(super) outcome: Result<Bytes, Error>,
    /// True if the call has added to the commit.
    pub(super) has_written: bool,
}

/// Content of one commit of an entity, and what leaves after it.
#[derive(Debug, Default)]
pub(super) struct EntityChanges {
    pub(super) has_record: bool,
    /// True if a stored entity has expired, and only its replies are written.
    pub(super) is_deletion: bool,
    /// True if a queue has got new jobs.
    pub(super) adds_data: bool,
    pub(super) rows: Vec<(String, Option<Bytes>)>,
    /// Number of rows that one job can need for labels.
    pub(super) label_rows: usize,
    /// True if a message was removed from the inbox.
    pub(super) handled_messages: bool,
    /// True if a reminder was set or removed.
    pub(super) has_reminders: bool,
    /// True if the record has the start of an attempt, which waits for this commit.
    pub(super) has_start: bool,
    /// Messages and reminders whose handlers have succeeded, each with the number of its attempt.
    pub(super) background: Vec<(EntityWork, u32)>,
    /// Bytes by which the tenant's use of its quota changes.
    pub(super) growth: i64,
    /// Handlers that wait for this commit.
    pub(super) barriers: Vec<CallResponder>,
    pub(super) receivers: Vec<EntityAddress>,
    pub(super) publications: Vec<(String, Bytes)>,
    pub(super) replies: Vec<HeldReply>,
}

impl EntityChanges {
    pub(super) const fn is_empty(&self) -> bool {
        !self.has_record && self.rows.is_empty()
    }

    pub(super) fn rows_len(&self) -> usize {
        self.rows.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)).sum()
    }

    /// Returns true if the commit has capacity for all that another job may add.
    pub(super) fn has_capacity(&self) -> bool {
        self.spare_rows() > 0 && self.rows_len() <= REQUEST_LEN_MAX
    }

    /// Returns the number of rows that are left beside the record, and the messages and labels of one more job.
    pub(super) const fn spare_rows(&self) -> usize {
        COMMIT_ROWS_MAX
            .saturating_sub(self.rows.len() + RECORD_ROWS + MESSAGES_MAX + self.label_rows)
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
    pub(super) load: LoadPhase,
    pub(super) actor: ActorPhase,
    pub(super) record: EntityRecord,
    /// State of an entity whose kind stores none.
    pub(super) volatile_state: Option<Bytes>,
    /// Bytes of the quota that are reserved for replies which such an entity has not written yet.
    pub(super) unwritten_growth: i64,
    /// Time of the entity's row in the index of due times, after the commit in flight.
    pub(super) indexed_due: Option<u64>,
    pub(super) is_stored: bool,
    pub(super) calls: VecDeque<WaitingCall>,
    /// Calls of idle workers that wait for jobs.
    pub(super) parked: VecDeque<WaitingCall>,
    pub(super) inbox: EntityInbox,
    pub(super) running: Option<CurrentJob>,
    /// Calls and background work take turns.
    pub(super) prefers_calls: bool,
    pub(super) reply_rows: ReplyRows,
    pub(super) pending: EntityChanges,
    pub(super) is_queued_for_commit: bool,
    pub(super) committing: Option<EntityChanges>,
    /// Key in the host's list of idle entities.
    pub(super) idle_number: Option<u64>,
    /// True while the entity counts against its tenant's share of the busy ones.
    pub(super) is_counted_busy: bool,
    pub(super) last_used: Instant,
    /// True if only a check of labels has called the entity. A check must not fill the memory.
    pub(super) leaves_at_once: bool,
    /// Time to which the entity's timer was last set.
    pub(super) timer_at: Instant,
    /// Limits of woken entities against which this one counts.
    pub(super) wake: Option<WakePhase>,
}

impl Activation {
    pub(super) fn new(number: u64, now: Instant) -> Self {
        Self {
            number,
            load: LoadPhase::NotRequested,
            actor: ActorPhase::NotRequested,
            record: EntityRecord::default(),
            volatile_state: None,
            unwritten_growth: 0,
            indexed_due: None,
            is_stored: false,
            calls: VecDeque::new(),
            parked: VecDeque::new(),
            inbox: EntityInbox::default(),
            running: None,
            prefers_calls: false,
            reply_rows: ReplyRows::default(),
            pending: EntityChanges::default(),
            is_queued_for_commit: false,
            committing: None,
            idle_number: None,
            is_counted_busy: false,
            last_used: now,
            leaves_at_once: false,
            timer_at: now,
            wake: None,
        }
    }

    /// Returns true if a job runs, or a change is not committed yet.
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

    /// Returns the call that runs, and then those that wait.
    pub(super) fn open_calls(&self) -> impl Iterator<Item = &WaitingCall> {
        self.running.as_ref().and_then(|job| job.source.call()).into_iter().chain(&self.calls)
    }

    /// Returns the first message and the reminders that are due, each with its time.
    fn due_work(&self, wall_ms: u64) -> impl Iterator<Item = (u64, EntityWork)> {
        let due = self.record.reminders.iter().filter(move |(_, entry)| entry.due_ms <= wall_ms);
        let message = self.inbox.queue.front();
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
            || self.due_work(at_ms).any(|(due_ms, _)| due_ms.max(1) <= at_ms)
    }

    /// Returns true if a message, a reminder or the expiry is due, even if it backs off.
    pub(super) fn has_due_work(&self, wall_ms: u64) -> bool {
        !self.inbox.queue.is_empty() || self.record.deadlines_ms().any(|at_ms| at_ms <= wall_ms)
    }

    /// Removes a message from the inbox. Returns false if the queue does not have it.
    pub(super) fn remove_message(&mut self, key: &str) -> bool {
        let at = self.inbox.queue.iter().position(|queued| queued.key == key);
        let Some(removed) = at.and_then(|at| self.inbox.queue.remove(at)) else { return false };
        self.pending.rows.push((removed.key, None));
        self.pending.handled_messages = true;
        true
    }

    /// Removes the failure of a message that is no longer the first one.
    pub(super) fn prune_message_failures(&mut self) {
        self.pending.has_record |= self.record.failures.retain(|work| match work {
            EntityWork::Message(key) => self.inbox.queue.front().is_some_and(|it| it.key == *key),
            EntityWork::Reminder { .. } | EntityWork::Call(_) => true,
        });
    }
}

impl JobSource {
    pub(super) const fn call(&self) -> Option<&WaitingCall> {
        match self {
            Self::Call(call) => Some(call),
            Self::Background(_) => None,
        }
    }
}
