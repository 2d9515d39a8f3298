//! A few whole nodes on the simulated network, with real keys and real bytes between them.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    missing_debug_implementations,
    reason = "only tests use it"
)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::sim::{Address, Faults, NodeStart, NodeTime as At, OutputEffect, Sim};
use macula_infra_transport::contact::Contact;
use parking_lot::Mutex;

use super::{
    Command, CommandId, Config, DhtMode, DhtQueryError, DhtQueryResult, Input, Kademlia, Output,
    Quorum, RecordRole,
};
use crate::dht::key::{KademliaId, RealmId};
use crate::dht::proto::limits::DhtPenaltyReason;
use crate::dht::proto::records::RecordCondition;
use crate::dht::proto::requests::RequestId;
use crate::dht::proto::time::ClockReading;
use crate::dht::provider::{self, DhtProviderRecord};
use crate::dht::record::{Record, SignedRecordEnvelope};
use crate::dht::validation::{RecordPolicy, space};
use crate::dht::wire::{DhtRejectReason, DhtReply, KademliaRpc, OpResult, Request};

/// Maximum number of nodes in a mesh.
pub const NODES_MAX: u32 = 2_600;

/// Maximum number of nodes that can be dialled and store records. The rest only send requests.
pub const SERVERS_MAX: u32 = 64;

/// Timeout of a command.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// False results of a test node, by key. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(super) struct Lies(Arc<Mutex<BTreeMap<KademliaId, OpResult>>>);

impl Lies {
    fn set(&self, key: KademliaId, answer: OpResult) {
        self.0.lock().insert(key, answer);
    }

    /// Returns the false result for an operation, if there is one.
    pub(super) fn instead_of(&self, op: &KademliaRpc) -> Option<OpResult> {
        match op {
            KademliaRpc::FindValue { key } | KademliaRpc::FindProviders { key, .. } => {
                self.0.lock().get(key).cloned()
            }
            _ => None,
        }
    }
}

/// Keys are derived on first use, because most tests need only a few.
static KEYS: LazyLock<Vec<OnceLock<Keypair>>> =
    LazyLock::new(|| (0..NODES_MAX).map(|_| OnceLock::new()).collect());

static SERVERS: LazyLock<BTreeMap<NodeId, Address>> = LazyLock::new(|| by_node(0..SERVERS_MAX));
static CLIENTS: LazyLock<BTreeMap<NodeId, Address>> =
    LazyLock::new(|| by_node(SERVERS_MAX..NODES_MAX));

fn by_node(numbers: std::ops::Range<u32>) -> BTreeMap<NodeId, Address> {
    numbers.map(Address).map(|address| (keypair(address).node_id(), address)).collect()
}

pub fn keypair(Address(number): Address) -> &'static Keypair {
    KEYS[usize::try_from(number).unwrap()].get_or_init(|| {
        Keypair::from_seed(match u8::try_from(number) {
            Ok(number) => [number; 32],
            Err(_) => std::array::from_fn(|at| number.to_be_bytes()[at % 4]),
        })
    })
}

pub fn address_of(node: NodeId) -> Address {
    SERVERS.get(&node).copied().unwrap_or_else(|| CLIENTS[&node])
}

pub fn contact(address: Address) -> Contact {
    let Address(number) = address;
    let ip = (10 << 24 | number << 8 | 1).to_be_bytes();
    Contact::new(keypair(address).node_id(), [SocketAddr::from((ip, 4_433))])
}

fn is_server(Address(number): Address) -> bool {
    number < SERVERS_MAX
}

pub fn realm() -> RealmId {
    RealmId::named("home")
}

/// Message on the simulated network: request id, direction and body.
#[derive(Debug, Clone, Hash)]
pub struct Message {
    id: u64,
    is_reply: bool,
    body: Bytes,
}

/// Event that a test observes.
#[derive(Debug, Clone, PartialEq)]
pub enum Heard {
    Done(CommandId, Result<DhtQueryResult, DhtQueryError>),
    Sign(KademliaId, DhtProviderRecord),
    Refused(NodeId, RecordRole, DhtRejectReason),
    Misbehaved(NodeId, DhtPenaltyReason),
}

impl std::hash::Hash for Heard {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        format!("{self:?}").hash(state);
    }
}

pub struct Wiring;

impl macula_core::sim::MachineAdapter for Wiring {
    type Machine = Kademlia;
    type Message = Message;
    type Seen = Heard;

    fn received(from: Address, message: Message, _at: At) -> Input {
        let Message { id, is_reply, body } = message;
        if is_reply {
            let results = DhtReply::decode(&body).ok().map(|reply| reply.results);
            Input::Reply { from: contact(from).node, id: RequestId(id), results }
        } else {
            let ops = Request::decode(&body).ok().map(|request| request.ops);
            let known = contact(from);
            let from = if is_server(from) { known } else { Contact::new(known.node, []) };
            Input::Request { from, is_foreign: false, id, ops }
        }
    }

    fn effect(output: Output) -> OutputEffect<Message, Heard> {
        match output {
            Output::Send { id: RequestId(id), to, ops } => {
                let body = Request { ops }.encode().unwrap();
                OutputEffect::Send(address_of(to.node), Message { id, is_reply: false, body })
            }
            Output::Reply { to, id, reply } => {
                let body = reply.encode().unwrap();
                OutputEffect::Send(address_of(to), Message { id, is_reply: true, body })
            }
            Output::Sign { key, provider } => OutputEffect::Seen(Heard::Sign(key, provider)),
            Output::Done { id, result: answer } => OutputEffect::Seen(Heard::Done(id, answer)),
            Output::Refused { peer, side, refusal } => {
                OutputEffect::Seen(Heard::Refused(peer, side, refusal))
            }
            Output::Misbehaved { peer, offence } => {
                OutputEffect::Seen(Heard::Misbehaved(peer, offence))
            }
        }
    }
}

/// A mesh of nodes, all of which know the first.
pub struct Mesh {
    pub sim: Sim<Wiring>,
    next: u64,
    pub done: BTreeMap<CommandId, Vec<Result<DhtQueryResult, DhtQueryError>>>,
    /// Reported offences: reporter, offender and kind.
    pub blamed: Vec<(Address, NodeId, DhtPenaltyReason)>,
    /// Refusals: node, peer, role of the node, reason.
    pub refused: Vec<(Address, NodeId, RecordRole, DhtRejectReason)>,
    lies: BTreeMap<Address, Lies>,
}

impl Mesh {
    pub fn new(seed: u64, nodes: u32, faults: Faults) -> Self {
        Self::with(seed, nodes, faults, |_| Config::default())
    }

    pub fn with(
        seed: u64,
        nodes: u32,
        faults: Faults,
        config: impl Fn(Address) -> Config + 'static,
    ) -> Self {
        let lies: BTreeMap<Address, Lies> =
            (0..nodes).map(|number| (Address(number), Lies::default())).collect();
        let lies_by_node = lies.clone();
        let make = move |start: NodeStart<Kademlia>| {
            let NodeStart { address, moment, entropy, .. } = start;
            let at = ClockReading { now: moment.now, since_epoch: moment.since_epoch };
            let rules = Arc::new(RecordPolicy::new(realm()));
            let mode = if is_server(address) { DhtMode::Server } else { DhtMode::Client };
            let mut node =
                Kademlia::new(at, contact(address), mode, rules, config(address), entropy);
            node.lies = lies_by_node[&address].clone();
            node
        };
        let mut mesh = Self {
            sim: Sim::new(seed, nodes, faults, make),
            next: 0,
            done: BTreeMap::new(),
            blamed: Vec::new(),
            refused: Vec::new(),
            lies,
        };
        for address in mesh.sim.addresses().into_iter().skip(1) {
            if is_server(address) {
                mesh.meet(address, Address(0));
                mesh.run(Duration::from_millis(200));
            } else {
                // A server does not discover nodes that only send requests.
                let server = contact(Address(address.0 % SERVERS_MAX));
                mesh.sim.input(address, |_| Input::Connected(server));
                mesh.run(Duration::from_millis(10));
            }
        }
        mesh.run(Duration::from_secs(5));
        mesh
    }

    /// Connects two nodes.
    pub fn meet(&mut self, one: Address, other: Address) {
        self.sim.input(one, |_| Input::Connected(contact(other)));
        self.sim.input(other, |_| Input::Connected(contact(one)));
    }

    /// Makes a node return a false result for a key.
    pub fn set_lie(&self, liar: Address, key: KademliaId, answer: OpResult) {
        self.lies[&liar].set(key, answer);
    }

    /// Notifies all other nodes that a node has restarted.
    pub fn begun(&mut self, one: Address) {
        for other in self.sim.addresses().into_iter().filter(|other| *other != one) {
            self.sim.input(other, |_| Input::Restarted(contact(one)));
        }
    }

    /// Advances the simulated time, and signs providers on request. In a long span, signatures
    /// take up to 100 ms.
    pub fn run(&mut self, span: Duration) {
        let end = self.sim.now() + span;
        let pause = (span / 1_000).clamp(Duration::from_millis(10), Duration::from_millis(100));
        while self.sim.now() < end {
            let step = (self.sim.now() + pause).min(end);
            self.sim.run_until(step).unwrap();
            for seen in self.sim.take_seen() {
                match seen.what {
                    Heard::Done(id, answer) => self.done.entry(id).or_default().push(answer),
                    Heard::Refused(peer, side, refusal) => {
                        self.refused.push((seen.address, peer, side, refusal));
                    }
                    Heard::Misbehaved(peer, offence) => {
                        self.blamed.push((seen.address, peer, offence));
                    }
                    Heard::Sign(key, provider) => {
                        let provider = provider.sign(keypair(seen.address)).unwrap();
                        self.sim.input(seen.address, |_| Input::Signed { key, provider });
                    }
                }
            }
        }
    }

    /// Gives a command, and does not wait.
    pub fn command(&mut self, at: Address, command: Command) -> CommandId {
        self.next += 1;
        let id = CommandId(self.next);
        let input =
            |moment: At| Input::Command { id, command, deadline: moment.now + COMMAND_TIMEOUT };
        assert!(self.sim.input(at, input), "{at:?} is down");
        id
    }

    /// Gives a command, and waits for its answer, which comes once.
    pub fn ask(&mut self, at: Address, command: Command) -> Result<DhtQueryResult, DhtQueryError> {
        let id = self.command(at, command);
        let end = self.sim.now() + COMMAND_TIMEOUT + Duration::from_secs(1);
        while !self.done.contains_key(&id) && self.sim.now() < end {
            self.run(Duration::from_millis(10));
        }
        let mut answers = self.done.remove(&id).expect("a command ends by its deadline");
        assert_eq!(answers.len(), 1);
        answers.pop().unwrap()
    }

    pub fn put(
        &mut self,
        at: Address,
        record: SignedRecordEnvelope,
        condition: RecordCondition,
    ) -> super::PutRecordOk {
        let command = Command::Put { record, condition, quorum: Quorum::Majority };
        match self.ask(at, command) {
            Ok(DhtQueryResult::Stored(stored)) => stored,
            other => panic!("{other:?}"),
        }
    }

    pub fn get(&mut self, at: Address, key: KademliaId) -> super::GetRecordOk {
        match self.ask(at, Command::Get { key, fresh: true }) {
            Ok(DhtQueryResult::Value(got)) => got,
            other => panic!("{other:?}"),
        }
    }

    pub fn find(&mut self, at: Address, key: KademliaId) -> Vec<provider::VerifiedProviderEntry> {
        match self.ask(at, Command::Find { key, max: 10 }) {
            Ok(DhtQueryResult::Providers(providing)) => providing.providers,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the simulated wall-clock time.
    pub fn since_epoch(&self) -> Duration {
        Duration::from_secs(1_700_000_000) + self.sim.now()
    }

    /// A record of a node.
    pub fn record(
        &self,
        by: Address,
        name: &str,
        sequence: u64,
        value: &str,
    ) -> SignedRecordEnvelope {
        self.unsigned(by, name, sequence, value).sign(keypair(by)).unwrap()
    }

    pub fn unsigned(&self, by: Address, name: &str, sequence: u64, value: &str) -> Record {
        Record {
            realm: realm(),
            space: space::ANY.to_owned(),
            name: name.as_bytes().to_vec(),
            author: keypair(by).node_id(),
            sequence,
            expires_at: self.since_epoch() + Duration::from_secs(24 * 3_600),
            value: Bytes::copy_from_slice(value.as_bytes()),
        }
    }

    /// Returns the nodes that store a record.
    pub fn replicas(&self, key: KademliaId) -> Vec<Address> {
        let now = self.now();
        let keeps = |node: &Kademlia| node.records.get(now, &key).is_some();
        self.sim.machines().filter(|(_, node)| keeps(node)).map(|(address, _)| address).collect()
    }

    /// Returns the number of providers of a key that a node stores.
    pub fn provided(&self, at: Address, key: KademliaId) -> usize {
        let node = self.sim.machines().find(|(address, _)| *address == at);
        node.map_or(0, |(_, node)| node.providers.count(self.now(), &key))
    }

    pub fn now(&self) -> Instant {
        let (_, node) = self.sim.machines().next().unwrap();
        // All incarnations start with the same clock.
        let since = self.since_epoch().saturating_sub(node.clocks.since_epoch);
        node.clocks.now + since
    }
}

pub fn key(name: &str) -> KademliaId {
    KademliaId::of_name(realm(), space::ANY, name.as_bytes())
}
