//! Node of the simulated mesh: a routing table, its lookups, and a minimal protocol.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_core::sim::{self, Address, NodeTime, OutputEffect};
use macula_core::wire::{EncodeError, HEADER_LEN};

use super::oracle::Oracle;
use crate::dht::key::KademliaId;
use crate::dht::proto::density::Estimator;
use crate::dht::proto::lookup::{self, DhtLookupOutcome, Lookup};
use crate::dht::proto::node;
use crate::dht::proto::peer::KeyedContact;
use crate::dht::proto::table::{self, KBuckets};
use crate::dht::wire::{DhtReply, KademliaRpc, OpResult, Request};

/// Time after which a request is slow.
const SLOW_AFTER: Duration = Duration::from_millis(200);

/// Time after which a request has failed.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Number of peers in a response.
const K: usize = 20;

/// Response of a node to a query for closer ones.
#[derive(Debug, Clone)]
pub enum Behaviour {
    /// Returns the closest nodes that it knows.
    Honest,
    /// Returns only the closest of its accomplices.
    Colludes(Arc<Oracle>),
    /// Returns random nodes.
    Scatters(Arc<Oracle>),
}

/// Message between nodes.
#[derive(Debug, Clone, Hash)]
pub enum Message {
    /// Request for the closest nodes to a key. Without a key, it is only a ping.
    Find {
        /// Request id.
        id: u64,
        /// Sender.
        sender: KeyedContact,
        /// Intended recipient. No other node responds, as no other could be dialled.
        receiver: KeyedContact,
        /// The key.
        target: Option<KademliaId>,
    },
    /// Response.
    Nodes {
        /// Request id.
        id: u64,
        /// Peers in the response.
        peers: Vec<KeyedContact>,
    },
}

/// Input of a node.
#[derive(Debug)]
pub enum Input {
    /// Join through another node.
    Join(KeyedContact),
    /// Look up a key.
    Lookup(KademliaId),
    /// A message has arrived.
    Received(Address, Message),
}

/// Output of a node.
#[derive(Debug)]
pub enum Output {
    /// Send a message.
    Send(Address, Message),
    /// A lookup of [`Input::Lookup`] is over.
    Done(DhtSimLookupResult),
}

/// Result of a lookup, and its traffic.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DhtSimLookupResult {
    /// Outcome of the lookup.
    pub outcome: DhtLookupOutcome,
    /// Size of its requests and responses as frames, in bytes, without the overhead of QUIC.
    pub bytes: usize,
}

/// Settings of the nodes of a mesh.
#[derive(Debug, Clone)]
pub struct DhtSimSettings {
    /// Routing tables.
    pub table: table::Config,
    /// Lookups.
    pub lookup: lookup::Config,
    /// True if lookups are judged by the estimated population.
    pub judges: bool,
    /// True if a node that joins refreshes all buckets at once, as in the paper.
    pub refreshes: bool,
}

impl Default for DhtSimSettings {
    /// Returns the settings of a real node.
    fn default() -> Self {
        let node::Config { table, lookup, .. } = node::Config::default();
        Self { table, lookup, judges: true, refreshes: true }
    }
}

/// Reason for a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DhtSimLookupReason {
    Joining,
    Refresh,
    Requested,
}

/// A lookup that is under way.
#[derive(Debug)]
struct DhtSimLookup {
    reason: DhtSimLookupReason,
    lookup: Lookup,
    /// Traffic in bytes, if a caller requested the lookup.
    bytes: usize,
}

impl DhtSimLookup {
    /// Counts a frame. Only requested lookups are counted, since encoding takes time.
    fn count(&mut self, body: impl FnOnce() -> Result<Bytes, EncodeError>) {
        if self.reason == DhtSimLookupReason::Requested {
            self.bytes += HEADER_LEN + body().map_or(0, |body| body.len());
        }
    }
}

/// A request that is under way.
#[derive(Debug)]
struct DhtSimRequest {
    peer: KeyedContact,
    /// Lookup that the request belongs to; `None` for a ping of the routing table.
    lookup: Option<u64>,
    /// Time of the next timeout.
    due: Instant,
    is_slow: bool,
}

/// Simulated node.
#[derive(Debug)]
pub struct DhtSimPeer {
    own: KeyedContact,
    settings: Arc<DhtSimSettings>,
    behaviour: Behaviour,
    entropy: SeededRng,
    table: KBuckets,
    estimator: Estimator,
    lookups: BTreeMap<u64, DhtSimLookup>,
    pending: BTreeMap<u64, DhtSimRequest>,
    numbers: u64,
    has_joined: bool,
    out: VecDeque<Output>,
}

impl DhtSimPeer {
    /// Creates a node that has not joined.
    #[must_use]
    pub fn new(
        now: Instant,
        own: KeyedContact,
        settings: Arc<DhtSimSettings>,
        behaviour: Behaviour,
        mut entropy: SeededRng,
    ) -> Self {
        let table = KBuckets::new(now, own.key(), settings.table.clone(), entropy.split());
        Self {
            own,
            settings,
            behaviour,
            entropy,
            table,
            estimator: Estimator::default(),
            lookups: BTreeMap::new(),
            pending: BTreeMap::new(),
            numbers: 0,
            has_joined: false,
            out: VecDeque::new(),
        }
    }

    /// Returns the node's own contact and key.
    #[must_use]
    pub const fn peer(&self) -> &KeyedContact {
        &self.own
    }

    /// Returns the routing table.
    #[must_use]
    pub const fn table(&self) -> &KBuckets {
        &self.table
    }

    /// Returns the estimated number of nodes.
    #[must_use]
    pub fn population(&self) -> Option<f64> {
        self.estimator.population()
    }

    /// Returns true once the first lookup has ended.
    #[must_use]
    pub const fn has_joined(&self) -> bool {
        self.has_joined
    }

    /// Returns the memory of the node in bytes, including its own contact.
    #[must_use]
    pub fn memory(&self) -> usize {
        let lookups = self.lookups.len() * size_of::<(u64, DhtSimLookup)>();
        let pending = self.pending.len() * size_of::<(u64, DhtSimRequest)>();
        // The contact: key, id and the list of addresses, which all tables share.
        let addresses = size_of_val(self.own.contact().addresses.as_slice());
        let own = size_of::<KademliaId>()
            + size_of::<macula_infra_transport::contact::Contact>()
            + addresses;
        size_of::<Self>() - size_of::<KBuckets>() + self.table.memory() + lookups + pending + own
    }

    fn next(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn start(
        &mut self,
        now: Instant,
        reason: DhtSimLookupReason,
        target: KademliaId,
        seeds: &[KeyedContact],
    ) {
        self.table.on_lookup_started(now, target);
        let mut config = self.settings.lookup.clone();
        config.population = if self.settings.judges { self.estimator.population() } else { None };
        let lookup = Lookup::new(now, self.own.key(), target, seeds, config);
        let id = self.next();
        self.lookups.insert(id, DhtSimLookup { reason, lookup, bytes: 0 });
        self.drive(now, id);
    }

    /// Executes the outputs of a lookup.
    fn drive(&mut self, now: Instant, id: u64) {
        loop {
            let Some(search) = self.lookups.get_mut(&id) else { return };
            let target = search.lookup.target();
            match search.lookup.poll_output() {
                None => return,
                Some(lookup::Output::Query { peer, .. }) => {
                    search
                        .count(|| Request { ops: vec![KademliaRpc::FindNode { target }] }.encode());
                    self.send_request(now, peer, Some(id), Some(target));
                }
                Some(lookup::Output::Done(outcome)) => {
                    let reason = search.reason;
                    let bytes = search.bytes;
                    self.lookups.remove(&id);
                    return self.done(now, reason, target, DhtSimLookupResult { outcome, bytes });
                }
            }
        }
    }

    fn done(
        &mut self,
        now: Instant,
        reason: DhtSimLookupReason,
        target: KademliaId,
        found: DhtSimLookupResult,
    ) {
        self.estimator.add(&target, &found.outcome.closest, self.settings.lookup.k);
        match reason {
            DhtSimLookupReason::Requested => self.out.push_back(Output::Done(found)),
            DhtSimLookupReason::Refresh => {}
            DhtSimLookupReason::Joining => {
                self.has_joined = true;
                if self.settings.refreshes {
                    self.table.refresh_all(now);
                }
            }
        }
    }

    fn send_request(
        &mut self,
        now: Instant,
        peer: KeyedContact,
        lookup: Option<u64>,
        target: Option<KademliaId>,
    ) {
        let Some(to) = address_of(&peer) else { return };
        let id = self.next();
        let find = Message::Find { id, sender: self.own.clone(), receiver: peer.clone(), target };
        self.out.push_back(Output::Send(to, find));
        let due = now + SLOW_AFTER;
        self.pending.insert(id, DhtSimRequest { peer, lookup, due, is_slow: false });
    }

    /// Executes the outputs of the routing table.
    fn drive_table(&mut self, now: Instant) {
        while let Some(output) = self.table.poll_output() {
            match output {
                table::Output::Ping { peer } => self.send_request(now, peer, None, None),
                table::Output::Refresh { key } => {
                    let seeds = self.table.seeds(key, self.settings.lookup.k);
                    self.start(now, DhtSimLookupReason::Refresh, key, &seeds);
                }
            }
        }
    }

    fn feed(&mut self, now: Instant, lookup: Option<u64>, input: lookup::Input) {
        let Some(id) = lookup else { return };
        if let Some(search) = self.lookups.get_mut(&id) {
            if let lookup::Input::Answered { peers, .. } = &input {
                search.count(|| reply(peers).encode());
            }
            search.lookup.handle(now, input);
            self.drive(now, id);
        }
    }

    fn received(&mut self, now: Instant, from: Address, message: Message) {
        match message {
            Message::Find { receiver, .. } if receiver.node() != self.own.node() => {}
            Message::Find { id, sender, target, .. } => {
                // The transport has proved who the sender is; this checks where.
                if address_of(&sender) == Some(from) {
                    self.table.on_alive(now, &sender);
                }
                let peers = target.map_or_else(Vec::new, |target| self.closest(target));
                self.out.push_back(Output::Send(from, Message::Nodes { id, peers }));
            }
            Message::Nodes { id, peers } => {
                let Some(pending) = self.pending.remove(&id) else { return };
                self.table.on_alive(now, &pending.peer);
                let node = pending.peer.node();
                let answered = lookup::Input::Answered { node, peers, found: false };
                self.feed(now, pending.lookup, answered);
            }
        }
    }

    /// Returns the peers for a response.
    fn closest(&mut self, target: KademliaId) -> Vec<KeyedContact> {
        match &self.behaviour {
            Behaviour::Honest => self.table.closest(target, K),
            Behaviour::Colludes(with) => with.closest(target, K),
            Behaviour::Scatters(among) => {
                let count = u64::try_from(among.peers().len()).unwrap_or(u64::MAX);
                let mut any = || usize::try_from(self.entropy.gen_range(count)).unwrap_or(0);
                (0..K).filter_map(|_| among.peers().get(any()).cloned()).collect()
            }
        }
    }

    /// Handles a request that is slow, or has failed.
    fn overdue(&mut self, now: Instant, id: u64) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        let lookup = pending.lookup;
        let node = pending.peer.node();
        if !pending.is_slow {
            pending.is_slow = true;
            pending.due += TIMEOUT.saturating_sub(SLOW_AFTER);
            return self.feed(now, lookup, lookup::Input::Slow { node });
        }

        if let Some(pending) = self.pending.remove(&id) {
            self.table.on_failure(now, &pending.peer);
            self.feed(now, lookup, lookup::Input::Failed { node });
        }
    }
}

impl Machine for DhtSimPeer {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Join(peer) => {
                self.start(now, DhtSimLookupReason::Joining, self.own.key(), &[peer]);
            }
            Input::Lookup(key) => {
                let seeds = self.table.seeds(key, self.settings.lookup.k);
                self.start(now, DhtSimLookupReason::Requested, key, &seeds);
            }
            Input::Received(from, message) => self.received(now, from, message),
        }
        self.drive_table(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        let due = |(id, pending): (&u64, &DhtSimRequest)| (pending.due <= now).then_some(*id);
        let overdue: Vec<u64> = self.pending.iter().filter_map(due).collect();
        for id in overdue {
            self.overdue(now, id);
        }

        let ids: Vec<u64> = self.lookups.keys().copied().collect();
        for id in ids {
            if let Some(search) = self.lookups.get_mut(&id) {
                search.lookup.handle_timeout(now);
                self.drive(now, id);
            }
        }

        self.table.handle_timeout(now);
        self.drive_table(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let request = self.pending.values().map(|pending| (pending.due, "request")).min();
        let lookups = self.lookups.values().filter_map(|search| search.lookup.poll_timeout()).min();
        [request, lookups, self.table.poll_timeout()].into_iter().flatten().min()
    }
}

/// Adapter between nodes and the simulated network.
#[derive(Debug)]
pub struct DhtSimAdapter;

impl sim::MachineAdapter for DhtSimAdapter {
    type Machine = DhtSimPeer;
    type Message = Message;
    type Seen = DhtSimLookupResult;

    fn received(from: Address, message: Message, _moment: NodeTime) -> Input {
        Input::Received(from, message)
    }

    fn effect(output: Output) -> OutputEffect<Message, DhtSimLookupResult> {
        match output {
            Output::Send(to, message) => OutputEffect::Send(to, message),
            Output::Done(found) => OutputEffect::Seen(found),
        }
    }
}

/// Returns the response with these peers, as a real node sends it.
fn reply(peers: &[KeyedContact]) -> DhtReply {
    let contacts = peers.iter().map(|peer| peer.contact().clone()).collect();
    DhtReply { results: vec![OpResult::Nodes { contacts }] }
}

/// Returns the simulated address of a peer: the number of its IP network.
fn address_of(peer: &KeyedContact) -> Option<Address> {
    match peer.address()?.ip() {
        std::net::IpAddr::V4(ip) => Some(Address(u32::from(ip) >> 8)),
        std::net::IpAddr::V6(_) => None,
    }
}
