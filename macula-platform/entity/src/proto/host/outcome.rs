//! Outcome of a turn: its changes go into the entity's next commit, and its reply waits for that commit.
//!
//! The success of a commit releases what has waited for it, and its failure removes its entities from memory.

use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use macula_core::clock::deadline_after;

use super::activation::{
    Activation, ActorPhase, CurrentTurn, HandledWork, HeldReply, ParkedCall, TurnSource,
    WaitingCall,
};
use super::messages::{ActivationId, ActorEvent, Output};
use super::overflow::{self, NeededSpace};
use super::quota::QuotaLimit;
use super::reply_quota::{self, ReplyCharge};
use super::turn_changes::{TurnChanges, TurnResult, reply_of};
use super::{ShardHost, deletion};
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::limits::millis;
use crate::rows::record::EntityRecord;
use crate::rows::record::failures::EntityWork;
use crate::rows::record::replies::stored_len;
use crate::turn::TurnOutcome;
use crate::wire::{CallAttempt, Response};

/// Delay of a message or a reminder whose turn could not read the store, or was stopped. Such a turn counts as no attempt.
const INTERRUPTION_DELAY: Duration = Duration::from_millis(500);

struct EndedTurn {
    source: TurnSource,
    result: TurnResult,
    charge: ReplyCharge,
}

impl ShardHost {
    pub(super) fn on_actor_event(&mut self, now: Instant, id: &ActivationId, event: ActorEvent) {
        let address = &id.address;
        self.change_current(now, id, |host, activation| {
            let unfinished = activation.running.as_ref().filter(|turn| turn.result.is_none());
            let unfinished = unfinished.map(|turn| turn.number);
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
                    host.set_result(now, address, activation, result);
                }
                ActorEvent::Finished(..) => {}
                ActorEvent::Stopped(reason) if activation.runs_background() => {
                    activation.actor = ActorPhase::Awaited;
                    host.log_cancelled(
                        address,
                        activation,
                        &format!("its actor was stopped ({reason})"),
                    );
                    activation.running = None;
                    activation.change_record(|record| record.failures.cancel_starts(|_| false));
                    activation.paused_until = Some(now + INTERRUPTION_DELAY);
                }
                ActorEvent::Exited(reason) | ActorEvent::Stopped(reason) => {
                    activation.actor = ActorPhase::Awaited;
                    if unfinished.is_some() {
                        let reason = format!("the actor of {address} has ended: {reason}");
                        host.set_problem(now, address, reason.clone());
                        host.set_result(now, address, activation, Err(Error::Failed(reason)));
                    }
                }
                // The next turn asks for a new actor.
                ActorEvent::Gone => {
                    activation.actor = ActorPhase::NotRequested;
                    host.outputs.push_back(Output::StopActor(activation.number));
                }
            }
        });
    }

    /// Gives the running turn its result.
    pub(super) fn set_result(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        mut result: Result<Box<TurnOutcome>, Error>,
    ) {
        let Some(turn) = activation.running.take() else { return };
        if let Some(reason) = result.as_mut().ok().and_then(|it| it.actions.interruption.take()) {
            return match turn.source {
                TurnSource::Call(call) => {
                    self.respond(
                        address,
                        call.responder,
                        Response::Retry { reason, may_have_run: false },
                    );
                }
                TurnSource::Background(work) => {
                    activation.change_record(|record| {
                        record.failures.cancel_starts(|other| *other != work)
                    });
                    activation.paused_until = Some(now + INTERRUPTION_DELAY);
                    self.set_problem(now, address, format!("{work} waits for the store: {reason}"));
                }
            };
        }

        let is_volatile = self.kinds.options(address.kind()).is_volatile;
        let wall_ms = self.wall_ms(now);
        let result = result.and_then(|mut outcome| {
            if outcome.actions.deletes {
                if let Some(host) = &self.outdated_host {
                    return Err(host.refusal("a final deletion"));
                }
                deletion::prepare(address, &mut outcome);
            }
            TurnChanges::new(address, activation, &turn.source, outcome, is_volatile, wall_ms)
        });
        let result = result.map_err(Error::shortened);
        activation.running = Some(CurrentTurn { result: Some(Box::new(result)), ..turn });
    }

    /// Ends a turn that has a result, unless it has to wait for its tenant's quota or for space in the record.
    pub(super) fn finish_turn(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
    ) {
        let Some(CurrentTurn { number, mut source, result: Some(mut result) }) =
            activation.running.take_if(|turn| turn.result.is_some())
        else {
            return;
        };

        let charge = match self.check_quota(now, address, activation.record(), &source, &mut result)
        {
            Poll::Ready(Ok(charge)) => charge,
            Poll::Ready(Err(error)) => {
                return self.refuse_turn(now, address, activation, source, error);
            }
            Poll::Pending => {
                // The measurement of the tenant runs this step again.
                activation.running = Some(CurrentTurn { number, source, result: Some(result) });
                return;
            }
        };

        if let Ok(changes) = &mut *result
            && !changes.write_journal(address, activation)
        {
            // The end of a commit runs this step again.
            activation.running = Some(CurrentTurn { number, source, result: Some(result) });
            return;
        }

        let wall_ms = self.wall_ms(now);
        if let Some(needed) = needed_space(activation, &mut source, &result, wall_ms)
            && !overflow::make_space(address, activation, needed)
        {
            // The end of a commit runs this step again.
            activation.running = Some(CurrentTurn { number, source, result: Some(result) });
            return;
        }

        if (*result).as_ref().is_ok_and(|changes| changes.outcome.actions.deletes) {
            self.end_earlier_calls(address, activation, &mut source);
        }

        self.end_turn(now, address, activation, EndedTurn { source, result: *result, charge });
    }

    /// Adds the result of a turn to the next commit, which has the space for it.
    fn end_turn(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        turn: EndedTurn,
    ) {
        let EndedTurn { source, result, charge } = turn;
        let wall_ms = self.wall_ms(now);
        // Nothing else uses an entity while its turn runs.
        let began = std::mem::replace(&mut activation.last_used, now);

        let has_succeeded = result.is_ok();
        let own = result.as_ref().ok().and_then(|changes| changes.outcome.actions.rows.as_deref());
        let wakes = own.map(|own| own.wakes.clone()).unwrap_or_default();
        activation.wake_parked(&wakes);
        match (source, result) {
            (TurnSource::Call(call), Ok(changes)) if let Some(parking) = wakes.parking => {
                debug_assert!(call.attempt.is_idempotent(), "a parked call may run again");
                let reply = changes.outcome.reply.clone();
                let has_written = changes.has_rows;
                self.apply(address, activation, changes, wall_ms);

                let wait_end =
                    call.parked_until.unwrap_or_else(|| deadline_after(now, parking.wait));
                let until = wait_end.min(call.deadline);
                activation.parked.push_back(ParkedCall {
                    call,
                    parking,
                    until,
                    reply,
                    has_written,
                });
            }
            (TurnSource::Call(call), result) => {
                // A stranger can name any number of entities that do not exist. An actor without code of the program keeps
                // nothing for the next call, so such names need not displace other entities.
                let is_absent = !has_succeeded && activation.record().state.is_none();
                activation.leaves_at_once |= is_absent && !activation.class.has_side_effects();
                self.finish_call(now, activation, call, result, charge);
            }
            (TurnSource::Background(work), Err(error)) => {
                self.fail_background(now, address, activation, work.clone(), error.to_string());
                self.charge_failure(address, activation, work, began);
            }
            (TurnSource::Background(work), Ok(changes)) => {
                self.remove_handled(activation, work);
                self.apply(address, activation, changes, wall_ms);
            }
        }

        if has_succeeded {
            self.clear_problem(address, activation);
        }
    }

    /// Keeps other calls from storing anything of an entity again that the turn deletes.
    fn end_earlier_calls(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        source: &mut TurnSource,
    ) {
        for call in deletion::take_overtaken_calls(activation, source.call()) {
            self.respond(address, call.responder, Response::Refused(deletion::refusal(address)));
        }
        // These replies return to the record with the outcome of the deleting call.
        if let TurnSource::Call(WaitingCall { stored: Some(replies), .. }) = source {
            replies.erase_replies();
        }
    }

    /// Ends the wait of a call that no turn has woken.
    pub(super) fn unpark(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        parked: ParkedCall,
    ) {
        let ParkedCall { call, reply, has_written, .. } = parked;
        self.reply(
            address,
            activation,
            HeldReply { responder: call.responder, outcome: Ok(reply), has_written },
        );
    }

    /// Checks a result against the quota of its tenant. Changes that do not fit are replaced by their error.
    ///
    /// Fails if the outcome of the turn has to be stored, and does not fit.
    fn check_quota(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        record: &EntityRecord,
        source: &TurnSource,
        result: &mut TurnResult,
    ) -> Poll<Result<ReplyCharge, Error>> {
        let growth = result.as_ref().map_or(0, |changes| changes.growth);
        if let Err(error) = ready!(self.quotas.check(now, address, growth, QuotaLimit::Quota)) {
            *result = Err(error);
        }

        match source.call() {
            Some(call) if is_stored(&call.attempt, result) => {
                let wall_ms = self.wall_ms(now);
                reply_quota::charge(&mut self.quotas, now, wall_ms, record, call, result)
            }
            _ => Poll::Ready(Ok(ReplyCharge::default())),
        }
    }

    /// Discards the result of a turn, and stores no outcome for it.
    fn refuse_turn(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        source: TurnSource,
        error: Error,
    ) {
        match source {
            TurnSource::Call(call) => {
                self.respond(address, call.responder, Response::Refused(error));
            }
            TurnSource::Background(work) => {
                self.fail_background(now, address, activation, work, error.to_string());
            }
        }
    }

    /// Adds the success of a message or a reminder to the next commit.
    fn remove_handled(&self, activation: &mut Activation, work: EntityWork) {
        let number = activation.record().failures.next_run(&work);
        if let EntityWork::Message(key) = &work {
            if planted!(self.bug, crate::bug::EntityDefect::KeepsMessage) {
                activation.inbox.remove(key);
            }
            activation.remove_message(key);
            activation.prune_message_failures();
        }
        activation.pending.background.push(HandledWork { work, number });
    }

    /// Applies the result of a call, and stores its outcome for other attempts.
    fn finish_call(
        &mut self,
        now: Instant,
        activation: &mut Activation,
        call: WaitingCall,
        result: TurnResult,
        charge: ReplyCharge,
    ) {
        let WaitingCall { attempt, responder, stored, .. } = call;
        let address = &attempt.to;
        let options = self.kinds.options(address.kind());
        let wall_ms = self.wall_ms(now);
        let is_stored = is_stored(&attempt, &result);
        let outcome = reply_of(&result);

        let mut has_written = is_stored && !options.is_volatile;
        match result {
            Ok(changes) => {
                has_written |= changes.has_rows;
                self.apply(address, activation, changes, wall_ms);
            }
            Err(Error::Undecodable(reason)) => self.set_problem(now, address, reason),
            Err(_) => {}
        }

        if is_stored {
            activation.change_record(|record| {
                // `overflow::look_up` reads no row for a session that is in the record. So the earlier replies of the caller
                // return to the record with the new one.
                record.add_replies(stored.map(|rows| *rows).unwrap_or_default());
                record.store_outcome(&attempt, &outcome, wall_ms, millis(options.once_ttl));
                if charge.is_discarded {
                    record.discard_outcome(&attempt);
                }
                // A volatile entity keeps the outcome in memory, until it has another reason for a commit.
                has_written
            });
            overflow::move_excess(address, activation);
        }
        reply_quota::reserve(&mut self.quotas, address, activation, charge, has_written);

        // The process has survived this request, so its earlier crashes no longer count.
        let work = EntityWork::Call(attempt.message.name);
        if activation.record().failures.crashes(&work) > 0 {
            activation.record_mut().failures.retain(|other| *other != work);
        }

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
        match activation.last_changes() {
            Some(changes) if !is_early => changes.replies.push(reply),
            _ => self.respond(address, reply.responder, Response::Done(reply.outcome)),
        }
    }

    fn apply(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        changes: TurnChanges,
        wall_ms: u64,
    ) {
        self.quotas.reserve(address, changes.growth);
        let forgets = planted!(self.bug, crate::bug::EntityDefect::ForgetsFollowers);
        let deletes = changes.outcome.actions.deletes;
        if (changes.outcome.state.is_some() || deletes) && !forgets {
            self.followers.notify(address);
        }

        for (topic, body) in changes.apply(address, activation, wall_ms) {
            match activation.last_changes() {
                Some(changes) => changes.publications.push((topic, body)),
                None => self.outputs.push_back(Output::Publish(topic, body)),
            }
        }
        if deletes {
            deletion::begin(address, activation, &self.keeper_notes, wall_ms);
        }
    }

    pub(super) fn send_commits(&mut self) {
        while let Some((number, commit)) =
            self.commits.poll_commit(&mut self.activations, &self.shards, &mut self.numbers)
        {
            self.outputs.push_back(Output::Commit(number, commit));
        }
    }

    pub(super) fn finish_commit(
        &mut self,
        now: Instant,
        number: u64,
        result: Result<(), EntityStoreError>,
    ) {
        let Some(mut group) = self.commits.finish(now, number) else { return };
        let was_shared = group.entities.len() > 1;
        if result.is_err() {
            group.entities.retain(|id| self.activations.current(id).is_some());
        }

        match result {
            Ok(()) => self.release(now, &group.entities),
            // A full store has written nothing, so the epochs stay valid.
            Err(EntityStoreError::Full(_)) if was_shared => {
                self.commits.retry_alone(group.entities);
            }
            Err(error @ EntityStoreError::Full(_)) => {
                for id in &group.entities {
                    if id.address.class().works_in_full_store() {
                        // Turns of such kinds then add no data for a while, so that those which free some can commit.
                        self.commits.note_full_store(now);
                    }
                    self.fail_commit(now, id, &error);
                    self.refuse_activation(now, &id.address, &error.clone().into());
                }
            }
            Err(error) => {
                for id in &group.entities {
                    self.fail_commit(now, id, &error);
                }

                // Either the write may still arrive, or another node has fenced this one. So memory may differ from the store.
                // A shard with another epoch has already dropped all that it had read under this one.
                for (shard, epoch) in &group.epochs {
                    if self.shards.epoch(shard) == Some(*epoch) {
                        self.shards.discard_epoch(shard);
                        self.end_entities(now, shard, &error.to_string());
                    }
                }
            }
        }
    }

    /// Sends the replies, publications and notifications that have waited for a commit.
    fn release(&mut self, now: Instant, entities: &[ActivationId]) {
        let mut receivers = Vec::new();
        for id in entities {
            let address = &id.address;
            self.change_current(now, id, |host, activation| {
                let Some(changes) = activation.committing.take() else { return };
                host.quotas.settle(address, changes.growth, true);
                if let Some(pass) = &mut activation.upkeep {
                    pass.note_commit();
                }
                deletion::note_commit(address, activation, &changes.receivers);
                if !changes.background.is_empty() {
                    host.clear_problem(address, activation);
                }

                for barrier in changes.barriers {
                    host.outputs.push_back(Output::Respond(barrier, Response::Accepted));
                }
                for held in deletion::releasable(activation, changes.replies) {
                    host.respond(address, held.responder, Response::Done(held.outcome));
                }
                for (topic, body) in changes.publications {
                    host.outputs.push_back(Output::Publish(topic, body));
                }
                receivers.extend(changes.receivers);
            });
        }

        receivers.sort_unstable();
        receivers.dedup();
        if !receivers.is_empty() {
            self.outputs.push_back(Output::Notify(receivers));
        }
    }
}

/// Returns true if another attempt of a call must get this result.
fn is_stored(attempt: &CallAttempt, result: &TurnResult) -> bool {
    if attempt.is_idempotent() {
        return false;
    }
    // The earlier attempt may still arrive, and must not run after the caller has got this result.
    if attempt.is_retry {
        return true;
    }
    result.as_ref().is_ok_and(|changes| {
        changes.has_rows || changes.outcome.state.is_some() || attempt.once.is_some()
    })
}

/// Removes the replies that are no longer needed, and returns the space for a result that is stored.
fn needed_space(
    activation: &mut Activation,
    source: &mut TurnSource,
    result: &TurnResult,
    wall_ms: u64,
) -> Option<NeededSpace> {
    let changes = result.as_ref().ok();
    let mut needed = NeededSpace {
        record_len: changes
            .map_or_else(|| activation.record().data_len(), |changes| changes.data_len)
            + changes.map_or_else(
                || activation.record().keepers_excess_len([]),
                |changes| changes.keepers_len,
            ),
        messages_len: changes.map_or(0, |changes| changes.messages_len),
        client: None,
    };

    match source {
        TurnSource::Call(WaitingCall { attempt, stored, .. }) if is_stored(attempt, result) => {
            activation.acknowledge(attempt);
            // The caller's replies that were read from their rows return to the record with the new outcome.
            if let Some(rows) = stored {
                rows.acknowledge(attempt);
                rows.prune(wall_ms);
                needed.record_len += rows.replies_len();
            }
            needed.record_len += stored_len(attempt, &reply_of(result));
            needed.client = Some(attempt.id.client);
        }
        _ if changes.is_some_and(|changes| changes.has_rows) => {}
        _ => return None,
    }

    activation.prune_replies(wall_ms);
    Some(needed)
}
