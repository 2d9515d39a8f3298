//! Next step of an entity: a read, a job, or its end.

use std::time::Instant;

use macula_core::clock::deadline_after;
use macula_core::wire;

use super::activation::{Activation, ActorPhase, Background, HeldReply, JobSource, LoadPhase};
use super::messages::{ActivationId, Output, RangePurpose};
use super::{ShardHost, Timer};
use crate::address::EntityAddress;
use crate::error::Error;
use crate::job::EntityJob;
use crate::wire::{EntityMessage, Response};

impl ShardHost {
    /// Runs the next steps of an entity.
    pub(super) fn advance(&mut self, now: Instant, address: &EntityAddress) {
        self.change(now, address, |_, _| {});
    }

    /// Changes an entity, and then runs its next steps.
    pub(super) fn change(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        change: impl FnOnce(&mut Self, &mut Activation),
    ) {
        let Some((key, mut activation)) = self.activations.remove_entry(address) else { return };
        change(self, &mut activation);
        let end = self.step(now, address, &mut activation);
        if !activation.pending.is_empty() && activation.committing.is_none() {
            self.commits.enqueue(address, &mut activation);
        }
        self.activations.insert(key, activation);
        if let Some(reason) = end {
            self.end_activation(now, address, reason, None);
        }
    }

    /// Returns the reason if the entity has to leave memory.
    fn step(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
    ) -> Option<&'static str> {
        if self.shards.get(address.shard()).is_none_or(|owned| owned.is_closing) {
            for call in std::mem::take(&mut activation.calls) {
                self.respond(address, call.responder, Response::NotOwner);
            }
            return (!activation.has_unfinished_work()).then_some("the shard moves");
        }
        self.expire_calls(now, address, activation);
        let id = ActivationId { address: address.clone(), number: activation.number };
        if self.open_epoch(address.shard()).is_some() {
            self.read(&id, activation);
        }
        if activation.load == LoadPhase::Done {
            while activation.running.is_none()
                && activation.pending.has_capacity()
                && self.start_job(now, &id, activation)
            {}
        }
        let is_starting =
            activation.actor == ActorPhase::Awaited && !self.problems.contains_key(address);
        let is_busy = activation.load != LoadPhase::Done
            || is_starting
            || activation.inbox.is_reading
            || activation.has_unfinished_work()
            || !activation.calls.is_empty();
        self.set_idle(address, activation, !is_busy);
        let leaves_at = deadline_after(activation.last_used, self.options(address.kind()).idle);
        if !is_busy {
            self.release_wake(address, activation);
            activation.calls.shrink_to_fit();
            // The back-off of work that fails is only in memory.
            let has_work = || {
                !activation.failures.is_empty()
                    || activation.due_background(now, self.wall_ms(now)).is_some()
            };
            if leaves_at <= now && !has_work() {
                return Some("the entity has left memory");
            }
        }
        let times = self
            .due_times(now, activation)
            .chain(activation.calls.front().map(|call| call.deadline));
        let next = times.chain([leaves_at]).filter(|at| *at > now).min();
        // A timer that fires too early does no harm, and is cheaper than moving it for each request.
        if let Some(at) = next.filter(|at| *at < activation.timer_at || activation.timer_at <= now)
        {
            activation.timer_at = at;
            self.timers.set(Timer::Entity(address.clone()), at);
        }
        None
    }

    /// Returns the times at which an entity gets background work.
    fn due_times<'a>(
        &'a self,
        now: Instant,
        activation: &'a Activation,
    ) -> impl Iterator<Item = Instant> + 'a {
        let record = &activation.record;
        let dues = record.reminders.values().map(|reminder| reminder.due_ms);
        let dues = dues.chain(record.expires_ms).chain(record.obsolete_ms());
        dues.map(move |due| self.instant_of(now, due))
            .chain(activation.failures.values().map(|(_, at)| *at))
    }

    fn expire_calls(&mut self, now: Instant, address: &EntityAddress, activation: &mut Activation) {
        while let Some(call) = activation.calls.pop_front_if(|call| call.deadline <= now) {
            let reason = match (activation.load, self.problems.get(address)) {
                (LoadPhase::Done, Some((problem, _))) => format!("{address} fails: {problem}"),
                (LoadPhase::Done, None) => format!("{address} was busy with earlier requests"),
                _ => format!(
                    "the owner of {address} cannot reach the store: see `macula status` there"
                ),
            };
            self.respond(address, call.responder, Response::Refused(Error::Unavailable(reason)));
        }
    }

    /// Reads the record and the inbox, as far as that is necessary.
    fn read(&mut self, id: &ActivationId, activation: &mut Activation) {
        if activation.load == LoadPhase::NotRequested {
            activation.load = LoadPhase::Requested;
            self.outputs.push_back(Output::Load(id.clone()));
            // The actor starts during the read.
            if !activation.calls.is_empty() {
                self.request_actor(id, activation);
            }
        }
        if activation.inbox.has_unread && activation.may_read_inbox() {
            (activation.inbox.has_unread, activation.inbox.is_reading) = (false, true);
            self.read_range(RangePurpose::Inbox(id.clone()), None);
        }
    }

    fn request_actor(&mut self, id: &ActivationId, activation: &mut Activation) {
        if activation.actor == ActorPhase::NotRequested {
            activation.actor = ActorPhase::Awaited;
            self.outputs.push_back(Output::StartActor(id.clone()));
        }
    }

    /// Starts the next job, or settles a request without one. Returns false if nothing could be done.
    fn start_job(&mut self, now: Instant, id: &ActivationId, activation: &mut Activation) -> bool {
        let (address, wall_ms) = (&id.address, self.wall_ms(now));
        self.remove_expired(address, activation, wall_ms);
        let background = activation.due_background(now, wall_ms);
        let background =
            background.filter(|_| !activation.prefers_calls || activation.calls.is_empty());
        if background.is_none() && activation.calls.is_empty() {
            return false;
        }
        self.request_actor(id, activation);
        if activation.actor != ActorPhase::Running {
            return false;
        }
        (activation.prefers_calls, activation.last_used) = (background.is_some(), now);
        let (message, chain, deadline, source) = if let Some(work) = background {
            match message_of(activation, &work) {
                Ok(message) => (message, Vec::new(), None, JobSource::Background(work)),
                Err(error) => {
                    self.fail_background(now, address, activation, work, &error.to_string());
                    return true;
                }
            }
        } else {
            let Some(call) = activation.calls.pop_front() else { return false };
            let forgets = planted!(self.bug, crate::bug::EntityDefect::ForgetsReplies);
            if let Some(outcome) =
                activation.record.outcome_of(&call.attempt, wall_ms).filter(|_| !forgets)
            {
                let held = HeldReply { responder: call.responder, outcome, has_written: false };
                self.reply(address, activation, held);
                self.expire_calls(now, address, activation);
                return true;
            }
            (
                call.attempt.message.clone(),
                call.attempt.chain.clone(),
                Some(call.deadline),
                JobSource::Call(call),
            )
        };
        let is_volatile = self.options(address.kind()).is_volatile;
        let state = if is_volatile { &activation.volatile_state } else { &activation.record.state };
        let number = self.next_number();
        let job = EntityJob {
            address: address.clone(),
            message,
            state: state.clone(),
            number,
            chain,
            deadline,
        };
        activation.running = Some((number, source));
        self.outputs.push_back(Output::Run(activation.number, Box::new(job)));
        true
    }

    /// Deletes an entity whose time is over, and a record that is no longer needed.
    fn remove_expired(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        wall_ms: u64,
    ) {
        let (record, failures) = (&mut activation.record, &activation.failures);
        // A reminder that was due before the expiry fires first, also after an outage.
        let has_earlier_reminder = |at: u64| {
            let mut earlier = record.reminders.iter().filter(|(_, reminder)| reminder.due_ms <= at);
            earlier.any(|(name, _)| !failures.contains_key(&Background::Reminder(name.clone())))
        };
        if record.expires_ms.take_if(|at| *at <= wall_ms && !has_earlier_reminder(*at)).is_some() {
            activation.pending.is_deletion |= activation.is_stored;
            (record.state, activation.volatile_state) = (None, None);
            record.reminders.clear();
            activation.failures.retain(|work, _| *work == Background::Message);
            activation.pending.has_record = true;
            self.problems.remove(address);
        }
        if record.obsolete_ms().is_some_and(|at| at <= wall_ms) {
            record.clear_history();
            activation.pending.has_record |= activation.is_stored;
        }
    }
}

fn message_of(
    activation: &Activation,
    work: &Background,
) -> Result<EntityMessage, NoEntityMessage> {
    match work {
        Background::Reminder(name) => {
            let reminder = activation.record.reminders.get(name).ok_or(NoEntityMessage::Missing)?;
            Ok(reminder.message.clone())
        }
        Background::Message => {
            let stored = activation.inbox.queue.front().map_or(&[][..], |(_, value)| &value[..]);
            wire::decode(stored).map_err(NoEntityMessage::Undecodable)
        }
    }
}

/// Reason why a reminder or a row of the inbox gives no message.
#[derive(Debug, thiserror::Error)]
enum NoEntityMessage {
    #[error("it does not exist")]
    Missing,
    #[error("it cannot be decoded: {0}")]
    Undecodable(wire::BodyError),
}
