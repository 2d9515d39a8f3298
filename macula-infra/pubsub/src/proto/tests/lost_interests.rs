//! Subscriptions whose interest update or replay request is lost.

use macula_core::sim::{Address, Faults};

use super::super::api::{Input, UnsentMessage};
use super::super::ids::SubId;
use super::directed::known;
use super::world::{World, ms, node};
use crate::message::{PublishOptions, Replay};

const PUBLISHER: Address = Address(0);
const SUBSCRIBER: Address = Address(1);

/// Returns a world with an open session, and a subscription whose frames to the publisher were lost.
fn subscribe_unnoticed(replay: Replay) -> (World, SubId) {
    let mut world =
        World::new(1, 2, Faults { delay_min: ms(20), delay_max: ms(20), ..Faults::NONE });
    world.subscribe(SUBSCRIBER, "feed.*.other", None, 100);
    known(&mut world, PUBLISHER, "feed.prices", 0);
    world.run(ms(500));
    world.sim.partition(&[&[PUBLISHER], &[SUBSCRIBER]]);
    let id = world.subscribe_with(SUBSCRIBER, "feed.*", None, (1_000, replay));
    world.run(ms(100));
    world.sim.heal_partition();
    (world, id)
}

fn all_stored() -> Replay {
    Replay { last: Some(1_000), ..Replay::default() }
}

/// Notifies the subscriber's node that its frames were not sent.
fn report_unsent(world: &mut World) {
    let to = node(PUBLISHER);
    let session = world.sim.machine(SUBSCRIBER).unwrap().session_from(to).unwrap();
    world.sim.input(SUBSCRIBER, |_| Input::Unsent { to, session, kind: UnsentMessage::Interest });
}

/// Publishes 50 stored messages in half a second, and checks that the subscription gets each once.
fn assert_receives_all(world: &mut World, id: SubId) {
    for _ in 0..50 {
        let options = PublishOptions { keep: true, ..PublishOptions::at_least_once() };
        assert!(world.publish(PUBLISHER, "feed.prices", options));
        world.run(ms(10));
    }
    world.run(ms(500));
    let seen: Vec<u64> = world.seen(SUBSCRIBER, id).iter().map(|it| it.sequence).collect();
    assert_eq!(seen, (1..=50).collect::<Vec<_>>());
}

#[test]
fn replay_leaves_no_gap_when_interest_was_lost_with_connection() {
    let (mut world, id) = subscribe_unnoticed(all_stored());
    world.reconnect(PUBLISHER, SUBSCRIBER);
    assert_receives_all(&mut world, id);
}

#[test]
fn replay_request_is_repeated_when_it_was_not_sent() {
    let (mut world, id) = subscribe_unnoticed(all_stored());
    report_unsent(&mut world);
    assert_receives_all(&mut world, id);
}

#[test]
fn interest_reaches_publisher_before_next_probe_when_it_was_not_sent() {
    let (mut world, id) = subscribe_unnoticed(Replay::default());
    report_unsent(&mut world);
    world.run(ms(500));
    assert!(world.publish(PUBLISHER, "feed.prices", PublishOptions::default()));
    world.run(ms(100));
    assert_eq!(world.seen(SUBSCRIBER, id).len(), 1);
}

#[test]
fn replays_beyond_limit_of_waiting_ones_are_served_before_next_probe() {
    let (mut world, _) = subscribe_unnoticed(all_stored());
    // All requests wait for the lost interest.
    let ids: Vec<SubId> = (0..1_100)
        .map(|_| world.subscribe_with(SUBSCRIBER, "feed.*", None, (10, all_stored())))
        .collect();
    let options = PublishOptions { keep: true, ..PublishOptions::default() };
    assert!(world.publish(PUBLISHER, "feed.prices", options));
    world.run(ms(3_000));
    assert_eq!(ids.iter().filter(|id| world.seen(SUBSCRIBER, **id).len() == 1).count(), ids.len());
}

#[test]
fn subscription_reaches_restarted_publisher_when_it_connected_before_its_crash_was_reported() {
    let mut world = World::new(1, 2, Faults::NONE);
    known(&mut world, PUBLISHER, "feed.prices", 0);
    world.sim.input(SUBSCRIBER, |_| Input::Gone { node: node(PUBLISHER) });
    world.sim.input(SUBSCRIBER, |_| Input::Returned { node: node(PUBLISHER) });
    let id = world.subscribe_with(SUBSCRIBER, "feed.*", None, (1_000, all_stored()));
    assert_receives_all(&mut world, id);
}
