//! Next step of an entity: a read, a turn, or its end.
//!
//! Messages, reminders and the expiry follow their times, and alternate with calls. A message or a reminder starts only on a
//! committed record, because no caller holds back its effects. The repair of an operator comes before all waiting work,
//! and needs no actor.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::deadline_after;

use super::activation::{
    Activation, ActorPhase, CurrentTurn, HeldReply, LoadPhase, TurnSource, WaitingCall,
};
use super::messages::{ActivationId, Output, RangePurpose};
use super::{ShardHost, Timer, deletion, overflow, reply_quota};
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::limits::{BATCHED_INBOX_ROWS, PAGE_ROWS};
use crate::rows::own::OwnRows;
use crate::rows::record::failures::EntityWork;
use crate::rows::record::{EXPIRED_LEN_MAX, encode, is_ahead};
use crate::rows::upkeep::{SMALL_COMMIT_ROWS, UpkeepPass, UpkeepTask};
use crate::rows::{self, reference};
use crate::store::RowPage;
use crate::turn::{CommitBarrier, EntityTurn, InboxOrigin, TurnOutcome};
use crate::wire::repair::{DROPS_MAX, EntityRepair};
use crate::wire::{EntityMessage, Response};

/// Age from which a message may belong to a commit that its sender has given up. A database can show such a commit before its
/// standby has it. A later commit confirms all earlier ones, so the message waits for one.
const UNCONFIRMED_AGE_MS: u64 = 3_000;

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
        if activation.pending.has_record() {
            activation.record_mut().plan_cleanup(self.wall_ms(now));
        }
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
            self.advance_upkeep(now, wall_ms, &id, activation);
            while activation.running.is_none()
                && activation.pending.has_capacity()
                && self.start_turn(now, wall_ms, &id, activation)
            {}
            self.cancel_call_starts(address, activation);

            // A kind with own rows bounds its record itself, and no program could make that record smaller.
            if !activation.class.has_own_rows() {
                self.large_states.observe(address, activation.record().data_len());
            }
        }
        self.read(now, wall_ms, &id, activation);

        self.schedule(now, wall_ms, address, activation)
    }

    /// Continues the work on an entity's rows that its record asks for.
    fn advance_upkeep(
        &mut self,
        now: Instant,
        wall_ms: u64,
        id: &ActivationId,
        activation: &mut Activation,
    ) {
        let urgent = UpkeepTask::urgent(activation.record());
        // The running turn is still writing its journal.
        if urgent.is_some() && activation.running.is_some() {
            return;
        }
        // Any other pass begins again later. A read in flight has to end first, or the new pass would get its page.
        activation
            .upkeep
            .take_if(|pass| !pass.is_reading() && urgent.is_some_and(|task| task != pass.task));

        let mut last = None;
        loop {
            let mut pass = match activation.upkeep.take() {
                Some(running) => running,
                None => {
                    let Some(task) = UpkeepTask::next(activation.record(), last, wall_ms) else {
                        return;
                    };
                    let commits = activation.uncommitted().filter(|changes| !changes.is_empty());
                    Box::new(UpkeepPass::new(task, &id.address, commits.count()))
                }
            };

            if self.problems.has_refused_upkeep(&id.address) {
                pass.rows_max = SMALL_COMMIT_ROWS;
            }
            while activation.pending.has_spare_row()
                && activation.pending.upkeep_rows < pass.rows_max
                && let Some((key, value)) = pass.poll_write()
            {
                activation.reply_rows.note_write(&key, value.as_ref());
                activation.pending.set_row(key, value);
                activation.pending.upkeep_rows += 1;
                activation.pending.frees_rows = true;
            }
            if self.takes_wide_commits && !activation.pending.has_record() {
                let commit = &activation.pending.rows;
                let writes = pass.poll_wide_writes(&id.address, activation.record(), commit);
                activation.pending.upkeep_rows += writes.len();
                activation.pending.frees_rows |= !writes.is_empty();
                activation.pending.rows.extend(writes);
            }

            if !pass.is_done() {
                if let Some(keys) = pass.poll_read(now, activation.uncommitted_rows()) {
                    self.outputs
                        .push_back(Output::range(RangePurpose::Upkeep(id.clone(), keys), None));
                }
                activation.upkeep = Some(pass);
                return;
            }
            pass.task.finish(activation.record_mut(), wall_ms);
            last = Some(pass.task);
        }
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
            || activation.upkeep.is_some()
            || activation.has_unfinished_work()
            || !activation.calls.is_empty();
        if is_busy {
            self.occupancy.set_busy(address, &mut activation.occupancy);
        } else {
            self.occupancy.set_idle(address, &mut activation.occupancy, &mut self.numbers);
        }
        // A woken entity counts against the limits of the wake queue. This step releases both limits if the entity is idle,
        // and one of them at `wake_at` otherwise.
        let wake_at = self.wakes.follow(now, address, activation, is_busy);

        let leaves_at =
            deadline_after(activation.last_used, self.kinds.options(address.kind()).idle);
        if !is_busy {
            // Most calls find the entity idle, and so need no allocation.
            activation.calls.shrink_to(1);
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
            .chain(activation.paused_until)
            .chain(activation.upkeep.as_ref().and_then(|pass| pass.retry_at()))
            .chain(activation.calls.front().map(|call| call.deadline))
            .chain(activation.parked.iter().map(|parked| parked.until))
    }

    /// Responds to the calls at the front of the queues whose time limit has passed.
    fn expire_calls(&mut self, now: Instant, address: &EntityAddress, activation: &mut Activation) {
        while let Some(index) = activation.parked.iter().position(|parked| parked.until <= now)
            && let Some(parked) = activation.parked.remove(index)
        {
            self.unpark(address, activation, parked);
        }

        while let Some(call) = activation.calls.pop_front_if(|call| call.deadline <= now) {
            let is_read =
                activation.load == LoadPhase::Done && activation.inbox.retry_at().is_none();
            let reason = match (self.problems.reason(address), &self.store_error) {
                (Some(problem), _) if is_read => format!("{address} fails: {problem}"),
                _ if activation.record().rows.journal.is_some() => {
                    format!("{address} is still storing the entries of a large request")
                }
                _ if is_read => format!("{address} was busy with earlier requests"),
                (_, Some(error)) => format!("the owner of {address} cannot use the store: {error}"),
                (_, None) => format!(
                    "the owner of {address} cannot reach the store: see `macula status` there"
                ),
            };
            self.respond(address, call.responder, Response::Refused(Error::Unavailable(reason)));
        }
    }

    /// Reads the record and the inbox, as far as that is necessary and the shard has an epoch.
    fn read(&mut self, now: Instant, wall_ms: u64, id: &ActivationId, activation: &mut Activation) {
        // A reminder or the expiry waits for earlier messages, whose notification may be late or lost.
        let inbox = &activation.inbox;
        let awaits_inbox = |at_ms| at_ms <= wall_ms && inbox.may_have_message_before(at_ms);
        let needs_inbox =
            inbox.has_unread() || activation.record().deadlines_ms().any(awaits_inbox);
        let needs_record = activation.load == LoadPhase::NotRequested;
        if !(needs_record || needs_inbox) || self.shards.open_epoch(id.address.shard()).is_none() {
            return;
        }

        if needs_record {
            activation.load = LoadPhase::Requested;
            self.outputs.push_back(Output::Load(id.clone()));
            // The actor starts during the read.
            if !activation.calls.is_empty() {
                self.ensure_actor(id, activation);
            }
        }

        // Before a removal is committed, a read could return the handled message again.
        if needs_inbox
            && !activation.has_uncommitted_removal()
            && activation.inbox.start_read(now, wall_ms)
        {
            let rows_max =
                if activation.class.batches_messages() { BATCHED_INBOX_ROWS } else { PAGE_ROWS };
            let inbox = RangePurpose::Inbox(id.clone());
            self.outputs.push_back(Output::range_of(rows_max, inbox, None));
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
            RangePurpose::Upkeep(id, _) => self.change_current(now, &id, |host, activation| {
                let Some(pass) = &mut activation.upkeep else { return };
                let Ok(page) = result else { return pass.fail_read(now) };
                if let Err(error) = pass.finish_read(&id.address, page) {
                    pass.fail_read(now);
                    let reason =
                        format!("its journal is damaged, so restore or delete it: {error}");
                    host.set_problem(now, &id.address, reason);
                }
            }),
            // A failed read ends the sweep as an empty page does. Sweeps are periodic, so the next one finds the messages.
            RangePurpose::Inboxes(kind) => self.on_inboxes(now, kind, &result.unwrap_or_default()),
            RangePurpose::Dues { shard, epoch } => self.on_dues(now, shard, epoch, result.ok()),
        }
    }

    /// Starts the next turn, or settles a request without one. Returns false if nothing could be done.
    fn start_turn(
        &mut self,
        now: Instant,
        wall_ms: u64,
        id: &ActivationId,
        activation: &mut Activation,
    ) -> bool {
        // A host whose clock was behind may have moved reminders to earlier times. That is undone before work is chosen,
        // because those reminders would run too early.
        activation.change_reminders(|record| self.clock.restore(record, wall_ms));
        self.remove_expired(now, &id.address, activation, wall_ms);

        if deletion::step(&id.address, activation, wall_ms) {
            return true;
        }
        if activation.record().is_closed() {
            return false;
        }

        if activation.calls.front().is_some_and(|call| call.attempt.is_repair()) {
            return self.start_call(now, id, activation);
        }

        if activation.record().rows.blocks_turns() {
            return false;
        }

        activation.paused_until.take_if(|until| *until <= now);
        let is_paused = activation.paused_until.is_some();
        let next = if is_paused { None } else { activation.next_background(wall_ms) };
        // An expiry that waits for earlier work would delete the changes of all later work.
        let expiry_ms = activation.record().expires_ms.filter(|at_ms| *at_ms <= wall_ms);
        let next = next.filter(|(due_ms, _)| expiry_ms.is_none_or(|at_ms| *due_ms <= at_ms));
        let has_calls = !activation.calls.is_empty() && expiry_ms.is_none();

        // Calls also use the time in which the last message or reminder is committed.
        let prefers_calls = activation.prefers_calls
            || activation.inbox.retry_at().is_some()
            || activation.uncommitted().any(|changes| !changes.background.is_empty());
        let is_call_first = has_calls && prefers_calls;
        if !is_call_first && let Some((due_ms, work)) = next {
            if !self.ensure_actor(id, activation)
                || activation.inbox.may_have_message_before(due_ms)
            {
                return false;
            }
            // Only a limited number of turns with an earlier crash run at once. If this one has to wait, `start_wakes` runs
            // this step again.
            if self.suspects.admit(&id.address, activation.record().failures.crashes(&work)) {
                return self.start_background(now, &id.address, activation, work, due_ms);
            }
        }

        has_calls && self.ensure_actor(id, activation) && self.start_call(now, id, activation)
    }

    /// Returns true if the actor runs, and requests it if necessary.
    fn ensure_actor(&mut self, id: &ActivationId, activation: &mut Activation) -> bool {
        if activation.actor == ActorPhase::NotRequested {
            activation.actor = ActorPhase::Awaited;
            self.outputs.push_back(Output::StartActor(id.clone()));
        }
        activation.actor == ActorPhase::Running
    }

    /// Starts the turn of a message or a reminder. Returns false if that has to wait for a commit.
    fn start_background(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        work: EntityWork,
        due_ms: u64,
    ) -> bool {
        if activation.class.has_side_effects() {
            // Work from before the takeover may have ended the last owner.
            let is_inherited = self.shards.was_opened_after(address.shard(), due_ms);
            let is_unconfirmed = !self.is_embedded
                && matches!(work, EntityWork::Message(_))
                && due_ms + UNCONFIRMED_AGE_MS < self.wall_ms(now)
                && activation.record().failures.get(&work).is_none();
            activation.record_start(
                &work,
                self.own_process(address),
                is_inherited || is_unconfirmed,
            );

            // The effects of a handler cannot be undone, so the store must have the start and the state that the handler sees.
            if activation.has_uncommitted_record()
                && !planted!(self.bug, crate::bug::EntityDefect::RunsBeforeCommit)
            {
                return false;
            }
        } else {
            activation.record_start(&work, self.own_process(address), false);
        }

        let message = match &work {
            EntityWork::Reminder { name, .. } => {
                activation.record().reminders.get(name).map(|reminder| Ok(&reminder.message))
            }
            _ => activation.inbox.first().map(|first| first.message.as_ref()),
        };
        match message.map(Result::<&_, _>::cloned) {
            Some(Ok(message)) => {
                self.run(now, address, activation, message, TurnSource::Background(work));
            }
            Some(Err(error)) => {
                let reason = format!("it cannot be decoded: {error}");
                self.fail_background(now, address, activation, work, reason);
            }
            None => return false,
        }
        true
    }

    /// Starts the turn of the first call, or responds without one. Returns false if no call could go on.
    fn start_call(&mut self, now: Instant, id: &ActivationId, activation: &mut Activation) -> bool {
        let address = &id.address;
        let wall_ms = self.wall_ms(now);
        self.expire_calls(now, address, activation);

        match overflow::look_up(id, activation, &mut self.outputs) {
            Ok(true) => {}
            // A row that may have the call's outcome is being read.
            Ok(false) => return false,
            Err(error) => {
                self.set_problem(now, address, error.to_string());
                if let Some(call) = activation.calls.pop_front() {
                    self.respond(address, call.responder, Response::Refused(error));
                }
                return true;
            }
        }
        let Some(call) = activation.calls.pop_front() else { return false };

        // A call that was handled before gets the same outcome, which may still wait for its commit.
        let forgets = planted!(self.bug, crate::bug::EntityDefect::ForgetsReplies);
        let stored = activation.record().outcome_of(call.stored.as_deref(), &call.attempt, wall_ms);
        if let Some(outcome) = stored
            && !forgets
        {
            activation.prefers_calls = false;
            activation.last_used = now;
            let held = HeldReply { responder: call.responder, outcome, has_written: false };
            self.reply(address, activation, held);
            return true;
        }

        if call.attempt.is_repair() {
            return self.repair(now, address, activation, call);
        }
        if call.is_overtaken || deletion::is_overtaken_retry(activation, &call.attempt, wall_ms) {
            // The error is stored as an outcome, because the first attempt may still arrive.
            let error = Error::Unknown(deletion::refusal(address).to_string());
            self.finish_without_handler(now, address, activation, call, Err(error));
            return true;
        }

        // The earlier attempt of a retry may have ended its host. So the start is committed first, and a further crash counts.
        let may_have_crashed = call.attempt.is_retry || !activation.record().failures.is_empty();
        if may_have_crashed && activation.class.has_side_effects() {
            let work = EntityWork::Call(call.attempt.message.name.clone());
            if let Some(failure) = activation.record().failures.delaying(&work, wall_ms) {
                let error = Error::Unavailable(format!("{address}: {}", failure.describe(&work)));
                self.respond(address, call.responder, Response::Refused(error));
                return true;
            }

            let is_admitted =
                self.suspects.admit(address, activation.record().failures.crashes(&work));
            if is_admitted {
                activation.record_start(&work, self.own_process(address), call.attempt.is_retry);
            }
            if !is_admitted || activation.has_uncommitted_start() {
                activation.calls.push_front(call);
                return false;
            }
        }

        self.run(now, address, activation, call.attempt.message.clone(), TurnSource::Call(call));
        true
    }

    /// Gives a request to the actor, with the state that all earlier turns have left.
    fn run(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        message: EntityMessage,
        source: TurnSource,
    ) {
        let is_volatile = self.kinds.options(address.kind()).is_volatile;
        let state =
            if is_volatile { &activation.volatile_state } else { &activation.record().state };
        let number = self.numbers.next();
        let call = source.call();

        // A followed request must change nothing, not even the place of entries.
        let may_add_rows = !is_volatile && call.is_none_or(|call| call.attempt.follower.is_none());
        let free_collections = if may_add_rows { activation.record().rows.free_count() } else { 0 };

        let mut origin = None;
        let mut further = Vec::new();
        if activation.class.batches_messages()
            && let TurnSource::Background(EntityWork::Message(key)) = &source
        {
            origin = InboxOrigin::of_key(key).map(Box::new);
            further = activation.inbox.further(&message.name);
        }

        let turn = EntityTurn {
            address: address.clone(),
            message,
            state: state.clone(),
            attempt: match &source {
                TurnSource::Call(_) => 1,
                TurnSource::Background(work) => activation.record().failures.next_attempt(work),
            },
            origin,
            further,
            barrier: CommitBarrier::default(),
            user: call.and_then(|call| call.attempt.user.clone()),
            rows: self.own_rows(now, address, activation),
            free_collections,
            has_earlier_state: !is_volatile && state.is_some() && !activation.record().is_strict,
            number,
            chain: call.map(|call| call.attempt.chain.clone()).unwrap_or_default(),
            deadline: call.map(|call| call.deadline),
        };

        activation.prefers_calls = call.is_none();
        activation.last_used = now;
        activation.running = Some(CurrentTurn { number, source, result: None });
        self.outputs.push_back(Output::Run(activation.number, Box::new(turn)));
    }

    /// Returns the rows that the next turn can read, if the entity has any.
    fn own_rows(
        &self,
        now: Instant,
        address: &EntityAddress,
        activation: &Activation,
    ) -> Option<Arc<OwnRows>> {
        let collections = &activation.record().rows.collections;
        if collections.is_empty() && !activation.class.has_own_rows() {
            return None;
        }

        let overlooks = planted!(self.bug, crate::bug::EntityDefect::OverlooksUncommittedRows);
        Some(Arc::new(OwnRows::new(
            rows::own_rows(address),
            collections.clone(),
            activation.uncommitted_rows().filter(|_| !overlooks),
            self.commits.is_store_full(now),
        )))
    }

    /// Handles a repair, or queues it again and returns false.
    fn repair(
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
            // Only messages in memory can be removed, so the repair waits for a new read of the inbox.
            Ok(EntityRepair::DropMessages(_) | EntityRepair::Erase)
                if !activation.inbox.refresh(call.attempt.id) =>
            {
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
                let count = activation.record().failures.failed().count();
                activation.change_record(|record| record.failures.retry_now() > 0);
                // A state that was set aside after crashes counts too. The owner released it before it queued this call.
                let count = count + usize::from(call.attempt.has_released_state);
                return self.finish_repair(address, activation, call, count);
            }
            Ok(EntityRepair::RemoveReminder(name)) => {
                outcome.actions.forget(&name);
                activation.record().reminders.contains_key(&name).into()
            }
            Ok(EntityRepair::ReplaceState(state)) => {
                // An expiry that is overdue would delete the new state.
                if activation.record().expires_ms.is_some_and(|at_ms| at_ms <= self.wall_ms(now)) {
                    outcome.actions.expire(None);
                }
                let current = activation.record().state.as_deref();
                outcome.actions.error = reference::check_replacement(current, &state).err();
                outcome.state = Some(state);
                // No handler runs, so the owner derived the labels from the new state before it queued this call.
                outcome.actions.labels = Some(call.attempt.labels.clone());
                1_usize
            }
            Ok(EntityRepair::Erase) => {
                outcome.actions.delete();
                let has_data =
                    activation.record().has_content() || activation.volatile_state.is_some();
                (has_data || activation.inbox.first().is_some()).into()
            }
            Ok(EntityRepair::Delete) => {
                outcome.actions.expire(Some(Duration::ZERO));
                (activation.record().data_len() > 0 || activation.volatile_state.is_some()).into()
            }
        };

        outcome.reply = encode(&count);
        self.finish_without_handler(now, address, activation, call, Ok(outcome));
        true
    }

    /// Ends a call as a handler would, so that its result has the same limits, and is committed once.
    fn finish_without_handler(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        call: WaitingCall,
        result: Result<TurnOutcome, Error>,
    ) {
        activation.running =
            Some(CurrentTurn { number: 0, source: TurnSource::Call(call), result: None });
        self.set_result(now, address, activation, result.map(Box::new));
        self.finish_turn(now, address, activation);
    }

    /// Responds to a repair that may happen twice. No reply is stored, so it also works in a full store.
    fn finish_repair(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
        call: WaitingCall,
        count: usize,
    ) -> bool {
        self.clear_problem(address, activation);
        let held = HeldReply {
            responder: call.responder,
            outcome: Ok(encode(&count)),
            has_written: count > 0,
        };
        self.reply(address, activation, held);
        true
    }

    /// Deletes an entity whose time is over, and a record that is no longer needed.
    fn remove_expired(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        wall_ms: u64,
    ) {
        activation.change_record(|record| record.failures.expire_calls(wall_ms));

        let is_over = |at_ms| at_ms <= wall_ms && !activation.has_work_before(at_ms);
        if activation.record().expires_ms.is_some_and(is_over) {
            activation.delete(address);
            self.followers.notify(address);
            self.clear_problem(address, activation);
        }

        self.keeper_notes.retire(now, wall_ms, address, activation, &mut self.outputs);

        if activation.record().cleanup_ms.is_some_and(|at| at <= wall_ms) {
            activation.record_mut().cleanup_ms = None;
            activation.prune_replies(wall_ms);
            activation.pending.frees_rows = true;
        }

        // A measurement of the tenant does not count these replies, and notifies the entity instead.
        if self.quotas.applies_to(address)
            && activation.record().expired_replies_len(wall_ms) > EXPIRED_LEN_MAX
        {
            activation.shrink_record(|record| record.prune(wall_ms));
        }
        reply_quota::expire_unwritten(&mut self.quotas, address, activation, wall_ms);
    }
}
