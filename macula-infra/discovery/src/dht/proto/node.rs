//! DHT of one node: all components in one state machine.
//!
//! The caller submits a [`Command`], and gets one [`DhtQueryResult`] or one [`DhtQueryError`] by
//! its deadline. A command becomes a query: a [lookup] whose steps are
//! [requests] to other nodes. A put then stores with the nodes that were found,
//! and reports the result of each. Every message to another node expects a response: replication,
//! repair and refresh are queries and requests like all others.
//!
//! # Invariants
//!
//! - Between inputs, no part has a queued output: each input and timeout ends with `drive_parts`.
//! - `operations` has the purpose of each pending operation. A query that ends cancels its
//!   operations, so a late response reaches no query.
//! - `commands` and `deadlines` name only queries in progress.
//! - Once `departure` is set, it stays, and the node issues withdrawals but no providers.
//!
//! # Reading
//!
//! Of the records found, the one with the greatest sequence number counts. Among those with the
//! same sequence number, the one that most nodes have counts. The result includes the number of
//! nodes that agree. The closest nodes with an older record, or none, receive the newest.
//!
//! # Storing
//!
//! A record goes to the k closest nodes, which may include this one. More nodes receive it where an
//! attacker seems to have [created nodes](super::density) near the key.
//!
//! # Joining and leaving
//!
//! A new node receives the entries that it is responsible for from its neighbours. A node that stops in
//! order sends its entries to the closest other nodes, and withdraws its own providers.
//!
//! The inputs report the members of the mesh, whose entries have precedence over those of unknown authors.

mod api;
mod config;
mod handoff;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
mod queries;
mod query;
mod quorum;
mod serving;
mod storing;
mod transfers;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_core::settings::DAY;
use macula_infra_transport::contact::Contact;

use super::cache::Cache;
use super::density::Estimator;
use super::limits::{DhtPenaltyReason, Limits};
use super::peer::KeyedContact;
use super::providers::Providers;
use super::published::Republisher;
use super::records::Records;
use super::requests::{self, DhtOperationId, DhtOperationOutcome, RequestId, RequestTracker};
use super::table::{self, KBuckets};
use super::time::ClockReading;
use super::usage::EntryOrigin;
use super::{lookup, published, records};
use crate::dht::key::KademliaId;
use crate::dht::validation::{self, RecordPolicy};
use crate::dht::wire::{DhtRejectReason, KademliaRpc};
use handoff::Departure;
use query::{DhtQuery, DhtQueryId};
use serving::DhtRequester;
use transfers::{TransferItem, Transfers};

#[cfg(any(test, feature = "turmoil"))]
pub use super::bug::DhtDefect;
pub use api::{
    Command, CommandId, DhtMode, DhtQueryError, DhtQueryResult, DhtStoreStatus, GetProvidersOk,
    GetRecordOk, Input, Output, ProviderList, PutRecordOk, Quorum, RecordRole, Stats,
};
pub use config::Config;

/// Maximum number of concurrent queries. Further ones are refused as busy.
const QUERIES_MAX: usize = 4_096;

/// Maximum number of queued outputs before outputs on behalf of other nodes are dropped.
const OUTPUTS_MAX: usize = 65_536;

/// Timeout of a maintenance query.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time in which a node fills its routing table once it knows one other node.
const BOOTSTRAP_TIME_MAX: Duration = Duration::from_secs(5);

/// Minimum jump of the wall clock that causes republication.
const JUMP_MIN: Duration = Duration::from_secs(1);

/// Maximum delay of republication after a jump of the wall clock.
const JUMP_DELAY_MAX: Duration = Duration::from_secs(2);

/// Delay until a provider is reissued when another node stores a newer issue.
const REISSUE_DELAY: Duration = Duration::from_secs(1);

/// Maximum delay until a record or provider is republished when too few nodes have stored it.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

/// Maximum delay until a provider is reissued when its nodes may have changed, or when few nodes store it.
const REPLICATE_DELAY_MAX: Duration = Duration::from_secs(150);

/// Maximum number of remembered members. The entries of others have no precedence.
const MEMBERS_MAX: usize = 262_144;

/// Purpose of a pending operation.
#[derive(Debug)]
enum Purpose {
    /// Step of a query's lookup.
    Step(DhtQueryId),
    /// Storage by a query.
    Store(DhtQueryId),
    /// Liveness check for the routing table.
    Ping,
    /// Storage with a node that lacks a record or provider.
    Repair,
    /// Part of a handoff.
    Transfer(TransferItem),
}

#[derive(Debug)]
struct DhtOperationContext {
    peer: KeyedContact,
    purpose: Purpose,
}

/// DHT of one node. See the [module](self).
#[derive(Debug)]
pub struct Kademlia {
    own: KeyedContact,
    mode: DhtMode,
    rules: Arc<RecordPolicy>,
    /// Rules for the results of searches. They accept the providers of metered nodes, which last longer.
    reader_rules: RecordPolicy,
    config: Config,
    /// Reading of both clocks, from which later wall-clock times are derived.
    clocks: ClockReading,
    table: KBuckets,
    requests: RequestTracker,
    records: Records,
    providers: Providers,
    published: Republisher,
    limits: Limits,
    members: BTreeSet<NodeId>,
    cache: Cache<KademliaId, GetRecordOk, CommandId>,
    estimator: Estimator,
    /// Queries in progress, boxed because the map moves its values.
    queries: BTreeMap<DhtQueryId, Box<DhtQuery>>,
    /// Deadlines of the lookups of queries.
    deadlines: TimerQueue<DhtQueryId>,
    /// Pending operations of other nodes.
    operations: BTreeMap<DhtOperationId, DhtOperationContext>,
    /// Query that each command waits for.
    commands: BTreeMap<CommandId, DhtQueryId>,
    /// Commands that wait for the first issue of a provider, by its key.
    issues: BTreeMap<KademliaId, PendingProvider>,
    transfers: Transfers,
    /// Present once the node leaves.
    departure: Option<Departure>,
    next_query: u64,
    /// Time at which a member has joined or departed last.
    members_changed_at: Option<Instant>,
    /// True once a member has departed.
    has_lost_members: bool,
    /// True once the own key has been looked up through another node.
    joined: bool,
    out: VecDeque<Output>,
    stats: Stats,
    /// False responses of a malicious test node.
    #[cfg(any(test, feature = "harness"))]
    lies: harness::Lies,
}

/// A provider that is being signed.
#[derive(Debug, Clone, Copy)]
struct PendingProvider {
    command: CommandId,
    quorum: Quorum,
    deadline: Instant,
}

impl Kademlia {
    /// Creates a node that knows no other.
    #[must_use]
    pub fn new(
        at: ClockReading,
        own: Contact,
        mode: DhtMode,
        rules: Arc<RecordPolicy>,
        config: Config,
        mut entropy: SeededRng,
    ) -> Self {
        let own = KeyedContact::new(own);
        let key = own.key();
        Self {
            own,
            mode,
            clocks: at,
            table: KBuckets::new(at.now, key, config.table.clone(), entropy.split()),
            requests: RequestTracker::new(config.requests).with_rate_limit(config.limits.rate()),
            records: Records::new(key, config.records, entropy.split()),
            providers: Providers::new(key, config.providers, entropy.split()),
            published: Republisher::new(config.published, rules.limits.skew_max, entropy.split()),
            reader_rules: RecordPolicy {
                limits: validation::Limits { provider_ttl_max: DAY, ..rules.limits },
                ..RecordPolicy::clone(&rules)
            },
            rules,
            limits: Limits::new(config.limits),
            members: BTreeSet::new(),
            cache: Cache::new(config.cache),
            estimator: Estimator::default(),
            queries: BTreeMap::new(),
            deadlines: TimerQueue::new(),
            operations: BTreeMap::new(),
            commands: BTreeMap::new(),
            issues: BTreeMap::new(),
            transfers: Transfers::default(),
            departure: None,
            next_query: 0,
            members_changed_at: None,
            has_lost_members: false,
            joined: false,
            out: VecDeque::new(),
            stats: Stats::default(),
            config,
            #[cfg(any(test, feature = "harness"))]
            lies: harness::Lies::default(),
        }
    }

    /// Returns the routing table.
    #[must_use]
    pub const fn table(&self) -> &KBuckets {
        &self.table
    }

    /// Restores the routing table saved by an earlier incarnation.
    pub fn restore(&mut self, now: Instant, snapshot: &table::RoutingSnapshot) {
        self.table.restore(now, snapshot);
    }

    /// Continues the request ids of an earlier incarnation with `next`.
    pub const fn resume(&mut self, next: RequestId) {
        self.requests.resume(next);
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            table: self.table.stats(),
            requests: self.requests.stats(),
            records: self.records.len(),
            record_bytes: self.records.bytes(),
            providers: self.providers.len(),
            searches: self.queries.len(),
            cached: self.cache.len(),
            population: self.estimator.population(),
            published: self.published.len(),
            is_publishing_full: self.published.is_full(),
            crowded_out: self.records.crowded_out() + self.providers.crowded_out(),
            rated_peers: self.limits.len(),
            ..self.stats
        }
    }

    fn read_clocks(&self, now: Instant) -> ClockReading {
        let passed = now.saturating_duration_since(self.clocks.now);
        ClockReading { now, since_epoch: self.clocks.since_epoch + passed }
    }

    /// Handles a reading of the wall clock, which may have jumped.
    fn set_clock(&mut self, now: Instant, since_epoch: Duration) {
        let jump = self.read_clocks(now).since_epoch.abs_diff(since_epoch);
        self.clocks = ClockReading { now, since_epoch };
        if jump < JUMP_MIN {
            return;
        }

        // Providers accepted and penalties imposed by the old time may be wrong.
        self.providers.drop_after(since_epoch + self.rules.limits.skew_max);
        self.limits = Limits::new(self.config.limits);
        self.published.expedite_all(now, JUMP_DELAY_MAX);
    }

    /// Handles an exchange that proves a peer's identity. A peer that enters the routing table
    /// receives its records, and so does one that has restarted.
    fn on_contact(&mut self, now: Instant, peer: &KeyedContact, has_restarted: bool) {
        if self.limits.ignored(now, peer.node()).is_some() {
            return;
        }

        let entered = self.table.on_alive(now, peer) == table::PeerInsertResult::Entered;
        if entered || has_restarted {
            self.hand_off(now, peer);
        }

        if entered && !self.joined {
            self.joined = true;
            self.refresh(now, self.own.key());
            self.table.refresh_all(now);
            // Records published while the node was alone are stored by no other node.
            self.published.expedite_all(now, BOOTSTRAP_TIME_MAX);
        }
    }

    /// Sends an operation to a peer.
    fn submit(
        &mut self,
        now: Instant,
        peer: KeyedContact,
        op: KademliaRpc,
        deadline: Instant,
        purpose: Purpose,
    ) {
        let id = self.requests.submit(now, peer.contact(), op, deadline);
        if let Purpose::Step(query) | Purpose::Store(query) = &purpose
            && let Some(query) = self.queries.get_mut(query)
        {
            query.operations.push(id);
        }
        self.operations.insert(id, DhtOperationContext { peer, purpose });
    }

    fn penalize(&mut self, now: Instant, peer: NodeId, offence: DhtPenaltyReason) {
        self.stats.blamed += u64::from(offence.is_deliberate());
        if self.limits.penalize(now, peer, offence) {
            self.table.forget(&KeyedContact::new(Contact::new(peer, [])));
        }
        self.emit(Output::Misbehaved { peer, offence });
    }

    /// Reports a refused record or provider of a peer.
    fn refuse(&mut self, peer: NodeId, side: RecordRole, refusal: DhtRejectReason) {
        self.stats.refused += 1;
        self.emit(Output::Refused { peer, side, refusal });
    }

    fn emit(&mut self, output: Output) {
        self.out.push_back(output);
    }
}

/// Inputs and timeouts, and the outputs of the parts.
impl Kademlia {
    /// Executes the outputs of all parts.
    fn drive_parts(&mut self, now: Instant) {
        loop {
            if let Some(output) = self.requests.poll_output() {
                self.on_request_output(now, output);
            } else if let Some(output) = self.table.poll_output() {
                match output {
                    table::Output::Refresh { key } if !self.needs_refresh(now, key) => {}
                    table::Output::Refresh { key } => self.refresh(now, key),
                    table::Output::Ping { peer } => {
                        let deadline = now + MAINTENANCE_TIMEOUT;
                        self.submit(now, peer, KademliaRpc::Ping, deadline, Purpose::Ping);
                    }
                }
            } else if let Some(records::Output::Replicate { key }) = self.records.poll_output() {
                if let Some(record) = self.records.get(now, &key).cloned() {
                    self.store_again(now, &record);
                }
            } else if let Some(output) = self.published.poll_output() {
                match output {
                    published::Output::Store { record, .. } => self.store_again(now, &record),
                    published::Output::Issue { key, provider } => {
                        self.emit(Output::Sign { key, provider });
                    }
                }
            } else {
                return self.end_departure();
            }
        }
    }

    fn on_request_output(&mut self, now: Instant, output: requests::Output) {
        match output {
            requests::Output::Send { id, to, ops, .. } => self.emit(Output::Send { id, to, ops }),
            requests::Output::Done { op_id, outcome, .. } => {
                self.on_operation_outcome(now, op_id, outcome);
            }
            requests::Output::Slow { op_id } => {
                if let Some(DhtOperationContext { peer, purpose: Purpose::Step(query) }) =
                    self.operations.get(&op_id)
                {
                    self.feed(now, *query, lookup::Input::Slow { node: peer.node() });
                }
            }
            requests::Output::Misbehaved { peer, misbehaviour } => {
                self.penalize(now, peer, DhtPenaltyReason::of_misbehaviour(misbehaviour));
            }
        }
    }

    /// Handles the outcome of an operation.
    fn on_operation_outcome(
        &mut self,
        now: Instant,
        op_id: DhtOperationId,
        outcome: DhtOperationOutcome,
    ) {
        let Some(DhtOperationContext { peer, purpose }) = self.operations.remove(&op_id) else {
            return;
        };

        match &outcome {
            DhtOperationOutcome::Answered(_) => self.on_contact(now, &peer, false),
            DhtOperationOutcome::TimedOut | DhtOperationOutcome::Undelivered(_) => {
                // The membership reports a node that returns.
                if self.is_preferred(peer.node()) {
                    self.table.on_failure(now, &peer);
                } else {
                    self.table.forget(&peer);
                }
            }
            // Such outcomes do not concern the peer, or were reported before.
            DhtOperationOutcome::Misbehaved(_)
            | DhtOperationOutcome::Busy(_)
            | DhtOperationOutcome::TooLong { .. } => {}
        }

        match purpose {
            Purpose::Step(query) => self.on_step_outcome(now, query, &peer, outcome),
            Purpose::Store(query) => self.on_store_outcome(now, query, peer.node(), outcome),
            Purpose::Transfer(item) => self.on_transfer_outcome(now, peer.node(), item, &outcome),
            Purpose::Ping | Purpose::Repair => {}
        }
    }

    /// Handles a node that has joined or left the mesh.
    fn set_member(&mut self, now: Instant, node: NodeId, is_member: bool) {
        let has_changed = match is_member {
            true => self.members.len() < MEMBERS_MAX && self.members.insert(node),
            false => self.members.remove(&node),
        };
        if !has_changed {
            return;
        }

        self.records.set_member(node, is_member);
        self.providers.set_member(now, node, is_member);
        self.members_changed_at = Some(now);

        if !is_member {
            self.has_lost_members = true;
            self.published.expedite_stored_by(now, node, REPLICATE_DELAY_MAX);
        } else if self.has_lost_members {
            // A partition may have healed, whose other side has dropped the providers of this node.
            self.published.expedite_providers(now, REPLICATE_DELAY_MAX);
        }
    }

    /// Returns true if a refresh of a key may find a node that the routing table lacks. The membership reports each new
    /// node, so that is only so if the table is incomplete, and the members have changed since the last refresh.
    fn needs_refresh(&self, now: Instant, key: KademliaId) -> bool {
        let table::Config { refresh_after, refresh_own_after, .. } = self.config.table;
        let interval = if key == self.own.key() { refresh_own_after } else { refresh_after };
        // The interval of a refresh has jitter, so a quarter more covers the time since the last
        // one.
        let has_changed = self.members_changed_at.is_some_and(|at| now < at + interval * 5 / 4);

        let table = self.table.stats();
        let is_incomplete = table.entries + table.cached < self.members.len();
        self.members.is_empty() || table.questionable > 0 || (has_changed && is_incomplete)
    }

    /// Returns true for a member. Without known members, all nodes are equal.
    ///
    /// A search returns such providers before others. The routing table keeps such a node although it
    /// has failed.
    fn is_preferred(&self, node: NodeId) -> bool {
        self.members.is_empty() || self.members.contains(&node) || node == self.own.node()
    }

    /// Returns the origin of an entry that `sender` hands over.
    fn origin(&self, author: NodeId, sender: NodeId) -> EntryOrigin {
        let is_member = author == self.own.node() || self.members.contains(&author);
        EntryOrigin { relayed_by: (sender != author).then_some(sender), is_member }
    }
}

impl Machine for Kademlia {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Command { id, command, deadline } => self.command(now, id, command, deadline),
            Input::Renew(record) => self.renew(now, &record),
            Input::Forget { id } => self.forget(id),
            Input::Signed { key, provider } => self.issue(now, key, &provider),
            Input::Request { from, is_foreign, id, ops } => {
                let requester = DhtRequester { contact: &from, is_foreign };
                self.request(now, requester, id, ops);
            }
            Input::Reply { from, id, results } => {
                self.requests.on_response(now, from, id, results);
            }
            Input::Undelivered { id, fault } => self.requests.on_undelivered(now, id, fault),
            Input::Connected(contact) => self.on_contact(now, &contact.into(), false),
            Input::Restarted(contact) => self.on_contact(now, &contact.into(), true),
            Input::MembersAdded(contacts) => {
                for contact in contacts {
                    self.set_member(now, contact.node, true);
                    self.table.add_candidate(now, &contact.into());
                }
            }
            Input::Lost { node, is_connected } => {
                self.requests.on_connection_lost(now, node, is_connected);
            }
            Input::Gone(node) => {
                self.set_member(now, node, false);

                self.table.forget(&Contact::new(node, []).into());
                self.transfers.cancel(node);
                // Pending requests to the peer will get no response.
                self.requests.on_connection_lost(now, node, false);
            }
            Input::WallClock(since_epoch) => self.set_clock(now, since_epoch),
            Input::Resumed => self.published.expedite_providers(now, BOOTSTRAP_TIME_MAX),
            Input::Mode(mode) => self.mode = mode,
        }

        self.drive_parts(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.requests.handle_timeout(now);
        self.table.handle_timeout(now);
        self.records.handle_timeout(now);
        self.providers.handle_timeout(now);
        self.published.handle_timeout(self.read_clocks(now));
        self.cache.handle_timeout(now);

        while let Some(node) = self.transfers.next_resumed(now) {
            self.transfer(now, node);
        }
        while let Some(id) = self.deadlines.due(now) {
            if let Some(query) = self.queries.get_mut(&id) {
                query.lookup.handle_timeout(now);
            }
            self.drive(now, id);
        }

        self.drive_parts(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let deadline = self.deadlines.next().map(|(at, _query)| (at, "lookup deadline"));
        let parts = [
            self.requests.poll_timeout(),
            self.table.poll_timeout(),
            self.records.poll_timeout(),
            self.providers.poll_timeout(),
            self.published.poll_timeout(),
            self.cache.poll_timeout(),
            self.transfers.poll_timeout(),
            deadline,
        ];
        parts.into_iter().flatten().min_by_key(|(at, _reason)| *at)
    }
}
