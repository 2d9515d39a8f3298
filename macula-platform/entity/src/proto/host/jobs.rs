//! Choice of an entity's next job.
//!
//! Messages, reminders and the expiry follow their times, and take turns with calls. A message or a reminder starts only on a
//! committed record, because no caller holds back its effects.

use std::time::Instant;

use super::activation::{Activation, ActorPhase, CurrentJob, HeldReply, JobSource};
use super::messages::{ActivationId, Output};
use super::{ShardHost, overflow};
use crate::address::EntityAddress;
use crate::error::Error;
use crate::job::{CommitBarrier, EntityTurn};
use crate::own_rows::OwnRows;
use crate::record::failures::EntityWork;
use crate::store::{rows, usage};
use crate::wire::{EntityMessage, Response};

/// Age from which a message may belong to a commit that its sender has given up. A database can show such a commit before its
/// standby has it. A later commit confirms all earlier ones, so the message waits for one.
const UNCONFIRMED_AGE_MS: u64 = 3_000;

impl ShardHost {
    /// Starts the next job, or settles a request without one. Returns false if nothing could be done.
    pub(super) fn start_job(
        &mut self,
        now: Instant,
        id: &ActivationId,
        activation: &mut Activation,
    ) -> bool {
        let wall_ms = self.wall_ms(now);
        if self.clock.restore(&mut activation.record, wall_ms) {
            (activation.pending.has_record, activation.pending.has_reminders) = (true, true);
        }
        self.remove_expired(&id.address, activation, wall_ms);
        if activation.calls.front().is_some_and(|call| call.attempt.is_repair()) {
            return self.start_call(now, id, activation);
        }
        let (next, inbox) = (activation.next_background(wall_ms), &activation.inbox);
        // An expiry that waits for earlier work would delete the changes of all later work.
        let expiry_ms = activation.record.expires_ms.filter(|at_ms| *at_ms <= wall_ms);
        let next = next.filter(|(due_ms, _)| expiry_ms.is_none_or(|at_ms| *due_ms <= at_ms));
        let has_calls = !activation.calls.is_empty() && expiry_ms.is_none();
        // Calls also use the time in which the last message or reminder is committed.
        let prefers_calls = activation.prefers_calls
            || inbox.retry_at.is_some()
            || activation.uncommitted().any(|changes| !changes.background.is_empty());
        if let Some((due_ms, work)) = next.filter(|_| !(has_calls && prefers_calls)) {
            if !self.has_actor(id, activation) || activation.inbox.may_have_message_before(due_ms) {
                return false;
            }
            if self.suspects.admit(&id.address, activation.record.failures.crashes(&work)) {
                return self.start_background(now, &id.address, activation, work, due_ms);
            }
        }
        has_calls && self.has_actor(id, activation) && self.start_call(now, id, activation)
    }

    /// Returns true if the actor runs, and requests it if necessary.
    pub(super) fn has_actor(&mut self, id: &ActivationId, activation: &mut Activation) -> bool {
        if activation.actor == ActorPhase::NotRequested {
            activation.actor = ActorPhase::Awaited;
            self.outputs.push_back(Output::StartActor(id.clone()));
        }
        activation.actor == ActorPhase::Running
    }

    fn start_background(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        work: EntityWork,
        due_ms: u64,
    ) -> bool {
        let is_inherited = self.shards.get(address.shard()).is_some_and(|it| due_ms < it.opened_ms);
        let is_unconfirmed = !self.is_embedded
            && matches!(work, EntityWork::Message(_))
            && due_ms + UNCONFIRMED_AGE_MS < self.wall_ms(now)
            && activation.record.failures.get(&work).is_none();
        self.record_start(
            activation,
            &work,
            (is_inherited || is_unconfirmed) && !address.is_queue(),
        );
        if !address.is_queue()
            && activation.uncommitted().any(|changes| changes.has_record)
            && !planted!(self.bug, crate::bug::EntityDefect::RunsBeforeCommit)
        {
            return false;
        }
        let message = match &work {
            EntityWork::Reminder { name, .. } => {
                activation.record.reminders.get(name).map(|reminder| Ok(&reminder.message))
            }
            _ => activation.inbox.queue.front().map(|first| first.message.as_ref()),
        };
        match message.map(Result::<&_, _>::cloned) {
            Some(Ok(message)) => {
                self.run(now, address, activation, message, JobSource::Background(work));
            }
            Some(Err(error)) => {
                let reason = format!("it cannot be decoded: {error}");
                self.fail_background(now, address, activation, work, reason);
            }
            None => return false,
        }
        true
    }

    fn start_call(&mut self, now: Instant, id: &ActivationId, activation: &mut Activation) -> bool {
        let (address, wall_ms) = (&id.address, self.wall_ms(now));
        self.expire_calls(now, address, activation);
        let is_known = match overflow::look_up(id, activation, &mut self.outputs) {
            Ok(is_known) => is_known,
            Err(error) => {
                self.set_problem(now, address, error.to_string());
                if let Some(call) = activation.calls.pop_front() {
                    self.respond(address, call.responder, Response::Refused(error));
                }
                return true;
            }
        };
        let Some(call) = activation.calls.pop_front_if(|_| is_known) else { return false };
        let forgets = planted!(self.bug, crate::bug::EntityDefect::ForgetsReplies);
        let stored = activation.record.outcome_of(call.stored.as_deref(), &call.attempt, wall_ms);
        if let Some(outcome) = stored.filter(|_| !forgets) {
            (activation.prefers_calls, activation.last_used) = (false, now);
            let held = HeldReply { responder: call.responder, outcome, has_written: false };
            self.reply(address, activation, held);
            return true;
        }
        if call.attempt.is_repair() {
            return self.repair(now, address, activation, call);
        }
        if (call.attempt.is_retry || !activation.record.failures.is_empty()) && !address.is_queue()
        {
            let work = EntityWork::Call(call.attempt.message.name.clone());
            if let Some(failure) = activation.record.failures.delaying(&work, wall_ms) {
                let error = Error::Unavailable(format!("{address}: {}", failure.describe(&work)));
                self.respond(address, call.responder, Response::Refused(error));
                return true;
            }
            let is_admitted =
                self.suspects.admit(address, activation.record.failures.crashes(&work));
            if is_admitted {
                self.record_start(activation, &work, call.attempt.is_retry);
            }
            if !is_admitted || activation.uncommitted().any(|changes| changes.has_start) {
                activation.calls.push_front(call);
                return false;
            }
        }
        self.run(now, address, activation, call.attempt.message.clone(), JobSource::Call(call));
        true
    }

    fn run(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        message: EntityMessage,
        source: JobSource,
    ) {
        let is_volatile = self.options(address.kind()).is_volatile;
        let state = if is_volatile { &activation.volatile_state } else { &activation.record.state };
        let (number, call) = (self.next_number(), source.call());
        let job = EntityTurn {
            address: address.clone(),
            message,
            state: state.clone(),
            attempt: match &source {
                JobSource::Call(_) => 1,
                JobSource::Background(work) => activation.record.failures.next_attempt(work),
            },
            barrier: CommitBarrier::default(),
            user: call.and_then(|call| call.attempt.user.clone()),
            rows: address.is_queue().then(|| {
                let uncommitted = activation.uncommitted().flat_map(|changes| &changes.rows);
                Box::new(OwnRows::new(
                    rows::own_rows(address),
                    uncommitted,
                    self.full_until > Some(now),
                ))
            }),
            number,
            chain: call.map(|call| call.attempt.chain.clone()).unwrap_or_default(),
            deadline: call.map(|call| call.deadline),
        };
        (activation.prefers_calls, activation.last_used) = (call.is_none(), now);
        activation.running = Some(CurrentJob { number, source, result: None });
        self.outputs.push_back(Output::Run(activation.number, Box::new(job)));
    }

    /// Deletes an entity whose time is over, and a record that is no longer needed.
    fn remove_expired(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        wall_ms: u64,
    ) {
        activation.pending.has_record |= activation.record.failures.expire_calls(wall_ms);
        let is_over = |at_ms| at_ms <= wall_ms && !activation.has_work_before(at_ms);
        if activation.record.expires_ms.is_some_and(is_over) {
            activation.pending.is_deletion |= activation.is_stored;
            (activation.volatile_state, activation.pending.has_record) = (None, true);
            activation.record.delete();
            for (key, value) in activation.record.clear_labels(address) {
                activation.pending.set_row(key, value);
            }
            self.followers.notify(address);
            self.clear_problem(address, activation);
        }
        if activation.record.obsolete_ms().is_some_and(|at| at <= wall_ms) {
            activation.record.clear_history();
            activation.pending.has_record |= activation.is_stored;
        }

        // A measurement of the tenant does not count these replies, and notifies the entity instead.
        if self.quotas.applies_to(address)
            && activation.record.expired_replies_len(wall_ms) > usage::EXPIRED_LEN_MAX
        {
            activation.record.prune(wall_ms);
            activation.pending.has_record |= activation.is_stored;
        }
        self.expire_unwritten(address, activation, wall_ms);
    }
}
