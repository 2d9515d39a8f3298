//! Step of an entity: after each event, the entity does all that it can, and then waits for a named event or leaves memory.
//!
//! The *upkeep* is the work on an entity's rows that needs several commits, for example on a *journal*: the writes of a turn that
//! exceed one commit. A *wide* commit has more rows than usual. A *parked* call keeps its reply back until a later turn wakes it or
//! its wait ends. A *scan* wakes the entities whose due times have come. A *problem* is the failure with which reports name an
//! entity.

use std::time::Instant;

use super::activation::{Activation, LoadPhase};
use super::awaited::{Awaited, Step};
use super::calls::{ParkedCall, ParkedReply};
use super::entity_commits::WaitingReply;
use super::entity_upkeep::UpkeepTarget;
use super::messages::{ActivationId, InboxRead, Output, RangePurpose};
use super::occupancy::EntityUse;
use super::runner::ActorPhase;
use super::wake_queue::WakePhase;
use super::{ShardHost, Timer};
use crate::address::EntityAddress;
use crate::error::Error;
use crate::limits::{BATCHED_INBOX_ROWS, PAGE_ROWS};
use crate::rows::record::is_ahead;
use crate::rows::upkeep::SMALL_COMMIT_ROWS;
use crate::wire::Response;

/// Reason for the end of an idle entity.
pub(super) const LEFT_MEMORY: &str = "the entity has left memory";

/// Delay from which a timer may have waited for an outage, as may the messages to its entity.
const LATE_TIMER_MS: u64 = 1_000;

/// Place of an entity after its step.
enum StepEnd {
    Waits(Awaited),
    /// The entity leaves memory for this reason.
    Leaves(&'static str),
}

impl ShardHost {
    /// Runs the step of an entity, if it is in memory.
    pub(super) fn advance(&mut self, now: Instant, address: &EntityAddress) {
        self.change(now, address, |_, _| {});
    }

    /// Changes an entity if it is in memory, and then runs its step.
    pub(super) fn change(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        change: impl FnOnce(&mut Self, &mut Activation),
    ) {
        if let Some(number) = self.activations.get(address).map(Activation::number) {
            self.change_current(now, &ActivationId { address: address.clone(), number }, change);
        }
    }

    /// As [`change`](Self::change), for one activation. The results of its reads and commits may come after its end.
    pub(super) fn change_current(
        &mut self,
        now: Instant,
        id: &ActivationId,
        change: impl FnOnce(&mut Self, &mut Activation),
    ) {
        // The entity leaves the table for its step, so that both the host and the entity can be changed.
        let Some((slot, mut activation)) = self.activations.lend(id) else { return };
        change(self, &mut activation);
        let end = self.step(now, id, &mut activation);

        // A record that is written needs a time at which its expired replies are removed.
        activation.draft.plan_cleanup(self.wall_ms(now));
        if activation.commits.needs_queue(activation.draft.pending()) {
            activation.commits.note_queued();
            self.commits.enqueue(&self.servers, id.clone());
        }

        match end {
            StepEnd::Waits(awaited) => {
                activation.set_awaited(awaited);
                #[cfg(any(test, feature = "harness"))]
                self.check_entity(now, &id.address, &activation);
                self.activations.put(slot, activation);
            }
            StepEnd::Leaves(reason) => {
                self.activations.put(slot, activation);
                self.end_activation(now, &id.address, reason, None);
            }
        }
    }

    /// Does all that an entity can do now.
    fn step(&mut self, now: Instant, id: &ActivationId, activation: &mut Activation) -> StepEnd {
        let address = &id.address;
        let current_turn = self.finish_turn(now, address, activation);
        if !self.shards.is_open(address.shard()) {
            return self.step_in_closing_shard(address, activation, current_turn);
        }

        self.expire_calls(now, address, activation);
        let awaited = match activation.load() {
            LoadPhase::NotRequested if self.servers.failure_of(address.shard()).is_some() => {
                // The entities of other servers need the memory. Scans and sweeps find the work of this one again.
                if activation.calls.first().is_none() {
                    return StepEnd::Leaves(LEFT_MEMORY);
                }
                Awaited::Server
            }
            LoadPhase::NotRequested => self.request_record(id, activation),
            LoadPhase::Requested => Awaited::Record,
            LoadPhase::Done => self.work(now, id, activation, current_turn),
        };
        self.read_inbox(now, id, activation);

        self.schedule(now, address, activation, awaited)
    }

    /// Lets the current turn and the commits of an entity finish. Its waiting calls go to the next owner.
    fn step_in_closing_shard(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        current_turn: Step,
    ) -> StepEnd {
        for call in activation.calls.take_queued() {
            self.respond(address, call.responder, Response::NotOwner);
        }
        self.cancel_all_starts(address, activation);

        match current_turn {
            Step::Wait(awaited) => StepEnd::Waits(awaited),
            Step::Done if activation.has_uncommitted_changes() => StepEnd::Waits(Awaited::Commit),
            Step::Done => StepEnd::Leaves("the shard moves"),
        }
    }

    /// Starts the read of an entity's record, if its shard has an epoch.
    fn request_record(&mut self, id: &ActivationId, activation: &mut Activation) -> Awaited {
        if self.shards.open_epoch(id.address.shard()).is_none() {
            return Awaited::Epoch;
        }

        activation.begin_load();
        self.outputs.push_back(Output::Load(id.clone()));
        // A call is going to need the actor, so it starts during the read.
        if activation.calls.first().is_some() {
            self.request_actor(id, activation);
        }
        Awaited::Record
    }

    /// Continues the upkeep of an entity that is read, and starts turns until one has to wait.
    fn work(
        &mut self,
        now: Instant,
        id: &ActivationId,
        activation: &mut Activation,
        current_turn: Step,
    ) -> Awaited {
        self.advance_upkeep(now, id, activation);

        let mut step = current_turn;
        let awaited = loop {
            if let Step::Wait(awaited) = step {
                break awaited;
            }
            step = self.start_turn(now, id, activation);
            // Another call may be the first one now, and only the time limit of the first one is checked.
            self.expire_calls(now, &id.address, activation);
        };
        // A stored start of a call that has ended would count as a crash at the next owner.
        self.cancel_call_starts(&id.address, activation);

        // A kind with own rows bounds its record itself, and no program could make that record smaller.
        if !id.address.class().has_own_rows() {
            self.large_states.observe(&id.address, activation.record().data_len());
        }
        awaited
    }

    /// Continues the work on an entity's rows that its record asks for.
    fn advance_upkeep(&mut self, now: Instant, id: &ActivationId, activation: &mut Activation) {
        // The journal in the record belongs to the current turn, which is still writing it.
        if activation.record().rows.blocks_turns() && activation.runner.source().is_some() {
            return;
        }

        let was_refused = self.problems.has_refused_upkeep(&id.address);
        let target = UpkeepTarget {
            address: &id.address,
            draft: &mut activation.draft,
            commits: &activation.commits,
            reply_rows: &mut activation.reply_rows,
            rows_max: was_refused.then_some(SMALL_COMMIT_ROWS),
            // In a full store, small commits are the ones that fit.
            takes_wide_commits: self.takes_wide_commits && !self.commits.is_store_full(now),
        };
        if let Some(keys) = activation.upkeep.advance(now, self.wall_ms(now), target) {
            self.outputs.push_back(Output::range(RangePurpose::Upkeep(id.clone(), keys), None));
        }
    }

    /// Starts a read of an entity's inbox, if it needs one and nothing has to come first.
    fn read_inbox(&mut self, now: Instant, id: &ActivationId, activation: &mut Activation) {
        let wall_ms = self.wall_ms(now);
        if !activation.needs_inbox(wall_ms) || !activation.inbox.may_read(now) {
            return;
        }
        // Before a removal is committed, a read could return the handled message again.
        let has_epoch = self.shards.open_epoch(id.address.shard()).is_some();
        if !has_epoch || activation.commits.has_uncommitted_removal() {
            return;
        }

        activation.inbox.begin_read(wall_ms);
        let is_batched = id.address.class().batches_messages();
        let rows_max = if is_batched { BATCHED_INBOX_ROWS } else { PAGE_ROWS };
        let purpose = RangePurpose::Inbox(id.clone(), inbox_read(&id.address, activation, wall_ms));
        self.outputs.push_back(Output::range_of(rows_max, purpose, None));
    }

    /// Counts an entity against the limits of memory, and sets its timer. An entity that has been idle for long leaves instead.
    fn schedule(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        awaited: Awaited,
    ) -> StepEnd {
        let usage = self.usage(now, address, activation);
        activation.residence.count(now, address, usage, &mut self.occupancy, &mut self.wakes);

        let leaves_at = activation.residence.leaves_at(self.kinds.options(address.kind()).idle);
        if usage == EntityUse::Idle {
            // Each scan would wake an entity again whose work backs off, so such an entity stays.
            if leaves_at <= now && !activation.has_due_work(self.wall_ms(now)) {
                return StepEnd::Leaves(LEFT_MEMORY);
            }
            activation.calls.shrink();
        }

        // A time that has passed needs no timer: the entity waits for something else, and then sees that time.
        let times = self.due_times(now, activation).chain([leaves_at]);
        if let Some(next) = times.filter(|at| *at > now).min()
            && activation.residence.needs_timer(now, next)
        {
            activation.residence.note_timer(next);
            if !planted!(self.bug, crate::bug::EntityDefect::ForgetsTimer) {
                self.timers.set(Timer::Entity(address.clone()), next);
            }
        }
        StepEnd::Waits(awaited)
    }

    /// Returns how an entity uses memory. Only an idle one may leave.
    fn usage(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &Activation,
    ) -> EntityUse {
        if activation.load() != LoadPhase::Done {
            return EntityUse::Loading;
        }

        // A reminder that was set in the future means that a clock was set back, or that the host's sample of it is old. The
        // next sample decides whether the reminder is corrected, so the entity stays in memory until then.
        let last_set_ms = activation.record().last_set_ms();
        if last_set_ms.is_some_and(|at_ms| is_ahead(at_ms, self.wall_ms(now))) {
            self.clock.add_waiting(address);
            return EntityUse::Busy;
        }

        // An actor that keeps failing to start does not keep its entity in memory.
        let is_starting = activation.runner.actor() == ActorPhase::Starting
            && self.problems.reason(address).is_none();
        let is_busy = is_starting
            || activation.inbox.is_reading()
            || activation.upkeep.is_running()
            || activation.has_unfinished_work()
            || activation.calls.first().is_some();
        if is_busy { EntityUse::Busy } else { EntityUse::Idle }
    }

    /// Returns the times at which an entity gets work.
    fn due_times(&self, now: Instant, activation: &Activation) -> impl Iterator<Item = Instant> {
        let record = activation.record();
        let retries_ms = record.failures.failed().map(|(_, failure)| failure.retry_ms);
        let wall_times = record.due_times_ms().chain(retries_ms);
        wall_times
            .map(move |at_ms| self.instant_of(now, at_ms))
            .chain(activation.inbox.retry_at())
            .chain(activation.runner.paused_until(now))
            .chain(activation.upkeep.retry_at())
            .chain(activation.calls.next_deadline())
            .chain(activation.residence.wake().and_then(WakePhase::ends_at))
    }

    /// Responds to the parked calls whose wait is over, and to the first queued calls whose time limit has passed.
    fn expire_calls(&mut self, now: Instant, address: &EntityAddress, activation: &mut Activation) {
        while let Some(parked) = activation.calls.pop_waited(now) {
            self.reply_to_parked(address, activation, parked);
        }

        while let Some(call) = activation.calls.pop_expired(now) {
            let reason = self.describe_delay(address, activation);
            self.respond(address, call.responder, Response::Refused(Error::Unavailable(reason)));
        }
    }

    /// Gives a parked call the reply of its last turn. That reply may show changes which are not committed yet.
    pub(super) fn reply_to_parked(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        parked: ParkedCall,
    ) {
        let ParkedReply { body, has_written } = parked.reply;
        let reply =
            WaitingReply { responder: parked.call.responder, outcome: Ok(body), has_written };
        self.reply(address, activation, reply);
    }

    /// Returns the reason why a call has not got its turn in time.
    fn describe_delay(&self, address: &EntityAddress, activation: &Activation) -> String {
        if let Some(failure) = self.servers.failure_of(address.shard()) {
            return format!("the rows of {address} cannot be reached: {failure}");
        }

        let awaits_record = matches!(activation.awaited(), Awaited::Epoch | Awaited::Record);
        if awaits_record || activation.inbox.retry_at().is_some() {
            return match &self.store_error {
                Some(error) => format!("the owner of {address} cannot use the store: {error}"),
                None => format!(
                    "the owner of {address} cannot reach the store: see `macula status` there"
                ),
            };
        }

        if let Some(problem) = self.problems.reason(address) {
            format!("{address} fails: {problem}")
        } else if activation.record().rows.journal.is_some() {
            format!("{address} is still storing the entries of a large request")
        } else {
            format!("{address} was busy with earlier requests")
        }
    }
}

fn inbox_read(address: &EntityAddress, activation: &Activation, wall_ms: u64) -> InboxRead {
    let record = activation.record();
    if record.is_closed() {
        return InboxRead::OfClosedEntity;
    }

    // A keeper takes its items in any order with its timers.
    let is_late = |due_ms: u64| due_ms.saturating_add(LATE_TIMER_MS) < wall_ms;
    if !address.is_keeper() && record.deadlines_ms().any(is_late) {
        InboxRead::BeforeLateTimer
    } else {
        InboxRead::Usual
    }
}
