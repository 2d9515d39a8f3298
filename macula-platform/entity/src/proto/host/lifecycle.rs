//! Beginning and end of an activation. An entity that leaves memory answers all its calls, and leaves its work to a scan.
//!
//! An *activation* is an entity in memory. A *scan* wakes the entities of a shard whose due times have come. *Sealed* changes
//! belong to a commit, and *pending* ones to none yet. A *measurement* adds up the rows of a tenant for its quota. A *parked* call
//! has a reply, and waits for a better one. A *journal* has the writes of a turn that exceed one commit, and blocks further turns.

use std::time::{Duration, Instant};

use super::activation::{Activation, LoadPhase};
use super::entity_commits::HandledWork;
use super::messages::{ActivationId, Output};
use super::quota::CommitFate;
use super::runner::{ActorPhase, TurnSource};
use super::step::LEFT_MEMORY;
use super::{ShardHost, Timer};
use crate::address::EntityAddress;
use crate::error::Error;
use crate::rows::record::inventory::JournalPhase;
use crate::wire::Response;

/// Time after which an entity that ended with work left is woken again.
const REWAKE_DELAY: Duration = Duration::from_secs(1);

/// Time after which a record that cannot be decoded is read again for its reminders.
const UNDECODABLE_DELAY: Duration = Duration::from_secs(60);

impl ShardHost {
    /// Returns true if memory has the space for one more entity, or an idle one that can leave.
    pub(super) fn has_free_memory(&self) -> bool {
        self.activations.len() < self.config.entities_max || self.occupancy.longest_idle().is_some()
    }

    pub(super) fn has_memory_for(&self, address: &EntityAddress) -> bool {
        self.has_free_memory() || self.activations.contains_key(address)
    }

    /// Returns the activation of an entity, and begins one if necessary. The host must [have the memory](Self::has_memory_for).
    pub(super) fn activate(&mut self, now: Instant, address: EntityAddress) -> ActivationId {
        debug_assert!(self.has_memory_for(&address), "{address} is activated beyond the limit");
        if let Some(found) = self.activations.get(&address) {
            return ActivationId { number: found.number(), address };
        }

        if self.activations.len() >= self.config.entities_max
            && let Some(oldest) = self.occupancy.longest_idle().cloned()
        {
            self.end_activation(now, &oldest, LEFT_MEMORY, None);
        }

        let number = self.numbers.next();
        self.activations.insert(&address, Box::new(Activation::new(number, now)));
        self.kinds.add_active(address.kind());
        ActivationId { address, number }
    }

    /// Removes an entity from memory after an error that its callers get.
    pub(super) fn refuse_activation(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        error: &Error,
    ) {
        self.end_activation(now, address, &error.to_string(), Some(error));
    }

    /// Removes an entity from memory, and responds to all of its calls.
    ///
    /// With a `refusal`, nothing that is in flight will be committed, and calls that cannot succeed get that error.
    pub(super) fn end_activation(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        reason: &str,
        refusal: Option<&Error>,
    ) {
        let Some(mut activation) = self.activations.remove(address) else {
            debug_assert!(false, "{address} leaves memory, and is not there");
            return;
        };
        let scan_at = self.next_scan(now, &activation, refusal);

        // A sealed commit may still reach the store, so growth counts until the next measurement. Replies that were only in
        // memory end here, and the negative reservation frees their quota.
        let growth = activation.uncommitted().map(|changes| changes.growth()).sum();
        self.quotas.settle(address, growth, CommitFate::Unknown);
        self.quotas.reserve(address, -activation.draft.unwritten_growth());

        self.log_cancelled(address, &activation, reason);
        self.end_calls(address, &mut activation, reason, refusal);
        if activation.runner.actor() != ActorPhase::NotRequested {
            self.outputs.push_back(Output::StopActor(activation.number()));
        }
        // A volatile state ends with its activation, which is a change for the followers.
        if activation.draft.volatile_state().is_some() {
            self.followers.notify(address);
        }

        activation.residence.leave(address, &mut self.occupancy, &mut self.wakes);
        self.suspects.release(address);
        self.awaiting_hosts.remove(address);
        self.kinds.remove_active(address.kind());

        self.timers.clear(Timer::Entity(address.clone()));
        if let Some(at) = scan_at
            && !planted!(self.bug, crate::bug::EntityDefect::ForgetsReminderAtEviction)
        {
            self.set_timer_by(Timer::Scan(address.shard().clone()), at);
        }
        // A shard that closes may have waited for this entity as its last one.
        self.finish_closing(address.shard());
    }

    /// Logs the running handler as cancelled, and the messages and reminders that wait for their commit.
    pub(super) fn log_cancelled(
        &mut self,
        address: &EntityAddress,
        activation: &Activation,
        reason: &str,
    ) {
        // Only a handler that acts outside of its commit can leave a trace when it is cancelled or repeated.
        if !address.class().has_side_effects() {
            return;
        }

        let running = activation.runner.source().map(|source| match source {
            TurnSource::Call(call) => {
                format!("the request {} is cancelled: {reason}", call.attempt.message.name)
            }
            TurnSource::Background { work, .. } => {
                let attempt = activation.record().failures.next_attempt(work);
                format!("attempt {attempt} of {work} is cancelled, and runs again: {reason}")
            }
        });
        let handled = activation.commits.uncommitted_successes();
        let uncommitted = handled.map(|HandledWork { work, number }| {
            let attempt = number.attempt;
            format!(
                "attempt {attempt} of {work} runs again, unless its result was stored: {reason}"
            )
        });
        for note in uncommitted.chain(running) {
            self.outputs.push_back(Output::Interrupted(address.clone(), note));
        }
    }

    /// Returns the time at which a scan has to look for an entity that leaves memory. Scans have skipped it so far.
    fn next_scan(
        &self,
        now: Instant,
        activation: &Activation,
        refusal: Option<&Error>,
    ) -> Option<Instant> {
        if matches!(refusal, Some(Error::Undecodable(_))) {
            return Some(now + UNDECODABLE_DELAY);
        }

        // After unfinished work, the store may have another due time. After a failure, a scan at once would repeat it.
        let is_clean = activation.load() == LoadPhase::Done
            && !activation.has_unfinished_work()
            && activation.record().failures.is_empty()
            && !activation.upkeep.is_running()
            && activation.inbox.retry_at().is_none();
        if is_clean {
            activation.draft.first_indexed_ms().map(|due_ms| self.instant_of(now, due_ms))
        } else {
            Some(now + REWAKE_DELAY)
        }
    }

    /// Responds to all calls of an entity that leaves memory.
    fn end_calls(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        reason: &str,
        refusal: Option<&Error>,
    ) {
        // A caller whose call has had no effect tries again, unless the next activation would refuse that call too.
        let retry = |may_have_run| Response::Retry { reason: reason.to_owned(), may_have_run };
        let without_effect = |would_fail_again: bool| match refusal {
            Some(error) if would_fail_again => Response::Refused(error.clone()),
            _ => retry(false),
        };

        // The reply of a parked call leaves now if all that it shows is committed. Otherwise it joins the replies below.
        while let Some(parked) = activation.calls.pop_parked() {
            self.reply_to_parked(address, activation, parked);
        }
        // These replies are committed, but must not leave before the deletion has emptied the inbox.
        for reply in activation.commits.take_closed_replies() {
            self.respond(address, reply.responder, retry(reply.has_written));
        }

        // Sealed changes may reach the store, unless it has refused them. Pending ones were never sent.
        let sealed = activation.commits.take_sealed();
        for reply in sealed.into_iter().flat_map(|commit| commit.effects.replies) {
            let response = match refusal {
                Some(_) => without_effect(reply.has_written),
                None => retry(reply.has_written),
            };
            self.respond(address, reply.responder, response);
        }
        for reply in activation.commits.take_pending_replies() {
            self.respond(address, reply.responder, without_effect(reply.has_written));
        }

        // The other calls have changed nothing. A refusal concerns them only if the record could not be read, or if the
        // store has refused a journal.
        let journal = activation.record().rows.journal;
        if let Some(TurnSource::Call(call)) = activation.runner.take_source() {
            self.respond(address, call.responder, without_effect(journal.is_some()));
        }
        let is_blocked =
            activation.load() != LoadPhase::Done || journal == Some(JournalPhase::Valid);
        for call in activation.calls.take_queued() {
            self.respond(address, call.responder, without_effect(is_blocked));
        }
    }
}
