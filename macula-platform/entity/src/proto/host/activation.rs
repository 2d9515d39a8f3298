//! An entity in memory: its record with all changes, its queues, and what waits for its commits.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::backoff::exponential_delay;

use super::messages::CallResponder;
use crate::address::EntityAddress;
use crate::error::Error;
use crate::limits::{COMMIT_ROWS_MAX, MESSAGES_MAX, REQUEST_LEN_MAX};
use crate::record::EntityRecord;
use crate::wire::CallAttempt;

/// Shortest and longest delay after which a message or a reminder that has failed is handled again.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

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

#[derive(Debug)]
pub(super) struct WaitingCall {
    pub(super) attempt: CallAttempt,
    pub(super) responder: CallResponder,
    pub(super) deadline: Instant,
}

/// Source of a job that no caller waits for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Background {
    /// The first message of the inbox.
    Message,
    Reminder(String),
}

#[derive(Debug)]
pub(super) enum JobSource {
    Call(WaitingCall),
    Background(Background),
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
    pub(super) rows: Vec<(String, Option<Bytes>)>,
    pub(super) handled_messages: bool,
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
        self.rows.len() + RECORD_ROWS + MESSAGES_MAX < COMMIT_ROWS_MAX
            && self.rows_len() <= REQUEST_LEN_MAX
    }
}

#[derive(Debug, Default)]
pub(super) struct EntityInbox {
    /// True if the store may have messages that are not in the queue.
    pub(super) has_unread: bool,
    pub(super) is_reading: bool,
    pub(super) queue: VecDeque<(String, Bytes)>,
}

#[derive(Debug)]
pub(super) struct Activation {
    pub(super) number: u64,
    pub(super) load: LoadPhase,
    pub(super) actor: ActorPhase,
    pub(super) record: EntityRecord,
    /// State of an entity whose kind stores none.
    pub(super) volatile_state: Option<Bytes>,
    /// Time of the entity's row in the index of due times, after the commit in flight.
    pub(super) indexed_due: Option<u64>,
    pub(super) is_stored: bool,
    pub(super) calls: VecDeque<WaitingCall>,
    pub(super) inbox: EntityInbox,
    pub(super) running: Option<(u64, JobSource)>,
    /// Calls and background work take turns.
    pub(super) prefers_calls: bool,
    /// Number of failures in a row, and the time of the next attempt.
    pub(super) failures: BTreeMap<Background, (u32, Instant)>,
    pub(super) pending: EntityChanges,
    pub(super) is_queued_for_commit: bool,
    pub(super) committing: Option<EntityChanges>,
    /// Key in the host's list of idle entities.
    pub(super) idle_number: Option<u64>,
    /// True while the entity counts against its tenant's share of the busy ones.
    pub(super) is_counted_busy: bool,
    pub(super) last_used: Instant,
    /// Time to which the entity's timer was last set.
    pub(super) timer_at: Instant,
    /// True while the entity counts against the limit of those that are being woken.
    pub(super) is_waking: bool,
}

impl Activation {
    pub(super) fn new(number: u64, now: Instant) -> Self {
        Self {
            number,
            load: LoadPhase::NotRequested,
            actor: ActorPhase::NotRequested,
            record: EntityRecord::default(),
            volatile_state: None,
            indexed_due: None,
            is_stored: false,
            calls: VecDeque::new(),
            inbox: EntityInbox::default(),
            running: None,
            prefers_calls: false,
            failures: BTreeMap::new(),
            pending: EntityChanges::default(),
            is_queued_for_commit: false,
            committing: None,
            idle_number: None,
            is_counted_busy: false,
            last_used: now,
            timer_at: now,
            is_waking: false,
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

    /// Returns true if a read of the inbox would find only messages that were not handled.
    pub(super) fn may_read_inbox(&self) -> bool {
        let mut uncommitted = self.committing.iter().chain([&self.pending]);
        !self.inbox.is_reading
            && self.inbox.queue.is_empty()
            && !uncommitted.any(|changes| changes.handled_messages)
    }

    pub(super) fn retry_at(&self, work: &Background) -> Option<Instant> {
        self.failures.get(work).map(|(_, at)| *at)
    }

    pub(super) fn record_failure(&mut self, work: Background, now: Instant) {
        let (count, at) = self.failures.entry(work).or_insert((0, now));
        *count = count.saturating_add(1);
        *at = now + exponential_delay(RETRY_DELAYS.0, RETRY_DELAYS.1, *count);
    }

    /// Returns the reminder or message that has waited for the longest time.
    pub(super) fn due_background(&self, now: Instant, wall_ms: u64) -> Option<Background> {
        let is_ready = |work: &Background| self.retry_at(work).is_none_or(|at| at <= now);
        let due = self.record.reminders.iter().filter(|(_, reminder)| reminder.due_ms <= wall_ms);
        let reminders =
            due.map(|(name, reminder)| (reminder.due_ms, Background::Reminder(name.clone())));
        let message = self.inbox.queue.front().map(|(key, _)| (sent_ms(key), Background::Message));
        reminders.chain(message).filter(|(_, work)| is_ready(work)).min().map(|(_, work)| work)
    }
}

fn sent_ms(key: &str) -> u64 {
    crate::store::rows::parse_stamp(key).unwrap_or(0) / 1_000
}
