//! Commits of one entity, and the effects that wait for them.
//!
//! An entity has at most two: the *pending* changes in its draft, which still grow, and the *sealed* ones, which the store gets.

use bytes::Bytes;

use super::messages::CallResponder;
use crate::address::EntityAddress;
use crate::draft::changes::EntityChanges;
use crate::draft::{EntityDraft, SealedChanges};
use crate::error::Error;
use crate::rows::projection::ChangeMark;
use crate::rows::record::failures::{EntityWork, RunNumber};

#[derive(Debug)]
pub(super) struct WaitingReply {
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

/// Effects that leave when a commit has succeeded.
#[derive(Debug, Default)]
pub(super) struct CommitEffects {
    /// Handlers that wait for the commit.
    pub(super) barriers: Vec<CallResponder>,
    pub(super) replies: Vec<WaitingReply>,
    pub(super) publications: Vec<(String, Bytes)>,
}

/// Attempts of work that a commit records.
#[derive(Debug, Default)]
struct CommitAttempts {
    /// True if the record has the start of an attempt, which waits for this commit.
    has_start: bool,
    handled: Vec<HandledWork>,
    /// Work whose handler has failed, and has used an attempt.
    failed: Option<Box<EntityWork>>,
    /// Number of messages whose rows the commit deletes.
    removed_messages: usize,
}

#[derive(Debug)]
pub(super) struct SealedCommit {
    pub(super) sealed: SealedChanges,
    pub(super) effects: CommitEffects,
    attempts: CommitAttempts,
}

#[derive(Debug, Default)]
pub(super) struct EntityCommits {
    /// Effects that wait for the pending changes.
    effects: CommitEffects,
    /// Attempts in the pending changes.
    attempts: CommitAttempts,
    /// True while the pending changes are in the host's commit queue.
    is_queued: bool,
    /// Sealed changes, until their commit has succeeded.
    sealed: Option<SealedCommit>,
    /// Committed replies that wait until a deletion has emptied the inbox.
    closed_replies: Vec<WaitingReply>,
}

impl SealedCommit {
    /// Returns the messages and reminders whose success the commit stores.
    pub(super) fn handled(&self) -> &[HandledWork] {
        &self.attempts.handled
    }
}

impl EntityCommits {
    pub(super) const fn sealed(&self) -> Option<&SealedCommit> {
        self.sealed.as_ref()
    }

    /// Returns true if the pending changes have to join the commit queue. They wait for the end of the last commit.
    pub(super) const fn needs_queue(&self, pending: &EntityChanges) -> bool {
        !pending.is_empty() && !self.is_queued && self.sealed.is_none()
    }

    pub(super) const fn note_queued(&mut self) {
        self.is_queued = true;
    }

    /// Returns true if the entity is in the commit queue, or in a commit in flight.
    #[cfg(any(test, feature = "harness"))]
    pub(super) const fn is_committing(&self) -> bool {
        self.is_queued || self.sealed.is_some()
    }

    /// Returns the changes for the store. Changes that were sealed before and are not committed come first.
    pub(super) fn seal(
        &mut self,
        address: &EntityAddress,
        draft: &mut EntityDraft,
        new_mark: impl FnOnce() -> ChangeMark,
    ) -> &SealedChanges {
        self.is_queued = false;
        let commit = self.sealed.get_or_insert_with(|| SealedCommit {
            sealed: draft.seal(address, new_mark),
            effects: std::mem::take(&mut self.effects),
            attempts: std::mem::take(&mut self.attempts),
        });
        &commit.sealed
    }

    /// Removes the sealed changes, because their commit has ended.
    pub(super) const fn take_sealed(&mut self) -> Option<SealedCommit> {
        self.sealed.take()
    }

    /// Returns the effects of the newest changes that are not committed; `None` if an effect can leave at once.
    pub(super) fn newest_effects(&mut self, pending: &EntityChanges) -> Option<&mut CommitEffects> {
        if pending.is_empty() {
            self.sealed.as_mut().map(|commit| &mut commit.effects)
        } else {
            Some(&mut self.effects)
        }
    }

    /// Removes the replies that wait for the pending changes.
    pub(super) fn take_pending_replies(&mut self) -> Vec<WaitingReply> {
        std::mem::take(&mut self.effects.replies)
    }

    /// Keeps committed replies until the entity opens again.
    pub(super) fn keep_closed_replies(&mut self, mut replies: Vec<WaitingReply>) {
        self.closed_replies.append(&mut replies);
    }

    pub(super) fn take_closed_replies(&mut self) -> Vec<WaitingReply> {
        std::mem::take(&mut self.closed_replies)
    }

    pub(super) const fn note_start(&mut self) {
        self.attempts.has_start = true;
    }

    pub(super) fn note_handled(&mut self, handled: HandledWork) {
        self.attempts.handled.push(handled);
    }

    pub(super) fn note_failed(&mut self, work: EntityWork) {
        self.attempts.failed = Some(Box::new(work));
    }

    pub(super) const fn note_removed_message(&mut self) {
        self.attempts.removed_messages += 1;
    }

    pub(super) fn has_uncommitted_start(&self) -> bool {
        self.uncommitted().any(|attempts| attempts.has_start)
    }

    /// Returns true if the store may still have messages that were removed from the inbox.
    pub(super) fn has_uncommitted_removal(&self) -> bool {
        self.uncommitted().any(|attempts| attempts.removed_messages > 0)
    }

    /// Returns the messages and reminders whose success is not committed.
    pub(super) fn uncommitted_successes(&self) -> impl Iterator<Item = &HandledWork> {
        self.uncommitted().flat_map(|attempts| &attempts.handled)
    }

    /// Returns the messages and reminders whose failure is not committed.
    pub(super) fn uncommitted_failures(&self) -> impl Iterator<Item = &EntityWork> {
        self.uncommitted().filter_map(|attempts| attempts.failed.as_deref())
    }

    /// Returns the number of effects that wait for the pending changes.
    #[cfg(any(test, feature = "harness"))]
    pub(super) const fn pending_effects(&self) -> usize {
        self.effects.barriers.len() + self.effects.replies.len() + self.effects.publications.len()
    }

    /// Returns the number of replies that wait for the end of a deletion.
    #[cfg(any(test, feature = "harness"))]
    pub(super) const fn closed_reply_count(&self) -> usize {
        self.closed_replies.len()
    }

    /// Returns the number of all replies that wait.
    #[cfg(any(test, feature = "harness"))]
    pub(super) fn reply_count(&self) -> usize {
        let sealed = self.sealed.as_ref().map_or(0, |commit| commit.effects.replies.len());
        self.effects.replies.len() + sealed + self.closed_replies.len()
    }

    fn uncommitted(&self) -> impl Iterator<Item = &CommitAttempts> {
        std::iter::once(&self.attempts).chain(self.sealed.as_ref().map(|commit| &commit.attempts))
    }
}
