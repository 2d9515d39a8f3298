//! Costs of names among `MESH_NODES` nodes, with real keys and encoded messages.
//!
//! The routing tables begin full. Only the node that joins has the list of members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::random::SeededRng;
use macula_core::settings::{HOUR, ms, secs};
use macula_core::sim::{Address, MachineAdapter, NodeStart, NodeTime, OutputEffect, Sim};
use macula_core::wire::HEADER_LEN;
use macula_infra_transport::contact::Contact;

use super::super::harness::{COMMAND_TIMEOUT, Heard, key, realm};
use super::super::{
    ClockReading, Command, CommandId, Config, DhtMode, DhtQueryResult, Input, Kademlia,
    KeyedContact, Output, Quorum, RecordPolicy, RequestId,
};
use super::provider;
use crate::dht::provider::DhtProviderRecord;
use crate::dht::simulated::{NETWORK, quantile};
use crate::dht::wire::{DhtReply, Request};
use crate::tests::{freed_by, mesh_nodes};

static NODES: LazyLock<BTreeMap<Address, (Keypair, Contact)>> = LazyLock::new(|| {
    let node = |number: u32| {
        let keypair = Keypair::from_seed(std::array::from_fn(|at| number.to_be_bytes()[at % 4]));
        let socket = SocketAddr::from(((10 << 24 | number << 8 | 1).to_be_bytes(), 4_433));
        let contact = Contact::new(keypair.node_id(), [socket]);
        (Address(number), (keypair, contact))
    };
    (0..mesh_nodes()).map(node).collect()
});

static ADDRESSES: LazyLock<BTreeMap<NodeId, Address>> = LazyLock::new(|| {
    NODES.iter().map(|(address, (_, contact))| (contact.node, *address)).collect()
});

fn contact(address: Address) -> Contact {
    NODES[&address].1.clone()
}

#[derive(Debug, Clone, Hash)]
enum Frame {
    Request(u64, Bytes),
    Reply(u64, Bytes),
}

impl MachineAdapter for Frame {
    type Machine = Kademlia;
    type Message = Self;
    type Seen = Heard;

    fn received(from: Address, frame: Self, _: NodeTime) -> Input {
        match frame {
            Self::Request(id, body) => {
                let ops = Some(Request::decode(&body).unwrap().ops);
                Input::Request { from: contact(from), is_foreign: false, id, ops }
            }
            Self::Reply(id, body) => {
                let results = Some(DhtReply::decode(&body).unwrap().results);
                Input::Reply { from: contact(from).node, id: RequestId(id), results }
            }
        }
    }

    fn bytes((Self::Request(_, body) | Self::Reply(_, body)): &Self) -> usize {
        HEADER_LEN + body.len()
    }

    fn effect(output: Output) -> OutputEffect<Self, Heard> {
        match output {
            Output::Send { id, to, ops } => {
                let frame = Self::Request(id.0, Request { ops }.encode().unwrap());
                OutputEffect::Send(ADDRESSES[&to.node], frame)
            }
            Output::Reply { to, id, reply } => {
                OutputEffect::Send(ADDRESSES[&to], Self::Reply(id, reply.encode().unwrap()))
            }
            Output::Sign { key, provider } => OutputEffect::Seen(Heard::Sign(key, provider)),
            Output::Done { id, result } => OutputEffect::Seen(Heard::Done(id, result)),
            Output::Refused { .. } | Output::Misbehaved { .. } => panic!("{output:?}"),
        }
    }
}

/// Fills each bucket with peers from all over its range.
fn fill_table(node: &mut Kademlia, now: Instant, mut sorted: &[KeyedContact], rng: &mut SeededRng) {
    for bit in 0..64 {
        let is_zero = |peer: &KeyedContact| peer.key().as_bytes()[bit / 8] << (bit % 8) < 128;
        let (zeros, ones) = sorted.split_at(sorted.partition_point(is_zero));
        let (near, far) = if is_zero(&node.own) { (zeros, ones) } else { (ones, zeros) };
        let mut picked = std::collections::BTreeSet::new();
        while picked.len() < far.len().min(node.config.table.k) {
            picked.insert(usize::try_from(rng.gen_range(far.len() as u64)).unwrap());
        }
        for at in picked {
            node.table.on_alive(now, &far[at]);
        }
        sorted = near;
    }
    node.joined = true;
}

/// Returns a mesh that all nodes have joined, but for the last one.
fn formed_mesh(nodes: u32) -> Sim<Frame> {
    let mut peers: Vec<_> =
        (0..nodes - 1).map(Address).map(contact).map(KeyedContact::new).collect();
    peers.sort_by_key(|peer| *peer.key().as_bytes());
    let rules = Arc::new(RecordPolicy::new(realm()));
    Sim::new(
        1,
        nodes,
        NETWORK,
        move |NodeStart { address, moment, mut entropy, remains, .. }| {
            if let Some(node) = remains {
                println!("memory: {} B", size_of::<Kademlia>() + freed_by(|| drop(node)));
            }
            let at = ClockReading { now: moment.now, since_epoch: moment.since_epoch };
            let (own, rules, config) = (contact(address), Arc::clone(&rules), Config::default());
            let mut node = Kademlia::new(at, own, DhtMode::Server, rules, config, entropy.split());
            if address.0 < nodes - 1 {
                fill_table(&mut node, at.now, &peers, &mut entropy);
            }
            node
        },
    )
}

/// Runs commands at once. Prints their median time and their mean traffic, and returns the latter in bytes.
fn measure(
    sim: &mut Sim<Frame>,
    what: &str,
    commands: impl Iterator<Item = (Address, Command)>,
) -> u64 {
    let (began, before, mut count) = (sim.now(), sim.sent(), 0);
    for (address, command) in commands {
        let id = CommandId(sim.events());
        sim.input(address, |at| Input::Command { id, command, deadline: at.now + COMMAND_TIMEOUT });
        count += 1;
    }
    let mut times: Vec<Duration> = Vec::new();
    while sim.now() < began + COMMAND_TIMEOUT + secs(1) {
        sim.run_until(sim.now() + ms(1)).unwrap();
        for seen in sim.take_seen() {
            match seen.what {
                Heard::Sign(key, provider) => {
                    let provider = provider.sign(&NODES[&seen.address].0).unwrap();
                    sim.input(seen.address, |_| Input::Signed { key, provider });
                    continue;
                }
                Heard::Done(_, Ok(DhtQueryResult::Stored(stored))) if stored.is_reached() => {}
                Heard::Done(_, Ok(DhtQueryResult::Providers(of))) if of.providers.len() == 1 => {}
                other => panic!("{what}: {other:?}"),
            }
            times.push(seen.at - began);
        }
    }
    assert_eq!(times.len() as u64, count, "{what}");
    let (messages, len) = (sim.sent().messages - before.messages, sim.sent().bytes - before.bytes);
    println!(
        "{what}: {:.2?}, {} messages, {} B",
        quantile(&times, 0.5),
        messages / count,
        len / count
    );
    len / count
}

#[test]
fn large_mesh_announces_and_finds_names_with_little_traffic() {
    let nodes = mesh_nodes();
    let (mut sim, names, newcomer) =
        (formed_mesh(nodes), (nodes / 10).min(100), Address(nodes - 1));
    let announce = |number: u32| {
        let (name, contact) = (number.to_string().into(), contact(Address(number)));
        let provider = DhtProviderRecord { name, contact, ..provider(Address(0)) };
        (Address(number), Command::Provide { provider, ttl: HOUR, quorum: Quorum::Majority })
    };
    let find =
        |at: u32| (Address(at), Command::Find { key: key(&(at % names).to_string()), max: 40 });
    println!("names of {nodes} nodes");
    let announced = measure(&mut sim, "announce", (0..names).map(announce));
    let found = measure(&mut sim, "find", (names..2 * names).map(find));
    let budget = 15_000 * u64::from(nodes.ilog2());
    assert!(announced.max(found) < budget, "an operation costs more than {budget} B");

    sim.input(newcomer, |_| Input::Connected(contact(Address(0))));
    sim.input(newcomer, |_| {
        Input::MembersAdded((0..nodes - 1).map(Address).map(contact).collect())
    });
    measure(&mut sim, "join and announce", std::iter::once(announce(newcomer.0)));

    (nodes - nodes / 10..nodes).for_each(|number| sim.crash(Address(number)));
    measure(&mut sim, "find after a tenth has crashed", (2 * names..3 * names).map(find));
    // The start reports the memory of the earlier incarnation.
    sim.start(newcomer);
}
