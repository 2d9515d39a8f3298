//! Adds and removals without end, with replicas that come and go: memory stays flat.

use std::time::Duration;

use macula_core::sim::Address;

use super::world::{Setup, World, config};
use crate::DeltaBuilder;
use crate::replication::{ConsistencyLevel, Event, KeyMutation};
use crate::types::{LwwElementSet, OrSet, PnCounter};

/// Number of elements at any time.
const LIVE: u64 = 50;

/// About how many bytes all of a replica takes, once everything has settled.
fn size(world: &mut World) -> usize {
    world.sim.heal();
    world.run(Duration::from_secs(8));
    let sizes = world.hosts().map(|host| {
        let stats = host.replica.stats();
        stats.weight + 48 * stats.spans + stats.buffered + 64 * stats.members
    });
    sizes.max().unwrap()
}

fn step(world: &mut World, n: u64) {
    let at = Address(u32::try_from(n % 3).unwrap());
    let new = n.to_be_bytes();
    let key = format!("set/{}", n % 4);
    let change = KeyMutation::of(move |set: &OrSet, write| set.add(new, write));
    world.write(at, &key, ConsistencyLevel::Local, change);
    // All that is old and known here: one that has just come back knows of little.
    let old = n.saturating_sub(LIVE).to_be_bytes();
    let change = KeyMutation::of(move |set: &OrSet, _| {
        let mut changes = DeltaBuilder::of(set);
        for element in set.iter().take_while(|element| ***element < old[..]) {
            changes.make(|set| Ok(set.remove(element)))?;
        }
        Ok(changes.finish())
    });
    world.write(at, &key, ConsistencyLevel::Local, change);
    if n.is_multiple_of(16) {
        let change = KeyMutation::of(move |set: &LwwElementSet, write| set.add(new, write));
        world.write(at, "latest", ConsistencyLevel::Local, change);
        let change = KeyMutation::of(move |set: &LwwElementSet, write| set.remove(new, write));
        world.write(at, "latest", ConsistencyLevel::Local, change);
        let change = KeyMutation::of(|sum: &PnCounter, write| sum.increment(1, write));
        world.write(at, "sum", ConsistencyLevel::Local, change);
    }
    if n.is_multiple_of(8) {
        world.run(Duration::from_millis(2));
    }
}

#[test]
fn memory_stays_flat_under_endless_additions_and_removals() {
    let steps = std::env::var("MACULA_CRDT_STEPS").map_or(6_000, |n| n.parse().unwrap());
    let setup = Setup { seed: 1, nodes: 3, config: config(), disk: |_| false, bug: None };
    let mut world = World::new(setup);
    world.run(Duration::from_secs(2));
    let mut before = 0;
    for n in 0..steps {
        step(&mut world, n);
        world.ended.clear();
        if n == 1_000 {
            before = size(&mut world);
        }
        if n % (steps / 40).max(500) == 499 {
            // A node that has lost its data returns as a new incarnation.
            world.run(Duration::from_millis(200));
            let lot = Address(u32::try_from(world.dice.gen_range(3)).unwrap());
            world.sim.crash(lot);
            world.sim.start(lot);
            world.run(Duration::from_millis(200));
        }
    }
    // After these steps, no element added by a departed incarnation is left.
    (steps..steps + 4 * LIVE).for_each(|n| step(&mut world, n));
    let after = size(&mut world);
    let all: Vec<_> = world.hosts().map(|host| host.replica.stats()).collect();
    assert!(
        after * 5 <= before * 6,
        "{before} bytes after 1,000 steps, {after} after {steps}: {all:#?}"
    );
    assert!(World::is_equal(&world.sim));
    let stats = world.hosts().next().unwrap().replica.stats();
    // Each node has its current incarnation, and one with the counts of all earlier ones.
    assert!(stats.spans <= 6 && stats.epoch > 0, "{stats:?}");
}

/// A member on disk is restarted so often, and writes something each time.
fn restarted(nodes: u32, lives: Duration) {
    let restarts = std::env::var("MACULA_CRDT_RESTARTS").map_or(300, |n| n.parse().unwrap());
    let setup = Setup { seed: 1, nodes, config: config(), disk: |_| true, bug: None };
    let (mut world, at) = (World::new(setup), Address(0));
    world.run(Duration::from_secs(2));
    let mut spans_max = 0;
    for n in 0_u64..restarts {
        world.sim.crash(at);
        world.sim.start(at);
        world.event(at, Event::KnowsMesh(true));
        let (new, old) = (n.to_be_bytes(), n.saturating_sub(5).to_be_bytes());
        let add = KeyMutation::of(move |set: &OrSet, write| set.add(new, write));
        let remove = KeyMutation::of(move |set: &OrSet, _| Ok(set.remove(&old)));
        let count = KeyMutation::of(|sum: &PnCounter, write| sum.increment(1, write));
        for (key, change) in [("set", add), ("set", remove), ("sum", count)] {
            world.write(at, key, ConsistencyLevel::Local, change).unwrap();
        }
        world.run(lives);
        world.ended.clear();
        let spans = world.hosts().map(|host| host.replica.stats().spans).max().unwrap();
        spans_max = spans_max.max(spans);
    }
    world.heal(Duration::from_secs(30)).unwrap();
    for host in world.hosts() {
        let sum = host.replica.bucket().read::<PnCounter>("sum").unwrap().unwrap();
        assert_eq!(sum.value(), i128::from(restarts));
    }
    assert!(spans_max <= 40, "{spans_max} spans, {nodes} nodes");
}

#[test]
fn memory_stays_flat_across_restarts_of_durable_member() {
    restarted(1, Duration::from_millis(300));
    restarted(3, Duration::from_millis(500));
}
