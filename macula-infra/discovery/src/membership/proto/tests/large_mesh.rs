//! Costs of the membership for one of `MESH_NODES` nodes, each of which has the whole view.
//!
//! The nodes share their records, so 10,000 of them take 11 GB. Computation takes no simulated time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::features::FeatureSet;
use macula_core::identity::{Keypair, NodeId};
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_core::sim::{Address, Faults, MachineAdapter, NodeStart, NodeTime, OutputEffect, Sim};
use macula_infra_transport::tls::TrustStatus;

use super::super::probe_list::ProbeList;
use super::{
    Config, Event, Input, MemberEntry, MemberState, Mesh, Message, Output, Saw, SignedNodeRecord,
    Swim, contact, estimate, machine, ms, node, presence, quantile, secs, seen,
};
use crate::membership::limits::Limits;
use crate::membership::update::Proof;
use crate::membership::wire::{NodeRecordSigner, RELEASE};
use crate::tests::{freed_by, mesh_nodes};

/// Time for one byte on a link with 100 Mbit/s.
const BYTE_TIME: Duration = Duration::from_nanos(80);

/// Default length of the queue of a lane, in bytes.
const QUEUE_LEN_MAX: u32 = 1 << 20;

/// Time in which the gossip about a change ends.
const CHANGE_TIME: Duration = Duration::from_secs(15);

/// State machine behind its rate limits, and with a bounded queue to each peer.
struct LinkedNode {
    swim: Swim,
    limits: Limits,
    /// Time at which the link to a peer has sent all its messages.
    idle_at: BTreeMap<NodeId, Instant>,
    /// Outputs in the order of their times.
    queue: Vec<(Instant, Output)>,
    now: Instant,
    received_len: usize,
}

impl LinkedNode {
    fn queue_outputs(&mut self, now: Instant) {
        self.now = now;
        while let Some(output) = self.swim.poll_output() {
            let mut at = now;
            if let Output::Send { to, message } = &output {
                let idle_at = self.idle_at.entry(to.node).or_insert(now);
                at = now.max(*idle_at);
                let end = at + BYTE_TIME * u32::try_from(estimate(message)).unwrap();
                if end > now + BYTE_TIME * QUEUE_LEN_MAX {
                    self.swim.handle(now, Input::Undelivered { to: to.node });
                    continue;
                }
                *idle_at = end;
            }
            self.queue.insert(self.queue.partition_point(|(other, _)| *other <= at), (at, output));
        }
    }
}

impl Machine for LinkedNode {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        if let Input::Message { from, message } = &input {
            self.received_len += estimate(message);
            if self.limits.admit(now, *from, estimate(message)).is_err() {
                return;
            }
        }
        self.swim.handle(now, input);
        self.queue_outputs(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.swim.handle_timeout(now);
        self.queue_outputs(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        (self.queue.first()?.0 <= self.now).then(|| self.queue.remove(0).1)
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.queue
            .first()
            .map(|(at, _)| (*at, "link"))
            .into_iter()
            .chain(self.swim.poll_timeout())
            .min()
    }
}

impl MachineAdapter for LinkedNode {
    type Machine = Self;
    type Message = Message;
    type Seen = Saw;

    fn received(from: Address, message: Message, moment: NodeTime) -> Input {
        Mesh::received(from, message, moment)
    }

    fn effect(output: Output) -> OutputEffect<Message, Saw> {
        Mesh::effect(output)
    }
}

/// Gives a node its whole view at once. From sorted records, the tables are built quickly and without spare capacity.
fn fill_view(swim: &mut Swim, sorted: &[Arc<SignedNodeRecord>]) {
    let own = swim.local.node();
    let others = sorted.iter().filter(|record| record.node() != own);
    others.clone().for_each(|record| swim.checksums.toggle(record.node(), record.stamp()));
    let entry = |record| MemberEntry::new(MemberState::of(Arc::clone(record)));
    swim.members = others.map(|record| (record.node(), entry(record))).collect();
    let mut nodes = Vec::with_capacity(sorted.len());
    nodes.extend(swim.members.keys());
    swim.probe_list = ProbeList::with_members(own, nodes, &mut swim.entropy);
    swim.resume_view();
}

/// Returns a mesh in which all nodes know each other, but for the last one.
fn formed_mesh(nodes: u32) -> Sim<LinkedNode> {
    let mut records: Vec<_> = (0..nodes - 1).map(|number| seen(Address(number), 1, 0)).collect();
    records.sort_by_key(|record| record.node());
    let make = move |NodeStart { address, moment: NodeTime { now, .. }, entropy, .. }| {
        let mut swim = machine(address, 1, Config::default(), entropy);
        if address.0 < nodes - 1 {
            fill_view(&mut swim, &records);
            swim.handle(now, Input::Join { seeds: Vec::new() });
            swim.broadcasts.remove(node(address));
        }
        let (limits, idle_at) = (Limits::new(&swim.config), BTreeMap::new());
        LinkedNode { swim, limits, idle_at, queue: Vec::new(), now, received_len: 0 }
    };
    Sim::new(1, nodes, Faults { delay_min: ms(5), delay_max: ms(40), ..Faults::NONE }, make)
}

/// Returns the mean of the bytes that these nodes have received.
fn received_len(sim: &Sim<LinkedNode>, nodes: std::ops::Range<u32>) -> usize {
    let each = nodes.clone().map(|number| sim.machine(Address(number)).unwrap().received_len);
    each.sum::<usize>() / nodes.len()
}

/// Runs until the gossip about a change has ended. Prints when the other nodes saw the change, and returns the longest time.
fn spread(
    sim: &mut Sim<LinkedNode>,
    began: Duration,
    is_change: impl Fn(Event) -> bool,
) -> Duration {
    sim.run_until(began + CHANGE_TIME).unwrap();
    let events = sim.take_seen().into_iter();
    let changes = events.filter(|seen| matches!(seen.what, Saw::Event(event) if is_change(event)));
    let delays: Vec<_> = changes.map(|seen| seen.at - began).collect();
    assert_eq!(delays.len() + 1, sim.addresses().len(), "not all other nodes saw the change");
    let [half, most, all] = [0.5, 0.99, 1.0].map(|part| quantile(&delays, part));
    println!("  seen by half after {half:.2?}, by 99 % after {most:.2?}, by all after {all:.2?}");
    all
}

#[test]
fn large_mesh_spreads_join_and_crash_with_little_traffic() {
    let nodes = mesh_nodes();
    let (mut sim, newcomer, crashed) = (formed_mesh(nodes), Address(nodes - 1), Address(nodes - 2));
    let mut received = 0;
    let mut traffic = |sim: &_| {
        let before = std::mem::replace(&mut received, received_len(sim, 0..crashed.0));
        received - before
    };
    // Each node compares its view once in this time, which is half of the usual interval.
    sim.run_until(CHANGE_TIME).unwrap();
    let idle = traffic(&sim);
    println!("membership of {nodes} nodes: an idle node receives {idle} B in {CHANGE_TIME:?}");

    sim.input(newcomer, |_| Input::Join { seeds: [0, 1, 2].map(Address).map(contact).into() });
    let has_joined = |sim: &Sim<LinkedNode>| sim.machine(newcomer).unwrap().swim.knows_members();
    let took = sim.run_until_holds(CHANGE_TIME, has_joined).unwrap().expect("no first view");
    let LinkedNode { swim, received_len: len, .. } = sim.machine(newcomer).unwrap();
    println!("join: the node knows {} members after {took:?} and {len} B", swim.members.len());
    assert_eq!(swim.members.len() + 1, sim.addresses().len(), "the first view lacks members");
    let joined = Event::Joined { node: node(newcomer), life: 1 };
    spread(&mut sim, CHANGE_TIME, |event| event == joined);
    let join = traffic(&sim) - idle;
    println!("  each other node receives {join} B more");

    println!("crash:");
    sim.crash(crashed);
    let detected = spread(&mut sim, CHANGE_TIME * 2, |event| matches!(event, Event::Gone { .. }));
    let crash = traffic(&sim) - idle;
    println!("  each other node receives {crash} B more");
    assert!(detected < secs(8) && idle < 4_000, "{detected:?}, {idle} B");
    let budget = 3_500 * usize::try_from(nodes.ilog2()).unwrap();
    assert!(join.max(crash) < budget, "a change costs more than {budget} B");
    println!("memory: {} B", memory(nodes));
}

/// Returns the memory of a state machine that shares no record. Each has a signature, a name and a certificate.
fn memory(nodes: u32) -> usize {
    let mut swim = machine(Address(0), 1, Config::default(), SeededRng::from_seed(1));
    for number in 1..nodes {
        let keypair = Keypair::from_seed(std::array::from_fn(|at| number.to_be_bytes()[at % 4]));
        let signer = NodeRecordSigner { keypair, name: Some(format!("node-{number}").into()) };
        let record = presence(Address(number), 1_700_000_000_000, 0);
        let record = signer.seal_with(record, Some((RELEASE, FeatureSet::ALL)));
        let certificate = Some(Arc::from(vec![vec![7; 450]]));
        let record = record.proved_by(Proof { trust_status: TrustStatus::Proven, certificate });
        swim.add_member(TokioClock.now(), Arc::new(record), false);
    }
    freed_by(|| drop(swim))
}
