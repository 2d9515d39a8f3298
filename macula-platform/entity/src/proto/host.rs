//! Entities of the shards that a node owns: their life cycle, their requests and their commits.
//!
//! A shard gets a new epoch before any of its entities is read, and again after each commit with an unknown outcome. So no
//! delayed write changes a row after the host has read it.

mod activation;
mod activations;
pub(super) mod clock;
pub(super) mod commits;
mod dispatch;
pub(super) mod failures;
mod followers;
mod inbox;
mod job_changes;
mod jobs;
mod lifecycle;
mod messages;
mod outcome;
mod overflow;
mod quota;
mod repair;
mod reply_quota;
mod suspects;
pub(super) mod wakeups;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::fair_shares::FairShares;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_core::supervision::Backoff;

use super::placement::ShardOrder;
use crate::address::{EntityAddress, ShardId};
use crate::config::{Config, KindOptions};
use crate::error::EntityStoreError;
use crate::limits::COMMIT_ROWS_MAX;
use crate::record::failures::WorkFailures;
use crate::store::rows;
use crate::wire::Response;
use activation::Activation;
use activations::ActivationTable;
use clock::{ClockStep, HostClock};
use commits::CommitQueue;
use followers::FollowerNodes;
use quota::TenantQuotas;
use suspects::CrashSuspects;
use wakeups::{DueScan, WakeQueue};

#[cfg(test)]
pub(crate) use messages::RangePurpose;
pub(crate) use messages::{ActivationId, ActorEvent, CallResponder, Input, KindReport, Output};

/// Time that running requests have to finish when their shard moves.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a failed request for an epoch is repeated.
const ACQUIRE_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Acquire,
    Close(ShardId),
    Scan(ShardId),
    Sweep(Arc<str>),
    Entity(EntityAddress),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShardEpoch {
    Needed,
    Requested,
    Is(u64),
}

#[derive(Debug)]
struct OwnedShard {
    epoch: ShardEpoch,
    is_closing: bool,
    /// Wall clock at the takeover. Work from before it may have ended the last owner.
    opened_ms: u64,
    scan: DueScan,
}

#[derive(Debug)]
struct HostedKind {
    has_labels: bool,
    options: KindOptions,
    backoff: Backoff,
    /// Number of entities in memory.
    active: usize,
    is_sweeping: bool,
}

#[derive(Debug)]
pub(crate) struct ShardHost {
    config: Config,
    kinds: BTreeMap<Arc<str>, HostedKind>,
    /// Kinds with a host that would not find the replies in rows of their own.
    mixed_kinds: Vec<Arc<str>>,
    /// True for the embedded store, which shows only commits that a majority has.
    is_embedded: bool,
    shards: BTreeMap<ShardId, OwnedShard>,
    activations: ActivationTable,
    /// Entities without work, in the order in which their work ended.
    idle: BTreeMap<u64, EntityAddress>,
    /// Calls without a response, by tenant.
    calls: FairShares<u64>,
    /// Entities with work, by tenant.
    busy: FairShares<u64>,
    commits: CommitQueue,
    wakes: WakeQueue,
    /// Entities that fail, each with its last failure and the time of that.
    problems: BTreeMap<EntityAddress, (String, Instant)>,
    /// Failures of entities whose commit has failed, and the time of that.
    unstored: BTreeMap<EntityAddress, (WorkFailures, Instant)>,
    suspects: CrashSuspects,
    followers: FollowerNodes,
    quotas: TenantQuotas,
    /// Last error of an operation that calls wait for.
    store_error: Option<EntityStoreError>,
    /// Time until which queues take no new jobs, because the store has refused a commit.
    full_until: Option<Instant>,
    clock: HostClock,
    /// Random number that no other process has.
    process: u64,
    rng: SeededRng,
    /// Source of the numbers of activations and jobs.
    last_number: u64,
    needs_epochs: bool,
    is_acquiring: bool,
    closed: VecDeque<ShardId>,
    timers: TimerQueue<Timer>,
    outputs: VecDeque<Output>,
    #[cfg(test)]
    pub(crate) bug: Option<crate::bug::EntityDefect>,
}

impl ShardHost {
    pub(crate) fn new(config: Config, clock: (Instant, Duration), process: u64) -> Self {
        Self {
            config,
            kinds: BTreeMap::new(),
            mixed_kinds: Vec::new(),
            is_embedded: false,
            shards: BTreeMap::new(),
            activations: ActivationTable::default(),
            idle: BTreeMap::new(),
            calls: FairShares::new(config.calls_max),
            busy: FairShares::new(config.entities_max),
            commits: CommitQueue::default(),
            wakes: WakeQueue::new(config.entities_max),
            problems: BTreeMap::new(),
            unstored: BTreeMap::new(),
            suspects: CrashSuspects::default(),
            quotas: TenantQuotas::new(config.tenant_quota_kib),
            followers: FollowerNodes::new(followers::FOLLOWED_MAX),
            store_error: None,
            full_until: None,
            clock: HostClock::new(clock),
            process,
            rng: SeededRng::from_seed(process),
            last_number: 0,
            needs_epochs: false,
            is_acquiring: false,
            closed: VecDeque::new(),
            timers: TimerQueue::new(),
            outputs: VecDeque::new(),
            #[cfg(test)]
            bug: None,
        }
    }

    /// Returns a shard that has finished closing.
    pub(super) fn poll_closed(&mut self) -> Option<ShardId> {
        self.closed.pop_front()
    }

    const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Returns the time of the wall clock, rounded down.
    fn wall_ms(&self, now: Instant) -> u64 {
        self.clock.wall_ms(now)
    }

    /// Converts a time of the wall clock into a deadline at most a minute ahead, because that clock may be set.
    fn instant_of(&self, now: Instant, wall_ms: u64) -> Instant {
        now + Duration::from_millis(wall_ms.saturating_sub(self.wall_ms(now)).min(60_000))
    }

    fn set_clock(&mut self, now: Instant, clock: (Instant, Duration)) {
        // After a step, all timers are wrong.
        if let Some(step) = self.clock.set(now, clock) {
            if step == ClockStep::Back {
                self.shards.values_mut().for_each(|owned| owned.scan.request_full());
                self.activations.values_mut().for_each(|found| found.inbox.reset_times());
            }
            for shard in self.shards.keys().cloned().collect::<Vec<_>>() {
                self.advance_shard(now, &shard);
                self.set_timer_by(Timer::Scan(shard), now);
            }
        }
        for address in std::mem::take(&mut self.clock.ahead) {
            self.change(now, &address, |host, Activation { record, pending, .. }| {
                if host.clock.correct(now, record) {
                    (pending.has_record, pending.has_reminders) = (true, true);
                }
            });
        }
    }

    /// Sets a timer, unless it is set to an earlier time.
    fn set_timer_by(&mut self, timer: Timer, at: Instant) {
        if self.timers.get(timer.clone()).is_none_or(|set| set > at) {
            self.timers.set(timer, at);
        }
    }

    fn options(&self, kind: &str) -> KindOptions {
        self.kinds.get(kind).map(|kind| kind.options).unwrap_or_default()
    }

    /// Returns the epoch of a shard that starts new work.
    fn open_epoch(&self, shard: &ShardId) -> Option<u64> {
        match self.shards.get(shard)? {
            OwnedShard { epoch: ShardEpoch::Is(epoch), is_closing: false, .. } => Some(*epoch),
            _ => None,
        }
    }

    fn advance_shard(&mut self, now: Instant, shard: &ShardId) {
        for address in self.activations.of_shard(shard).cloned().collect::<Vec<_>>() {
            self.advance(now, &address);
        }
    }

    fn end_entities(&mut self, now: Instant, shard: &ShardId, reason: &str) {
        for address in self.activations.of_shard(shard).cloned().collect::<Vec<_>>() {
            self.end_activation(now, &address, reason, None);
        }
    }

    fn order(&mut self, now: Instant, order: ShardOrder) {
        match order {
            ShardOrder::Open(shard) => {
                let owned = OwnedShard {
                    epoch: ShardEpoch::Needed,
                    is_closing: false,
                    opened_ms: self.wall_ms(now),
                    scan: DueScan::default(),
                };
                self.shards.insert(shard, owned);
                self.needs_epochs = true;
            }
            ShardOrder::Close(shard) => {
                let Some(owned) = self.shards.get_mut(&shard) else {
                    return self.closed.push_back(shard);
                };
                owned.is_closing = true;
                self.timers.set(Timer::Close(shard.clone()), now + CLOSE_TIMEOUT);
                self.advance_shard(now, &shard);
                self.finish_closing(&shard);
            }
            ShardOrder::Abort(shard) => self.abort(now, &shard, "the node has lost the shard"),
        }
    }

    fn abort(&mut self, now: Instant, shard: &ShardId, reason: &str) {
        if let Some(owned) = self.shards.get_mut(shard) {
            owned.is_closing = true;
            self.end_entities(now, shard, reason);
            self.finish_closing(shard);
        }
    }

    /// Removes a shard that closes, once it has no entities.
    fn finish_closing(&mut self, shard: &ShardId) {
        let is_closing = self.shards.get(shard).is_some_and(|owned| owned.is_closing);
        if is_closing && self.activations.of_shard(shard).next().is_none() {
            self.shards.remove(shard);
            self.timers.clear(Timer::Close(shard.clone()));
            self.timers.clear(Timer::Scan(shard.clone()));
            self.problems.retain(|address, _| address.shard() != shard);
            self.unstored.retain(|address, _| address.shard() != shard);
            self.closed.push_back(shard.clone());
        }
    }

    /// Removes the entities of a shard from memory, and requests a new epoch.
    fn reset(&mut self, now: Instant, shard: &ShardId, reason: &str) {
        if let Some(owned) = self.shards.get_mut(shard) {
            (owned.epoch, owned.scan, self.needs_epochs) =
                (ShardEpoch::Needed, DueScan::default(), true);
            self.end_entities(now, shard, reason);
        }
    }

    fn request_epochs(&mut self) {
        if !self.needs_epochs || self.is_acquiring {
            return;
        }
        let without_epoch =
            self.shards.iter_mut().filter(|(_, owned)| owned.epoch == ShardEpoch::Needed);
        let fences: Vec<_> = without_epoch
            .take(COMMIT_ROWS_MAX)
            .map(|(shard, owned)| {
                owned.epoch = ShardEpoch::Requested;
                rows::fence(shard)
            })
            .collect();
        self.needs_epochs = fences.len() == COMMIT_ROWS_MAX;
        if !fences.is_empty() {
            self.is_acquiring = true;
            self.outputs.push_back(Output::Acquire(fences));
        }
    }

    fn set_epochs(&mut self, now: Instant, result: &Result<u64, EntityStoreError>) {
        let epoch = result.as_ref().map_or(ShardEpoch::Needed, |epoch| ShardEpoch::Is(*epoch));
        let requested =
            self.shards.iter_mut().filter(|(_, owned)| owned.epoch == ShardEpoch::Requested);
        let shards: Vec<_> = requested
            .map(|(shard, owned)| {
                owned.epoch = epoch;
                shard.clone()
            })
            .collect();
        self.store_error = result.clone().err();
        if result.is_err() {
            self.needs_epochs = true;
            return self.timers.set(Timer::Acquire, now + ACQUIRE_DELAY);
        }
        self.is_acquiring = false;
        for shard in shards {
            self.advance_shard(now, &shard);
            self.set_timer_by(Timer::Sweep(Arc::clone(&shard.kind)), now);
            self.set_timer_by(Timer::Scan(shard), now);
        }
    }

    /// Responds to a call that was admitted.
    fn respond(&mut self, address: &EntityAddress, responder: CallResponder, response: Response) {
        self.calls.release(address.tenant_key(), 1);
        self.outputs.push_back(Output::Respond(responder, response));
    }
}

impl Machine for ShardHost {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Kind(kind, options, backoff, has_labels) => {
                let hosted =
                    HostedKind { has_labels, options, backoff, active: 0, is_sweeping: false };
                let hosted = self.kinds.entry(kind).or_insert(hosted);
                (hosted.options, hosted.backoff) = (options, backoff);
                hosted.has_labels = has_labels;
            }
            Input::Clock(at, since_epoch) => self.set_clock(now, (at, since_epoch)),
            Input::MixedKinds(kinds) => self.mixed_kinds = kinds,
            Input::Store { is_embedded } => self.is_embedded = is_embedded,
            Input::Shard(order) => self.order(now, order),
            Input::Call(call, responder) => self.admit(now, call, responder),
            Input::Withdraw { to, id, cycle } => self.withdraw(&to, id, cycle),
            Input::Waiters(entity, responder) => self.report_waiters(now, &entity, responder),
            Input::Notify(addresses) => addresses.iter().for_each(|to| self.notify(now, to)),
            Input::Confirm(kind, shards, reply, responder) => {
                let epoch = |number| self.open_epoch(&ShardId { number, kind: Arc::clone(&kind) });
                let owns = shards.into_iter().all(|number| epoch(number).is_some());
                let response = if owns { Response::Done(Ok(reply)) } else { Response::NotOwner };
                self.outputs.push_back(Output::Respond(responder, response));
            }
            Input::Acquired(result) => self.set_epochs(now, &result),
            Input::Loaded(id, result) => self.load(now, &id, result),
            Input::Range(purpose, result) => self.on_range(now, purpose, result),
            Input::Actor(id, event) => self.on_actor_event(now, &id, event),
            Input::Committed(number, result) => self.finish_commit(now, number, result),
            Input::Measured(tenant, mut result) => {
                if let Ok(found) = &mut result
                    && !found.to_wake.is_empty()
                {
                    let entities = std::mem::take(&mut found.to_wake);
                    self.outputs.push_back(Output::Notify(entities.into_iter().collect()));
                }
                for address in self.quotas.set_measured(now, &tenant, result) {
                    self.advance(now, &address);
                }
            }
        }
        self.start_wakes(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Acquire => self.is_acquiring = false,
                Timer::Close(shard) => {
                    self.abort(now, &shard, "the shard has moved during the request");
                }
                Timer::Scan(shard) => self.start_scan(now, shard),
                Timer::Sweep(kind) => self.start_sweep(now, kind),
                Timer::Entity(address) => self.advance(now, &address),
            }
        }
        self.start_wakes(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        if self.outputs.is_empty() {
            self.request_epochs();
            self.send_commits();
            self.outputs.extend(self.followers.poll_notice().map(Output::Changed));
        }
        self.outputs.pop_front().or_else(|| self.quotas.poll_request().map(Output::Measure))
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, _)| (at, "entities"))
    }
}
