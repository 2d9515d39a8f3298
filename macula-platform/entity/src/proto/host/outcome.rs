//! End of a job: its changes go into the entity's next commit, and its reply waits for that commit.

use std::task::{Poll, ready};
use std::time::Instant;

use bytes::Bytes;

use super::ShardHost;
use super::activation::{Activation, ActorPhase, CurrentJob, HeldReply, JobSource, WaitingCall};
use super::job_changes::JobChanges;
use super::messages::{ActivationId, ActorEvent, Output};
use super::overflow::{self, NeededSpace};
use super::quota::QuotaLimit;
use super::reply_quota::ReplyCharge;
use crate::address::EntityAddress;
use crate::error::Error;
use crate::job::TurnOutcome;
use crate::limits::millis;
use crate::record::EntityRecord;
use crate::record::failures::EntityWork;
use crate::record::replies::stored_len;
use crate::wire::{CallAttempt, Response};

pub(super) type JobResult = Result<JobChanges, Error>;

impl ShardHost {
    pub(super) fn on_actor_event(&mut self, now: Instant, id: &ActivationId, event: ActorEvent) {
        let address = &id.address;
        self.change_current(now, id, |host, activation| {
            let unfinished = activation.running.as_ref().filter(|job| job.result.is_none());
            let unfinished = unfinished.map(|job| job.number);
            match event {
                ActorEvent::Started => activation.actor = ActorPhase::Running,
                ActorEvent::StartFailed(reason) => {
                    host.set_problem(now, address, format!("its actor does not start: {reason}"));
                }
                ActorEvent::AwaitsCommit(barrier) => match activation.last_changes() {
                    Some(changes) => changes.barriers.push(barrier),
                    None => host.outputs.push_back(Output::Respond(barrier, Response::Accepted)),
                },
                ActorEvent::Finished(number, result) if unfinished == Some(number) => {
                    host.set_result(now, address, activation, result.map(|outcome| *outcome));
                }
                ActorEvent::Finished(..) => {}
                ActorEvent::Exited(reason) => {
                    activation.actor = ActorPhase::Awaited;
                    if unfinished.is_some() {
                        let reason = format!("the actor of {address} has ended: {reason}");
                        host.set_problem(now, address, reason.clone());
                        host.set_result(now, address, activation, Err(Error::Failed(reason)));
                    }
                }
                // The next job asks for a new actor.
                ActorEvent::Gone => {
                    activation.actor = ActorPhase::NotRequested;
                    host.outputs.push_back(Output::StopActor(activation.number));
                }
            }
        });
    }

    /// Gives the running job its result.
    pub(super) fn set_result(
        &self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        result: Result<TurnOutcome, Error>,
    ) {
        let Some(job) = activation.running.take() else { return };
        let (is_volatile, wall_ms) = (self.options(address.kind()).is_volatile, self.wall_ms(now));
        let result = result.and_then(|outcome| {
            JobChanges::new(address, activation, &job.source, outcome, is_volatile, wall_ms)
        });
        let result = result.map_err(Error::shortened);
        activation.running = Some(CurrentJob { result: Some(Box::new(result)), ..job });
    }

    /// Ends a job that has a result, unless it has to wait for its tenant's quota or for space in the record.
    pub(super) fn finish_job(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
    ) {
        let Some(CurrentJob { number, mut source, result: Some(mut result) }) =
            activation.running.take_if(|job| job.result.is_some())
        else {
            return;
        };

        let charge = match self.check_quota(now, address, &activation.record, &source, &mut result)
        {
            Poll::Ready(Ok(charge)) => charge,
            Poll::Ready(Err(error)) => {
                return self.refuse_job(now, address, activation, source, error);
            }
            Poll::Pending => {
                activation.running = Some(CurrentJob { number, source, result: Some(result) });
                return;
            }
        };

        let wall_ms = self.wall_ms(now);
        let is_mixed = self.mixed_kinds.contains(&address.shard().kind);
        let needed = needed_space(activation, &mut source, &result, wall_ms, is_mixed);
        if is_mixed
            && needed.is_some_and(|needed| overflow::would_begin(&activation.record, needed))
        {
            return self.refuse_job(now, address, activation, source, overflow_refusal(address));
        }
        if needed.is_some_and(|needed| !overflow::make_space(address, activation, needed)) {
            activation.running = Some(CurrentJob { number, source, result: Some(result) });
            return;
        }
        activation.last_used = now;
        let has_succeeded = result.is_ok();
        let own = (*result).as_ref().ok().and_then(|it| it.outcome.actions.rows.as_deref());
        let (parks, wakes) = own.map_or((false, false), |own| (own.parks, own.wakes));
        match (source, *result) {
            (JobSource::Call(call), Ok(changes)) if parks => {
                self.apply(address, activation, changes, wall_ms);
                activation.parked.push_back(call);
            }
            (JobSource::Call(call), result) => {
                self.finish_call(now, activation, call, result, charge);
            }
            (JobSource::Background(work), Err(error)) => {
                self.fail_background(now, address, activation, work, error.to_string());
            }
            (JobSource::Background(work), Ok(changes)) => {
                self.remove_handled(activation, work);
                self.apply(address, activation, changes, wall_ms);
            }
        }
        if let Some(call) = activation.parked.pop_front_if(|_| wakes) {
            self.unpark(address, call);
        }
        if has_succeeded {
            self.clear_problem(address, activation);
        }
    }

    pub(super) fn unpark(&mut self, address: &EntityAddress, call: WaitingCall) {
        self.respond(address, call.responder, Response::Done(Ok(Bytes::new())));
    }

    /// Checks a result against the quota of its tenant. Changes that do not fit are replaced by their error.
    ///
    /// Fails if the outcome of the job has to be stored, and does not fit.
    fn check_quota(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        record: &EntityRecord,
        source: &JobSource,
        result: &mut JobResult,
    ) -> Poll<Result<ReplyCharge, Error>> {
        let growth = result.as_ref().map_or(0, |changes| changes.growth);
        if let Err(error) = ready!(self.quotas.check(now, address, growth, QuotaLimit::Quota)) {
            *result = Err(error);
        }

        match source.call() {
            Some(call) if is_stored(&call.attempt, result) => {
                self.charge_reply(now, address, record, call, result)
            }
            _ => Poll::Ready(Ok(ReplyCharge::default())),
        }
    }

    /// Discards the result of a job, and stores no outcome for it.
    fn refuse_job(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        source: JobSource,
        error: Error,
    ) {
        match source {
            JobSource::Call(call) => {
                self.respond(address, call.responder, Response::Refused(error));
            }
            JobSource::Background(work) => {
                self.fail_background(now, address, activation, work, error.to_string());
            }
        }
    }

    fn remove_handled(&self, activation: &mut Activation, work: EntityWork) {
        let attempt = activation.record.failures.next_attempt(&work);
        if let EntityWork::Message(key) = &work {
            if planted!(self.bug, crate::bug::EntityDefect::KeepsMessage) {
                activation.inbox.queue.pop_front();
            }
            activation.remove_message(key);
            activation.prune_message_failures();
        }
        activation.pending.background.push((work, attempt));
    }

    fn finish_call(
        &mut self,
        now: Instant,
        activation: &mut Activation,
        call: WaitingCall,
        result: JobResult,
        charge: ReplyCharge,
    ) {
        let WaitingCall { attempt, responder, stored, .. } = call;
        let address = &attempt.to;
        let (options, wall_ms) = (self.options(address.kind()), self.wall_ms(now));
        let (is_stored, outcome) = (is_stored(&attempt, &result), reply_of(&result));
        let mut has_written = is_stored && !options.is_volatile;
        match result {
            Ok(changes) => {
                has_written |= changes.has_rows;
                self.apply(address, activation, changes, wall_ms);
            }
            Err(Error::Undecodable(reason)) => self.set_problem(now, address, reason),
            Err(_) => {}
        }
        let record = &mut activation.record;
        if is_stored {
            record.add_replies(stored.map(|rows| *rows).unwrap_or_default());
            record.store_outcome(&attempt, &outcome, wall_ms, millis(options.once_ttl));
            if charge.is_discarded {
                record.discard_outcome(&attempt);
            }
            overflow::move_excess(address, activation);
        }

        self.reserve_reply(address, activation, charge, has_written);

        let (failures, work) =
            (&mut activation.record.failures, EntityWork::Call(attempt.message.name));
        let is_cleared = failures.crashes(&work) > 0 && failures.retain(|other| *other != work);
        activation.pending.has_record |= has_written || is_cleared;
        self.reply(address, activation, HeldReply { responder, outcome, has_written });
    }

    /// Responds once all changes that the call has seen are committed.
    pub(super) fn reply(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        reply: HeldReply,
    ) {
        let is_early =
            reply.has_written && planted!(self.bug, crate::bug::EntityDefect::RepliesBeforeCommit);
        match activation.last_changes().filter(|_| !is_early) {
            Some(changes) => changes.replies.push(reply),
            None => self.respond(address, reply.responder, Response::Done(reply.outcome)),
        }
    }

    fn apply(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        changes: JobChanges,
        wall_ms: u64,
    ) {
        self.quotas.reserve(address, changes.growth);
        let forgets = planted!(self.bug, crate::bug::EntityDefect::ForgetsFollowers);
        if changes.outcome.state.is_some() && !forgets {
            self.followers.notify(address);
        }
        for (topic, body) in changes.apply(address, activation, wall_ms) {
            match activation.last_changes() {
                Some(changes) => changes.publications.push((topic, body)),
                None => self.outputs.push_back(Output::Publish(topic, body)),
            }
        }
    }
}

/// Returns the error for replies that the next owner might not find.
fn overflow_refusal(address: &EntityAddress) -> Error {
    Error::Overloaded(format!(
        "the stored replies of {address} do not fit beside its state, as a host of release 0.2.0 requires: \
         upgrade all hosts of the kind"
    ))
}

pub(super) fn reply_of(result: &JobResult) -> Result<Bytes, Error> {
    result.as_ref().map(|changes| changes.outcome.reply.clone()).map_err(Clone::clone)
}

/// Returns true if another attempt of a call must get this result.
fn is_stored(attempt: &CallAttempt, result: &JobResult) -> bool {
    let counts =
        |it: &JobChanges| it.has_rows || it.outcome.state.is_some() || attempt.once.is_some();
    !attempt.is_idempotent() && (attempt.is_retry || result.as_ref().is_ok_and(counts))
}

/// Removes the replies that are no longer needed, and returns the space for a result that is stored.
fn needed_space(
    activation: &mut Activation,
    source: &mut JobSource,
    result: &JobResult,
    wall_ms: u64,
    is_mixed: bool,
) -> Option<NeededSpace> {
    let (changes, record) = (result.as_ref().ok(), &mut activation.record);
    let mut needed = NeededSpace {
        record_len: changes.map_or_else(|| record.data_len(), |changes| changes.data_len),
        messages_len: changes.map_or(0, |changes| changes.messages_len),
        client: None,
        overflows_early: false,
    };
    match source {
        JobSource::Call(WaitingCall { attempt, stored, .. }) if is_stored(attempt, result) => {
            record.acknowledge(attempt);
            if let Some(rows) = stored {
                rows.acknowledge(attempt);
                rows.prune(wall_ms);
                needed.record_len += rows.replies_len();
            }
            needed.record_len += stored_len(attempt, &reply_of(result));
            needed.client = Some(attempt.id.client);
            needed.overflows_early = attempt.user.is_some() && !is_mixed;
        }
        _ if changes.is_some_and(|changes| changes.has_rows) => {}
        _ => return None,
    }
    record.prune(wall_ms);
    Some(needed)
}
