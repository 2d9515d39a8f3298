//! Repairs of operators at an entity in memory. A repair is a call for which no handler runs.
//!
//! Work or a state is *set aside*, and not used, after repeated crashes of its host. A *volatile* state is only in memory. A
//! *problem* is the failure with which reports name an entity. A *keeper* is an entity of the system kind that keeps items for
//! others.

use std::time::Instant;

use super::ShardHost;
use super::activation::Activation;
use super::awaited::{Awaited, Step};
use super::calls::WaitingCall;
use super::entity_commits::WaitingReply;
use crate::address::EntityAddress;
use crate::draft::repair;
use crate::rows;
use crate::rows::record::encode;
use crate::turn::TurnOutcome;
use crate::wire::Response;
use crate::wire::repair::{DROPS_MAX, EntityRepair};

/// Effect of a repair. The operator gets the `count` of messages, reminders or states that the repair has found.
enum RepairEffect {
    /// The entity is changed already. The repair may happen twice, so no reply is stored, and it also works in a full store.
    Applied { count: usize },
    /// The repair ends as a turn with this outcome.
    Turn { count: usize, outcome: Box<TurnOutcome> },
}

impl ShardHost {
    /// Does the repair that a call asks for, and replies with the number of things that it has found.
    pub(super) fn repair(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        call: WaitingCall,
    ) -> Step {
        let repair = match EntityRepair::decode(&call.attempt.message) {
            Ok(repair) => repair,
            Err(error) => {
                self.respond(address, call.responder, Response::Refused(error));
                return Step::Done;
            }
        };

        // Only messages in memory can be removed, so such a repair waits for a new read of the inbox.
        if matches!(repair, EntityRepair::DropMessages(_) | EntityRepair::Erase) {
            activation.inbox.refresh(call.attempt.id);
            if !activation.inbox.is_fresh_for(call.attempt.id) {
                return activation.calls.delay(call, Awaited::Inbox);
            }
        }

        match effect_of(repair, activation, &call, self.wall_ms(now)) {
            RepairEffect::Applied { count } => {
                self.clear_problem(address, activation);
                let outcome = Ok(encode(&count));
                let reply =
                    WaitingReply { responder: call.responder, outcome, has_written: count > 0 };
                self.reply(address, activation, reply);
                Step::Done
            }
            RepairEffect::Turn { count, mut outcome } => {
                outcome.reply = encode(&count);
                self.end_without_handler(now, address, activation, call, Ok(outcome))
            }
        }
    }
}

/// Applies `DropMessages` and `Retry` to the entity at once. For each other repair, only returns the outcome of a turn.
fn effect_of(
    repair: EntityRepair,
    activation: &mut Activation,
    call: &WaitingCall,
    wall_ms: u64,
) -> RepairEffect {
    let record = activation.record();
    let has_volatile_state = activation.draft.volatile_state().is_some();
    let turn = |found: bool, outcome| RepairEffect::Turn {
        count: found.into(),
        outcome: Box::new(outcome),
    };

    match repair {
        EntityRepair::DropMessages(ids) => {
            RepairEffect::Applied { count: drop_messages(&call.attempt.to, activation, &ids) }
        }
        EntityRepair::Retry => {
            // A state that was set aside after crashes counts too. The owner released it before it queued this call.
            let count =
                record.failures.failed().count() + usize::from(call.attempt.has_released_state);
            activation.draft.change_record(|record| record.failures.retry_now() > 0);
            RepairEffect::Applied { count }
        }
        EntityRepair::RemoveReminder(name) => {
            turn(record.reminders.contains_key(&name), repair::remove_reminder(&name))
        }
        EntityRepair::ReplaceState(state) => {
            // The owner derived the labels from the new state before it queued this call.
            let labels = call.attempt.labels.clone();
            turn(true, repair::replace_state(record, state, labels, wall_ms))
        }
        // A reset removes only the data: state, reminders and labels, with the expiry. Messages and stored replies stay.
        EntityRepair::Delete => turn(record.has_data() || has_volatile_state, repair::reset()),
        // A final deletion also removes messages, stored replies and the items at keepers. `has_content` covers the last two.
        EntityRepair::Erase => {
            let has_messages = activation.inbox.first().is_some();
            let mut outcome = TurnOutcome::default();
            outcome.actions.delete();
            turn(record.has_content() || has_volatile_state || has_messages, outcome)
        }
    }
}

/// Removes the messages in memory that have one of these ids, and returns their number.
fn drop_messages(address: &EntityAddress, activation: &mut Activation, ids: &[String]) -> usize {
    let mut count = 0;
    for id in ids.iter().take(DROPS_MAX) {
        let key = rows::inbox(address) + id;
        if activation.inbox.keys().any(|known| known == key) {
            activation.remove_message(&key);
            count += 1;
        }
    }
    count
}
