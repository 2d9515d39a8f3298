//! Final deletion of an entity in memory. [`crate::rows::record::deletion`] has its phases.
//!
//! No reply leaves a closed entity. So a message that is sent after the reply to a deletion is never dropped.
//!
//! The deleting commit *closes* the entity, which then runs no turn, drops its messages, and opens again as a new one. Meanwhile
//! the entity asks each *keeper*, an entity of the system kind that keeps items for other entities, to remove its items. The keeper
//! answers with *receipts*. A report that a keeper has sent before its first receipt is *stale*.

use super::activation::Activation;
use super::awaited::Awaited;
use super::calls::{EntityCalls, WaitingCall};
use super::entity_commits::WaitingReply;
use super::keeper_notes::HostKeeperNotes;
use crate::address::EntityAddress;
use crate::draft::space::EntityRemoval;
use crate::error::Error;
use crate::wire::erasure::ErasureReceipt;
use crate::wire::{CallAttempt, RELABEL_REQUEST, STATE_REQUEST};

/// Result of [`step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeletionStep {
    /// The step has written at most one row beside the record, and another one may follow.
    Done,
    /// The deletion waits, and no turn may run.
    Closed(Awaited),
    /// No deletion has anything to do now, and turns may run.
    Open,
}

/// Deletes the data of an entity, and closes it.
pub(super) fn begin(
    address: &EntityAddress,
    activation: &mut Activation,
    notes: &HostKeeperNotes,
    wall_ms: u64,
) {
    // An earlier record of the entity may have named these keepers.
    for keeper in notes.of_entity(address) {
        activation.draft.record_mut().note_keeper(keeper.id());
    }
    activation.draft.begin_final_deletion(address, wall_ms);

    // Only a read that begins from now on shows all messages from before the deletion.
    activation.inbox.reset_times();
    activation.inbox.note_unread();
}

/// Removes the calls that wait behind a deletion and could store the entity again. Repetitions of the deleting call stay.
///
/// Retries are only marked, because their refusal has to be stored.
pub(super) fn take_overtaken_calls(
    calls: &mut EntityCalls,
    deleting: Option<&WaitingCall>,
) -> Vec<WaitingCall> {
    calls.extract(|call| {
        let CallAttempt { id, once, is_retry, .. } = &*call.attempt;
        let is_repetition = deleting.is_some_and(|first| {
            first.attempt.id == *id || (once.is_some() && first.attempt.once == *once)
        });
        if is_repetition || !may_store(&call.attempt) {
            return false;
        }
        call.is_overtaken = true;
        !is_retry
    })
}

/// Returns true for a retry that may have begun before a deletion, and could store the entity again.
pub(super) fn has_overtaken(activation: &Activation, call: &WaitingCall, wall_ms: u64) -> bool {
    let follows_deletion = call.attempt.is_retry
        && activation.record().was_just_deleted(wall_ms)
        && activation.draft.volatile_state().is_none();
    call.is_overtaken || (follows_deletion && may_store(&call.attempt))
}

fn may_store(call: &CallAttempt) -> bool {
    let is_read = call.follower.is_some()
        || matches!(call.message.name.as_str(), STATE_REQUEST | RELABEL_REQUEST);
    !is_read && !call.is_repair()
}

/// Returns the error for a call that a deletion has overtaken.
pub(super) fn refusal(address: &EntityAddress) -> Error {
    Error::Conflict(format!(
        "{address} was deleted before this call could run: a new call finds a new entity"
    ))
}

/// Does the next step of a deletion: asks a keeper, drops a message, or ends a phase.
pub(super) fn step(
    address: &EntityAddress,
    activation: &mut Activation,
    wall_ms: u64,
) -> DeletionStep {
    if activation.draft.ask_next_keeper(address, wall_ms).is_some() {
        return DeletionStep::Done;
    }

    // A receipt, and a message that the deletion has overtaken, are for no handler.
    if let Some(first) = activation.inbox.first() {
        let receipt = first.message.as_ref().ok().and_then(ErasureReceipt::in_message);
        let record = activation.record();
        if receipt.is_some() || record.is_closed() || record.is_stale_report(&first.key) {
            let key = first.key.clone();
            drop_message(activation, &key, receipt);
            return DeletionStep::Done;
        }
    }

    let record = activation.record();
    // A closed entity opens as soon as it can. An open one waits for receipts until the due time.
    match record.deletion_due_ms() {
        Some(due_ms) if record.is_closed() || due_ms <= wall_ms => {
            end_phase(address, activation, due_ms)
        }
        _ => DeletionStep::Open,
    }
}

fn drop_message(activation: &mut Activation, key: &str, receipt: Option<ErasureReceipt>) {
    if let Some(receipt) = receipt {
        activation.draft.change_record(|record| record.apply_receipt(key, receipt));
    }
    activation.remove_message(key);
    activation.draft.pending_mut().note_removal(EntityRemoval::Final);
}

/// Opens a closed entity, or ends the wait for receipts, once the inbox has no message from before `due_ms`.
fn end_phase(address: &EntityAddress, activation: &mut Activation, due_ms: u64) -> DeletionStep {
    // With no commit in flight, the next one to succeed has the opening. `releasable` relies on that. And a message of the
    // entity to itself can be read only after its commit.
    let awaits_commit = activation.commits.sealed().is_some()
        || activation.draft.pending().receivers().contains(address);
    let awaits_inbox =
        activation.inbox.first().is_some() || activation.inbox.may_have_message_before(due_ms);

    if awaits_commit || awaits_inbox {
        let awaited = if awaits_commit { Awaited::Commit } else { Awaited::Inbox };
        let is_closed = activation.record().is_closed();
        return if is_closed { DeletionStep::Closed(awaited) } else { DeletionStep::Open };
    }

    let record = activation.draft.record_mut();
    if record.is_closed() {
        record.reopen();
    } else {
        record.abandon_receipts();
    }
    activation.draft.pending_mut().note_removal(EntityRemoval::Final);
    DeletionStep::Done
}

/// Makes a closed entity read its inbox again, if a commit has stored a message from the entity to itself.
pub(super) fn note_commit(
    address: &EntityAddress,
    activation: &mut Activation,
    receivers: &[EntityAddress],
) {
    if activation.record().is_closed() && receivers.contains(address) {
        activation.inbox.reset_times();
        activation.inbox.note_unread();
    }
}

/// Takes the replies of a commit that has succeeded, and returns those that may leave now.
pub(super) fn releasable(
    activation: &mut Activation,
    mut replies: Vec<WaitingReply>,
) -> Vec<WaitingReply> {
    if activation.record().is_closed() {
        activation.commits.keep_closed_replies(replies);
        return Vec::new();
    }
    replies.extend(activation.commits.take_closed_replies());
    replies
}
