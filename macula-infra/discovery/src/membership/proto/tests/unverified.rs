//! Nodes that exist are found without certificates too, and invented ones are no burden.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_core::sim::{Address, Faults, MachineAdapter, NodeStart, NodeTime, OutputEffect, Sim};
use test_needs::needs;

use super::super::super::event::Event;
use super::super::super::update::{RecordVersion, Update};
use super::super::table::bucket;
use super::super::unverified::REQUESTS_MAX;
use super::super::{DigestEntry, GossipBody, ViewPage};
use super::directed::{events, message_from, sent, swim, tell, wake};
use super::mesh::full;
use super::{
    Config, Input, MembershipDefect, Mesh, Message, Output, Swim, acquaint, contact, machine, ms,
    node, place, secs, seen, without_certificates,
};

/// Address of the first invented node.
const INVENTED: u32 = 3_000;

/// Number of invented nodes.
const INVENTED_LEN: u32 = 4_000;

/// Mesh in which the nodes below an address run a release without certificates.
struct MixedMesh<const OLD: u32>;

impl<const OLD: u32> MachineAdapter for MixedMesh<OLD> {
    type Machine = Swim;
    type Message = Message;
    /// An invented node to which a message was sent.
    type Seen = NodeId;

    fn received(from: Address, message: Message, moment: NodeTime) -> Input {
        let is_old = from.0 < OLD;
        let message = if is_old { without_certificates(message, node(from)) } else { message };
        Mesh::received(from, message, moment)
    }

    fn bytes(message: &Message) -> usize {
        Mesh::bytes(message)
    }

    fn effect(output: Output) -> OutputEffect<Message, NodeId> {
        match output {
            Output::Send { to, .. } if place(to.node).0 >= INVENTED => OutputEffect::Seen(to.node),
            Output::Send { to, message } => OutputEffect::Send(place(to.node), message),
            _ => OutputEffect::Nothing,
        }
    }
}

/// Returns a mesh whose nodes know each other, except for newcomers, which have not joined.
fn begin<const OLD: u32>(
    seed: u64,
    nodes: u32,
    newcomers: Vec<Address>,
    config: Config,
) -> Sim<MixedMesh<OLD>> {
    let members = (0..nodes).map(Address).filter(|address| !newcomers.contains(address));
    let known: Vec<_> = members.map(|address| seen(address, 1, 0)).collect();
    let make = move |start: NodeStart<Swim>| {
        let NodeStart { address, life: incarnation, moment, entropy, .. } = start;
        let bug = (address.0 < OLD).then_some(MembershipDefect::CountsUnverifiedNodes);
        let mut swim = machine(address, incarnation, Config { bug, ..config.clone() }, entropy);
        if !newcomers.contains(&address) {
            acquaint(&mut swim, &known);
            swim.handle(moment.now, join(Vec::new()));
        }
        swim
    };
    Sim::new(seed, nodes, Faults { delay_max: ms(50), ..Faults::NONE }, make)
}

fn join(seeds: Vec<Address>) -> Input {
    Input::Join { seeds: seeds.into_iter().map(contact).collect() }
}

/// Returns the time in which a newcomer learns all members from one seed.
fn learns_all<const OLD: u32>(seed: u64, members: u32) -> Duration {
    let newcomer = Address(members);
    let count = usize::try_from(members).unwrap();
    let mut sim = begin::<OLD>(seed, members + 1, vec![newcomer], Config::default());
    sim.run_until(secs(1)).unwrap();
    sim.input(newcomer, |_| join(vec![Address(0)]));
    let learned = |sim: &Sim<MixedMesh<OLD>>| {
        let swim = sim.machine(newcomer).unwrap();
        swim.members().count() == count && swim.knows_members()
    };
    let took = sim.run_until_holds(secs(60), learned).unwrap();
    let stats = sim.machine(newcomer).unwrap().stats();
    let took = took.unwrap_or_else(|| panic!("{OLD} old nodes: {stats:?}"));
    println!("newcomer learns {members} members, {OLD} of them old, within {took:?}");
    took
}

#[test]
fn newcomer_learns_all_members_from_one_seed_within_seconds() {
    let [none, half, all] = if full() {
        [learns_all::<0>(1, 1_000), learns_all::<500>(2, 1_000), learns_all::<1_000>(3, 1_000)]
    } else {
        [learns_all::<0>(1, 200), learns_all::<100>(2, 200), learns_all::<200>(3, 200)]
    };
    assert!(none < secs(3) && half < secs(10) && all < secs(10), "{none:?}, {half:?}, {all:?}");
}

/// Returns a record of an invented node, which has no certificate.
fn invented(number: u32) -> Update {
    let message = Message {
        updates: vec![Update::Presence(seen(Address(INVENTED + number % INVENTED_LEN), 1, 0))],
        body: GossipBody::Gossip,
    };
    without_certificates(message, node(Address(0))).updates.remove(0)
}

/// One of 30 members reports thousands of invented nodes to the others for a minute, while two real
/// nodes join through a node that ignores these. Returns the first violation.
fn invents<const OLD: u32>(seed: u64) -> Result<(), String> {
    let (nodes, liar, newcomers) = (30, Address(20), [Address(9), Address(29)]);
    let config = Config { unverified_max: 256, ..Config::default() };
    let mut sim = begin::<OLD>(seed, nodes, newcomers.to_vec(), config);
    let mut number = 0;
    for step in 0..600 {
        if step == 200 {
            for newcomer in newcomers {
                sim.input(newcomer, |_| join(vec![Address(10)]));
            }
        }
        for address in sim.addresses().into_iter().filter(|address| *address != liar) {
            let updates = (number..number + 8).map(invented).collect();
            let message = Message { updates: Vec::new(), body: GossipBody::Tell { updates } };
            sim.input(address, |_| Input::Message { from: node(liar), message });
        }
        number += 8;
        sim.run_until(sim.now() + ms(100)).map_err(|error| error.to_string())?;
        let mut new = sim.machines().filter(|(address, _)| address.0 >= OLD);
        new.try_for_each(|(_, swim)| check(swim, nodes))?;
    }
    let mut contacts: BTreeMap<Address, u32> = BTreeMap::new();
    for sighting in sim.take_seen().into_iter().filter(|sighting| sighting.address.0 >= OLD) {
        *contacts.entry(sighting.address).or_default() += 1;
    }
    if let Some((address, count)) = contacts.into_iter().find(|(_, count)| *count > 40) {
        return Err(format!("{address:?} contacts {count} invented nodes"));
    }
    let is_whole = |sim: &Sim<MixedMesh<OLD>>| {
        let mut new = sim.machines().filter(|(address, _)| address.0 >= OLD);
        new.all(|(_, swim)| swim.members().count() + 1 == 30 && swim.knows_members())
    };
    let joined = sim.run_until_holds(secs(5), is_whole).map_err(|error| error.to_string())?;
    joined.map(drop).ok_or_else(|| {
        let views = sim.machines().map(|(address, swim)| {
            let members = swim.members().count();
            format!("{}: {members} {}, ", address.0, swim.knows_members())
        });
        format!("not all real nodes know each other: {}", views.collect::<String>())
    })
}

/// Checks the size of a node's view and tables.
fn check(swim: &Swim, nodes: u32) -> Result<(), String> {
    let stats = swim.stats();
    let is_real = |node: NodeId| place(node).0 < nodes;
    let departed = swim.departed().map(|(record, _)| record.node());
    let mut counted = swim.members().map(|(record, _)| record.node()).chain(departed);
    if counted.any(|node| !is_real(node))
        || stats.broadcasts > 64
        || stats.unverified > 256 + REQUESTS_MAX
    {
        return Err(format!("invented nodes count: {stats:?}"));
    }
    Ok(())
}

#[needs(slow_tier)]
#[test]
fn membership_admits_newcomers_while_member_invents_nodes() {
    let (seeds, mixed_seeds) = if full() { (200, 50) } else { (2, 1) };
    for seed in 0..seeds {
        invents::<0>(seed).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
    }
    for seed in 0..mixed_seeds {
        invents::<10>(seed)
            .unwrap_or_else(|reason| panic!("seed {seed}, with old nodes: {reason}"));
    }
}

#[test]
fn check_detects_invented_members() {
    let found = |bug| {
        let (mut swim, now) = swim(3, Config { bug, ..Config::default() });
        tell(&mut swim, now, message_from(1, (0..8).map(invented).collect(), GossipBody::Gossip));
        check(&swim, 30)
    };
    assert_eq!(found(None), Ok(()));
    assert!(found(Some(MembershipDefect::CountsUnverifiedNodes)).is_err());
}

#[test]
fn reported_node_without_certificate_counts_after_its_own_message() {
    let (mut swim, now) = swim(3, Config::default());
    let stranger = Address(INVENTED);
    let outputs = tell(&mut swim, now, message_from(1, vec![invented(0)], GossipBody::Gossip));
    assert_eq!((events(&outputs), swim.stats().unverified), (Vec::new(), 1));
    // The node is asked for its record, and no member is told of it.
    let ask = GossipBody::Ask { nodes: vec![node(stranger)] };
    assert_eq!(sent(&outputs, INVENTED)[0].body, ask);
    let outputs = wake(&mut swim, now + ms(100));
    let gossip = (1..=3).flat_map(|member| sent(&outputs, member));
    let mut updates = gossip.flat_map(|message| &message.updates);
    assert!(!updates.any(|update| update.node() == node(stranger)), "{outputs:?}");
    let updates = vec![invented(0)];
    let outputs =
        tell(&mut swim, now, message_from(INVENTED, Vec::new(), GossipBody::Tell { updates }));
    assert_eq!(events(&outputs), [Event::Joined { node: node(stranger), life: 1 }]);
    assert_eq!(swim.stats().unverified, 0);
}

#[test]
fn member_can_report_an_eighth_of_unverified_nodes() {
    let (mut swim, now) = swim(9, Config { unverified_max: 80, ..Config::default() });
    let mut report = |from, first| {
        let refused = swim.stats().refused;
        let updates = (first..first + 32).map(invented).collect();
        tell(&mut swim, now, message_from(from, updates, GossipBody::Gossip));
        (swim.stats().unverified, swim.stats().refused - refused)
    };
    assert_eq!(report(1, 0), (10, 22));
    // Four of them are asked now, which leaves room for others.
    assert_eq!(report(1, 32), (4 + 10, 28));
    assert_eq!(report(1, 64), (4 + 10, 32));
    for from in 2..=8 {
        assert_eq!(report(from, 100 * from), (4 + 10 * usize::try_from(from).unwrap(), 22));
    }
    // The list is full, and each of the eight members loses a place to another one.
    assert_eq!(report(9, 1_000), (4 + 80, 24));
}

#[test]
fn fewer_unverified_nodes_are_contacted_after_failures() {
    let (mut swim, mut now) = swim(1, Config::default());
    let end = now + secs(600);
    let mut contacted = 0;
    let mut number = 0;
    while now < end {
        // The member answers, and reports further nodes that do not exist.
        let updates = (number..number + 8).map(invented).collect();
        number += 8;
        let mut outputs = tell(&mut swim, now, message_from(1, updates, GossipBody::Gossip));
        now = swim.poll_timeout().unwrap().0.max(now);
        outputs.extend(wake(&mut swim, now));
        for message in sent(&outputs, 1) {
            if let GossipBody::Ping { nonce } = message.body {
                tell(&mut swim, now, message_from(1, Vec::new(), GossipBody::Ack { nonce }));
            }
        }
        let is_invented = |output: &&Output| matches!(output, Output::Send { to, .. } if place(to.node).0 >= INVENTED);
        contacted += outputs.iter().filter(is_invented).count();
    }
    assert!((4..30).contains(&contacted), "{contacted} in ten minutes");
}

#[test]
fn member_that_lists_invented_nodes_delays_first_view_only_briefly() {
    let (newcomer, liar) = (Address(5), Address(1));
    let mut sim = begin::<0>(1, 6, vec![newcomer], Config::default());
    sim.input(newcomer, |_| join(vec![Address(0)]));
    let mut listed = 0;
    let knows = |sim: &Sim<MixedMesh<0>>| sim.machine(newcomer).unwrap().knows_members();
    while !knows(&sim) {
        let (node_id, stamp) = (invented(listed).node(), RecordVersion { life: 1, version: 0 });
        let entries = vec![DigestEntry { node: node_id, stamp, gone: false }];
        let page = ViewPage { bucket: bucket(node_id), after: None, upto: None, entries };
        let message = Message { updates: Vec::new(), body: GossipBody::Page(page) };
        sim.input(newcomer, |_| Input::Message { from: node(liar), message });
        listed += 1;
        assert!(sim.now() < secs(10), "the newcomer does not know the members");
        sim.run_until(sim.now() + ms(5)).unwrap();
    }
    assert_eq!(sim.machine(newcomer).unwrap().members().count(), 5);
}
