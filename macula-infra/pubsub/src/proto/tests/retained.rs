//! Retained values of several publishers: every subscriber gets the latest, even if nodes are gone.

use bytes::Bytes;
use macula_core::hlc::Timestamp;
use macula_core::sim::{Address, Faults};

use super::super::api::Input;
use super::super::ids::SubId;
use super::super::message::SessionMessage;
use super::super::retained::{ReplicaMessage, RetainedValue};
use super::world::{World, ms, node};
use crate::message::{Priority, PublishOptions, Qos, Replay};

const ONE: Address = Address(0);
const TWO: Address = Address(1);
const THREE: Address = Address(2);
const FOUR: Address = Address(3);

const TOPIC: &str = "room.temperature";

fn retain(world: &mut World, by: Address, value: &'static str) {
    world.open(by, TOPIC);
    world.run(ms(50));
    let options = PublishOptions { retain: true, ..PublishOptions::default() };
    assert!(world.publish_long(by, TOPIC, options, &Bytes::from_static(value.as_bytes())));
    world.run(ms(100));
}

fn subscribe_late(world: &mut World, at: Address) -> SubId {
    let replay = Replay { retained: true, ..Replay::default() };
    world.subscribe_with(at, "room.*", None, (100, replay))
}

/// The values that a late subscriber gets.
fn values(world: &mut World, at: Address) -> Vec<String> {
    let id = subscribe_late(world, at);
    world.run(ms(1_000));
    let values = texts(world, at, id);
    world.unsubscribe(at, id);
    world.run(ms(100));
    values
}

fn texts(world: &World, at: Address, id: SubId) -> Vec<String> {
    let seen = world.seen(at, id).into_iter();
    seen.map(|message| String::from_utf8(message.payload.to_vec()).unwrap()).collect()
}

#[test]
fn late_subscriber_gets_latest_value_when_several_nodes_have_published() {
    let mut world = World::new(1, 4, Faults::NONE);
    for (by, value) in [(ONE, "20"), (TWO, "21"), (THREE, "22"), (ONE, "23"), (TWO, "24")] {
        retain(&mut world, by, value);
        for at in [ONE, TWO, THREE, FOUR] {
            assert_eq!(values(&mut world, at), [value], "at {at:?}");
        }
    }
}

#[test]
fn any_node_can_delete_retained_value_of_another_node() {
    let mut world = World::new(2, 4, Faults::NONE);
    retain(&mut world, ONE, "20");
    retain(&mut world, TWO, "21");
    retain(&mut world, THREE, "");
    for at in [ONE, TWO, THREE, FOUR] {
        assert_eq!(values(&mut world, at), [""; 0], "at {at:?}");
    }
    // Not even when the node that has deleted it is gone.
    world.restart(THREE, true);
    world.run(ms(500));
    assert_eq!(values(&mut world, FOUR), [""; 0]);
    retain(&mut world, TWO, "22");
    assert_eq!(values(&mut world, FOUR), ["22"]);
}

#[test]
fn latest_value_survives_loss_of_publisher() {
    let mut world = World::new(3, 4, Faults::NONE);
    retain(&mut world, ONE, "20");
    retain(&mut world, TWO, "21");
    world.restart(TWO, true);
    world.run(ms(500));
    assert_eq!(values(&mut world, FOUR), ["21"]);
}

#[test]
fn replicas_agree_on_latest_value_after_reconnect() {
    let mut world = World::new(4, 3, Faults::NONE);
    retain(&mut world, ONE, "20");
    retain(&mut world, TWO, "21");
    let apart = |world: &mut World, is_met: bool| {
        for (here, there) in [(ONE, TWO), (TWO, ONE)] {
            let node = node(there);
            world.sim.input(here, |_| match is_met {
                true => Input::Connected { node },
                false => Input::Disconnected { node },
            });
        }
        world.run(ms(100));
    };
    apart(&mut world, false);
    retain(&mut world, ONE, "22");
    retain(&mut world, TWO, "23");
    retain(&mut world, TWO, "24");
    assert_eq!(values(&mut world, THREE), ["24"], "the subscriber compares them");
    apart(&mut world, true);
    world.restart(TWO, true);
    world.run(ms(500));
    assert_eq!(values(&mut world, THREE), ["24"]);
}

#[test]
fn existing_subscriber_gets_each_value_once() {
    let mut world = World::new(5, 4, Faults::NONE);
    retain(&mut world, ONE, "20");
    let id = subscribe_late(&mut world, FOUR);
    world.run(ms(1_000));
    retain(&mut world, TWO, "21");
    retain(&mut world, THREE, "");
    retain(&mut world, ONE, "22");
    world.run(ms(1_000));
    assert_eq!(texts(&world, FOUR, id), ["20", "21", "", "22"]);
}

#[test]
fn replica_without_permission_does_not_treat_withheld_value_as_deletion() {
    let mut world = World::new(6, 3, Faults::NONE);
    retain(&mut world, ONE, "20");
    retain(&mut world, TWO, "21");
    let value = RetainedValue {
        topic: TOPIC.parse().unwrap(),
        at: Timestamp { wall_ms: u64::MAX >> 20, counter: 0 },
        by: node(TWO),
        payload: Bytes::new(),
        qos: Qos::AtMostOnce,
        priority: Priority::Normal,
        left_ms: None,
        withheld: true,
        is_offered: false,
        is_forbidden: false,
    };
    world.receive(ONE, TWO, SessionMessage::Retained(ReplicaMessage::Value(value)));
    world.run(ms(500));
    assert_eq!(values(&mut world, THREE), ["21"]);
    // The value goes with the only node that has it.
    world.restart(TWO, true);
    world.run(ms(500));
    assert_eq!(values(&mut world, THREE), [""; 0]);
}

#[test]
fn value_outlives_deploy_that_replaces_its_only_replica() {
    let mut world = World::new(7, 4, Faults::NONE);
    retain(&mut world, ONE, "20");
    for at in [ONE, TWO, THREE, FOUR] {
        world.set_draining(at, true);
        world.run(ms(100));
        assert!(!world.sim.machine(at).unwrap().holds_drain(), "{at:?} has no confirmation");
        world.restart(at, true);
        world.run(ms(500));
    }
    assert_eq!(values(&mut world, THREE), ["20"]);
}

#[test]
fn draining_node_offers_value_until_silent_peer_responds() {
    let mut world = World::new(7, 2, Faults::NONE);
    retain(&mut world, ONE, "20");
    world.sim.partition(&[&[TWO]]);
    world.set_draining(ONE, true);
    world.run(ms(3_000));
    assert!(world.sim.machine(ONE).unwrap().holds_drain(), "the value was given up");
    world.sim.heal();
    world.run(ms(1_000));
    world.restart(ONE, true);
    assert_eq!(values(&mut world, TWO), ["20"]);
}
