//! The machine alone, and many of them on a faulty network.

mod anti_entropy;
mod directed;
mod first_view;
mod fixture;
mod gossip;
mod healing;
mod heartbeats;
mod large_mesh;
mod lifecycle;
mod mesh;
mod model;
mod probe_list;
mod probing;
mod responses;
mod storm;
mod traffic;
mod unverified;
mod verification;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use macula_core::identity::{Keypair, NodeId};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_core::sim::{self, Address, Faults, NodeStart, NodeTime, OutputEffect, Sim};
use macula_infra_transport::contact::Contact;

use super::super::config::Config;
use super::super::event::Event;
use super::super::update::{MemberRole, MemberState, NodeRecord, RecordVersion, SignedNodeRecord};
use super::super::wire::Seal;
use super::super::wire::tests::{estimate, unsigned, without_certificates};
use super::table::MemberEntry;
use super::{Input, LocalNodeInfo, MembershipDefect, MembershipViolation, Message, Output, Swim};

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// The node ids of a simulation, made as they are needed.
#[derive(Default)]
struct Names {
    nodes: Vec<NodeId>,
    numbers: BTreeMap<NodeId, u32>,
}

fn names() -> &'static Mutex<Names> {
    static NAMES: OnceLock<Mutex<Names>> = OnceLock::new();
    NAMES.get_or_init(Mutex::default)
}

/// The node at an address.
fn node(Address(number): Address) -> NodeId {
    let mut names = names().lock().unwrap();
    for next in u32::try_from(names.nodes.len()).unwrap()..=number {
        let mut seed = [7; 32];
        seed[..4].copy_from_slice(&next.to_be_bytes());
        let node = Keypair::from_seed(seed).node_id();
        names.nodes.push(node);
        names.numbers.insert(node, next);
    }
    names.nodes[usize::try_from(number).unwrap()]
}

/// The address of a node.
fn place(node: NodeId) -> Address {
    Address(names().lock().unwrap().numbers[&node])
}

fn contact(address: Address) -> Contact {
    let ip = (10 << 24) | address.0;
    Contact::new(node(address), [SocketAddr::from((ip.to_be_bytes(), 4_433))])
}

fn presence(address: Address, incarnation: u64, version: u64) -> NodeRecord {
    let stamp = RecordVersion { life: incarnation, version };
    NodeRecord { contact: contact(address), stamp, role: MemberRole::Server, leaving: false }
}

fn seen(address: Address, incarnation: u64, version: u64) -> Arc<SignedNodeRecord> {
    Arc::new(unsigned(presence(address, incarnation, version)))
}

/// Signs nothing.
#[derive(Debug)]
struct Unsigned;

impl Seal for Unsigned {
    fn seal(&self, presence: NodeRecord) -> SignedNodeRecord {
        unsigned(presence)
    }
}

fn machine(address: Address, incarnation: u64, config: Config, entropy: SeededRng) -> Swim {
    let stamp = RecordVersion { life: incarnation, version: 0 };
    let identity = LocalNodeInfo { contact: contact(address), stamp, role: MemberRole::Server };
    Swim::new(identity, Box::new(Unsigned), config, entropy)
}

/// Makes running nodes members, without any message.
fn acquaint(swim: &mut Swim, all: &[Arc<SignedNodeRecord>]) {
    for seen in all.iter().filter(|seen| seen.node() != swim.local.node()) {
        let state = MemberState::of(Arc::clone(seen));
        swim.members.insert(seen.node(), MemberEntry::new(state));
        swim.probe_list.insert(seen.node(), &mut swim.entropy);
        swim.checksums.toggle(seen.node(), seen.stamp());
    }
    swim.resume_view();
}

/// Output of a state machine that a test observes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Saw {
    Event(Event),
    Misbehaved(NodeId, MembershipViolation),
    Exceeded(u64),
    Superseded(u64),
    Departed,
}

/// Adapter between the state machine and the simulated network.
struct Mesh;

impl sim::MachineAdapter for Mesh {
    type Machine = Swim;
    type Message = Message;
    type Seen = Saw;

    fn received(from: Address, message: Message, _moment: NodeTime) -> Input {
        Input::Message { from: node(from), message }
    }

    fn bytes(message: &Message) -> usize {
        estimate(message)
    }

    fn effect(output: Output) -> OutputEffect<Message, Saw> {
        match output {
            Output::Send { to, message } => OutputEffect::Send(place(to.node), message),
            Output::CheckTraffic { .. } | Output::PingTransport { .. } => OutputEffect::Nothing,
            Output::Event(event) => OutputEffect::Seen(Saw::Event(event)),
            Output::Misbehaved { peer, reason } => {
                OutputEffect::Seen(Saw::Misbehaved(peer, reason))
            }
            Output::Exceeded { incarnation } => OutputEffect::Seen(Saw::Exceeded(incarnation)),
            Output::Superseded { incarnation } => OutputEffect::Seen(Saw::Superseded(incarnation)),
            Output::Departed => OutputEffect::Seen(Saw::Departed),
        }
    }
}

/// Parameters of a simulated mesh.
#[derive(Clone)]
struct Plan {
    seed: u64,
    nodes: u32,
    faults: Faults,
    config: Config,
    bug: Option<MembershipDefect>,
    /// True if all nodes know each other from the beginning, and need not join.
    acquainted: bool,
    /// Maps the number of a node's start to its incarnation.
    numbered: fn(u64) -> u64,
    /// Receives the start times of all incarnations.
    births: Rc<RefCell<Vec<(Address, Instant)>>>,
}

impl Plan {
    fn new(seed: u64, nodes: u32) -> Self {
        let faults = Faults { delay_max: ms(50), ..Faults::NONE };
        let config = Config::default();
        Self {
            seed,
            nodes,
            faults,
            config,
            bug: None,
            acquainted: true,
            numbered: |incarnation| incarnation,
            births: Rc::default(),
        }
    }

    /// All nodes begin at once; the first is the seed of the others.
    fn begin(self) -> Sim<Mesh> {
        let known: Vec<Arc<SignedNodeRecord>> = if self.acquainted {
            (0..self.nodes).map(|number| seen(Address(number), 1, 0)).collect()
        } else {
            Vec::new()
        };
        let make = move |birth: NodeStart<Swim>| {
            let NodeStart { address, life: incarnation, moment, entropy, .. } = birth;
            self.births.borrow_mut().push((address, moment.now));
            let config = Config { bug: self.bug, ..self.config.clone() };
            let mut swim = machine(address, (self.numbered)(incarnation), config, entropy);
            if incarnation == 1 {
                acquaint(&mut swim, &known);
            }
            let seeds = vec![contact(Address(0)), contact(Address(1))];
            swim.handle(moment.now, Input::Join { seeds });
            swim
        };
        Sim::new(self.seed, self.nodes, self.faults, make)
    }
}

/// Returns true if each running node considers exactly the running nodes alive, in their current
/// incarnations.
fn is_whole(sim: &Sim<Mesh>) -> bool {
    let running: BTreeMap<NodeId, RecordVersion> =
        sim.machines().map(|(_, swim)| (swim.local.node(), swim.local.stamp())).collect();
    sim.machines().all(|(_, swim)| {
        swim.members.len() + 1 == running.len()
            && swim.members.iter().all(|(node, member)| {
                member.suspicion.is_none() && running.get(node) == Some(&member.state.seen.stamp())
            })
    })
}

/// The value below which a part of the sorted values is.
fn quantile(sorted: &[Duration], part: f64) -> Duration {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is an index")]
    let index = (f64::from(u32::try_from(sorted.len() - 1).unwrap()) * part).round() as usize;
    sorted[index]
}

impl Swim {
    /// Returns the end of a suspect's timeout.
    fn timers_at(&self, suspect: NodeId) -> Instant {
        let timer = super::swim::Timer::Suspicion(suspect);
        self.timers.get(timer).unwrap()
    }
}
