//! Entities of the shards that a node owns: their life cycle, their requests and their commits.
//!
//! An entity in memory is an *activation*, and one run of its handler is a *turn*. A turn changes the entity's
//! [draft](crate::draft) at once, and adds to its *pending* changes. The host *seals* those into a commit, which other entities
//! share. The next call can run while that commit is in flight, but its reply waits.
//!
//! After each event that concerns an entity, the entity takes a *step*: it does all that it can, and names the event for which
//! it then waits.
//!
//! The *record* is the main row of an entity. The *upkeep* is the work on its other rows that needs several commits, for example on
//! a *journal*: the packed writes of a turn that exceed one commit. A *keeper* is an entity of the system kind that keeps items for
//! other entities. A *wide* commit has more rows than usual. A *problem* is the failure with which reports name an entity.
//!
//! # Invariants
//!
//! 1. **Ownership.** An entity is in memory only while the host has its shard.
//! 2. **Fencing.** An entity is read only after its shard has got an epoch, and each commit names that epoch. After a commit
//!    with an unknown outcome, all entities of the shard leave memory, and the shard gets a new epoch. So no delayed write
//!    changes a row after the host has read it.
//! 3. **Order.** An entity runs no turn and has no changes before its record is read. From then on, the entity has at most
//!    one turn and one sealed commit at a time.
//! 4. **No lost write.** If the state, the reminders or the expiry differ from those that were last read or sealed, the
//!    record is marked for the next commit. An entity with pending changes is queued for a commit, or waits for its last one.
//! 5. **No early effect.** A reply, a publication or the notification of a receiver waits with the newest changes that its
//!    turn has seen, and leaves when those are committed. Nothing waits with empty changes, which are never committed.
//!    Only the notice to a follower leaves earlier, because it shows no state.
//! 6. **Single response.** Each admitted call has one unit of `calls` until its response. Meanwhile the call is in one place
//!    of its entity: queued, running, parked, or waiting for a commit or for the end of a deletion.
//! 7. **Bounded memory.** At most `entities_max` entities are in memory. Only an idle one is evicted for another, and in an
//!    open shard an idle entity has no queued call, no turn and no uncommitted change.
//! 8. **Rows match the record.** No handler starts while the record has a journal. So a handler finds each entry to which its
//!    state refers in the store, or among the uncommitted writes.
//! 9. **Liveness.** The event for which an entity waits is going to come: its read or commit is queued or in flight, or its timer
//!    is set. The same holds for changes, replies and the upkeep. An entity that waits for new work has none.
//!
//! In tests and simulated clusters, `invariants` and `liveness` check the host against these rules after each step.
//! Only the tests of this crate compare a record with its sealed form, because that needs a copy of each record.
//!
//! # Files
//!
//! These files have the methods of [`ShardHost`], in the order in which a call passes them:
//!
//! | file | subject |
//! |---|---|
//! | `admission` | limits of calls |
//! | `scans` | work that has no caller |
//! | `lifecycle` | beginning and end of an activation |
//! | `step` | order of the things that an entity does, its reads, and its timer |
//! | `turns`, `repairs` | choice and start of a turn |
//! | `outcome`, `attempts` | end of a turn, and the count of those that fail |
//! | `store_results` | results of reads and commits |
//!
//! `activation` lists the parts of an entity in memory. Each other file has such a part, or a table that all entities share,
//! and does not know the host.

mod activation;
mod activations;
mod admission;
mod attempts;
mod awaited;
mod backlog;
mod calls;
pub(super) mod clock;
mod commit_queue;
pub(super) mod commit_window;
mod deletion;
mod entity_commits;
mod entity_upkeep;
mod followers;
mod inbox;
#[cfg(any(test, feature = "harness"))]
pub(crate) mod invariants;
mod keeper_notes;
mod kinds;
mod large_states;
mod lifecycle;
#[cfg(any(test, feature = "harness"))]
mod liveness;
mod messages;
mod occupancy;
mod outcome;
mod overflow;
pub(super) mod problems;
mod processes;
mod quota;
mod repairs;
mod reply_quota;
mod reply_rows;
mod residence;
mod runner;
pub(super) mod scans;
mod shard_servers;
mod shards;
mod step;
mod store_results;
mod suspects;
mod turns;
mod wake_queue;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::fair_shares::FairShares;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;

use super::placement::ShardOrder;
use crate::address::{EntityAddress, ShardId};
use crate::config::Config;
use crate::error::EntityStoreError;
use crate::placement::capabilities::OutdatedHost;
use crate::rows::usage::TenantMeasurement;
use crate::store::servers::StoreServerId;
use crate::wire::Response;
use activations::ActivationTable;
use backlog::HostBacklog;
use clock::{ClockStep, HostClock};
use commit_queue::CommitQueue;
use followers::FollowerNodes;
use keeper_notes::HostKeeperNotes;
use kinds::HostedKinds;
use large_states::LargeStates;
use occupancy::{EntityOccupancy, NumberSequence};
use problems::EntityProblems;
use quota::TenantQuotas;
use shard_servers::ShardServers;
use shards::OwnedShards;
use suspects::CrashSuspects;
use wake_queue::WakeQueue;

pub(crate) use kinds::KindSettings;
pub(crate) use messages::{ActivationId, ActorEvent, CallResponder, Input, KindReport, Output};
pub(crate) use messages::{HandlerResult, InboxRead, RangePurpose};
pub(crate) use processes::KindProcesses;

/// Cause of the failures during an outage.
pub(super) const STORE_AWAY: &str = "the store was unavailable";

/// Time that running requests have to finish when their shard moves.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a failed request for an epoch is repeated.
const ACQUIRE_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Acquire(StoreServerId),
    Close(ShardId),
    Scan(ShardId),
    Sweep(Arc<str>),
    Entity(EntityAddress),
}

/// Outage or pause, which may make any handler fail.
#[derive(Debug, Clone, Copy)]
struct HostDisturbance {
    seen_at: Instant,
    cause: &'static str,
}

#[derive(Debug)]
pub(crate) struct ShardHost {
    config: Config,
    /// Random number that no other process has.
    process: u64,
    kinds: HostedKinds,
    outdated_host: Option<OutdatedHost>,
    pub(crate) keeper_notes: HostKeeperNotes,
    /// True for the embedded store, which shows only commits that a majority has.
    is_embedded: bool,
    takes_wide_commits: bool,
    servers: ShardServers,
    /// Last error of an operation that calls wait for.
    store_error: Option<EntityStoreError>,

    shards: OwnedShards,
    activations: ActivationTable,
    occupancy: EntityOccupancy,
    /// Calls without a response, by tenant.
    calls: FairShares<u64>,
    commits: CommitQueue,
    backlog: HostBacklog,
    wakes: WakeQueue,
    problems: EntityProblems,
    large_states: LargeStates,
    suspects: CrashSuspects,
    processes: KindProcesses,
    /// Entities in memory whose failures may name a missing process.
    awaiting_hosts: BTreeSet<EntityAddress>,
    last_disturbance: Option<HostDisturbance>,
    followers: FollowerNodes,
    quotas: TenantQuotas,

    clock: HostClock,
    rng: SeededRng,
    numbers: NumberSequence,
    timers: TimerQueue<Timer>,
    outputs: VecDeque<Output>,

    /// Without this, the host does not check its invariants.
    #[cfg(any(test, feature = "harness"))]
    violation: Option<invariants::FirstViolation>,
    #[cfg(any(test, feature = "harness"))]
    open_reads: liveness::OpenReads,
    #[cfg(test)]
    pub(crate) bug: Option<crate::bug::EntityDefect>,
}

impl ShardHost {
    /// Returns a host without kinds and shards. `clock` is a monotonic time, and the wall clock just before it.
    pub(crate) fn new(config: Config, clock: (Instant, Duration), process: u64) -> Self {
        let (started, _) = clock;
        Self {
            config,
            process,
            kinds: HostedKinds::default(),
            outdated_host: None,
            keeper_notes: HostKeeperNotes::default(),
            is_embedded: false,
            takes_wide_commits: false,
            servers: ShardServers::default(),
            store_error: None,
            shards: OwnedShards::default(),
            activations: ActivationTable::default(),
            occupancy: EntityOccupancy::new(config.entities_max),
            calls: FairShares::new(config.calls_max),
            commits: CommitQueue::new(started),
            backlog: HostBacklog::default(),
            wakes: WakeQueue::new(config.entities_max),
            large_states: LargeStates::default(),
            problems: EntityProblems::new(config.entities_max),
            suspects: CrashSuspects::default(),
            processes: KindProcesses::default(),
            awaiting_hosts: BTreeSet::new(),
            last_disturbance: None,
            followers: FollowerNodes::new(followers::FOLLOWED_MAX),
            quotas: TenantQuotas::new(config.tenant_quota_kib),
            clock: HostClock::new(clock),
            rng: SeededRng::from_seed(process),
            numbers: NumberSequence::default(),
            timers: TimerQueue::new(),
            outputs: VecDeque::new(),
            #[cfg(any(test, feature = "harness"))]
            violation: None,
            #[cfg(any(test, feature = "harness"))]
            open_reads: liveness::OpenReads::default(),
            #[cfg(test)]
            bug: None,
        }
    }

    /// Returns a shard that has finished closing.
    pub(super) fn poll_closed(&mut self) -> Option<ShardId> {
        self.shards.poll_closed()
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
                // Reminders from before the step now have due times that are too late, and a usual scan ends before them.
                // The last read of an inbox now seems to cover messages that are yet to be sent.
                self.shards.request_full_scans();
                self.activations.values_mut().for_each(|found| found.inbox.reset_times());
            }
            for shard in self.shards.ids().cloned().collect::<Vec<_>>() {
                self.advance_shard(now, &shard);
                self.set_timer_by(Timer::Scan(shard), now);
            }
        }

        for address in self.clock.take_waiting() {
            self.change(now, &address, |host, activation| {
                activation.draft.change_reminders(|record| host.clock.correct(now, record));
            });
        }
    }

    /// Sets a timer, unless it is set to an earlier time.
    fn set_timer_by(&mut self, timer: Timer, at: Instant) {
        if self.timers.get(timer.clone()).is_none_or(|set| set > at) {
            self.timers.set(timer, at);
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
            ShardOrder::Open(shard) => self.shards.open(shard, self.wall_ms(now)),
            ShardOrder::Close(shard) => {
                if !self.shards.contains(&shard) {
                    // The placement waits for a confirmation, also of a shard that the host does not have.
                    return self.shards.finish_closing(&shard);
                }
                self.shards.begin_closing(&shard);
                self.timers.set(Timer::Close(shard.clone()), now + CLOSE_TIMEOUT);
                // In a shard that closes, an entity leaves memory once its turn and its commits have ended. If one remains
                // here, `end_activation` finishes the closing later.
                self.advance_shard(now, &shard);
                self.finish_closing(&shard);
            }
            ShardOrder::Abort(shard, reason) => self.abort(now, &shard, reason),
        }
    }

    fn abort(&mut self, now: Instant, shard: &ShardId, reason: &str) {
        if self.shards.contains(shard) {
            self.shards.begin_closing(shard);
            self.end_entities(now, shard, reason);
            self.finish_closing(shard);
        }
    }

    /// Removes a shard that closes, once it has no entities.
    fn finish_closing(&mut self, shard: &ShardId) {
        if self.shards.is_closing(shard) && self.activations.of_shard(shard).next().is_none() {
            self.shards.finish_closing(shard);
            self.timers.clear(Timer::Close(shard.clone()));
            self.timers.clear(Timer::Scan(shard.clone()));
            self.problems.forget_shard(shard);
            self.large_states.forget_shard(shard);
        }
    }

    fn set_servers(&mut self, now: Instant, servers: ShardServers) {
        if servers == self.servers {
            return;
        }
        let earlier = std::mem::replace(&mut self.servers, servers);
        self.commits.regroup(&self.servers);
        self.shards.note_servers();

        // While a server was down, its entities were not read, and their wakes were dropped.
        let has_returned = |shard: &&ShardId| {
            earlier.failure_of(shard).is_some() && self.servers.failure_of(shard).is_none()
        };
        for shard in self.shards.ids().filter(has_returned).cloned().collect::<Vec<_>>() {
            self.set_timer_by(Timer::Scan(shard.clone()), now);
            self.advance_shard(now, &shard);
        }
    }

    fn on_acquired(
        &mut self,
        now: Instant,
        server: StoreServerId,
        result: &Result<u64, EntityStoreError>,
    ) {
        self.store_error = result.clone().err();
        let Ok(epoch) = result else {
            self.shards.fail_request(server);
            return self.timers.set(Timer::Acquire(server), now + ACQUIRE_DELAY);
        };

        // Without an epoch, the entities of a shard were not read, and its scans and wakes were dropped.
        for shard in self.shards.finish_request(server, *epoch) {
            if !planted!(self.bug, crate::bug::EntityDefect::SleepsAfterEpoch) {
                self.advance_shard(now, &shard);
            }
            self.set_timer_by(Timer::Sweep(Arc::clone(&shard.kind)), now);
            self.set_timer_by(Timer::Scan(shard), now);
        }
    }

    fn on_measured(
        &mut self,
        now: Instant,
        tenant: &str,
        mut result: Result<TenantMeasurement, EntityStoreError>,
    ) {
        if let Ok(found) = &mut result
            && !found.to_wake.is_empty()
        {
            // The measurement has not counted the expired replies of these entities. An entity deletes such replies only
            // while it is in memory, so its owner has to wake it.
            let entities = std::mem::take(&mut found.to_wake);
            self.outputs.push_back(Output::Notify(entities.into_iter().collect()));
        }

        for address in self.quotas.set_measured(now, tenant, result) {
            self.advance(now, &address);
        }
    }

    fn send_commits(&mut self) {
        while let Some((number, commit)) =
            self.commits.poll_commit(&mut self.activations, &self.shards, &mut self.numbers)
        {
            self.outputs.push_back(Output::Commit(number, commit));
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

    /// Applies an input, and then wakes the entities for which that has freed capacity.
    fn handle(&mut self, now: Instant, input: Input) {
        #[cfg(any(test, feature = "harness"))]
        self.open_reads.note_input(&input);

        self.commits.set_time(now);
        if input.shows_outage() {
            self.last_disturbance = Some(HostDisturbance { seen_at: now, cause: STORE_AWAY });
        }
        match input {
            Input::Kind(kind, settings) => self.kinds.insert(kind, settings),
            Input::Projections(kind, keys) => self.kinds.set_projections(kind, keys),
            Input::Clock(at, since_epoch) => self.set_clock(now, (at, since_epoch)),
            Input::OutdatedHost(host) => self.outdated_host = host,
            Input::KeeperNotes(notes) => self.keeper_notes.stored = notes,
            Input::Store { is_embedded } => {
                self.is_embedded = is_embedded;
                self.commits.set_serial(is_embedded);
            }
            Input::Servers(servers) => self.set_servers(now, ShardServers(servers)),
            Input::Partitioned(is_partitioned) => self.commits.set_partitioned(is_partitioned),
            Input::WideCommits(takes_them) => self.takes_wide_commits = takes_them,
            Input::Processes(processes) => self.set_processes(now, processes),
            Input::Disturbed(cause) => {
                self.last_disturbance = Some(HostDisturbance { seen_at: now, cause });
            }
            Input::Shard(order) => self.order(now, order),
            Input::Call(call, responder) => self.admit(now, call, responder),
            Input::Withdraw { to, id, cycle } => self.withdraw(now, &to, id, cycle),
            Input::Waiters(entity, responder) => self.report_waiters(now, &entity, responder),
            Input::Volatile(query, responder) => {
                let response = self.activations.list_volatile(&query);
                self.outputs.push_back(Output::Respond(responder, response));
            }
            Input::Notify(addresses) => addresses.iter().for_each(|to| self.notify(now, to)),
            Input::Forwarded(receivers) => self.outputs.push_back(Output::Notify(receivers)),
            Input::HasShard(shard, responder) => {
                let owns = self.shards.is_open(&shard);
                let response = if owns { Response::Accepted } else { Response::NotOwner };
                self.outputs.push_back(Output::Respond(responder, response));
            }
            Input::Confirm { kind, shards, reply, responder } => {
                // A search by label asks how complete the labels of some shards are. Only their owner's reply is valid.
                let epoch =
                    |number| self.shards.open_epoch(&ShardId { number, kind: Arc::clone(&kind) });
                let owns = shards.into_iter().all(|number| epoch(number).is_some());
                let response = if owns { Response::Done(Ok(reply)) } else { Response::NotOwner };
                self.outputs.push_back(Output::Respond(responder, response));
            }
            Input::Acquired(server, result) => self.on_acquired(now, server, &result),
            Input::Loaded(id, result) => {
                self.backlog.finish_load();
                self.on_loaded(now, &id, result);
            }
            Input::Range(purpose, result) => self.on_range(now, purpose, result),
            Input::Actor(id, event) => self.on_actor_event(now, &id, event),
            Input::Committed(number, result) => self.on_committed(now, number, result),
            Input::Measured(tenant, result) => self.on_measured(now, &tenant, result),
        }
        self.start_wakes(now);

        #[cfg(any(test, feature = "harness"))]
        self.check_host();
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.commits.set_time(now);
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Acquire(server) => self.shards.allow_request(server),
                Timer::Close(shard) => {
                    self.abort(now, &shard, "the shard has moved during the request");
                }
                Timer::Scan(shard) => self.start_scan(now, shard),
                Timer::Sweep(kind) => self.start_sweep(now, kind),
                Timer::Entity(address) => self.advance(now, &address),
            }
        }
        self.start_wakes(now);

        #[cfg(any(test, feature = "harness"))]
        self.check_host();
    }

    fn poll_output(&mut self) -> Option<Output> {
        // Requests to the store are formed last, so that all inputs since the last poll share them.
        if self.outputs.is_empty() {
            while let Some((server, fences)) = self.shards.poll_request(&self.servers) {
                self.outputs.push_back(Output::Acquire(server, fences));
            }
            self.send_commits();
            self.outputs.extend(self.followers.poll_notice().map(Output::Changed));
        }

        let output =
            self.outputs.pop_front().or_else(|| self.quotas.poll_request().map(Output::Measure))?;
        if matches!(output, Output::Load(_)) {
            self.backlog.begin_load();
        }
        #[cfg(any(test, feature = "harness"))]
        self.open_reads.note_output(&output);
        Some(output)
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let timer = self.timers.next().map(|(at, _)| at);
        timer.into_iter().chain(self.commits.poll_timeout()).min().map(|at| (at, "entities"))
    }
}
