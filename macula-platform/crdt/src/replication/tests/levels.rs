//! Consistency levels of writes and reads, and the errors if they are not reached.

use std::time::Duration;

use macula_core::sim::{Address, Faults};

use super::returning::collected;
use super::world::{Setup, World, config, elements};
use crate::Session;
use crate::replication::{CausalToken, ConsistencyLevel, Event, KeyMutation};
use crate::types::OrSet;

fn five() -> World {
    let setup = Setup { seed: 1, nodes: 5, config: config(), disk: |_| false, bug: None };
    let mut world = World::new(setup);
    world.run(Duration::from_secs(2));
    assert!(World::is_equal(&world.sim));
    world
}

fn add(element: u64) -> KeyMutation {
    let element = element.to_be_bytes();
    KeyMutation::of(move |set: &OrSet, write| set.add(element, write))
}

#[test]
fn write_reports_reached_members_on_success_and_failure() {
    let mut world = five();
    let levels = [
        ConsistencyLevel::Local,
        ConsistencyLevel::N(3),
        ConsistencyLevel::Majority,
        ConsistencyLevel::All,
    ];
    let tickets = levels.map(|level| world.write(Address(0), "set", level, add(1)).unwrap());
    world.run(Duration::from_secs(1));
    for (ticket, least) in tickets.into_iter().zip([1, 3, 3, 5]) {
        assert!(world.is_good(ticket) && world.ended[&ticket].reached >= least);
    }
    // Two of five on one side.
    world.sim.partition(&[&[Address(0), Address(1)]]);
    let tickets = levels.map(|level| world.write(Address(0), "set", level, add(2)).unwrap());
    world.run(Duration::from_secs(5));
    assert!(world.is_good(tickets[0]));
    let why = |ticket: u64| world.ended[&ticket].why.clone().unwrap();
    assert_eq!(why(tickets[1]), "2 of 5 members were reached in time, and 3 were requested");
    assert_eq!(why(tickets[3]), "2 of 5 members were reached in time, and 5 were requested");
    // The write was made all the same.
    world.heal(Duration::from_secs(20)).unwrap();
    assert_eq!(elements(world.sim.machine(Address(4)).unwrap(), "set"), [1, 2]);
    let ticket =
        world.write(Address(3), "set", ConsistencyLevel::All, KeyMutation::removal()).unwrap();
    world.run(Duration::from_secs(1));
    assert!(world.is_good(ticket));
    assert!(world.hosts().all(|host| host.replica.bucket().is_empty()));
}

#[test]
fn read_at_level_returns_data_of_queried_members() {
    let mut world = five();
    world.sim.partition(&[&[Address(0)]]);
    world.write(Address(1), "set", ConsistencyLevel::Local, add(7)).unwrap();
    world.write(Address(0), "set", ConsistencyLevel::Local, add(8)).unwrap();
    let read = |world: &mut World, level| {
        let ticket = world.next_ticket();
        let within = Duration::from_secs(1);
        world.event(Address(0), Event::Read { ticket, key: "set".into(), level, within });
        ticket
    };
    let alone = read(&mut world, ConsistencyLevel::Majority);
    world.run(Duration::from_secs(2));
    assert!(world.ended[&alone].why.is_some());
    assert_eq!(elements(world.sim.machine(Address(0)).unwrap(), "set"), [8]);
    world.sim.heal_partition();
    world.sim.set_faults(Faults { delay_max: Duration::from_millis(50), ..Faults::NONE });
    let mut ticket = read(&mut world, ConsistencyLevel::Majority);
    for _ in 0..20 {
        world.run(Duration::from_millis(1100));
        if world.is_good(ticket) {
            break;
        }
        ticket = read(&mut world, ConsistencyLevel::Majority);
    }
    assert!(world.is_good(ticket));
    assert_eq!(elements(world.sim.machine(Address(0)).unwrap(), "set"), [7, 8]);
}

#[test]
fn causal_token_waits_for_updates_seen_at_another_node() {
    let mut world = five();
    world.sim.partition(&[&[Address(4)]]);
    world.write(Address(0), "set", ConsistencyLevel::Local, add(1)).unwrap();
    world.write(Address(0), "set", ConsistencyLevel::Local, KeyMutation::removal()).unwrap();
    let token: CausalToken = world.sim.machine(Address(0)).unwrap().replica.token();
    let (ticket, within) = (world.next_ticket(), Duration::from_secs(1));
    world.event(Address(4), Event::Cover { ticket, token: token.clone(), within });
    world.run(Duration::from_secs(2));
    let why = world.ended[&ticket].why.clone();
    assert_eq!(why.as_deref(), Some("the expected updates did not arrive on this node in time"));
    world.sim.heal_partition();
    let (ticket, within) = (world.next_ticket(), Duration::from_secs(20));
    world.event(Address(4), Event::Cover { ticket, token, within });
    world.run(Duration::from_secs(10));
    assert!(world.is_good(ticket));
    assert!(elements(world.sim.machine(Address(4)).unwrap(), "set").is_empty());
}

#[test]
fn causal_token_requires_no_updates_that_were_collected() {
    let mut world = five();
    world.write(Address(1), "set", ConsistencyLevel::All, add(1)).unwrap();
    world.run(Duration::from_secs(1));
    let token = |world: &World| world.sim.machine(Address(0)).unwrap().replica.token();
    let (session, bucket) = (Session::default(), "bucket".into());
    session.add(&bucket, &token(&world));
    let cover = |world: &mut World, session: &Session| {
        let before = session.token(&bucket).unwrap();
        let (ticket, within) = (world.next_ticket(), Duration::from_secs(1));
        world.event(Address(0), Event::Cover { ticket, token: before.clone(), within });
        world.run(Duration::from_secs(2));
        assert!(world.is_good(ticket), "{:?}", world.ended.get(&ticket));
        before
    };
    for _ in 0..3 {
        // The incarnation whose updates were seen has ended, and nothing of it is left.
        world.write(Address(0), "set", ConsistencyLevel::All, KeyMutation::removal()).unwrap();
        collected(&mut world, Address(1), 1);
        // New updates are merged with those seen before.
        session.add(&bucket, &token(&world));
        let bytes = session.to_bytes();
        let elsewhere = Session::from_bytes(&bytes).unwrap();
        cover(&mut world, &elsewhere);
        let before = cover(&mut world, &session);
        session.record_read(&bucket, Some(&before), token(&world));
        cover(&mut world, &session);
    }
    assert!(world.hosts().all(|host| host.replica.stats().epoch >= 3));
    // A read that is late takes nothing back of what was seen meanwhile.
    let (before, now) = (session.token(&bucket), token(&world));
    world.write(Address(0), "set", ConsistencyLevel::Local, add(9)).unwrap();
    session.add(&bucket, &token(&world));
    session.record_read(&bucket, before.as_ref(), now);
    assert_eq!(session.token(&bucket), Some(token(&world)));
}

#[test]
fn restarted_node_alone_does_not_satisfy_majority_or_all() {
    let mut world = five();
    let newcomer = Address(0);
    world.sim.crash(newcomer);
    world.sim.partition(&[&[newcomer]]);
    world.sim.start(newcomer);
    let levels = [ConsistencyLevel::Local, ConsistencyLevel::Majority, ConsistencyLevel::All];
    let tickets = levels.map(|level| world.write(newcomer, "set", level, add(1)).unwrap());
    world.run(Duration::from_secs(5));
    let why = |ticket: u64| world.ended[&ticket].why.clone();
    assert_eq!(why(tickets[0]), None);
    let too_few = "1 of 5 members were reached in time, and 3 were requested";
    assert_eq!(why(tickets[1]).as_deref(), Some(too_few));
    assert!(why(tickets[2]).is_some());
    // A node that ignores repeated hello messages is no longer waited for.
    world.run(Duration::from_secs(10));
    let ticket = world.write(newcomer, "set", ConsistencyLevel::All, add(2)).unwrap();
    assert!(world.is_good(ticket));
    // A node that reports that it does not hold the bucket does not count either.
    world.heal(Duration::from_secs(20)).unwrap();
    let ticket = world.write(newcomer, "set", ConsistencyLevel::All, add(3)).unwrap();
    world.run(Duration::from_secs(1));
    assert_eq!(world.ended[&ticket].reached, 5);
}

#[test]
fn levels_majority_and_all_wait_until_mesh_is_known() {
    let setup = Setup { seed: 1, nodes: 1, config: config(), disk: |_| false, bug: None };
    let (mut world, at) = (World::new(setup), Address(0));
    world.event(at, Event::KnowsMesh(false));
    let levels = [
        ConsistencyLevel::Local,
        ConsistencyLevel::N(1),
        ConsistencyLevel::Majority,
        ConsistencyLevel::All,
    ];
    let tickets = levels.map(|level| world.write(at, "set", level, add(1)).unwrap());
    assert_eq!(tickets.map(|ticket| world.is_good(ticket)), [true, true, false, false]);
    let within = Duration::from_secs(4);
    let leaves = world.next_ticket();
    world.event(at, Event::Leave { ticket: leaves, level: ConsistencyLevel::Majority, within });
    world.run(Duration::from_secs(5));
    for ticket in [tickets[2], tickets[3], leaves] {
        let why = world.ended[&ticket].why.clone().unwrap();
        assert!(why.starts_with("the members are not known"), "{why}");
    }
    // A node that is alone and knows it reaches all.
    let ticket = world.write(at, "set", ConsistencyLevel::All, add(2)).unwrap();
    world.run(Duration::from_secs(1));
    assert!(!world.ended.contains_key(&ticket));
    world.event(at, Event::KnowsMesh(true));
    assert!(world.is_good(ticket));
}

#[test]
fn write_does_not_wait_for_node_that_declines_frames() {
    let setup = Setup { seed: 1, nodes: 2, config: config(), disk: |_| false, bug: None };
    let mut world = World::new(setup);
    world.sim.crash(Address(1));
    let ticket = world.write(Address(0), "set", ConsistencyLevel::All, add(1)).unwrap();
    assert!(!world.ended.contains_key(&ticket));
    world.event(Address(0), Event::Declined(2));
    assert!(world.is_good(ticket));
}
