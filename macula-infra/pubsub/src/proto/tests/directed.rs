//! Tests of single features.

use bytes::Bytes;
use macula_core::sim::{Address, Faults};
use test_needs::needs;

use super::super::api::{Input, Output};
use super::super::ids::PublisherIncarnation;
use super::super::message::SessionMessage;
use super::world::{World, ms, node};
use crate::message::{DropReason, Priority, PublishOptions, Qos, Replay, SubscriberUncertainty};

const ONE: Address = Address(0);
const TWO: Address = Address(1);
const THREE: Address = Address(2);
const FOUR: Address = Address(3);

fn promised() -> PublishOptions {
    PublishOptions::at_least_once()
}

fn kept() -> PublishOptions {
    PublishOptions { keep: true, ..PublishOptions::default() }
}

/// Waits until a topic's subscribers are known.
pub(super) fn known(world: &mut World, address: Address, topic: &str, subscribers: usize) {
    for _ in 0..1_000 {
        let id = world.open(address, topic);
        world.run(ms(10));
        if world.records.borrow()[&address].known.get(&id) == Some(&subscribers) {
            return;
        }
    }
    panic!("{topic} is not known to have {subscribers} subscribers");
}

#[test]
fn subscriptions_receive_only_matching_topics() {
    let mut world = World::new(1, 3, Faults::NONE);
    let exact = world.subscribe(TWO, "sensor.temp.room1", None, 100);
    let star = world.subscribe(THREE, "sensor.*.room1", None, 100);
    let rest = world.subscribe(THREE, "sensor.**", None, 100);
    let own = world.subscribe(ONE, "sensor.**", None, 100);
    let topics = [
        ("sensor.temp.room1", 3),
        ("sensor.humidity.room1", 2),
        ("sensor.temp.room2", 2),
        ("sensor.temp.room1.extra", 2),
    ];
    for (topic, subscribers) in topics {
        known(&mut world, ONE, topic, subscribers);
        assert!(world.publish(ONE, topic, promised()));
    }
    known(&mut world, ONE, "other.topic", 0);
    assert!(!world.publish(ONE, "other.topic", promised()));
    world.run(ms(100));
    let counts = [(TWO, exact, 1), (THREE, star, 2), (THREE, rest, 4), (ONE, own, 4)];
    for (address, id, count) in counts {
        assert_eq!(world.seen(address, id).len(), count, "{id:?}");
    }
    let report = world.report(ONE);
    assert_eq!((report.accepted, report.delivered, report.pending()), (9, 9, 0));
}

/// The reason why a topic may have more subscribers than are known.
fn uncertainty(world: &mut World, address: Address, topic: &str) -> Option<SubscriberUncertainty> {
    let id = world.open(address, topic);
    world.run(ms(2_000));
    world.sim.input(address, |_| Input::Search { id });
    world.run(ms(2_000));
    world.records.borrow()[&address].uncertainties.get(&id).copied().flatten()
}

#[test]
fn publisher_distinguishes_dead_subscriber_from_no_subscribers() {
    let mut world = World::new(12, 3, Faults::NONE);
    let here = world.subscribe(TWO, "news.*", None, 100);
    known(&mut world, ONE, "news.today", 1);
    known(&mut world, ONE, "other.today", 0);
    assert_eq!(uncertainty(&mut world, ONE, "news.today"), None);
    let two = node(TWO);
    world.sim.crash(TWO);
    world.run(ms(100));
    world.sim.input(ONE, |_| Input::Gone { node: two });
    known(&mut world, ONE, "news.today", 0);
    assert_eq!(
        uncertainty(&mut world, ONE, "news.today"),
        Some(SubscriberUncertainty::Dead { node: two })
    );
    assert_eq!(uncertainty(&mut world, ONE, "other.today"), None, "it never wanted that");
    // The subscriptions of a node end when it leaves gracefully.
    world.unsubscribe(TWO, here);
    world.sim.start(TWO);
    world.sim.input(ONE, |_| Input::Connected { node: two });
    assert_eq!(uncertainty(&mut world, ONE, "news.today"), None);
}

#[test]
fn subscriber_that_crashes_before_its_first_response_is_reported_as_dead() {
    let mut world = World::new(14, 2, Faults::NONE);
    world.subscribe(TWO, "news.*", None, 100);
    world.run(ms(100));
    world.sim.crash(TWO);
    let (id, two) = (world.open(ONE, "news.today"), node(TWO));
    world.run(ms(100));
    world.sim.input(ONE, |_| Input::Gone { node: two });
    world.run(ms(3_000));
    let uncertainty = world.records.borrow()[&ONE].uncertainties.get(&id).copied();
    assert_eq!(uncertainty, Some(Some(SubscriberUncertainty::Dead { node: two })));
}

#[test]
fn unanswered_lookup_is_not_reported_as_no_subscribers() {
    let mut world = World::new(13, 2, Faults::NONE);
    world.is_directory_silent = true;
    assert_eq!(uncertainty(&mut world, ONE, "news.today"), Some(SubscriberUncertainty::Unsearched));
    world.is_directory_silent = false;
    assert_eq!(uncertainty(&mut world, ONE, "news.today"), None);
    world.is_directory_silent = true;
    let later = uncertainty(&mut world, ONE, "news.today");
    assert_eq!(
        later,
        Some(SubscriberUncertainty::Unsearched),
        "an earlier answer hides a failed lookup"
    );
}

#[test]
fn further_local_subscription_with_same_pattern_gets_local_messages() {
    let mut world = World::new(1, 1, Faults::NONE);
    let first = world.subscribe(ONE, "a", None, 100);
    known(&mut world, ONE, "a", 1);
    let second = world.subscribe(ONE, "a", None, 100);
    assert!(world.publish(ONE, "a", promised()));
    world.run(ms(100));
    assert_eq!([first, second].map(|id| world.seen(ONE, id).len()), [1, 1]);
}

#[test]
fn message_is_delivered_when_all_subscribers_of_node_have_read_it() {
    let mut world = World::new(1, 2, Faults::NONE);
    let ids = [ONE, TWO, TWO].map(|at| world.subscribe(at, "a", None, 100));
    known(&mut world, ONE, "a", 2);
    assert!(world.publish_run(ONE, "a", promised(), &vec![Bytes::new(); 10]));
    world.idle(ms(5_000));
    assert_eq!((world.report(ONE).delivered, world.report(ONE).pending()), (0, 20));
    world.read(ONE, 3);
    world.read(TWO, 4);
    world.unsubscribe(TWO, ids[1]);
    world.idle(ms(100));
    assert_eq!((world.report(ONE).delivered, world.report(ONE).pending()), (7, 13));
    world.run(ms(100));
    let report = world.report(ONE);
    assert_eq!((report.delivered, report.dropped[&DropReason::Unsubscribed]), (14, 6));
}

#[test]
fn unread_messages_delay_no_receipt_of_another_topic() {
    let mut world = World::new(1, 2, Faults::NONE);
    let stuck = world.subscribe(TWO, "stuck", None, 8_192);
    world.subscribe(TWO, "read", None, 8_192);
    ["stuck", "read"].into_iter().for_each(|topic| known(&mut world, ONE, topic, 1));
    // More than the credit of the flow.
    for _ in 0..30 {
        assert!(world.publish_run(ONE, "stuck", promised(), &vec![Bytes::new(); 100]));
        world.idle(ms(20));
    }
    assert_eq!(world.with_sub(TWO, stuck, |sub| std::mem::take(&mut sub.unread)).len(), 3_000);
    assert!(world.publish(ONE, "read", promised()));
    world.run(ms(100));
    assert_eq!((world.report(ONE).delivered, world.report(ONE).pending()), (1, 3_000));
}

#[test]
fn publisher_reconnects_at_once_to_returned_subscriber() {
    let mut world = World::new(1, 2, Faults::NONE);
    let subscription = world.subscribe(TWO, "a", None, 100);
    known(&mut world, ONE, "a", 1);
    world.sim.input(ONE, |_| Input::Gone { node: node(TWO) });
    world.sim.input(ONE, |_| Input::Returned { node: node(TWO) });
    world.run(ms(1_000));
    assert!(world.publish(ONE, "a", promised()));
    world.run(ms(100));
    assert_eq!(world.seen(TWO, subscription).len(), 1);
}

#[test]
fn subscriber_receives_messages_after_publisher_raises_incarnation() {
    let mut world = World::new(1, 2, Faults::NONE);
    let subscription = world.subscribe(TWO, "a", None, 100);
    known(&mut world, ONE, "a", 1);
    assert!(world.publish(ONE, "a", PublishOptions::default()));
    world.run(ms(100));
    world.sim.input(ONE, |_| Input::Exceeded { incarnation: 1_000 });
    world.run(ms(1_000));
    assert!(world.publish(ONE, "a", PublishOptions::default()));
    world.run(ms(100));
    let incarnations: Vec<u64> =
        world.seen(TWO, subscription).iter().map(|seen| seen.life).collect();
    assert!(
        incarnations.len() == 2 && incarnations[0] < 1_000 && incarnations[1] == 1_000,
        "{incarnations:?}"
    );
}

#[test]
fn group_message_is_delivered_to_one_member() {
    let mut world = World::new(2, 3, Faults::NONE);
    let members = [(TWO, "jobs.*"), (TWO, "jobs.*"), (THREE, "jobs.**"), (ONE, "jobs.a")].map(
        |(address, pattern)| (address, world.subscribe(address, pattern, Some("workers"), 1_000)),
    );
    let watcher = world.subscribe(THREE, "jobs.a", None, 1_000);
    known(&mut world, ONE, "jobs.a", 2);
    for _ in 0..300 {
        assert!(world.publish(ONE, "jobs.a", promised()));
        world.run(ms(10));
    }
    world.run(ms(100));
    let counts = members.map(|(address, id)| world.seen(address, id).len());
    assert_eq!(counts.iter().sum::<usize>(), 300, "{counts:?}");
    assert!(counts.iter().all(|count| *count > 20), "{counts:?}");
    assert_eq!(world.seen(THREE, watcher).len(), 300);
}

#[test]
fn late_subscriber_gets_stored_messages_before_new_messages() {
    let mut world = World::new(3, 2, Faults::NONE);
    known(&mut world, ONE, "a.b", 0);
    for _ in 0..10 {
        assert!(world.publish(ONE, "a.b", kept()));
    }
    assert!(world.publish(ONE, "a.b", PublishOptions { retain: true, ..kept() }));
    let all = Replay { last: Some(100), ..Replay::default() };
    let last = Replay { last: Some(3), ..Replay::default() };
    let retained = Replay { retained: true, ..Replay::default() };
    let ids = [all, last, retained, Replay::default()]
        .map(|replay| world.subscribe_with(TWO, "a.*", None, (50, replay)));
    let here = world.subscribe_with(ONE, "a.b", None, (50, last));
    known(&mut world, ONE, "a.b", 2);
    for _ in 0..5 {
        assert!(world.publish(ONE, "a.b", kept()));
    }
    world.run(ms(500));
    let counts = ids.map(|id| world.seen(TWO, id).len());
    assert_eq!(counts, [16, 8, 6, 5]);
    assert_eq!(world.seen(ONE, here).len(), 8);
    let later = world.subscribe_with(TWO, "a.b", None, (50, all));
    world.run(ms(500));
    assert_eq!(world.seen(TWO, later).len(), 16);
    for id in ids.into_iter().chain([later]) {
        let seen = world.seen(TWO, id);
        let numbers: Vec<u64> = seen.iter().map(|message| message.sequence).collect();
        assert!(numbers.is_sorted_by(|one, next| one < next), "{numbers:?}");
    }
    assert_eq!(world.report(ONE).pending(), 0);
}

#[test]
fn replay_has_no_duplicates_after_actor_restart() {
    let slow = Faults { delay_max: ms(20), ..Faults::NONE };
    for after in 0..80 {
        let mut world = World::new(after, 2, slow);
        known(&mut world, ONE, "a.b", 0);
        for number in 0..40 {
            let priority = Priority::ALL[number % 4];
            assert!(world.publish(ONE, "a.b", PublishOptions { priority, ..kept() }));
        }
        let all = Replay { last: Some(100), ..Replay::default() };
        let id = world.subscribe_with(TWO, "a.*", None, (50, all));
        world.run(ms(after));
        world.restart(TWO, false);
        world.run(ms(3_000));
        let mut seen: Vec<u64> =
            world.seen(TWO, id).iter().map(|message| message.sequence).collect();
        seen.sort_unstable();
        assert_eq!(seen, (1..=40).collect::<Vec<_>>(), "killed after {after} ms");
    }
}

#[needs(slow_tier)]
#[test]
fn slow_subscriber_delays_no_other_subscriber_and_drops_are_reported() {
    let mut world = World::new(4, 3, Faults::NONE);
    let slow = world.subscribe(TWO, "a", None, 64);
    let quick = world.subscribe(THREE, "a", None, 8_192);
    known(&mut world, ONE, "a", 2);
    // In a debug build this takes long enough with fewer.
    let rounds = if cfg!(debug_assertions) { 1_000 } else { 10_000 };
    let (mut published, mut most) = (0, (0, 0));
    for _ in 0..rounds {
        for _ in 0..100 {
            published += u64::from(world.publish(ONE, "a", PublishOptions::default()));
        }
        world.sim.run_until(world.sim.now() + ms(10)).unwrap();
        world.read(THREE, usize::MAX);
        world.read(TWO, 1);
        for address in [ONE, TWO, THREE] {
            let (here, there) = world.sim.machine(address).unwrap().held();
            most = (most.0.max(here), most.1.max(there));
        }
    }
    world.run(ms(1_000));
    // The number of held messages depends on the rounds in flight, and not on all rounds.
    assert!(most.0 <= 1_000 && most.1 <= 1_000, "{most:?} are held");
    let total = rounds * 100;
    assert_eq!(published, total);
    assert_eq!(world.seen(THREE, quick).len(), usize::try_from(total).unwrap());
    let report = world.report(ONE);
    assert_eq!((report.accepted, report.pending()), (total * 2, 0));
    let seen = u64::try_from(world.seen(TWO, slow).len()).unwrap();
    assert_eq!(report.delivered, total + seen);
    assert_eq!(report.dropped[&DropReason::SlowSubscriber], total - seen);
    // The slow subscriber is notified of every missed message.
    let gaps = world.records.borrow()[&TWO].subs[&slow].gaps;
    assert_eq!(gaps, total - seen);
}

/// Publishes as fast as possible to two fast subscribers beside a slow one. Returns how many messages
/// the fast ones miss.
fn missed_by_fast(seed: u64) -> usize {
    let delays = Faults { delay_min: ms(8), delay_max: ms(12), ..Faults::NONE };
    let payloads = vec![Bytes::from(vec![7; 1_000]); 20];
    let mut world = World::new(seed, 4, delays);
    world.subscribe(TWO, "a", None, 64);
    let fast = [THREE, FOUR].map(|at| (at, world.subscribe(at, "a", None, 8_192)));
    known(&mut world, ONE, "a", 3);
    let mut published = 0;
    for _ in 0..100 {
        while world.publish_run(ONE, "a", PublishOptions::default(), &payloads) {
            published += payloads.len();
        }
        world.sim.run_until(world.sim.now() + ms(1)).unwrap();
        fast.iter().for_each(|(at, _)| world.read(*at, usize::MAX));
    }
    world.run(ms(1_000));
    // More than the queues and the credit hold at once.
    assert!(published > 5_000, "{published}");
    fast.map(|(at, id)| published - world.seen(at, id).len()).into_iter().sum()
}

#[test]
fn fast_subscribers_miss_nothing_beside_slow_one() {
    for seed in 0..5 {
        assert_eq!(missed_by_fast(seed), 0, "seed {seed}");
    }
}

#[test]
fn at_least_once_message_waits_for_slow_subscriber_until_expiry() {
    let mut world = World::new(5, 2, Faults::NONE);
    let slow = world.subscribe(TWO, "a", None, 10);
    known(&mut world, ONE, "a", 1);
    let mut published = 0;
    for _ in 0..200 {
        for _ in 0..50 {
            published += usize::from(world.publish(ONE, "a", promised()));
        }
        world.sim.run_until(world.sim.now() + ms(10)).unwrap();
        world.read(TWO, 2);
    }
    // As many as there are queues for, and no more.
    assert!((1_000..6_000).contains(&published), "{published}");
    world.run(ms(20_000));
    assert_eq!(world.seen(TWO, slow).len(), published);
    let report = world.report(ONE);
    assert_eq!((report.delivered, report.pending()), (u64::try_from(published).unwrap(), 0));
    // Subscribers are notified of messages that expire while they wait.
    for _ in 0..20 {
        assert!(world.publish(ONE, "a", promised()));
    }
    world.sim.run_until(world.sim.now() + ms(100)).unwrap();
    for _ in 0..4_000 {
        let options = PublishOptions { expiry: Some(ms(50)), ..promised() };
        world.publish(ONE, "a", options);
    }
    world.sim.run_until(world.sim.now() + ms(1_000)).unwrap();
    world.run(ms(20_000));
    let report = world.report(ONE);
    assert!(report.expired > 900, "{report:?}");
    assert_eq!(report.pending(), 0, "{report:?}");
}

#[test]
fn urgent_messages_are_delivered_first() {
    let mut world = World::new(6, 2, Faults::NONE);
    let id = world.subscribe(TWO, "a", None, 10_000);
    known(&mut world, ONE, "a", 1);
    for priority in [Priority::Low, Priority::Normal, Priority::High, Priority::Urgent] {
        for _ in 0..20 {
            let options = PublishOptions { priority, ..PublishOptions::default() };
            assert!(world.publish(ONE, "a", options));
        }
    }
    world.run(ms(100));
    let seen = world.seen(TWO, id);
    let priorities: Vec<Priority> = seen.iter().map(|message| message.priority).collect();
    assert_eq!(priorities.len(), 80);
    assert!(priorities.is_sorted(), "{priorities:?}");
}

#[test]
fn unsubscribed_and_stopped_subscribers_are_removed_at_once() {
    let mut world = World::new(7, 3, Faults::NONE);
    let one = world.subscribe(TWO, "a", None, 100);
    world.subscribe(THREE, "a", None, 100);
    known(&mut world, ONE, "a", 2);
    world.records.borrow_mut().get_mut(&TWO).unwrap().subs.remove(&one);
    world.sim.input(TWO, |_| Input::Unsubscribe { id: one });
    known(&mut world, ONE, "a", 1);
    world.restart(THREE, true);
    known(&mut world, ONE, "a", 0);
    assert!(!world.publish(ONE, "a", promised()));
    assert_eq!(world.sim.machine(ONE).unwrap().sessions(), (1, 0));
}

#[test]
fn many_patterns_with_same_prefix_are_announced_as_one() {
    let mut world = World::new(9, 2, Faults::NONE);
    let ids: Vec<_> =
        (0..3_000).map(|n| world.subscribe(TWO, &format!("a.*.{n}"), None, 100)).collect();
    known(&mut world, ONE, "a.b.7", 1);
    known(&mut world, ONE, "a.b.2999", 1);
    for topic in ["a.b.7", "a.b.2999", "a.b.2999"] {
        assert!(world.publish(ONE, topic, promised()));
    }
    // The covering pattern matches this topic, but no subscription does. The publisher learns that
    // after the delivery.
    known(&mut world, ONE, "a.b.c", 1);
    assert!(world.publish(ONE, "a.b.c", promised()));
    world.run(ms(1_000));
    assert_eq!([7, 8, 2_999].map(|n: usize| world.seen(TWO, ids[n]).len()), [1, 0, 2]);
    let report = world.report(ONE);
    assert_eq!((report.delivered, report.dropped[&DropReason::Unsubscribed]), (3, 1));
}

#[test]
fn session_of_another_realm_is_refused() {
    let mut world = World::new(8, 2, Faults::NONE);
    world.sim.run_until(ms(10)).unwrap();
    world.apply_outputs();
    let incarnation = PublisherIncarnation { node: 1, actor: 1 };
    let hello =
        SessionMessage::Hello { realm: [8; 32], incarnation, is_new: true, wants_receipts: true };
    world.receive(ONE, TWO, hello);
    let seen = world.sim.take_seen();
    let refused = |output: &Output| matches!(output, Output::Misbehaved { .. });
    assert!(seen.iter().any(|sighting| refused(&sighting.what)), "{seen:?}");
    assert_eq!(world.sim.machine(ONE).unwrap().sessions(), (0, 0));
    assert_eq!(Qos::default(), Qos::AtMostOnce);
}
