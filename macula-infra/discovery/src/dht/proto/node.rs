//! DHT of one node: all components in one state machine.
//!
//! The caller submits a [`Command`], and gets one [`DhtQueryResult`] or one [`DhtQueryError`] by
//! its deadline. A command becomes a query: a [lookup](super::lookup) whose steps are
//! [requests](super::requests) to other nodes. A put then stores with the nodes that were found,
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

mod api;
mod config;
mod handoff;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
mod machine;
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
use macula_core::random::SeededRng;
use macula_core::settings::DAY;
use macula_infra_transport::contact::Contact;

use super::cache::Cache;
use super::density::Estimator;
use super::limits::{self, Limits};
use super::peer::KeyedContact;
use super::providers::Providers;
use super::published::Republisher;
use super::records::Records;
use super::requests::{DhtOperationId, RequestId, RequestTracker};
use super::table::{self, KBuckets};
use super::time::ClockReading;
use crate::dht::key::KademliaId;
use crate::dht::validation::{self, RecordPolicy};
use crate::dht::wire::{DhtRejectReason, KademliaRpc};
use handoff::Departure;
use query::{DhtQuery, DhtQueryId};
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

    fn penalize(&mut self, now: Instant, peer: NodeId, offence: limits::DhtPenaltyReason) {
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
