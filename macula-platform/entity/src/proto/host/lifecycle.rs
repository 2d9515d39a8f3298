//! Activation and eviction of entities.

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::deadline_after;
use macula_core::fair_shares::SHARES;

use super::activation::{Activation, ActorPhase, JobSource, LoadPhase, WaitingCall};
use super::followers::FOLLOWED_MAX;
use super::messages::{ActivationId, CallResponder, Output};
use super::{ShardHost, Timer};
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::limits::LABELS_MAX;
use crate::record::EntityRecord;
use crate::repair::EntityRepair;
use crate::store::rows;
use crate::wire::{CallAttempt, EntityCallId, RELABEL_REQUEST, Response};

/// Time after which an entity that ended with work left is woken again.
const REWAKE_DELAY: Duration = Duration::from_secs(1);

/// Time after which a record that cannot be decoded is read again for its reminders.
const UNDECODABLE_DELAY: Duration = Duration::from_secs(60);

/// Byte with which no value in MessagePack begins.
const NEVER_USED: u8 = 0xc1;

impl ShardHost {
    pub(super) fn admit(
        &mut self,
        now: Instant,
        attempt: Box<CallAttempt>,
        responder: CallResponder,
    ) {
        let address = attempt.to.clone();
        if self.shards.get(address.shard()).is_none_or(|owned| owned.is_closing) {
            return self.outputs.push_back(Output::Respond(responder, Response::NotOwner));
        }
        let overloaded = |what: &str, max: usize| {
            Response::Refused(Error::Overloaded(format!(
                "the owner of {address} has too many {what}: all callers share {max}, so try again later"
            )))
        };
        if attempt.follower.as_ref().is_some_and(|it| !self.followers.insert(now, &address, **it)) {
            let response = overloaded("followers of this node or tenant", FOLLOWED_MAX);
            return self.outputs.push_back(Output::Respond(responder, response));
        }
        let (tenant, is_repair) = (address.tenant_key(), attempt.is_repair());
        // The longer the queue of an entity is, the more it has to leave to the others.
        let found = self.activations.get(&address);
        let queue = found.filter(|_| !is_repair);
        let reserve = queue.map_or(0, |found| found.calls.len() / (SHARES - 1));
        if !self.calls.has_capacity(tenant, 1 + reserve) || !self.calls.take(tenant, 1) {
            let response =
                overloaded("calls that wait (entities.calls_max)", self.config.calls_max);
            return self.outputs.push_back(Output::Respond(responder, response));
        }
        let deadline = deadline_after(now, Duration::from_millis(attempt.timeout_ms));
        let is_busy = found.is_some_and(|found| found.idle_number.is_none());
        let leaves =
            attempt.message.name == RELABEL_REQUEST && found.is_none_or(|it| it.leaves_at_once);
        let has_share = is_busy || self.busy.has_capacity(tenant, 1);
        if !has_share || (found.is_none() && self.activate(now, &address).is_none()) {
            let response =
                overloaded("busy entities (entities.entities_max)", self.config.entities_max);
            return self.respond(&address, responder, response);
        }
        self.change(now, &address, |_, activation| {
            activation.leaves_at_once = leaves;
            let at = if is_repair { 0 } else { activation.calls.len() };
            activation.calls.insert(at, WaitingCall { attempt, responder, deadline, stored: None });
        });
    }

    pub(super) fn report_waiters(
        &mut self,
        now: Instant,
        entity: &EntityAddress,
        responder: CallResponder,
    ) {
        let calls = self.activations.get(entity).into_iter().flat_map(|found| found.open_calls());
        let waiters = calls
            .filter(|call| call.deadline > now)
            .filter_map(|call| call.attempt.chain.last().cloned());
        self.outputs.push_back(Output::Respond(responder, Response::Waiters(waiters.collect())));
    }

    pub(super) fn withdraw(&mut self, to: &EntityAddress, id: EntityCallId, cycle: Vec<String>) {
        let Some(activation) = self.activations.get_mut(to) else { return };
        let at = activation.calls.iter().rposition(|call| call.attempt.id == id);
        if let Some(call) = at.and_then(|at| activation.calls.remove(at)) {
            self.respond(to, call.responder, Response::Refused(Error::Cycle(cycle)));
        }
    }

    /// Returns the entity in memory; `None` if there is no capacity for it.
    pub(super) fn activate(
        &mut self,
        now: Instant,
        address: &EntityAddress,
    ) -> Option<&mut Activation> {
        if !self.activations.contains_key(address) {
            if self.activations.len() >= self.config.entities_max {
                let oldest = self.idle.first_key_value()?.1.clone();
                self.end_activation(now, &oldest, "the entity has left memory", None);
            }
            let activation = Box::new(Activation::new(self.next_number(), now));
            self.activations.insert(address, activation);
            self.kinds.entry(address.shard().kind.clone()).and_modify(|kind| kind.active += 1);
        }
        self.activations.get_mut(address)
    }

    /// Returns an activation, unless it has ended.
    pub(super) fn current(&mut self, id: &ActivationId) -> Option<&mut Activation> {
        let activation = self.activations.get_mut(&id.address);
        activation.filter(|activation| activation.number == id.number)
    }

    pub(super) fn load(
        &mut self,
        now: Instant,
        id: &ActivationId,
        result: Result<Option<Bytes>, EntityStoreError>,
    ) {
        let address = &id.address;
        let has_labels = self.kinds.get(address.kind()).is_some_and(|kind| kind.has_labels);
        let Some(activation) = self.current(id) else { return };
        let stored = match result {
            Ok(stored) => stored,
            Err(error) => return self.end_activation(now, address, &error.to_string(), None),
        };
        let overwrites = |call: &WaitingCall| {
            call.attempt.is_repair()
                && EntityRepair::decode(&call.attempt.message).is_ok_and(|it| it.overwrites_state())
        };
        match EntityRecord::decode(address, stored.as_deref()) {
            Ok(record) => activation.record = record,
            // The row stands in as a state that no handler can decode, until the repair replaces it.
            Err(_) if activation.calls.front().is_some_and(overwrites) => {
                let row = stored.as_deref().unwrap_or_default();
                activation.record.state = Some([&[NEVER_USED], row].concat().into());
            }
            Err(error) => {
                self.set_problem(now, address, error.to_string());
                return self.refuse_activation(now, address, &error);
            }
        }
        if has_labels || !activation.record.labels.is_empty() {
            activation.pending.label_rows = 2 * LABELS_MAX;
        }
        let due = activation.record.due_ms();
        // The row that has woken the entity may be left from a record that an operator has deleted.
        if let Some(seen) =
            std::mem::replace(&mut activation.indexed_due, due).filter(|seen| Some(*seen) != due)
        {
            activation.pending.rows.push((rows::due(address, seen), None));
        }
        (activation.load, activation.is_stored) = (LoadPhase::Done, stored.is_some());
        self.change(now, address, |host, activation| host.load_failures(now, address, activation));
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
        let Some(mut activation) = self.activations.remove(address) else { return };
        let is_clean = activation.load == LoadPhase::Done && !activation.has_unfinished_work();
        self.quotas.settle(address, activation.uncommitted().map(|it| it.growth).sum(), false);
        self.quotas.reserve(address, -activation.unwritten_growth);
        let retry = |may_have_run| Response::Retry { reason: reason.to_owned(), may_have_run };
        let refuse = |fails: bool| {
            refusal.filter(|_| fails).cloned().map_or_else(|| retry(false), Response::Refused)
        };
        for held in activation.committing.take().into_iter().flat_map(|changes| changes.replies) {
            let response =
                if refusal.is_some() { refuse(held.has_written) } else { retry(held.has_written) };
            self.respond(address, held.responder, response);
        }
        for held in std::mem::take(&mut activation.pending.replies) {
            self.respond(address, held.responder, refuse(held.has_written));
        }
        if let Some(JobSource::Call(call)) = activation.running.take().map(|job| job.source) {
            activation.calls.push_front(call);
        }
        for call in std::mem::take(&mut activation.calls) {
            self.respond(address, call.responder, refuse(activation.load != LoadPhase::Done));
        }
        activation.parked.drain(..).for_each(|call| self.unpark(address, call));
        self.outputs.extend(
            (activation.actor != ActorPhase::NotRequested)
                .then_some(Output::StopActor(activation.number)),
        );
        self.set_idle(address, &mut activation, true);
        activation.idle_number.and_then(|number| self.idle.remove(&number));
        self.wakes.follow(now, address, &mut activation, false);
        self.suspects.release(address);
        if activation.volatile_state.is_some() {
            self.followers.notify(address);
        }
        self.timers.clear(Timer::Entity(address.clone()));
        self.kinds.entry(address.shard().kind.clone()).and_modify(|kind| kind.active -= 1);
        let forgets = planted!(self.bug, crate::bug::EntityDefect::ForgetsReminderAtEviction);
        let due = activation.indexed_due.map(|due| self.instant_of(now, due));
        let scan_at = match refusal {
            Some(Error::Undecodable(_)) => Some(now + UNDECODABLE_DELAY),
            _ if is_clean
                && activation.record.failures.is_empty()
                && activation.inbox.retry_at.is_none() =>
            {
                due
            }
            _ => Some(now + REWAKE_DELAY),
        };
        if let Some(at) = scan_at.filter(|_| !forgets) {
            self.set_timer_by(Timer::Scan(address.shard().clone()), at);
        }
        self.finish_closing(address.shard());
    }

    /// Adds an entity to those that may leave memory for another one, or removes it.
    pub(super) fn set_idle(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        is_idle: bool,
    ) {
        if is_idle && std::mem::take(&mut activation.is_counted_busy) {
            self.busy.release(address.tenant_key(), 1);
        } else if !is_idle && !activation.is_counted_busy {
            activation.is_counted_busy = self.busy.take(address.tenant_key(), 1);
        }
        match (activation.idle_number, is_idle) {
            (None, true) => {
                let number = self.next_number();
                self.idle.insert(number, address.clone());
                activation.idle_number = Some(number);
            }
            (Some(number), false) => {
                self.idle.remove(&number);
                activation.idle_number = None;
            }
            (None, false) | (Some(_), true) => {}
        }
    }
}
