//! Members whose files are replaced by an earlier copy: restored from a backup, or from a snapshot of a virtual
//! machine.

use std::time::Duration;

use macula_core::sim::{Address, Faults};

use super::world::{Act, Setup, World, config, elements};
use super::{campaign, catches};
use crate::replication::{ConsistencyLevel, Event, KeyMutation, ReplicationDefect};
use crate::types::{OrSet, PnCounter};

const SECOND: Duration = Duration::from_secs(1);

/// Time within which all replicas must be equal.
const HEALED: Duration = Duration::from_secs(30);

fn add(element: u64) -> KeyMutation {
    let element = element.to_be_bytes();
    KeyMutation::of(move |set: &OrSet, write| set.add(element, write))
}

fn remove(element: u64) -> KeyMutation {
    let element = element.to_be_bytes();
    KeyMutation::of(move |set: &OrSet, _| Ok(set.remove(&element)))
}

fn count(by: u64) -> KeyMutation {
    KeyMutation::of(move |sum: &PnCounter, write| sum.increment(by, write))
}

fn sum(world: &World, at: Address) -> i128 {
    let bucket = world.sim.machine(at).unwrap().replica.bucket();
    bucket.read::<PnCounter>("n").unwrap().map_or(0, PnCounter::value)
}

/// Waits until all are equal, and what a restored member had removed is removed again.
fn settle(world: &mut World) -> Result<(), String> {
    world.heal(HEALED)?;
    world.run(3 * SECOND);
    world.heal(HEALED).map(drop)
}

fn restart(world: &mut World, at: Address) {
    world.sim.crash(at);
    world.sim.start(at);
    world.run(3 * SECOND);
}

fn restore(world: &mut World, at: Address) {
    assert!(world.act(at, Act::Restore));
    world.sim.crash(at);
    world.sim.start(at);
}

/// Restores a member from a copy that is `starts` restarts old, and writes there before it is
/// connected.
fn restored_after(starts: u64) {
    let setup = Setup { seed: 1, nodes: 3, config: config(), disk: |_| true, bug: None };
    let (mut world, (other, restored)) = (World::new(setup), (Address(0), Address(2)));
    world.run(2 * SECOND);
    for element in 1..=4 {
        world.write(restored, "set", ConsistencyLevel::All, add(element)).unwrap();
    }
    world.write(other, "set", ConsistencyLevel::All, add(50)).unwrap();
    world.write(restored, "n", ConsistencyLevel::All, count(5)).unwrap();
    world.run(SECOND);
    assert!(world.act(restored, Act::BackUp));
    for start in 0..starts {
        restart(&mut world, restored);
        world.write(restored, "set", ConsistencyLevel::All, remove(1)).unwrap();
        world.write(restored, "set", ConsistencyLevel::All, add(10 + start)).unwrap();
        world.write(restored, "n", ConsistencyLevel::All, count(1)).unwrap();
        world.run(SECOND);
        world.write(other, "set", ConsistencyLevel::All, remove(10 + start)).unwrap();
        world.run(4 * SECOND);
    }
    world.write(restored, "set", ConsistencyLevel::All, add(5)).unwrap();
    world.run(SECOND);
    world.sim.partition(&[&[restored]]);
    restore(&mut world, restored);
    for change in [add(100), remove(2), remove(50)] {
        world.write(restored, "set", ConsistencyLevel::Local, change).unwrap();
    }
    world.write(restored, "n", ConsistencyLevel::Local, count(100)).unwrap();
    world.run(SECOND);
    restart(&mut world, restored);
    world.write(restored, "set", ConsistencyLevel::Local, add(101)).unwrap();
    world.run(SECOND);
    settle(&mut world).unwrap();
    for at in [other, restored] {
        let expected =
            if starts == 0 { vec![1, 3, 4, 5, 100, 101] } else { vec![3, 4, 5, 100, 101] };
        assert_eq!(elements(world.sim.machine(at).unwrap(), "set"), expected, "{starts} starts");
        assert_eq!(sum(&world, at), i128::from(105 + starts), "{starts} starts");
    }
}

#[test]
fn member_restored_from_old_copy_loses_and_resurrects_no_data() {
    (0..6).for_each(restored_after);
}

#[test]
fn restored_member_keeps_removals_when_killed_before_sync() {
    let setup = Setup { seed: 1, nodes: 3, config: config(), disk: |_| true, bug: None };
    let (mut world, (other, restored)) = (World::new(setup), (Address(0), Address(2)));
    world.run(2 * SECOND);
    world.write(other, "set", ConsistencyLevel::All, add(1)).unwrap();
    world.write(other, "set", ConsistencyLevel::All, add(2)).unwrap();
    world.run(SECOND);
    assert!(world.act(restored, Act::BackUp));
    for start in 0..3 {
        restart(&mut world, restored);
        world.write(restored, "set", ConsistencyLevel::All, add(10 + start)).unwrap();
        world.write(restored, "set", ConsistencyLevel::All, remove(10 + start)).unwrap();
        world.run(4 * SECOND);
    }
    world.sim.partition(&[&[restored]]);
    restore(&mut world, restored);
    world.write(restored, "set", ConsistencyLevel::Local, remove(1)).unwrap();
    world.run(SECOND);
    world.sim.heal();
    let resyncs = |world: &World| world.sim.machine(restored).unwrap().replica.stats().resyncs;
    let mut steps = 0;
    while resyncs(&world) == 0 {
        world.run(Duration::from_millis(1));
        steps += 1;
        assert!(steps < 30_000, "the member is not told to begin anew");
    }
    world.run(Duration::from_millis(2));
    world.sim.crash(restored);
    world.sim.start(restored);
    settle(&mut world).unwrap();
    for at in [other, restored] {
        assert_eq!(elements(world.sim.machine(at).unwrap(), "set"), [2], "{at:?}");
    }
}

/// Adds and removes an element, and restarts the node. So the members collect an incarnation.
fn collect_once(world: &mut World, at: Address, element: u64) {
    let epoch = |world: &World| world.sim.machine(at).unwrap().replica.stats().epoch;
    let before = epoch(world);
    for _ in 0..2 {
        restart(world, at);
        for change in [add(element), remove(element)] {
            world.write(at, "set", ConsistencyLevel::Local, change).unwrap();
        }
        world.run(5 * SECOND);
    }
    assert!(epoch(world) > before, "nothing was collected");
}

/// Returns three members. The last one has a backup with its elements 1 and 2.
fn with_backup() -> World {
    let setup = Setup { seed: 1, nodes: 3, config: config(), disk: |_| true, bug: None };
    let mut world = World::new(setup);
    world.run(2 * SECOND);
    for element in [1, 2] {
        world.write(Address(2), "set", ConsistencyLevel::All, add(element)).unwrap();
        world.run(SECOND);
        restart(&mut world, Address(2));
    }
    assert!(world.act(Address(2), Act::BackUp));
    world
}

fn evict_last(world: &mut World) {
    world.sim.partition(&[&[Address(2)]]);
    world.event(Address(0), Event::Retire(3));
    world.run(5 * SECOND);
}

/// Restores the last member while it is disconnected, adds the element 100 there, and checks the elements of all.
fn assert_elements_after_restore(mut world: World, expected: &[u64]) {
    world.sim.partition(&[&[Address(2)]]);
    restore(&mut world, Address(2));
    world.write(Address(2), "set", ConsistencyLevel::Local, add(100)).unwrap();
    world.run(SECOND);
    restart(&mut world, Address(2));

    settle(&mut world).unwrap();
    for host in world.hosts() {
        assert_eq!(elements(host, "set"), expected);
    }
}

#[test]
fn member_evicted_after_its_backup_resurrects_no_data() {
    let mut world = with_backup();
    world.write(Address(0), "set", ConsistencyLevel::All, remove(1)).unwrap();
    collect_once(&mut world, Address(1), 10);
    evict_last(&mut world);
    collect_once(&mut world, Address(1), 11);
    assert_elements_after_restore(world, &[2, 100]);
}

#[test]
fn member_that_has_rejoined_after_its_backup_resurrects_no_data() {
    let mut world = with_backup();
    evict_last(&mut world);
    for element in [1, 2] {
        world.write(Address(0), "set", ConsistencyLevel::Local, remove(element)).unwrap();
    }
    collect_once(&mut world, Address(1), 10);
    settle(&mut world).unwrap();
    assert_elements_after_restore(world, &[100]);
}

/// Restores one or two of five members from earlier copies, three times in a row. Data that most
/// members had acknowledged survives, and so do all later writes of the restored members.
fn restored(seed: u64, bug: Option<ReplicationDefect>) -> Result<World, String> {
    let setup = Setup { seed, nodes: 5, config: config(), disk: |_| true, bug };
    let mut world = World::new(setup);
    world.run(2 * SECOND);
    for _ in 0..3 {
        let first = world.dice.gen_range(5);
        let company = world.dice.gen_range(2);
        let victims: Vec<Address> = (first..=first + company)
            .map(|node| Address(u32::try_from(node % 5).unwrap()))
            .collect();
        for victim in &victims {
            world.act(*victim, Act::BackUp);
        }
        world.sim.set_faults(Faults { crash_every: Some(2 * SECOND), ..Faults::STORM });
        for _ in 0..20 {
            world.something(ConsistencyLevel::Majority);
            let ms = 20 + world.dice.gen_range(200);
            world.run(Duration::from_millis(ms));
            world.look()?;
        }
        world.heal(HEALED)?;
        let is_alone = world.dice.gen_bool(0.7);
        if is_alone {
            world.sim.partition(&[&victims]);
        }
        victims.iter().for_each(|victim| restore(&mut world, *victim));
        for _ in 0..10 {
            let lot = usize::try_from(world.dice.gen_range(2)).unwrap() % victims.len();
            let at = victims[lot];
            match world.dice.gen_range(4) {
                0 => world.add_and_remove(at, ConsistencyLevel::Local),
                1 => world.count(at, ConsistencyLevel::Local),
                2 => restart_soon(&mut world, at),
                _ => world.keep(at, ConsistencyLevel::Local),
            }
            world.run(Duration::from_millis(50));
        }
        settle(&mut world)?;
        world.judge()?;
    }
    Ok(world)
}

fn restart_soon(world: &mut World, at: Address) {
    world.sim.crash(at);
    world.run(Duration::from_millis(20));
    world.sim.start(at);
}

#[test]
fn several_restored_members_destroy_no_acknowledged_data() {
    campaign(6, |seed| restored(seed, None));
}

#[test]
fn storm_detects_incarnation_reused_from_disk() {
    let whys = ["was acknowledged and is lost", "the sum is", "goes back", "not equal after"];
    catches(ReplicationDefect::KeepsIncarnation, &whys, 20, restored);
}
