//! Spread of lists in simulated meshes, and against single peers that misbehave.

use crate::wire::ListPart;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::settings::secs;
use macula_core::sim::{
    Address, Faults, MachineAdapter, NodeStart, NodeTime, OutputEffect, Sim, seeds,
};
use macula_infra_peers::link::ConnId;
use macula_infra_transport::harness::node_id;
use macula_infra_transport::tls::ListId;

use super::{ENCODED_LEN_MAX, EncodedList, Input, ListSpread, Output};
use crate::wire::{ListMessage, ListVersion};

const NODES: u8 = 8;

/// Nodes that sign lists.
const ISSUERS: [u8; 2] = [0, 1];

/// Length of a part. A list has three.
const PART_LEN: usize = 4;

fn id_of(issuer: u8) -> ListId {
    ListId::of_issuer(node_id(issuer))
}

/// Returns a list whose bytes follow from its issuer and its number, which stands in for a signature.
fn list(issuer: u8, number: u8) -> EncodedList {
    let bytes: Vec<u8> = [issuer, number].into_iter().chain((0..8).map(|at| at ^ number)).collect();
    EncodedList { number: number.into(), bytes: bytes.into() }
}

/// The state machine with the part of its actor that takes lists. The lists outlast a crash.
struct SimulatedNode {
    spread: ListSpread,
    held: BTreeMap<ListId, EncodedList>,
    now: Instant,
}

enum NodeInput {
    Message(Address, ListMessage),
    Sign { issuer: u8, number: u8 },
}

impl SimulatedNode {
    /// The nodes form a ring, so most lists have to pass through other nodes.
    fn start(start: NodeStart<Self>, has_bug: bool) -> Self {
        let own = u8::try_from(start.address.0).unwrap();
        let now = start.moment.now;
        let held = start.remains.map(|node| node.held).unwrap_or_default();
        let mut spread = ListSpread::new(node_id(own), PART_LEN);
        spread.keeps_lists_to_itself = has_bug;

        spread.handle(now, Input::Held(held.clone()));
        for peer in [(own + 1) % NODES, (own + NODES - 1) % NODES] {
            spread.handle(now, Input::Resumed { conn: ConnId(peer.into()), node: node_id(peer) });
        }
        Self { spread, held, now }
    }

    fn take(&mut self, issuer: u8, number: u8) {
        if self.held.get(&id_of(issuer)).is_none_or(|held| held.number < number.into()) {
            self.held.insert(id_of(issuer), list(issuer, number));
            self.spread.handle(self.now, Input::Held(self.held.clone()));
        }
    }
}

impl Machine for SimulatedNode {
    type Input = NodeInput;
    type Output = (ConnId, ListMessage);

    fn handle(&mut self, now: Instant, input: NodeInput) {
        self.now = now;
        match input {
            NodeInput::Message(from, message) => {
                self.spread.handle(now, Input::Message { conn: ConnId(from.0.into()), message });
            }
            NodeInput::Sign { issuer, number } => self.take(issuer, number),
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        self.spread.handle_timeout(now);
    }

    fn poll_output(&mut self) -> Option<Self::Output> {
        loop {
            match self.spread.poll_output()? {
                Output::Send { conn, message } => return Some((conn, message)),
                Output::Received { bytes, .. } => {
                    assert_eq!(
                        bytes,
                        list(bytes[0], bytes[1]).bytes,
                        "parts were lost, repeated or mixed"
                    );
                    self.take(bytes[0], bytes[1]);
                }
            }
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.spread.poll_timeout()
    }
}

impl MachineAdapter for SimulatedNode {
    type Machine = Self;
    type Message = ListMessage;
    type Seen = ();

    fn received(from: Address, message: ListMessage, _moment: NodeTime) -> NodeInput {
        NodeInput::Message(from, message)
    }

    fn effect((conn, message): (ConnId, ListMessage)) -> OutputEffect<ListMessage, ()> {
        OutputEffect::Send(Address(conn.0.try_into().unwrap()), message)
    }
}

/// Signs lists under faults, and once more after them. Returns true if all nodes then get the last ones, and fall silent.
fn converges(seed: u64, has_bug: bool) -> bool {
    let mut sim: Sim<SimulatedNode> = Sim::new(seed, NODES.into(), Faults::STORM, move |start| {
        SimulatedNode::start(start, has_bug)
    });
    let sign = |sim: &mut Sim<SimulatedNode>, number: u8| {
        for issuer in ISSUERS {
            sim.input(Address(issuer.into()), |_time| NodeInput::Sign { issuer, number });
        }
    };
    for number in 1..20 {
        sign(&mut sim, number);
        sim.run_until(secs(3) * number.into()).unwrap();
    }

    sim.heal();
    sign(&mut sim, 20);
    let last: BTreeMap<_, _> = ISSUERS.map(|issuer| (id_of(issuer), list(issuer, 20))).into();
    let has_last = |sim: &Sim<SimulatedNode>| sim.machines().all(|(_, node)| node.held == last);
    let has_converged = sim.run_until_holds(secs(10), has_last).unwrap().is_some();
    has_converged && sim.run_until_idle(secs(120)).unwrap()
}

#[test]
fn lists_reach_all_nodes_after_faults_and_then_nothing_is_sent() {
    for seed in seeds(100) {
        assert!(converges(seed, false), "seed {seed}");
    }
}

#[test]
fn simulation_detects_lists_that_are_not_passed_on() {
    assert!((0..5).any(|seed| !converges(seed, true)));
}

/// A node with scripted peers, each of which offers version 1 of one list.
struct Scripted {
    spread: ListSpread,
    now: Instant,
}

impl Scripted {
    fn new() -> Self {
        Self { spread: ListSpread::new(node_id(100), PART_LEN), now: TokioClock.now() }
    }

    fn connect(&mut self, conn: u64, node: NodeId) {
        self.spread.handle(self.now, Input::Connected { conn: ConnId(conn), node });
        self.offer(conn);
    }

    fn offer(&mut self, conn: u64) {
        let lists = BTreeMap::from([(id_of(0), 1)]);
        self.receive(conn, ListMessage::Offer { serial: 1, lists, wants_offer: false });
    }

    fn part(&mut self, conn: u64, offset: u64, bytes: Bytes, is_last: bool) {
        let list = ListVersion { id: id_of(0), number: 1 };
        self.receive(conn, ListMessage::Part(ListPart { list, offset, bytes, is_last }));
    }

    fn receive(&mut self, conn: u64, message: ListMessage) {
        self.spread.handle(self.now, Input::Message { conn: ConnId(conn), message });
    }

    /// Returns the connections that get a request for a part within a time.
    fn fetches_within(&mut self, time: Duration) -> Vec<u64> {
        self.now += time;
        self.spread.handle_timeout(self.now);
        let outputs = std::iter::from_fn(|| self.spread.poll_output());
        let fetches = outputs.filter_map(|output| match output {
            Output::Send { conn, message: ListMessage::Fetch { .. } } => Some(conn.0),
            _ => None,
        });
        fetches.collect()
    }
}

#[test]
fn peer_that_withholds_a_list_delays_it_by_a_second_with_all_its_connections() {
    let mut node = Scripted::new();
    (1..=8).for_each(|conn| node.connect(conn, node_id(66)));
    node.connect(9, node_id(1));
    assert_eq!(node.fetches_within(Duration::ZERO), [1]);
    assert_eq!(node.fetches_within(secs(1)), [9]);
}

#[test]
fn peer_that_forges_a_list_again_and_again_gets_no_turn_before_others() {
    let mut node = Scripted::new();
    node.connect(1, node_id(66));
    node.connect(2, node_id(1));
    assert_eq!(node.fetches_within(Duration::ZERO), [1]);

    node.part(1, 0, Bytes::from_static(b"forged"), true);
    node.offer(1);
    assert_eq!(node.fetches_within(secs(1)), [2]);
}

#[test]
fn endless_list_is_dropped_at_the_limit() {
    let mut node = Scripted::new();
    node.connect(1, node_id(66));
    assert_eq!(node.fetches_within(Duration::ZERO), [1]);

    node.part(1, 0, vec![0; ENCODED_LEN_MAX + 1].into(), false);
    assert_eq!(node.fetches_within(secs(60)), [0_u64; 0]);
    assert_eq!(node.spread.poll_timeout(), None);
}

#[test]
fn node_without_lists_sends_nothing() {
    let mut spread = ListSpread::new(node_id(100), PART_LEN);
    spread.handle(TokioClock.now(), Input::Connected { conn: ConnId(1), node: node_id(1) });
    assert_eq!((spread.poll_output(), spread.poll_timeout()), (None, None));
}
