//! An entity in memory. Each part keeps its fields to itself, and this file has the rules that span several parts.

use std::time::Instant;

use super::awaited::Awaited;
use super::calls::{EntityCalls, WaitingCall};
use super::entity_commits::{CommitEffects, EntityCommits};
use super::entity_upkeep::EntityUpkeep;
use super::inbox::EntityInbox;
use super::overflow::ReplyMover;
use super::reply_rows::{ReplyLookup, ReplyRows};
use super::residence::Residence;
use super::runner::{TurnRunner, TurnSource};
use crate::address::EntityAddress;
use crate::draft::EntityDraft;
use crate::draft::changes::EntityChanges;
use crate::rows::own::RowWrite;
use crate::rows::record::EntityRecord;
use crate::rows::record::failures::{AttemptProcess, EntityWork};
use crate::wire::{CallAttempt, EntityMessage};

#[derive(Debug)]
pub(super) struct Activation {
    number: u64,
    load: LoadPhase,
    /// Event for which the last step has left the entity waiting.
    awaited: Awaited,
    /// The record with all changes, committed or not. Before the record is read, the draft is empty.
    pub(super) draft: EntityDraft,
    pub(super) commits: EntityCommits,
    pub(super) calls: EntityCalls,
    pub(super) reply_rows: ReplyRows,
    pub(super) inbox: EntityInbox,
    pub(super) runner: TurnRunner,
    pub(super) upkeep: EntityUpkeep,
    pub(super) residence: Residence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadPhase {
    NotRequested,
    Requested,
    Done,
}

/// Message or reminder whose time has come.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DueWork {
    pub(super) due_ms: u64,
    pub(super) work: EntityWork,
}

impl Activation {
    pub(super) fn new(number: u64, now: Instant) -> Self {
        Self {
            number,
            load: LoadPhase::NotRequested,
            awaited: Awaited::Epoch,
            draft: EntityDraft::default(),
            commits: EntityCommits::default(),
            calls: EntityCalls::default(),
            reply_rows: ReplyRows::default(),
            inbox: EntityInbox::default(),
            runner: TurnRunner::default(),
            upkeep: EntityUpkeep::default(),
            residence: Residence::new(now),
        }
    }

    /// Returns the number that tells this activation from the others of its host.
    pub(super) const fn number(&self) -> u64 {
        self.number
    }

    pub(super) const fn load(&self) -> LoadPhase {
        self.load
    }

    pub(super) fn begin_load(&mut self) {
        debug_assert_eq!(self.load, LoadPhase::NotRequested, "a record is read twice");
        self.load = LoadPhase::Requested;
    }

    pub(super) fn finish_load(&mut self, draft: EntityDraft) {
        debug_assert!(!self.has_unfinished_work(), "a record replaces changes");
        self.load = LoadPhase::Done;
        self.draft = draft;
    }

    pub(super) const fn awaited(&self) -> Awaited {
        self.awaited
    }

    pub(super) const fn set_awaited(&mut self, awaited: Awaited) {
        self.awaited = awaited;
    }

    pub(super) const fn record(&self) -> &EntityRecord {
        self.draft.record()
    }

    /// Returns the changes that are not committed, the newest first.
    pub(super) fn uncommitted(&self) -> impl DoubleEndedIterator<Item = &EntityChanges> {
        uncommitted(&self.draft, &self.commits)
    }

    /// Returns the writes that are not committed, the newest commit first.
    pub(super) fn uncommitted_rows(&self) -> impl DoubleEndedIterator<Item = &RowWrite> {
        self.uncommitted().flat_map(EntityChanges::rows)
    }

    pub(super) fn has_uncommitted_changes(&self) -> bool {
        self.uncommitted().any(|changes| !changes.is_empty())
    }

    /// Returns true if the entity has a turn, or a change that is not committed.
    pub(super) fn has_unfinished_work(&self) -> bool {
        self.runner.source().is_some() || self.has_uncommitted_changes()
    }

    /// Returns the effects with which a further one has to wait; `None` if all changes are committed.
    pub(super) fn newest_effects(&mut self) -> Option<&mut CommitEffects> {
        self.commits.newest_effects(self.draft.pending())
    }

    /// Returns the call of the current turn, and then the queued ones.
    pub(super) fn open_calls(&self) -> impl Iterator<Item = &WaitingCall> {
        self.runner.source().and_then(TurnSource::call).into_iter().chain(self.calls.queued())
    }

    /// Looks for the rows that may have the outcome of a call.
    pub(super) fn look_up_replies(&mut self, call: &CallAttempt) -> ReplyLookup {
        let rows = uncommitted(&self.draft, &self.commits).flat_map(EntityChanges::rows);
        self.reply_rows.look_up(self.draft.record(), call, &rows)
    }

    pub(super) const fn reply_mover<'a>(
        &'a mut self,
        address: &'a EntityAddress,
    ) -> ReplyMover<'a> {
        let Self { draft, reply_rows, upkeep, .. } = self;
        ReplyMover { address, draft, reply_rows, upkeep }
    }

    /// Adds the start of work to the next commit, unless the record has it.
    pub(super) fn record_start(&mut self, work: &EntityWork, process: AttemptProcess) {
        self.draft.change_record(|record| {
            let is_new = record.failures.start(work, process);
            if is_new {
                self.commits.note_start();
            }
            is_new
        });
    }

    /// Removes the starts of calls that have ended, because the next owner would count them as crashes.
    pub(super) fn cancel_call_starts(&mut self) {
        if self.record().failures.is_empty() {
            return;
        }

        // A start names only the request. It stays if the next call has that request, and needs a start itself.
        let failures = &self.record().failures;
        let kept = self.open_calls().next().and_then(|next| {
            let work = EntityWork::Call(next.attempt.message.name.clone());
            let has_failed = failures.failed().any(|(failed, _)| *failed == work);
            (next.attempt.is_retry || has_failed).then_some(work)
        });

        self.draft.change_record(|record| {
            record.failures.cancel_starts(|work| match work {
                EntityWork::Call(_) => Some(work) == kept.as_ref(),
                EntityWork::Message(_) | EntityWork::Reminder { .. } => true,
            })
        });
    }

    /// Returns the first message, and the reminders that are due at a time.
    pub(super) fn due_work(&self, wall_ms: u64) -> impl Iterator<Item = DueWork> {
        let reminders = self.record().reminders.iter();
        let reminders = reminders
            .filter(move |(_, reminder)| reminder.due_ms <= wall_ms)
            .map(|(name, reminder)| DueWork { due_ms: reminder.due_ms, work: reminder.work(name) });
        let message = self.inbox.first().map(|first| DueWork {
            due_ms: first.sent_ms,
            work: EntityWork::Message(first.key.clone()),
        });
        reminders.chain(message)
    }

    /// Returns the message or reminder that has waited for the longest time, and does not back off.
    pub(super) fn oldest_ready_work(&self, wall_ms: u64) -> Option<DueWork> {
        let failures = &self.record().failures;
        self.due_work(wall_ms).filter(|due| failures.delaying(&due.work, wall_ms).is_none()).min()
    }

    /// Returns the request of work that [is due](Self::due_work), or the reason why the work cannot run.
    pub(super) fn message_of(&self, work: &EntityWork) -> Result<EntityMessage, String> {
        let message = match work {
            EntityWork::Reminder { name, .. } => {
                self.record().reminders.get(name).map(|reminder| Ok(&reminder.message))
            }
            EntityWork::Message(_) => self.inbox.first().map(|first| first.message.as_ref()),
            EntityWork::Call(_) => None,
        };

        debug_assert!(message.is_some(), "{work} is not due");
        match message {
            Some(Ok(message)) => Ok(message.clone()),
            Some(Err(error)) => Err(format!("it cannot be decoded: {error}")),
            None => Err("it is not in memory".to_owned()),
        }
    }

    /// Returns true if a message or a reminder from before a time may still have to be handled.
    pub(super) fn has_work_before(&self, at_ms: u64) -> bool {
        self.inbox.may_have_message_before(at_ms)
            || self.due_work(at_ms).any(|due| due.due_ms <= at_ms)
    }

    /// Returns true if a message, a reminder or the expiry is due, even if it backs off.
    pub(super) fn has_due_work(&self, wall_ms: u64) -> bool {
        self.inbox.first().is_some() || self.record().deadlines_ms().any(|at_ms| at_ms <= wall_ms)
    }

    /// Returns true if the inbox has to be read once its messages in memory are handled.
    pub(super) fn needs_inbox(&self, wall_ms: u64) -> bool {
        // A reminder or the expiry waits for earlier messages, whose notification may be late or lost.
        let awaits_inbox = |at_ms| at_ms <= wall_ms && self.inbox.may_have_message_before(at_ms);
        self.inbox.has_unread() || self.record().deadlines_ms().any(awaits_inbox)
    }

    /// Removes a message from the inbox, and deletes its row. Only a message in memory can be removed.
    pub(super) fn remove_message(&mut self, key: &str) {
        let Some(removed) = self.inbox.remove(key) else {
            debug_assert!(false, "the message {key} is not in memory");
            return;
        };
        self.draft.pending_mut().add_row(removed.key, None);
        self.commits.note_removed_message();
        self.prune_message_failures();
    }

    /// Removes the first messages from the inbox.
    pub(super) fn remove_first_messages(&mut self, count: usize) {
        let keys: Vec<_> = self.inbox.keys().take(count).map(str::to_owned).collect();
        debug_assert_eq!(keys.len(), count, "a turn has handled messages that are not in memory");
        for key in keys {
            self.remove_message(&key);
        }
    }

    /// Removes the failure of a message that is no longer the first one.
    pub(super) fn prune_message_failures(&mut self) {
        let first = self.inbox.first().map(|first| &first.key);
        self.draft.change_record(|record| {
            record.failures.retain(|work| match work {
                EntityWork::Message(key) => Some(key) == first,
                EntityWork::Reminder { .. } | EntityWork::Call(_) => true,
            })
        });
    }
}

/// Returns the pending changes, and then the sealed ones.
fn uncommitted<'a>(
    draft: &'a EntityDraft,
    commits: &'a EntityCommits,
) -> impl DoubleEndedIterator<Item = &'a EntityChanges> + Clone {
    std::iter::once(draft.pending()).chain(commits.sealed().map(|commit| &commit.sealed.changes))
}
