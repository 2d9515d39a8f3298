//! Next step of an entity: a read, a turn, or its end.

use std::time::Instant;

use macula_core::clock::deadline_after;

use super::activation::{Activation, ActorPhase, LoadPhase};
use super::messages::{ActivationId, Output, RangePurpose};
use super::{ShardHost, Timer, overflow};
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::rows::record::is_ahead;
use crate::store::RowPage;
use crate::wire::Response;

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
        self.change_numbered(now, address, None, change);
    }

    fn change_numbered(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        number: Option<u64>,
        change: impl FnOnce(&mut Self, &mut Activation),
    ) {
        // The entity leaves the table for its step, so that both the host and the entity can be changed.
        let Some((slot, mut activation)) = self.activations.lend(address, number) else { return };
        change(self, &mut activation);
        let end = self.step(now, address, &mut activation);
        if !activation.pending.is_empty() && activation.committing.is_none() {
            self.commits.enqueue(address, &mut activation);
        }

        #[cfg(any(test, feature = "harness"))]
        self.check_entity(address, &activation);
        self.activations.put(slot, activation);
        if let Some(reason) = end {
            self.end_activation(now, address, reason, None);
        }
    }

    /// As [`change`](Self::change), unless the activation has ended.
    pub(super) fn change_current(
        &mut self,
        now: Instant,
        id: &ActivationId,
        change: impl FnOnce(&mut Self, &mut Activation),
    ) {
        self.change_numbered(now, &id.address, Some(id.number), change);
    }

    /// Does all that an entity can do now. Returns the reason if the entity has to leave memory.
    fn step(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
    ) -> Option<&'static str> {
        self.finish_turn(now, address, activation);

        // In a shard that closes, only the running turn and the commits finish. Waiting calls go to the next owner.
        if !self.shards.is_open(address.shard()) {
            for call in std::mem::take(&mut activation.calls) {
                self.respond(address, call.responder, Response::NotOwner);
            }
            self.cancel_all_starts(address, activation);
            return (!activation.has_unfinished_work()).then_some("the shard moves");
        }

        self.expire_calls(now, address, activation);
        let id = ActivationId { address: address.clone(), number: activation.number };
        let wall_ms = self.wall_ms(now);
        if activation.load == LoadPhase::Done {
            overflow::collect(&id, activation, wall_ms, &mut self.outputs);
            while activation.running.is_none()
                && activation.pending.has_capacity()
                && self.start_turn(now, &id, activation)
            {}
            self.cancel_call_starts(address, activation);
        }
        if self.shards.open_epoch(address.shard()).is_some() {
            self.read(now, &id, activation);
        }

        self.schedule(now, wall_ms, address, activation)
    }

    /// Counts an entity as busy or idle, and sets its timer. Returns the reason if the entity has to leave memory.
    fn schedule(
        &mut self,
        now: Instant,
        wall_ms: u64,
        address: &EntityAddress,
        activation: &mut Activation,
    ) -> Option<&'static str> {
        // A reminder that was set in the future means that a clock was set back, or that the host's sample of it is old. The
        // next sample decides whether the reminder is corrected, so the entity stays in memory until then.
        let awaits_clock =
            activation.record().last_set_ms().is_some_and(|at| is_ahead(at, wall_ms));
        if awaits_clock {
            self.clock.add_waiting(address);
        }

        // An actor that keeps failing to start does not keep its entity in memory.
        let is_starting =
            activation.actor == ActorPhase::Awaited && self.problems.reason(address).is_none();
        let is_busy = activation.load != LoadPhase::Done
            || is_starting
            || awaits_clock
            || activation.inbox.is_reading()
            || activation.reply_rows.is_collecting()
            || activation.has_unfinished_work()
            || !activation.calls.is_empty();
        if is_busy {
            self.occupancy.set_busy(address, &mut activation.occupancy);
        } else {
            self.occupancy.set_idle(address, &mut activation.occupancy, &mut self.numbers);
        }
        let wake_at = self.wakes.follow(now, address, activation, is_busy);

        let leaves_at =
            deadline_after(activation.last_used, self.kinds.options(address.kind()).idle);
        if !is_busy {
            activation.calls.shrink_to_fit();
            let is_unused = leaves_at <= now || activation.leaves_at_once;
            // Each scan would wake an entity again whose work backs off.
            if is_unused && !activation.has_due_work(wall_ms) {
                return Some("the entity has left memory");
            }
        }

        let times = self.due_times(now, activation).chain(wake_at).chain([leaves_at]);
        let next = times.filter(|at| *at > now).min();
        // A timer that fires too early does no harm, and is cheaper than moving it for each request.
        let has_fired = activation.timer_at <= now;
        if let Some(at) = next
            && (has_fired || at < activation.timer_at)
        {
            activation.timer_at = at;
            self.timers.set(Timer::Entity(address.clone()), at);
        }
        None
    }

    /// Returns the times at which an entity gets work.
    fn due_times<'a>(
        &'a self,
        now: Instant,
        activation: &'a Activation,
    ) -> impl Iterator<Item = Instant> + 'a {
        let retries = activation.record().failures.failed().map(|(_, failure)| failure.retry_ms);
        let dues = activation.record().due_times_ms().chain(retries);
        dues.map(move |due| self.instant_of(now, due))
            .chain(activation.inbox.retry_at())
            .chain(activation.calls.front().map(|call| call.deadline))
            .chain(activation.parked.front().map(|call| call.deadline))
    }

    /// Responds to the calls at the front of the queues whose time limit has passed.
    pub(super) fn expire_calls(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
    ) {
        while let Some(call) = activation.parked.pop_front_if(|call| call.deadline <= now) {
            self.unpark(address, call);
        }

        while let Some(call) = activation.calls.pop_front_if(|call| call.deadline <= now) {
            let is_read =
                activation.load == LoadPhase::Done && activation.inbox.retry_at().is_none();
            let reason = match (self.problems.reason(address), &self.store_error) {
                (Some(problem), _) if is_read => format!("{address} fails: {problem}"),
                _ if is_read => format!("{address} was busy with earlier requests"),
                (_, Some(error)) => format!("the owner of {address} cannot use the store: {error}"),
                (_, None) => format!(
                    "the owner of {address} cannot reach the store: see `macula status` there"
                ),
            };
            self.respond(address, call.responder, Response::Refused(Error::Unavailable(reason)));
        }
    }

    /// Reads the record and the inbox, as far as that is necessary.
    fn read(&mut self, now: Instant, id: &ActivationId, activation: &mut Activation) {
        if activation.load == LoadPhase::NotRequested {
            activation.load = LoadPhase::Requested;
            self.outputs.push_back(Output::Load(id.clone()));
            // The actor starts during the read.
            if !activation.calls.is_empty() {
                self.ensure_actor(id, activation);
            }
        }

        // A reminder or the expiry waits for earlier messages, whose notification may be late or lost.
        let wall_ms = self.wall_ms(now);
        let inbox = &activation.inbox;
        let awaits_inbox = |at_ms| at_ms <= wall_ms && inbox.may_have_message_before(at_ms);
        let needs_read = inbox.has_unread() || activation.record().deadlines_ms().any(awaits_inbox);

        // Before a removal is committed, a read could return the handled message again.
        if needs_read
            && !activation.has_uncommitted_removal()
            && activation.inbox.start_read(now, wall_ms)
        {
            self.outputs.push_back(Output::range(RangePurpose::Inbox(id.clone()), None));
        }
    }

    pub(super) fn on_range(
        &mut self,
        now: Instant,
        purpose: RangePurpose,
        result: Result<RowPage, EntityStoreError>,
    ) {
        match purpose {
            RangePurpose::Inbox(id) => {
                self.change_current(now, &id, |host, activation| match result {
                    Ok(page) => {
                        activation.inbox.finish_read(page, host.wall_ms(now));
                        activation.prune_message_failures();
                    }
                    Err(error) => {
                        activation.inbox.fail_read(now);
                        host.store_error = Some(error);
                    }
                });
            }
            RangePurpose::Reply(id, _) => self.change_current(now, &id, |host, activation| {
                // The unread row may have the outcome of the next call, so that call must not run.
                if let Err(error) = &result
                    && let Some(call) = activation.calls.pop_front()
                {
                    let retry = Response::Retry { reason: error.to_string(), may_have_run: false };
                    host.respond(&id.address, call.responder, retry);
                }
                activation.reply_rows.finish_read(result.ok());
            }),
            RangePurpose::Replies(id) => self.change_current(now, &id, |_, activation| {
                activation.reply_rows.finish_page(result.ok());
            }),
            // A failed read ends the sweep as an empty page does. Sweeps are periodic, so the next one finds the messages.
            RangePurpose::Inboxes(kind) => self.on_inboxes(now, kind, &result.unwrap_or_default()),
            RangePurpose::Dues { shard, epoch } => self.on_dues(now, shard, epoch, result.ok()),
        }
    }
}
