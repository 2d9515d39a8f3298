//! Repairs by operators. The host handles them before all waiting calls, and without the entity's actor.

use std::time::{Duration, Instant};

use super::ShardHost;
use super::activation::{Activation, CurrentJob, HeldReply, JobSource, WaitingCall};
use crate::address::EntityAddress;
use crate::job::TurnOutcome;
use crate::record::encode;
use crate::repair::{DROPS_MAX, EntityRepair};
use crate::store::rows;
use crate::wire::Response;

impl ShardHost {
    /// Handles a repair, or queues it again and returns false.
    pub(super) fn repair(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        call: WaitingCall,
    ) -> bool {
        let mut outcome = TurnOutcome::default();
        let count = match EntityRepair::decode(&call.attempt.message) {
            Err(error) => {
                self.respond(address, call.responder, Response::Refused(error));
                return true;
            }
            Ok(EntityRepair::DropMessages(_)) if !activation.inbox.refresh(call.attempt.id) => {
                activation.calls.push_front(call);
                return false;
            }
            Ok(EntityRepair::DropMessages(ids)) => {
                let keys = ids.iter().take(DROPS_MAX).map(|id| rows::inbox(address) + id);
                let count = keys.filter(|key| activation.remove_message(key)).count();
                activation.prune_message_failures();
                return self.finish_repair(address, activation, call, count);
            }
            Ok(EntityRepair::Retry) => {
                let count = activation.record.failures.retry_now();
                activation.pending.has_record |= count > 0;
                let count = count + usize::from(call.attempt.has_released_state);
                return self.finish_repair(address, activation, call, count);
            }
            Ok(EntityRepair::RemoveReminder(name)) => {
                outcome.actions.forget(&name);
                activation.record.reminders.contains_key(&name).into()
            }
            Ok(EntityRepair::ReplaceState(state)) => {
                if activation.record.expires_ms.is_some_and(|at_ms| at_ms <= self.wall_ms(now)) {
                    outcome.actions.expire(None);
                }
                outcome.state = Some(state);
                outcome.actions.labels = Some(call.attempt.labels.clone());
                1_usize
            }
            Ok(EntityRepair::Delete) => {
                outcome.actions.expire(Some(Duration::ZERO));
                (activation.record.data_len() > 0 || activation.volatile_state.is_some()).into()
            }
        };
        // These changes end as those of a handler do, so they have the same limits, and are committed once.
        activation.running =
            Some(CurrentJob { number: 0, source: JobSource::Call(call), result: None });
        self.set_result(
            now,
            address,
            activation,
            Ok(TurnOutcome { reply: encode(&count), ..outcome }),
        );
        self.finish_job(now, address, activation);
        true
    }

    /// Responds to a repair that may happen twice. No reply is stored, so it also works in a full store.
    fn finish_repair(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        call: WaitingCall,
        count: usize,
    ) -> bool {
        let (responder, outcome) = (call.responder, Ok(encode(&count)));
        self.clear_problem(address, activation);
        self.reply(address, activation, HeldReply { responder, outcome, has_written: count > 0 });
        true
    }
}
