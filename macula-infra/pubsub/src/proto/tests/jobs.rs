//! Jobs of queue groups: shares by capacity, attempts, drains and vacant groups.

use std::sync::Arc;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::sim::{Address, Faults};

use super::super::api::Input;
use super::super::flow::{QueuedDelivery, SessionSendQueue};
use super::super::ids::{FlowId, SubId, Ticket};
use super::super::message::{DeliveryFailure, DeliveryTarget, Window};
use super::super::receive_flow::SessionReceiveQueue;
use super::directed::known;
use super::scripted::stored;
use super::world::{World, ms, node};
use crate::message::{DropReason, Priority, PublishOptions, Qos};

const ONE: Address = Address(0);
const TWO: Address = Address(1);
const THREE: Address = Address(2);

fn join(world: &mut World, at: Address) -> SubId {
    world.subscribe(at, "jobs.*", Some("workers"), 8_192)
}

/// Returns a world whose first node knows the members on some nodes.
fn group<const COUNT: usize>(members: [Address; COUNT]) -> (World, [SubId; COUNT]) {
    let mut world = World::new(1, 3, Faults::NONE);
    let ids = members.map(|at| join(&mut world, at));
    known(&mut world, ONE, "jobs.new", 1);
    world.run(ms(100));
    (world, ids)
}

fn publish(world: &mut World, count: usize) {
    for _ in 0..count {
        assert!(world.publish(ONE, "jobs.new", PublishOptions::at_least_once()));
    }
}

fn assert_all_delivered(world: &World, count: u64) {
    let report = world.report(ONE);
    assert_eq!((report.accepted, report.delivered), (count, count), "{report:?}");
}

#[test]
fn jobs_are_shared_equally_by_local_and_remote_members() {
    let (mut world, ids) = group([ONE, TWO, THREE]);
    publish(&mut world, 120);
    for _ in 0..45 {
        world.idle(ms(50));
        [ONE, TWO, THREE].into_iter().for_each(|at| world.read(at, 1));
    }
    let counts: Vec<_> =
        [ONE, TWO, THREE].into_iter().zip(ids).map(|(at, id)| world.seen(at, id).len()).collect();
    assert!(counts.iter().all(|count| (38..=42).contains(count)), "{counts:?}");
}

#[test]
fn slow_member_hoards_no_jobs_and_late_member_gets_waiting_ones() {
    let (mut world, [slow]) = group([TWO]);
    publish(&mut world, 100);
    world.idle(ms(1_000));
    let late = join(&mut world, THREE);
    for _ in 0..50 {
        world.idle(ms(20));
        world.read(THREE, usize::MAX);
    }
    let queued = world.with_sub(TWO, slow, |sub| sub.unread.len());
    assert_eq!((queued, world.seen(THREE, late).len()), (2, 98));
}

#[test]
fn each_member_of_one_node_gets_jobs() {
    let (mut world, ids) = group([TWO; 5]);
    publish(&mut world, 100);
    world.idle(ms(1_000));
    assert_eq!(ids.map(|id| world.with_sub(TWO, id, |sub| sub.unread.len())), [2; 5]);
}

#[test]
fn job_that_always_fails_becomes_dead_letter_after_its_attempts() {
    let (mut world, ids) = group([ONE, TWO]);
    let members = [(ONE, ids[0]), (TWO, ids[1])];
    for (at, id) in members {
        world.with_sub(at, id, |sub| sub.failure = Some(DeliveryFailure::Failed(5)));
    }
    publish(&mut world, 1);
    world.run(ms(5_000));
    let failed = members.map(|(at, id)| world.with_sub(at, id, |sub| sub.failed));
    assert!(failed.iter().sum::<u64>() == 5 && !failed.contains(&0), "{failed:?}");
    let report = world.report(ONE);
    assert_eq!((report.accepted, report.dropped[&DropReason::Failed]), (1, 1), "{report:?}");
    let letters = &world.records.borrow()[&ONE].dead_letters;
    assert_eq!((letters.len(), letters[0].group.as_deref()), (1, Some("workers")));
}

#[test]
fn undecodable_job_waits_for_member_that_can_decode_it() {
    let (mut world, [old]) = group([TWO]);
    world.with_sub(TWO, old, |sub| sub.failure = Some(DeliveryFailure::Undecodable));
    publish(&mut world, 20);
    world.run(ms(30_000));
    assert_eq!(world.report(ONE).pending(), 20);
    let new = join(&mut world, THREE);
    world.run(ms(6_000));
    assert_all_delivered(&world, 20);
    world.unsubscribe(THREE, new);
    publish(&mut world, 1);
    world.run(ms(70_000));
    assert_eq!(world.report(ONE).dropped, [(DropReason::Undecodable, 1)].into());
}

#[test]
fn job_that_crashes_its_members_ends_without_the_jobs_behind_it() {
    let (mut world, _) = group([TWO]);
    publish(&mut world, 2);
    // The member crashes with the first job, until that is given up.
    for _crash in 0..17 {
        world.idle(ms(1_000));
        world.restart(TWO, true);
        world.idle(ms(100));
        join(&mut world, TWO);
        world.reconnect(ONE, TWO);
        world.sim.input(ONE, |_| Input::Returned { node: node(TWO) });
    }
    world.run(ms(6_000));
    let report = world.report(ONE);
    assert_eq!((report.delivered, report.pending()), (1, 0), "{report:?}");
}

#[test]
fn draining_member_gives_back_jobs_and_rejoins_after_cancellation() {
    let (mut world, [draining, other]) = group([TWO, THREE]);
    publish(&mut world, 20);
    world.idle(ms(100));
    world.set_draining(TWO, true);
    assert!(world.sim.machine(TWO).unwrap().holds_drain());
    world.idle(ms(100));
    assert!(!world.sim.machine(TWO).unwrap().holds_drain());
    world.run(ms(500));
    assert_eq!((world.seen(TWO, draining).len(), world.seen(THREE, other).len()), (0, 20));
    world.set_draining(TWO, false);
    world.run(ms(100));
    publish(&mut world, 20);
    world.run(ms(500));
    assert_all_delivered(&world, 40);
    assert!(!world.seen(TWO, draining).is_empty());
}

#[test]
fn draining_node_finishes_own_jobs_when_group_has_no_other_member() {
    let (mut world, _) = group([ONE]);
    publish(&mut world, 20);
    world.idle(ms(100));
    world.set_draining(ONE, true);
    world.run(ms(500));
    assert_all_delivered(&world, 20);
}

#[test]
fn jobs_wait_while_deploy_replaces_only_member() {
    let (mut world, [old]) = group([TWO]);
    publish(&mut world, 10);
    world.set_draining(TWO, true);
    world.idle(ms(100));
    world.unsubscribe(TWO, old);
    world.sim.crash(TWO);
    world.sim.input(ONE, |_| Input::Left { node: node(TWO) });
    world.sim.input(ONE, |_| Input::Gone { node: node(TWO) });
    world.idle(ms(30_000));
    publish(&mut world, 10);
    known(&mut world, ONE, "jobs.other", 0);
    assert!(world.publish(ONE, "jobs.other", PublishOptions::at_least_once()));
    join(&mut world, THREE);
    world.run(ms(1_000));
    assert_all_delivered(&world, 21);
}

#[test]
fn stopping_publisher_hands_all_waiting_jobs_to_members() {
    let (mut world, [member]) = group([TWO]);
    publish(&mut world, 100);
    world.sim.input(ONE, |_| Input::Leave);
    assert!(!world.sim.machine(ONE).unwrap().has_handed_over());
    world.idle(ms(100));
    assert!(world.sim.machine(ONE).unwrap().has_handed_over());
    world.sim.crash(ONE);
    world.run(ms(100));
    assert_eq!(world.seen(TWO, member).len(), 100);
}

#[test]
fn publisher_of_earlier_release_gets_outcome_of_job_when_member_is_done() {
    let (now, id) = (TokioClock.now(), FlowId::of(Priority::Normal, Qos::AtLeastOnce));
    let (mut sending, mut receiving) =
        (SessionSendQueue::new(id), SessionReceiveQueue::new(id, false));
    let stored = Arc::new(stored("jobs", 1, 0));
    let target = DeliveryTarget { groups: vec!["workers".into()], ..DeliveryTarget::default() };
    (0..2).for_each(|_| sending.push(QueuedDelivery::new(Arc::clone(&stored), target.clone())));
    let window = Window { messages: 10, bytes: 10_000 };
    receiving.take(sending.batch(now, window, 10, &mut Vec::new()).unwrap(), window);
    for ticket in [Ticket(1), Ticket(2)] {
        receiving.next().unwrap();
        receiving.complete_job(ticket);
    }
    let mut settle = |ticket, failure| {
        assert!(receiving.settle(ticket, 1, failure));
        let (report, mut ended) = (receiving.report().unwrap(), Vec::new());
        assert!(report.receipts.is_none() && sending.report(&report, &mut ended));
        ended.into_iter().map(|(_, failure)| failure).collect::<Vec<_>>()
    };
    assert_eq!(settle(Ticket(2), Some(DeliveryFailure::Undecodable)), []);
    assert_eq!(settle(Ticket(1), None), [None, Some(DeliveryFailure::Unsubscribed)]);
}
