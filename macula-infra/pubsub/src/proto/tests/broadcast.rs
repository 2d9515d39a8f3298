//! Whole nodes with more subscribers than get messages directly, under loss and churn.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use macula_core::identity::digest;
use macula_core::random::SeededRng;
use macula_core::sim::{Address, Faults};
use test_needs::needs;

use super::super::api::Input;
use super::super::broadcast::{Leaf, PlumtreeMessage, sign};
use super::super::ids::SubId;
use super::super::message::SessionMessage;
use super::world::{World, key, ms, node};
use crate::message::{DropReason, PublishOptions, Qos};
use crate::proto::Config;

pub(super) const PUBLISHER: Address = Address(0);

/// Number of nodes: one publisher, and subscribers.
pub(super) const NODES: u32 = 45;

pub(super) struct Audience {
    pub(super) world: World,
    pub(super) subs: BTreeMap<Address, SubId>,
}

/// An audience that is known.
pub(super) fn audience(seed: u64, faults: Faults) -> Audience {
    audience_with(seed, faults, |_| 8_192)
}

/// Creates an audience with subscriptions of the given capacity.
pub(super) fn audience_with(seed: u64, faults: Faults, capacity: fn(Address) -> usize) -> Audience {
    let mut world = World::new(seed, NODES, faults);
    let subs = (1..NODES).map(Address);
    let subs = subs.map(|at| (at, world.subscribe(at, "feed", None, capacity(at))));
    let subs: BTreeMap<Address, SubId> = subs.collect();
    let id = world.open(PUBLISHER, "feed");
    for _ in 0..1_000 {
        world.run(ms(10));
        if world.records.borrow()[&PUBLISHER].known.get(&id) == Some(&subs.len()) {
            return Audience { world, subs };
        }
    }
    panic!("the audience is not known");
}

pub(super) fn numbers(audience: &Audience, address: Address) -> Vec<u64> {
    let seen = audience.world.seen(address, audience.subs[&address]);
    seen.iter().map(|message| message.sequence).collect()
}

/// Number of messages in each simulated mesh.
const MESSAGES: u64 = 200;

/// Publishes while datagrams are lost and, with `kills`, actors restart.
fn broadcast(seed: u64, qos: Qos, kills: bool) -> (Audience, BTreeSet<Address>, u64) {
    let faults = Faults { loss: 0.05, delay_max: ms(20), ..Faults::NONE };
    let mut audience = audience(seed, faults);
    let mut entropy = SeededRng::from_seed(seed ^ 0xb0ad);
    let (mut killed, mut published) = (BTreeSet::new(), 0);
    for round in 0..MESSAGES / 5 {
        for _ in 0..5 {
            let options = PublishOptions { qos, ..PublishOptions::default() };
            published += u64::from(audience.world.publish(PUBLISHER, "feed", options));
        }
        if kills && round % 20 == 10 {
            let victim =
                Address(1 + u32::try_from(entropy.gen_range(u64::from(NODES - 1))).unwrap());
            killed.insert(victim);
            audience.world.restart(victim, false);
        }
        audience.world.run(ms(50));
    }
    audience.world.sim.set_faults(Faults::NONE);
    for _ in 0..60 {
        audience.world.run(ms(1_000));
        if audience.world.report(PUBLISHER).pending() == 0 {
            break;
        }
    }
    (audience, killed, published)
}

#[needs(slow_tier)]
#[test]
fn broadcast_delivers_all_at_least_once_messages_in_order() {
    assert!(usize::try_from(NODES - 1).unwrap() > Config::default().direct_max);
    for seed in macula_core::sim::seeds(1) {
        let (audience, killed, published) = broadcast(seed, Qos::AtLeastOnce, true);
        assert_eq!(published, MESSAGES);
        let report = audience.world.report(PUBLISHER);
        let copies = MESSAGES * u64::from(NODES - 1);
        assert_eq!((report.accepted, report.delivered), (copies, copies), "{seed}: {report:?}");
        for address in audience.subs.keys() {
            let seen = numbers(&audience, *address);
            let who = if killed.contains(address) { "killed" } else { "alive" };
            assert_eq!(
                (who, seen),
                (who, (1..=MESSAGES).collect::<Vec<_>>()),
                "seed {seed}, {address:?}"
            );
        }
    }
}

#[needs(slow_tier)]
#[test]
fn broadcast_delivers_at_most_once_messages_without_duplicates() {
    for seed in macula_core::sim::seeds(1) {
        let (audience, _, published) = broadcast(seed, Qos::AtMostOnce, true);
        let report = audience.world.report(PUBLISHER);
        assert_eq!(report.accepted, published * u64::from(NODES - 1), "{report:?}");
        assert_eq!(report.pending(), 0, "{report:?}");
        let mut seen = 0;
        for address in audience.subs.keys() {
            let numbers = numbers(&audience, *address);
            assert!(numbers.is_sorted_by(|one, next| one < next), "{address:?}: {numbers:?}");
            seen += u64::try_from(numbers.len()).unwrap();
        }
        let unknown = report.dropped.get(&DropReason::NodeLost).copied().unwrap_or_default();
        assert!((report.delivered..=report.delivered + unknown).contains(&seen), "{report:?}");
        assert!(report.delivered * 100 > report.accepted * 95, "{report:?}");
    }
}

#[test]
fn broadcast_drops_messages_forged_by_tree_member() {
    let mut audience = audience(9, Faults::NONE);
    let promised = PublishOptions::at_least_once();
    assert!(audience.world.publish(PUBLISHER, "feed", promised));
    audience.world.run(ms(2_000));
    audience.world.violations = Some(Vec::new());
    let forger = Address(3);
    let id = audience.world.sim.machine(forger).unwrap().broadcasts().memberships()[0];
    let forged = Bytes::from([2_u64.to_be_bytes().as_slice(), b"lies"].concat());
    let leaf = |has_expiry| Leaf::new(2, has_expiry, &forged);
    let signed = |has_expiry| sign(&key(forger), id, &[leaf(has_expiry)]).remove(0);
    let forgeries = [
        (None, forged.clone(), Bytes::new()),
        (None, forged.clone(), signed(false)),
        (Some(0), Bytes::from(digest(&forged).to_vec()), signed(true)),
        (Some(0), Bytes::new(), Bytes::new()),
    ];
    let victims: Vec<Address> = audience.subs.keys().copied().filter(|at| *at != forger).collect();
    for (left_ms, payload, proof) in forgeries {
        for victim in &victims {
            let (origin, payload, proof) = (id.origin(), payload.clone(), proof.clone());
            let message = PlumtreeMessage::Gossip { origin, sequence: 2, left_ms, payload, proof };
            audience.world.receive(*victim, forger, SessionMessage::to_member(id, message));
        }
    }
    audience.world.run(ms(100));
    assert!(victims.iter().all(|victim| numbers(&audience, *victim) == [1]));
    let reason = "forwarded a broadcast that its publisher has not signed";
    assert_eq!(audience.world.violations, Some(vec![reason; victims.len() * 4]));
    // The true one comes all the same.
    assert!(audience.world.publish(PUBLISHER, "feed", promised));
    audience.world.run(ms(5_000));
    for victim in victims {
        let seen = audience.world.seen(victim, audience.subs[&victim]);
        assert!(seen.iter().all(|message| message.payload == "hello"));
        assert_eq!(numbers(&audience, victim), [1, 2], "{victim:?}");
    }
}

#[needs(slow_tier)]
#[test]
fn broadcast_publisher_sends_to_few_members() {
    let (audience, _, published) = broadcast(7, Qos::AtLeastOnce, false);
    let sent = audience.world.sim.machine(PUBLISHER).unwrap().broadcasts().sent_payloads();
    assert!(sent <= published * 6, "{sent} for {published} messages");
    assert!(sent >= published, "{sent} for {published} messages: it is no broadcast");
}

#[test]
fn broadcast_continues_without_dead_subscriber() {
    let mut audience = audience(9, Faults::NONE);
    let gone = Address(5);
    let promised = PublishOptions::at_least_once();
    assert!(audience.world.publish(PUBLISHER, "feed", promised));
    audience.world.run(ms(5_000));
    audience.world.sim.crash(gone);
    for _ in 0..10 {
        assert!(audience.world.publish(PUBLISHER, "feed", promised));
    }
    audience.world.run(ms(3_000));
    assert_eq!(audience.world.report(PUBLISHER).pending(), 10);
    audience.world.sim.input(PUBLISHER, |_| Input::Gone { node: node(gone) });
    audience.world.run(ms(1_000));
    let report = audience.world.report(PUBLISHER);
    assert_eq!((report.pending(), report.dropped[&DropReason::NodeLost]), (0, 10), "{report:?}");
    for address in audience.subs.keys().filter(|address| **address != gone) {
        assert_eq!(numbers(&audience, *address).len(), 11);
    }
}
