//! Members that leave the bucket.

use std::time::Duration;

use macula_core::sim::{Address, Faults};

use super::campaign;
use super::world::{Setup, World, config, elements, number};
use crate::replication::{ConsistencyLevel, Event, KeyMutation};
use crate::types::OrSet;

const SECOND: Duration = Duration::from_secs(1);

fn five(seed: u64) -> World {
    let setup = Setup { seed, nodes: 5, config: config(), disk: |_| false, bug: None };
    let mut world = World::new(setup);
    world.run(2 * SECOND);
    assert!(World::is_equal(&world.sim));
    world
}

fn leave(world: &mut World, at: Address, level: ConsistencyLevel, within: Duration) -> u64 {
    let ticket = world.next_ticket();
    world.event(at, Event::Leave { ticket, level, within });
    ticket
}

fn members(world: &World, at: Address) -> Vec<u64> {
    world.sim.machine(at).unwrap().replica.members()
}

#[test]
fn leaving_member_hands_over_data_and_is_not_waited_for() {
    let mut world = five(1);
    let gone = Address(0);
    for _ in 0..20 {
        world.keep(gone, ConsistencyLevel::Local);
    }
    let ticket = leave(&mut world, gone, ConsistencyLevel::Majority, 5 * SECOND);
    // A leaving member refuses local writes.
    let add = KeyMutation::of(|set: &OrSet, write| set.add(*b"too late", write));
    let late = world.write(gone, "set", ConsistencyLevel::Local, add).unwrap();
    let why = world.ended[&late].why.clone();
    assert_eq!(why.as_deref(), Some("this node is leaving the bucket"));
    world.run(5 * SECOND);
    assert!(world.is_good(ticket), "{:?}", world.ended.get(&ticket));
    world.sim.crash(gone);
    world.run(2 * SECOND);
    for at in 1..5 {
        assert_eq!(members(&world, Address(at)), [2, 3, 4, 5]);
        assert_eq!(elements(world.sim.machine(Address(at)).unwrap(), "kept").len(), 20);
    }
    // All are those that are left, and what is needed no longer goes without it.
    let ticket =
        world.write(Address(1), "kept", ConsistencyLevel::All, KeyMutation::removal()).unwrap();
    world.run(5 * SECOND);
    assert!(world.is_good(ticket));
    assert!(world.hosts().all(|host| host.replica.stats().epoch > 0));
    // The node returns as a new incarnation, and is an ordinary member.
    world.sim.start(gone);
    world.heal(20 * SECOND).unwrap();
    assert_eq!(members(&world, gone), [1, 2, 3, 4, 5]);
    assert!(elements(world.sim.machine(gone).unwrap(), "kept").is_empty());
}

#[test]
fn member_stays_when_leave_reaches_too_few_members() {
    let mut world = five(2);
    let here = Address(0);
    world.sim.partition(&[&[here]]);
    world.keep(here, ConsistencyLevel::Local);
    let ticket = leave(&mut world, here, ConsistencyLevel::N(1), SECOND);
    let second = leave(&mut world, here, ConsistencyLevel::Local, SECOND);
    world.run(2 * SECOND);
    let why = |ticket: u64| world.ended[&ticket].why.clone().unwrap();
    assert_eq!(why(ticket), "1 of 5 members were reached in time, and 2 were requested");
    assert_eq!(why(second), "this node is leaving the bucket");
    // The node is still a member.
    world.keep(here, ConsistencyLevel::Local);
    world.heal(20 * SECOND).unwrap();
    world.judge().unwrap();
    assert_eq!(world.kept.len(), 2);
    assert!((0..5).all(|at| members(&world, Address(at)).len() == 5));
    // A cancelled request does not make the node leave.
    let ticket = leave(&mut world, here, ConsistencyLevel::All, 60 * SECOND);
    world.event(here, Event::Cancel(ticket));
    world.keep(here, ConsistencyLevel::All);
    world.run(5 * SECOND);
    world.judge().unwrap();
    assert_eq!(members(&world, here).len(), 5);
}

#[test]
fn sole_member_can_leave_only_at_local_level() {
    let setup = Setup { seed: 3, nodes: 1, config: config(), disk: |_| true, bug: None };
    let mut world = World::new(setup);
    world.keep(Address(0), ConsistencyLevel::All);
    let ticket = leave(&mut world, Address(0), ConsistencyLevel::All, SECOND);
    world.run(2 * SECOND);
    let why = world.ended[&ticket].why.clone().unwrap();
    assert_eq!(why, "1 of 1 members were reached in time, and 2 were requested");
    let ticket = leave(&mut world, Address(0), ConsistencyLevel::Local, SECOND);
    world.run(SECOND);
    assert!(world.is_good(ticket));
}

/// Members leave one after the other under network faults, and return without data. Data that most
/// members acknowledged survives, though none of those members is left.
fn one_after_the_other(seed: u64) -> Result<World, String> {
    let mut world = five(seed);
    world.sim.set_faults(Faults { crash_every: None, ..Faults::STORM });
    for turn in 0..10 {
        for _ in 0..4 {
            world.something(ConsistencyLevel::Majority);
            let ms = 20 + world.dice.gen_range(200);
            world.run(Duration::from_millis(ms));
        }
        let at = Address(turn % 5);
        let ticket = leave(&mut world, at, ConsistencyLevel::Majority, 20 * SECOND);
        for _ in 0..60 {
            if world.ended.contains_key(&ticket) {
                break;
            }
            world.run(Duration::from_millis(350));
        }
        if world.is_good(ticket) {
            world.sim.crash(at);
            let ms = world.dice.gen_range(500);
            world.run(Duration::from_millis(ms));
            world.sim.start(at);
        }
    }
    world.heal(30 * SECOND)?;
    world.judge()?;
    let all: Vec<u64> = world.sim.addresses().into_iter().map(number).collect();
    if members(&world, Address(0)) != all {
        return Err("somebody is missing".to_owned());
    }
    Ok(world)
}

#[test]
fn leaving_members_lose_no_acknowledged_data() {
    campaign(4, one_after_the_other);
}

/// An evicted node reports that it holds the bucket again, and is not yet a member while the others
/// run a survey.
#[test]
fn returning_node_is_surveyed_before_rejoining() {
    one_after_the_other(19_154).map(drop).unwrap();
}

/// Here all have come to an epoch as new ones when one comes that is an epoch behind.
#[test]
fn member_one_epoch_behind_catches_up_from_new_members() {
    one_after_the_other(86).map(drop).unwrap();
}
