//! Final deletion of an entity in memory. [`crate::rows::record::deletion`] has its phases.
//!
//! No reply leaves a closed entity. So a message that is sent after the reply to a deletion is never dropped.

use std::time::Duration;

use super::activation::{Activation, HeldReply, WaitingCall};
use super::keeper_notes::HostKeeperNotes;
use crate::address::EntityAddress;
use crate::error::Error;
use crate::turn::{TurnActions, TurnOutcome};
use crate::wire::erasure::ErasureReceipt;
use crate::wire::{CallAttempt, RELABEL_REQUEST, STATE_REQUEST};

/// Reduces the outcome of a deleting turn to its reply, and to what it sends to others.
pub(super) fn prepare(address: &EntityAddress, outcome: &mut TurnOutcome) {
    let TurnActions { mut messages, publications, error, .. } =
        std::mem::take(&mut outcome.actions);
    messages.retain(|(to, _)| to != address);

    outcome.state = None;
    outcome.actions =
        TurnActions { messages, publications, error, deletes: true, ..TurnActions::default() };
    // For limits and quotas, the turn counts as an expiry at once.
    outcome.actions.expire(Some(Duration::ZERO));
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
        activation.record_mut().note_keeper(keeper.id());
    }

    activation.delete(address);
    activation.record_mut().begin_deletion(wall_ms);
    activation.pending.is_erasure = true;

    // Only a read that begins from now on shows all messages from before the deletion.
    activation.inbox.reset_times();
    activation.inbox.note_unread();
}

/// Removes the calls that wait behind a deletion and could store the entity again. Repetitions of the deleting call stay.
///
/// Retries are only marked, because their refusal has to be stored.
pub(super) fn take_overtaken_calls(
    activation: &mut Activation,
    deleting: Option<&WaitingCall>,
) -> Vec<WaitingCall> {
    let mut overtaken = Vec::new();
    for call in std::mem::take(&mut activation.calls) {
        let CallAttempt { id, once, .. } = &*call.attempt;
        let is_repetition = deleting.is_some_and(|first| {
            first.attempt.id == *id || (once.is_some() && first.attempt.once == *once)
        });
        if is_repetition || !may_store(&call.attempt) {
            activation.calls.push_back(call);
        } else if call.attempt.is_retry {
            activation.calls.push_back(WaitingCall { is_overtaken: true, ..call });
        } else {
            overtaken.push(call);
        }
    }
    overtaken
}

/// Returns true for a retry that may have begun before a deletion, and could store the entity again.
pub(super) fn is_overtaken_retry(
    activation: &Activation,
    call: &CallAttempt,
    wall_ms: u64,
) -> bool {
    call.is_retry
        && activation.record().was_just_deleted(wall_ms)
        && activation.volatile_state.is_none()
        && may_store(call)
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

/// Does one step of a deletion, which writes at most one row beside the record. Returns false if there is none to do now.
pub(super) fn step(address: &EntityAddress, activation: &mut Activation, wall_ms: u64) -> bool {
    let has_progressed = ask_keeper(address, activation, wall_ms)
        || drop_message(activation)
        || end_phase(address, activation, wall_ms);
    activation.pending.is_erasure |= has_progressed;
    has_progressed
}

fn ask_keeper(address: &EntityAddress, activation: &mut Activation, wall_ms: u64) -> bool {
    let mut next = None;
    activation.change_record(|record| {
        next = record.next_erasure(address, wall_ms);
        next.is_some()
    });
    let Some(row) = next else { return false };

    activation.pending.rows.push((row.key, Some(row.value)));
    activation.pending.receivers.push(row.keeper);
    true
}

/// Removes the first message if no handler may get it.
fn drop_message(activation: &mut Activation) -> bool {
    let Some(first) = activation.inbox.first() else { return false };
    let receipt = first.message.as_ref().ok().and_then(ErasureReceipt::in_message);
    let record = activation.record();
    if receipt.is_none() && !record.is_closed() && !record.is_stale_report(&first.key) {
        return false;
    }

    let key = first.key.clone();
    if let Some(receipt) = receipt {
        activation.change_record(|record| record.apply_receipt(&key, receipt));
    }
    activation.remove_message(&key);
    activation.prune_message_failures();
    true
}

/// Opens a closed entity, or ends the wait for receipts, once the inbox has no message from before.
fn end_phase(address: &EntityAddress, activation: &mut Activation, wall_ms: u64) -> bool {
    let Some(due_ms) = activation.record().deletion_due_ms() else { return false };
    let inbox = &activation.inbox;
    let is_read = inbox.first().is_none()
        && !inbox.may_have_message_before(due_ms)
        && !activation.pending.receivers.contains(address);
    // With no commit in flight, the next one to succeed has the opening. `releasable` relies on that.
    if due_ms > wall_ms || !is_read || activation.committing.is_some() {
        return false;
    }

    let record = activation.record_mut();
    if record.is_closed() {
        record.reopen();
    } else {
        record.abandon_receipts();
    }
    true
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
    mut replies: Vec<HeldReply>,
) -> Vec<HeldReply> {
    if activation.record().is_closed() {
        activation.closed_replies.append(&mut replies);
    } else {
        replies.append(&mut activation.closed_replies);
    }
    replies
}
