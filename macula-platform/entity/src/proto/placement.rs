//! Ownership of shards: the lease of a node, its offers as a host, and its assignments.
//!
//! Each step compares the table with what should be, and sends at most one idempotent transaction. So no step depends on
//! another node, or on the response to an earlier transaction.
//!
//! # Invariants
//!
//! - A shard is opened only under an assignment of the current lease, and after the store has passed its check.
//! - A shard is aborted in the step in which its lease lapses, its assignment disappears, or the marker of the store changes.
//! - Under one assignment, a shard only goes from open towards closed. The node deletes the assignment only when the shard is closed.
//! - Beside an [outdated host](crate::placement::capabilities), the node takes shards only of kinds that have worked here.
//! - At most one transaction, one grant and one check of the store are in flight.
//! - The end of a lease only moves ahead, in whichever order its renewals arrive.

mod lease;
mod messages;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::wire;
use macula_platform_store::kv::command::{Compare, LeaseId, Revision, Txn, TxnCondition, TxnOp};
use macula_platform_store::kv::limits::ROW_STORE;

use super::balance::{self, BalancePlan};
use super::offer::OwnOffer;
use super::stalls::ProgramStalls;
use crate::address::ShardId;
use crate::config::Config;
use crate::placement::capabilities::OutdatedHost;
use crate::placement::table::{COPY_KEY, KindTable, PlacementTable, host_key, shard_key};
use lease::LeaseLoss;

pub(crate) use lease::ConfirmedLease;
pub(crate) use messages::{Input, LeaseRenewal, Output, SampledKinds, ShardOrder};

/// Number of renewals of the lease within its time to live.
pub(crate) const RENEWALS: u32 = 5;

/// Time after which a request is repeated if it has failed, or if the table does not show its effect.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Time between two checks of the store.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Time after a change of the hosts during which only the version that is being started receives shards.
const DEPLOY_WINDOW: Duration = Duration::from_secs(600);

/// Time after which a host takes free shards that the plan gives to others.
const TAKE_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of shards in a transaction.
const TXN_SHARDS_MAX: usize = 64;

/// Number of the hosts of a version that write its later starts into their offers: those with the lowest ids. The plan
/// needs only the latest start, and each write is an event for all hosts. The others remember it until they move up.
const START_WRITERS: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Lapse,
    Grant,
    Renew,
    CheckStore,
    /// The next transaction.
    Retry,
    /// A time that the plan depends on.
    Plan,
    /// The first offer after the loss of a lease.
    Rejoin,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ownership {
    Open,
    Closing,
    /// Closed, and the assignment is still to be deleted.
    Closed,
}

#[derive(Debug)]
struct AssignedShard {
    /// Revision of the assignment.
    created: Revision,
    ownership: Ownership,
}

impl AssignedShard {
    fn is_open(&self) -> bool {
        self.ownership == Ownership::Open
    }

    fn is_closed(&self) -> bool {
        self.ownership == Ownership::Closed
    }
}

#[derive(Debug, Default)]
struct KindPlacement {
    is_hosted: bool,
    offer: OwnOffer,
    has_joined: bool,
    /// Own shards, by their numbers.
    shards: BTreeMap<u8, AssignedShard>,
    /// Hosts as last seen: the lease of each, and whether it leaves.
    hosts: Vec<(LeaseId, bool)>,
    /// End of the deploy that the last change of the hosts may belong to.
    deploy_until: Option<Instant>,
    /// Time from which free shards are overdue.
    take_at: Option<Instant>,
}

impl KindPlacement {
    /// Marks all shards as closed, and returns the orders that stop them.
    fn abort(&mut self, kind: &Arc<str>, cause: &'static str) -> impl Iterator<Item = ShardOrder> {
        let running = self.shards.iter_mut().filter(|(_, shard)| !shard.is_closed());
        running.map(move |(number, shard)| {
            shard.ownership = Ownership::Closed;
            ShardOrder::Abort(ShardId { number: *number, kind: Arc::clone(kind) }, cause)
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HostPhase {
    Running,
    Draining,
    Stopping,
    Revoking,
}

#[derive(Debug)]
pub(crate) struct ShardPlacement {
    node: NodeId,
    /// Number of this process, for its offers.
    pub(crate) process: Option<u64>,
    version: String,
    config: Config,
    phase: HostPhase,
    table: Option<Arc<PlacementTable>>,
    kinds: BTreeMap<Arc<str>, KindPlacement>,
    lease: Option<LeaseId>,
    /// Lease that has ended for this node, and may still exist at the voters.
    lapsed: Option<LeaseId>,
    pub(crate) confirmed: ConfirmedLease,
    pub(crate) stalls: Arc<ProgramStalls>,
    loss: Option<LeaseLoss>,
    /// Revision of the marker whose store has passed its last check.
    usable_store: Option<Revision>,
    store_problem: Option<String>,
    is_store_silent: bool,
    sampled: SampledKinds,
    /// Timers whose requests are in flight.
    in_flight: BTreeSet<Timer>,
    /// Kind of the last transaction.
    last_kind: Arc<str>,
    delays_drain: bool,
    timers: TimerQueue<Timer>,
    orders: VecDeque<ShardOrder>,
    outputs: VecDeque<Output>,
    #[cfg(test)]
    pub(crate) bug: Option<crate::bug::EntityDefect>,
}

impl ShardPlacement {
    pub(crate) fn new(node: NodeId, version: String, config: Config) -> Self {
        Self {
            node,
            process: None,
            version,
            config,
            phase: HostPhase::Running,
            table: None,
            kinds: BTreeMap::new(),
            lease: None,
            lapsed: None,
            confirmed: ConfirmedLease::default(),
            stalls: Arc::default(),
            loss: None,
            usable_store: None,
            store_problem: None,
            is_store_silent: false,
            sampled: SampledKinds::new(),
            in_flight: BTreeSet::new(),
            last_kind: Arc::default(),
            delays_drain: false,
            timers: TimerQueue::new(),
            orders: VecDeque::new(),
            outputs: VecDeque::new(),
            #[cfg(test)]
            bug: None,
        }
    }

    pub(super) fn poll_order(&mut self) -> Option<ShardOrder> {
        self.orders.pop_front()
    }

    fn marker_revision(&self) -> Option<Revision> {
        self.table.as_ref()?.marker.as_ref().map(|(_, revision)| *revision)
    }

    fn set_table(&mut self, table: Arc<PlacementTable>) {
        let before = self.marker_revision();
        let is_newer = self.table.as_ref().is_none_or(|known| known.revision != table.revision);
        self.table = Some(table);
        if is_newer {
            self.timers.clear(Timer::Retry);
        }

        if self.marker_revision() != before {
            // After a restore or a copy, memory no longer matches the store.
            self.abort_shards("the node has lost the shard, because the store was replaced");
            self.usable_store = None;
            self.timers.clear(Timer::CheckStore);
        }
    }

    fn begin_lease(&mut self, now: Instant, lease: LeaseId, until: Instant) {
        // The first attempt may have found no leader.
        self.outputs.extend(self.lapsed.take().map(Output::RevokeLapsed));
        self.set_lease(now, lease, until);
        if let Some(loss) = self.loss {
            self.timers.set(Timer::Rejoin, now + loss.rejoin_delay());
        }
    }

    fn set_lease(&mut self, now: Instant, lease: LeaseId, until: Instant) {
        self.lease = Some(lease);
        let until = self.timers.get(Timer::Lapse).map_or(until, |known| known.max(until));
        self.timers.set(Timer::Lapse, until);
        let sent_at = until.checked_sub(self.config.lease_ttl).unwrap_or(now);
        self.timers.set(Timer::Renew, sent_at + self.config.lease_ttl / RENEWALS);
    }

    fn abort_shards(&mut self, cause: &'static str) {
        for (kind, state) in &mut self.kinds {
            self.orders.extend(state.abort(kind, cause));
        }
    }

    /// Stops all shards at once. Their assignments end with the lease.
    fn drop_lease(&mut self, now: Instant) {
        self.abort_shards("the node has lost the shard, because its lease has ended");
        self.kinds.values_mut().for_each(|kind| kind.shards.clear());
        self.timers.clear(Timer::Lapse);
        self.timers.clear(Timer::Renew);
        self.in_flight.remove(&Timer::Renew);
        self.lease = None;

        let revision = self.table.as_ref().map_or(0, |table| table.revision);
        self.loss = Some(LeaseLoss::new(now, revision, self.loss));
    }

    /// Gives up a lease that was not renewed in time. A late renewal or a new leader would prolong its assignments.
    fn lapse_unless_renewed(&mut self, now: Instant) {
        let confirmed = self.lease.and_then(|lease| self.confirmed.end_of(lease));
        if let Some(until) = confirmed.filter(|until| now < *until) {
            self.timers.set(Timer::Lapse, until);
            self.in_flight.remove(&Timer::Renew);
            return;
        }

        self.lapsed = self.lease;
        self.drop_lease(now);
        self.outputs.push_back(Output::Lapsed);
        self.outputs.extend(self.lapsed.map(Output::RevokeLapsed));
    }

    fn set_kind(&mut self, kind: Arc<str>, is_hosted: bool) {
        let state = self.kinds.entry(kind).or_insert_with(|| {
            self.timers.clear(Timer::CheckStore);
            KindPlacement { offer: OwnOffer::new(self.version.clone()), ..KindPlacement::default() }
        });
        state.is_hosted = is_hosted;
    }

    fn set_store(&mut self, now: Instant, result: Result<SampledKinds, String>) {
        match result {
            Ok(sampled) => {
                self.usable_store = self.marker_revision();
                self.store_problem = None;
                self.is_store_silent = false;
                self.sampled = sampled;
            }
            Err(problem) => {
                self.usable_store = None;
                self.store_problem = Some(problem);
            }
        }

        let delay = match self.usable_store {
            None => RETRY_DELAY,
            // A kind was added during the check.
            Some(_) if self.sampled.len() < self.kinds.len() => RETRY_DELAY / 20,
            Some(_) => STORE_CHECK_INTERVAL,
        };
        self.timers.set(Timer::CheckStore, now + delay);
    }

    /// Sends a request, unless one of its type is in flight or has to wait.
    fn request(&mut self, timer: Timer, output: Output) {
        if self.timers.get(timer).is_none() && self.in_flight.insert(timer) {
            self.outputs.push_back(output);
        }
    }

    fn reconcile(&mut self, now: Instant) {
        if self.phase == HostPhase::Revoking {
            return;
        }

        if let Some(table) = self.table.clone() {
            self.request(Timer::CheckStore, Output::CheckStore(table.marker.clone()));
            match self.lease {
                None if self.phase == HostPhase::Stopping => {}
                None => self.request(Timer::Grant, Output::Grant(self.config.lease_ttl)),
                Some(lease) => {
                    self.request(Timer::Renew, Output::Renew(lease));
                    self.reconcile_kinds(now, &table, lease);
                }
            }
        }

        let mut shards = self.kinds.values().flat_map(|kind| kind.shards.values());
        if self.phase == HostPhase::Stopping && shards.all(AssignedShard::is_closed) {
            self.phase = HostPhase::Revoking;
            self.timers.clear_all();
            self.outputs.push_back(self.lease.take().map_or(Output::Stopped, Output::Revoke));
        }

        // A drain waits only for shards that another host can take.
        let delays = self.kinds.iter().any(|(kind, state)| {
            !state.shards.is_empty()
                && (self.phase == HostPhase::Running || self.has_successor(kind))
        });
        if self.delays_drain != delays {
            self.delays_drain = delays;
            self.outputs.push_back(Output::DelayDrain(delays));
        }
    }

    fn has_successor(&self, kind: &str) -> bool {
        let table = self.table.as_ref().and_then(|table| table.kinds.get(kind));
        table.is_some_and(|table| table.has_successor(self.node))
    }

    fn reconcile_kinds(&mut self, now: Instant, table: &PlacementTable, lease: LeaseId) {
        let mut kinds = std::mem::take(&mut self.kinds);
        let empty = KindTable::default();
        let outdated = table.outdated_host();
        let mut txns = Vec::new();
        for (kind, state) in &mut kinds {
            let step = KindStep {
                now,
                lease,
                kind,
                table: table.kinds.get(kind).unwrap_or(&empty),
                blocker: if state.has_joined { None } else { outdated.as_ref() },
            };
            let serves = state.is_hosted && self.phase != HostPhase::Stopping && !table.is_copying;
            step.observe_hosts(state);
            self.update_offer(&step, state, table.revision);
            self.follow_assignments(&step, state, serves && self.usable_store.is_some());
            if self.is_store_silent && step.table.has_successor(self.node) {
                // Running requests would only wait for the store.
                let cause = "the node has lost the shard, because the store does not respond";
                self.orders.extend(state.abort(kind, cause));
            }

            let is_deploying = state.deploy_until.is_some();
            let plan = balance::plan(step.table, lease, is_deploying, self.config.moves_max);
            self.close_shards(&step, state, if serves { plan.release } else { usize::MAX });
            let txn = self
                .offer_txn(&step, state)
                .or_else(|| step.release_txn(state))
                .or_else(|| if serves { self.take_txn(&step, state, plan) } else { None });
            txns.extend(txn.map(|txn| (Arc::clone(kind), txn)));
        }

        let times = kinds.values().flat_map(|state| [state.deploy_until, state.take_at]);
        if let Some(at) = times.flatten().filter(|at| *at > now).min() {
            self.timers.set(Timer::Plan, at);
        }
        self.kinds = kinds;

        let may_send =
            self.timers.get(Timer::Retry).is_none() && !self.in_flight.contains(&Timer::Retry);
        // The kinds rotate. Otherwise the released shards of one kind stay free until all moves of another are done.
        // The list is sorted and `false` is least, so this is the first kind after the last one, or else the first of all.
        let next = txns.into_iter().min_by_key(|(kind, _)| *kind <= self.last_kind);
        if may_send && let Some((kind, txn)) = next {
            self.in_flight.insert(Timer::Retry);
            self.last_kind = kind;
            // A newer table clears the timer.
            self.timers.set(Timer::Retry, now + RETRY_DELAY);
            self.outputs.push_back(Output::Txn(txn));
        }
    }

    /// Opens the shards that the table gives to this lease, and forgets the others.
    fn follow_assignments(&mut self, step: &KindStep<'_>, state: &mut KindPlacement, serves: bool) {
        state.shards.retain(|number, shard| {
            let is_own = step
                .table
                .assignments
                .get(number)
                .is_some_and(|assignment| assignment.created == shard.created);
            if !is_own && !shard.is_closed() {
                let cause =
                    "the node has lost the shard, because the voters have removed its assignment";
                self.orders.push_back(ShardOrder::Abort(step.shard(*number), cause));
            }
            is_own
        });

        for (number, assignment) in
            step.table.assignments.iter().filter(|(_, assignment)| assignment.lease == step.lease)
        {
            state.shards.entry(*number).or_insert_with(|| {
                let ownership = if serves {
                    self.orders.push_back(ShardOrder::Open(step.shard(*number)));
                    Ownership::Open
                } else {
                    Ownership::Closed
                };
                AssignedShard { created: assignment.created, ownership }
            });
        }
    }

    /// Closes shards until `count` of them are closing or closed.
    ///
    /// The oldest assignments go first. A host takes back the shards that a slow receiver leaves free. If it gave up the same
    /// ones again, they would serve no call until that receiver is in time.
    fn close_shards(&mut self, step: &KindStep<'_>, state: &mut KindPlacement, count: usize) {
        let closing = state.shards.values().filter(|shard| !shard.is_open()).count();
        if count <= closing {
            return;
        }

        let mut open: Vec<_> = state.shards.iter_mut().filter(|(_, it)| it.is_open()).collect();
        open.sort_by_key(|(_, shard)| shard.created);
        for (number, shard) in open.into_iter().take(count - closing) {
            shard.ownership = Ownership::Closing;
            self.orders.push_back(ShardOrder::Close(step.shard(*number)));
        }
    }

    fn update_offer(&mut self, step: &KindStep<'_>, state: &mut KindPlacement, revision: Revision) {
        let sample = self.sampled.get(step.kind);
        let decodes_states = sample.is_some_and(Option::is_none);
        let works = self.usable_store.is_some() && decodes_states && step.blocker.is_none();
        let blocker = step.blocker.map(ToString::to_string);
        let problem = self.store_problem.as_deref().or_else(|| sample?.as_deref());
        let problem = blocker.as_deref().or(problem);
        state.offer.set_condition(self.phase != HostPhase::Running || !works, problem);
        state.offer.value.process = self.process;
        state.offer.value.blockers = self.stalls.blockers();
        state.offer.observe_starts(self.node, step.table, revision);

        if works && !state.has_joined && self.is_offered(step, state) {
            state.has_joined = true;
            self.outputs.push_back(Output::Joined(Arc::clone(step.kind)));
        }
    }

    /// Returns true if the table has this node's offer under its current lease, and that needs no write.
    fn is_offered(&self, step: &KindStep<'_>, state: &KindPlacement) -> bool {
        let found = step.table.hosts.get(&self.node).filter(|found| found.lease == step.lease);
        found.is_some_and(|found| {
            let own = &state.offer.value;
            let mut offer = found.offer.clone();

            // If enough hosts with lower ids write the later start, this one treats it as written.
            let earlier = step.table.staying().take_while(|(node, _)| **node < self.node);
            let mut writers = earlier.filter(|(_, host)| host.offer.version == own.version);
            if offer.start < own.start && writers.nth(START_WRITERS - 1).is_some() {
                offer.start = own.start;
            }
            offer == *own
        })
    }

    /// Returns true while this host leaves the shards that it has lost to the others. They come back a few at a time.
    fn delays_offer(&self, step: &KindStep<'_>, state: &KindPlacement) -> bool {
        let is_overdue = state.take_at.is_some_and(|at| at <= step.now);
        let is_needed = is_overdue && balance::free_shards(step.table).next().is_some();
        let has_survivor = self.loss.is_some_and(|loss| loss.has_survivor(self.node, step.table));
        self.timers.get(Timer::Rejoin).is_some() && has_survivor && !is_needed
    }

    /// Returns the transaction that corrects this node's key as a host.
    fn offer_txn(&self, step: &KindStep<'_>, state: &KindPlacement) -> Option<Txn> {
        let key = host_key(step.kind, self.node);
        let found = step.table.hosts.get(&self.node);
        let offer = &state.offer.value;
        let op = match found {
            Some(found) if !state.is_hosted && found.lease == step.lease => TxnOp::Delete(key),
            _ if !state.is_hosted || self.is_offered(step, state) => return None,
            // The key of an earlier lease would keep its place in the order of joining.
            Some(found) if found.lease != step.lease => TxnOp::Delete(key),
            None if self.delays_offer(step, state) => return None,
            // Before its first check of the kind, the node does not know what to offer.
            None if offer.problem.is_none() && !self.sampled.contains_key(step.kind) => {
                return None;
            }
            _ => TxnOp::Put { key, value: wire::encode(offer).ok()?, lease: Some(step.lease) },
        };
        Some(Txn { then: vec![op], ..Txn::default() })
    }

    fn take_txn(
        &self,
        step: &KindStep<'_>,
        state: &KindPlacement,
        plan: BalancePlan,
    ) -> Option<Txn> {
        let marker = self.usable_store?;
        if !self.sampled.contains_key(step.kind) || step.blocker.is_some() {
            return None;
        }
        // A host that drains, or cannot decode the states, is only better than none.
        if state.offer.value.is_leaving && step.table.has_successor(self.node) {
            return None;
        }

        let is_overdue = state.take_at.is_some_and(|at| at <= step.now);
        let shards = match plan.take {
            own if own.is_empty() && is_overdue => balance::free_shards(step.table).collect(),
            own => own,
        };

        // The table may be out of date. So the voters check that the shards are free, and that the store is still in use.
        let keys = shards.iter().take(TXN_SHARDS_MAX).map(|number| shard_key(&step.shard(*number)));
        let absent = |key| TxnCondition { key, holds: Compare::Absent };
        let mut conditions: Vec<_> = keys.clone().map(absent).collect();
        conditions.push(absent(COPY_KEY.into()));
        conditions.push(TxnCondition { key: ROW_STORE.into(), holds: Compare::ModifiedAt(marker) });
        let value = Bytes::from(self.node.to_string());
        let put = |key| TxnOp::Put { key, value: value.clone(), lease: Some(step.lease) };
        (!shards.is_empty()).then(|| Txn {
            conditions,
            then: keys.map(put).collect(),
            ..Txn::default()
        })
    }
}

/// Facts of one step for one kind.
struct KindStep<'a> {
    now: Instant,
    lease: LeaseId,
    kind: &'a Arc<str>,
    table: &'a KindTable,
    /// Outdated host that keeps this node from beginning to work.
    blocker: Option<&'a OutdatedHost>,
}

impl KindStep<'_> {
    fn shard(&self, number: u8) -> ShardId {
        ShardId { number, kind: Arc::clone(self.kind) }
    }

    fn observe_hosts(&self, state: &mut KindPlacement) {
        let hosts = self.table.hosts.values().map(|host| (host.lease, host.offer.is_leaving));
        if !hosts.clone().eq(state.hosts.iter().copied()) {
            state.hosts = hosts.collect();
            state.deploy_until = Some(self.now + DEPLOY_WINDOW);
        }
        state.deploy_until.take_if(|until| *until <= self.now);
    }

    fn release_txn(&self, state: &KindPlacement) -> Option<Txn> {
        let closed = state.shards.iter().filter(|(_, shard)| shard.is_closed());
        let mut txn = Txn::default();
        for (number, AssignedShard { created, .. }) in closed.take(TXN_SHARDS_MAX) {
            let key = shard_key(&self.shard(*number));
            txn.conditions
                .push(TxnCondition { key: key.clone(), holds: Compare::CreatedAt(*created) });
            txn.then.push(TxnOp::Delete(key));
        }
        (!txn.then.is_empty()).then_some(txn)
    }
}

impl Machine for ShardPlacement {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Table(table) => {
                for (kind, state) in &mut self.kinds {
                    let before = self.table.as_ref().and_then(|table| table.kinds.get(kind));
                    let after = table.kinds.get(kind);
                    if after.map(|kind| &kind.assignments) != before.map(|kind| &kind.assignments) {
                        state.take_at = Some(now + TAKE_DELAY);
                    }
                }
                self.set_table(table);
            }
            Input::Kind { kind, is_hosted } => self.set_kind(kind, is_hosted),
            Input::Drain(is_draining)
                if matches!(self.phase, HostPhase::Running | HostPhase::Draining) =>
            {
                self.phase = if is_draining { HostPhase::Draining } else { HostPhase::Running };
            }
            Input::Stop if self.phase != HostPhase::Revoking => self.phase = HostPhase::Stopping,
            Input::Revoked if self.phase == HostPhase::Revoking => {
                self.outputs.push_back(Output::Stopped);
            }
            Input::Drain(_) | Input::Stop | Input::Revoked => {}
            Input::Granted(granted) => {
                self.in_flight.remove(&Timer::Grant);
                match granted {
                    Some((lease, until)) => self.begin_lease(now, lease, until),
                    None => self.timers.set(Timer::Grant, now + RETRY_DELAY),
                }
            }
            Input::Renewed { lease, renewal } => {
                self.in_flight.remove(&Timer::Renew);
                match renewal {
                    _ if self.lease != Some(lease) => {}
                    LeaseRenewal::Until(until) => self.set_lease(now, lease, until),
                    LeaseRenewal::Failed => self.timers.set(Timer::Renew, now + RETRY_DELAY / 4),
                    LeaseRenewal::Ended => self.drop_lease(now),
                }
            }
            Input::StoreLost => {
                self.abort_shards("the node has lost the shard, because the store cannot be used");
                self.usable_store = None;
            }
            Input::TxnDone => drop(self.in_flight.remove(&Timer::Retry)),
            Input::StoreChecked { marker, result } => {
                self.in_flight.remove(&Timer::CheckStore);
                if marker == self.marker_revision() {
                    self.set_store(now, result);
                }
            }
            Input::StoreSilent(reason) => {
                self.is_store_silent = true;
                self.set_store(now, Err(reason));
            }
            Input::Closed(shard) => {
                let owned = self
                    .kinds
                    .get_mut(&shard.kind)
                    .and_then(|kind| kind.shards.get_mut(&shard.number));
                if let Some(owned) = owned
                    && owned.ownership == Ownership::Closing
                {
                    owned.ownership = Ownership::Closed;
                }
            }
        }
        self.reconcile(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        let mut is_due = false;
        while let Some(timer) = self.timers.due(now) {
            is_due = true;
            match timer {
                Timer::Lapse if planted!(self.bug, crate::bug::EntityDefect::IgnoresLease) => {}
                Timer::Lapse => self.lapse_unless_renewed(now),
                Timer::Retry => self.outputs.push_back(Output::RefreshTable),
                Timer::Grant | Timer::Renew | Timer::CheckStore | Timer::Plan | Timer::Rejoin => {}
            }
        }
        if is_due {
            self.reconcile(now);
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, _)| (at, "placement"))
    }
}
