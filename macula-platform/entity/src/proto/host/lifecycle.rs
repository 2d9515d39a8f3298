//! Activation and eviction of entities. A call activates its entity, and the host wakes those with reminders and messages.
//!
//! A scan reads the index of due times of one shard, when the earliest of them has come. A sweep looks for messages whose
//! notification was lost. Neither reads an entity without work.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::deadline_after;
use macula_core::fair_shares::SHARES;
use macula_core::wire;

use super::activation::{Activation, ActorPhase, HandledWork, LoadPhase, TurnSource, WaitingCall};
use super::backlog::OPEN_CALLS_MIN;
use super::followers::{FOLLOWED_MAX, next_read};
use super::messages::{ActivationId, CallResponder, Output, RangePurpose};
use super::shards::DueScan;
use super::{ShardHost, Timer};
use crate::address::{EntityAddress, ShardId};
use crate::error::{EntityStoreError, Error};
use crate::rows;
use crate::rows::record::inventory::JournalPhase;
use crate::rows::record::{EntityRecord, is_ahead};
use crate::store::RowPage;
use crate::wire::repair::EntityRepair;
use crate::wire::{CallAttempt, EntityCallId, RELABEL_REQUEST, Response};

/// Time after which an entity that ended with work left is woken again.
const REWAKE_DELAY: Duration = Duration::from_secs(1);

/// Time after which a record that cannot be decoded is read again for its reminders.
const UNDECODABLE_DELAY: Duration = Duration::from_secs(60);

/// Byte with which no value in MessagePack begins.
const NEVER_USED: u8 = 0xc1;

pub(in crate::proto) const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which a scan is repeated that has failed, or has found more than the queue holds.
const RESCAN_DELAY: Duration = Duration::from_secs(1);

impl ShardHost {
    /// Queues a call at its entity, or refuses it if a limit is reached.
    pub(super) fn admit(
        &mut self,
        now: Instant,
        attempt: Box<CallAttempt>,
        responder: CallResponder,
    ) {
        let address = attempt.to.clone();
        if !self.shards.is_open(address.shard()) {
            return self.outputs.push_back(Output::Respond(responder, Response::NotOwner));
        }

        let arrived = attempt.arrived.unwrap_or(now);
        let deadline = deadline_after(arrived, Duration::from_millis(attempt.timeout_ms));
        if let Some(response) = self.shed(now, &attempt, deadline) {
            return self.outputs.push_back(Output::Respond(responder, response));
        }

        let overloaded = |what: &str, max: usize| {
            Response::Refused(Error::Overloaded(format!(
                "the owner of {address} has too many {what}: all callers share {max}, so try again later"
            )))
        };
        if let Some(node) = &attempt.follower
            && !self.followers.insert(next_read(now, attempt.follow_s), &address, **node)
        {
            let response = overloaded("followers of this node or tenant", FOLLOWED_MAX);
            return self.outputs.push_back(Output::Respond(responder, response));
        }

        // The longer the queue of an entity is, the more it has to leave to the others.
        let tenant = address.tenant_key();
        let is_repair = attempt.is_repair();
        let found = self.activations.get(&address);
        let reserve = match found {
            Some(found) if !is_repair => found.calls.len() / (SHARES - 1),
            _ => 0,
        };
        if !self.calls.has_capacity(tenant, 1 + reserve) || !self.calls.take(tenant, 1) {
            let response =
                overloaded("calls that wait (entities.calls_max)", self.config.calls_max);
            return self.outputs.push_back(Output::Respond(responder, response));
        }

        // From here on, the call holds a unit of `calls`, which only `respond` releases.
        let is_busy = found.is_some_and(|found| !found.occupancy.is_idle());
        let leaves = attempt.message.name == RELABEL_REQUEST
            && found.is_none_or(|found| found.leaves_at_once);
        let has_share = is_busy || self.occupancy.has_share(tenant);
        if !has_share || (found.is_none() && self.activate(now, &address).is_none()) {
            let response =
                overloaded("busy entities (entities.entities_max)", self.config.entities_max);
            return self.respond(&address, responder, response);
        }

        self.change(now, &address, |_, activation| {
            activation.leaves_at_once = leaves;
            let at = if is_repair { 0 } else { activation.calls.len() };
            let call = WaitingCall {
                attempt,
                responder,
                deadline,
                stored: None,
                is_overtaken: false,
                parked_until: None,
            };
            activation.calls.insert(at, call);
        });
    }

    /// Returns the response to a call that has expired on its way to the host, or that should wait at its caller.
    fn shed(&mut self, now: Instant, attempt: &CallAttempt, deadline: Instant) -> Option<Response> {
        if deadline < now {
            let reason = format!(
                "the call to {} has waited for its owner until its time limit: see `macula doctor` there",
                attempt.to
            );
            return Some(Response::Refused(Error::Unavailable(reason)));
        }
        if self.calls.used() < OPEN_CALLS_MIN || !attempt.can_be_deferred() {
            return None;
        }

        let waited = now.saturating_duration_since(attempt.arrived?);
        let reason = self.backlog.overload(
            now,
            waited,
            self.commits.unfinished(),
            self.commits.finished(),
        )?;
        Some(Response::Retry { reason: reason.to_owned(), may_have_run: false })
    }

    /// Responds with the entities whose handlers wait for this one.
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

    /// Fails a call that closes a cycle, unless its turn has begun.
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
                let oldest = self.occupancy.longest_idle()?.clone();
                self.end_activation(now, &oldest, "the entity has left memory", None);
            }

            let class = address.class();
            let activation = Box::new(Activation::new(self.numbers.next(), class, now));
            self.activations.insert(address, activation);
            self.kinds.add_active(address.kind());
        }
        self.activations.get_mut(address)
    }

    /// Continues an entity whose record was read.
    pub(super) fn load(
        &mut self,
        now: Instant,
        id: &ActivationId,
        result: Result<Option<Bytes>, EntityStoreError>,
    ) {
        let address = &id.address;
        let Some(activation) = self.activations.current(id) else { return };
        let stored = match result {
            Ok(stored) => stored,
            Err(error) => return self.end_activation(now, address, &error.to_string(), None),
        };

        let overwrites = |call: &WaitingCall| {
            call.attempt.is_repair()
                && EntityRepair::decode(&call.attempt.message)
                    .is_ok_and(|repair| repair.overwrites_state())
        };
        let mut record = match EntityRecord::decode(address, stored.as_deref()) {
            Ok(record) => record,
            // The row stands in as a state that no handler can decode, until the repair replaces it.
            Err(_) if activation.calls.front().is_some_and(overwrites) => {
                let row = stored.as_deref().unwrap_or_default();
                let mut record = EntityRecord::default();
                record.state = Some([&[NEVER_USED], row].concat().into());
                record
            }
            Err(error) => {
                self.set_problem(now, address, error.to_string());
                return self.refuse_activation(now, address, &error);
            }
        };

        if planted!(self.bug, crate::bug::EntityDefect::ForgetsUpkeep) {
            record.rows.journal = None;
            record.rows.garbage.clear();
        }

        let has_labels = self.kinds.settings(address.kind()).has_labels;
        activation.finish_load(address, stored.is_some().then_some(record), has_labels);
        if let Some(projections) = self.kinds.projections(address.kind()) {
            activation.project(projections);
        }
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
        let scan_at = self.next_scan(now, &activation, refusal);

        // A sealed commit may still reach the store, so growth counts until the next measurement. Replies that were only in
        // memory end here, and the negative reservation frees their quota.
        let growth = activation.uncommitted().map(|changes| changes.growth).sum();
        self.quotas.settle(address, growth, false);
        self.quotas.reserve(address, -activation.unwritten_growth);

        self.log_cancelled(address, &activation, reason);
        self.end_calls(address, &mut activation, reason, refusal);
        if activation.actor != ActorPhase::NotRequested {
            self.outputs.push_back(Output::StopActor(activation.number));
        }
        // A volatile state ends with its activation, which is a change for the followers.
        if activation.volatile_state.is_some() {
            self.followers.notify(address);
        }

        self.occupancy.remove(address, &mut activation.occupancy);
        // An entity that is not busy releases its part of the limits on woken entities.
        self.wakes.follow(now, address, &mut activation, false);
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
        if !activation.class.has_side_effects() {
            return;
        }

        let running = activation.running.as_ref().map(|turn| match &turn.source {
            TurnSource::Call(call) => {
                format!("the request {} is cancelled: {reason}", call.attempt.message.name)
            }
            TurnSource::Background(work) => {
                let attempt = activation.record().failures.next_attempt(work);
                format!("attempt {attempt} of {work} is cancelled, and runs again: {reason}")
            }
        });
        let handled = activation.uncommitted().flat_map(|changes| &changes.background);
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
        let is_clean = activation.load == LoadPhase::Done
            && !activation.has_unfinished_work()
            && activation.record().failures.is_empty()
            && activation.upkeep.is_none()
            && activation.inbox.retry_at().is_none();
        if is_clean {
            activation
                .indexed_ms
                .into_iter()
                .flatten()
                .min()
                .map(|due_ms| self.instant_of(now, due_ms))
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
        let retry = |may_have_run| Response::Retry { reason: reason.to_owned(), may_have_run };
        let without_effect = |would_fail_again: bool| match refusal {
            Some(error) if would_fail_again => Response::Refused(error.clone()),
            _ => retry(false),
        };

        for parked in std::mem::take(&mut activation.parked) {
            self.unpark(address, activation, parked);
        }
        for held in std::mem::take(&mut activation.closed_replies) {
            self.respond(address, held.responder, retry(held.has_written));
        }

        // Sealed changes may reach the store, unless it has refused them. Pending ones were never sent.
        for held in activation.committing.take().into_iter().flat_map(|changes| changes.replies) {
            let response = if refusal.is_some() {
                without_effect(held.has_written)
            } else {
                retry(held.has_written)
            };
            self.respond(address, held.responder, response);
        }
        for held in std::mem::take(&mut activation.pending.replies) {
            self.respond(address, held.responder, without_effect(held.has_written));
        }

        // The other calls have changed nothing. A refusal concerns them only if the record could not be read, or if the
        // store has refused a journal.
        if let Some(TurnSource::Call(call)) = activation.running.take().map(|turn| turn.source) {
            let has_journal = activation.record().rows.journal.is_some();
            self.respond(address, call.responder, without_effect(has_journal));
        }
        let is_blocked = activation.load != LoadPhase::Done
            || activation.record().rows.journal == Some(JournalPhase::Valid);
        for call in std::mem::take(&mut activation.calls) {
            self.respond(address, call.responder, without_effect(is_blocked));
        }
    }

    /// Notes that an entity has messages.
    pub(super) fn notify(&mut self, now: Instant, to: &EntityAddress) {
        if self.activations.contains_key(to) {
            self.change(now, to, |_, activation| activation.inbox.note_unread());
        } else if self.shards.contains(to.shard())
            && let Some(reason) = self.wakes.entry(to)
        {
            reason.has_messages = true;
        }
    }

    /// Continues the suspects whose wait is over, and activates queued entities while memory can take them.
    pub(super) fn start_wakes(&mut self, now: Instant) {
        while let Some(address) = self.suspects.pop() {
            self.advance(now, &address);
        }

        while self.activations.len() < self.config.entities_max
            || self.occupancy.longest_idle().is_some()
        {
            let Some((address, reason)) = self.wakes.pop() else { return };
            let is_new = !self.activations.contains_key(&address);
            // A shard is scanned again when it gets its epoch.
            if self.shards.open_epoch(address.shard()).is_none()
                || self.activate(now, &address).is_none()
            {
                continue;
            }

            self.change(now, &address, |host, activation| {
                if reason.has_messages {
                    activation.inbox.note_unread();
                }
                if is_new {
                    // `finish_load` deletes the row with this time from the index, unless the record has the same time.
                    activation.indexed_ms = [reason.due_ms, None];
                    host.wakes.begin(&address, activation);
                }
            });
        }
    }

    pub(super) fn start_scan(&mut self, now: Instant, shard: ShardId) {
        let Some(epoch) = self.shards.open_epoch(&shard) else { return };
        let Some(scan) = self.shards.scan_mut(&shard) else { return };
        if scan.is_running {
            return self.timers.set(Timer::Scan(shard), now + RESCAN_DELAY / 20);
        }
        scan.is_running = true;

        // The backlog is read again when the queue can take a good part of it.
        let from_ms = if self.wakes.is_half_full() { scan.backlog_ms } else { None };
        scan.has_skipped = from_ms.is_some();
        let from = from_ms.map(|from_ms| rows::dues_at(&shard, from_ms));
        self.outputs.push_back(Output::range(RangePurpose::Dues { shard, epoch }, from));
    }

    /// Does the periodic work for a kind, and begins to read its inboxes.
    pub(super) fn start_sweep(&mut self, now: Instant, kind: Arc<str>) {
        self.report(now, &kind);
        self.quotas.prune(now);
        self.followers.prune(now);
        self.timers.set(Timer::Sweep(Arc::clone(&kind)), now + SWEEP_INTERVAL);

        let has_shards = self.shards.ids().any(|shard| shard.kind == kind);
        let sweeps = has_shards && !planted!(self.bug, crate::bug::EntityDefect::NoSweep);
        if sweeps && self.kinds.begin_sweep(&kind) {
            self.outputs.push_back(Output::range(RangePurpose::Inboxes(kind), None));
        }
    }

    /// Continues or ends a sweep.
    pub(super) fn on_inboxes(&mut self, now: Instant, kind: Arc<str>, page: &RowPage) {
        let mut receivers: Vec<_> =
            page.rows.iter().filter_map(|(key, _)| rows::parse_message(key)).collect();
        receivers.dedup();
        receivers.iter().for_each(|to| self.notify(now, to));

        if page.has_more
            && let Some(last) = receivers.last()
        {
            // The rest of an entity's messages, and of another node's shard, is skipped.
            let skipped = if self.shards.contains(last.shard()) {
                rows::inbox(last)
            } else {
                rows::shard_inboxes(last.shard())
            };
            let next = rows::end_of(&skipped);
            self.outputs.push_back(Output::range(RangePurpose::Inboxes(kind), Some(next)));
        } else {
            self.kinds.end_sweep(&kind);
        }
    }

    /// Continues or ends a scan. `page` is `None` if the read has failed.
    pub(super) fn on_dues(
        &mut self,
        now: Instant,
        shard: ShardId,
        epoch: u64,
        page: Option<RowPage>,
    ) {
        // A new epoch begins with a scan of its own.
        if self.shards.open_epoch(&shard) != Some(epoch) {
            return;
        }
        let Some(mut scan) = self.shards.scan_mut(&shard).copied() else { return };

        let next = page.as_ref().and_then(|page| self.queue_dues(now, &shard, &mut scan, page));
        scan.is_running = next.is_some();
        if scan.is_running {
            let purpose = RangePurpose::Dues { shard: shard.clone(), epoch };
            self.outputs.push_back(Output::range(purpose, next));
        } else if page.is_none() || scan.has_skipped {
            if page.is_some() {
                scan.backlog_ms = Some(self.wall_ms(now));
            }
            self.set_timer_by(Timer::Scan(shard.clone()), now + RESCAN_DELAY);
        } else {
            scan.backlog_ms = None;
            scan.full_scans = scan.full_scans.saturating_sub(1);
        }

        if let Some(kept) = self.shards.scan_mut(&shard) {
            *kept = scan;
        }
    }

    /// Queues the entities that are due or were set by a wrong clock, and returns the key at which the scan continues.
    fn queue_dues(
        &mut self,
        now: Instant,
        shard: &ShardId,
        scan: &mut DueScan,
        page: &RowPage,
    ) -> Option<String> {
        let wall_ms = self.wall_ms(now);
        let mut last_ms = 0;
        let mut next_ms = None;
        let mut has_wrong_time = false;
        for (key, value) in &page.rows {
            // The value is the time at which a reminder was set. If that is in the future, the due time is too late as well.
            let is_wrong = !value.is_empty()
                && wire::decode(value).is_ok_and(|set_ms| is_ahead(set_ms, wall_ms));
            has_wrong_time |= is_wrong;

            // The rows are in the order of their times. After the first one that is not due, only wrong ones matter.
            if next_ms.is_some() && !is_wrong {
                continue;
            }
            let Some((address, due_ms)) = rows::parse_due(key) else { continue };
            last_ms = due_ms;

            // An entity in memory has its own timer.
            if self.activations.contains_key(&address) {
                continue;
            }
            if due_ms > wall_ms && !is_wrong {
                next_ms = Some(due_ms);
            } else if let Some(reason) = self.wakes.entry(&address) {
                reason.due_ms = Some(due_ms);
            } else {
                scan.has_skipped = true;
            }
        }

        // If all future rows of this page are of entities in memory, later pages have nothing before the last of them.
        let is_past_now = last_ms > wall_ms;
        if next_ms.is_none() && is_past_now && page.has_more {
            next_ms = Some(last_ms);
        }
        if let Some(at_ms) = next_ms {
            self.set_timer_by(Timer::Scan(shard.clone()), self.instant_of(now, at_ms));
        }

        let seeks_wrong_times = !scan.has_skipped && (has_wrong_time || scan.full_scans > 0);
        if is_past_now && !seeks_wrong_times {
            return None;
        }

        let next = page.next_key()?;
        match scan.backlog_ms {
            // An earlier scan has offered the rest of the backlog, so this one goes on with what has become due since.
            Some(end_ms) if scan.has_skipped => Some(next.max(rows::dues_at(shard, end_ms))),
            _ => Some(next),
        }
    }
}
