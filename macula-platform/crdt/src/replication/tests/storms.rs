//! Five replicas in bad weather.

use std::time::Duration;

use macula_core::sim::{Address, Faults};

use super::world::{Setup, World, config};
use super::{campaign, catches};
use crate::replication::{ConsistencyLevel, ReplicationDefect};

const NODES: u32 = 5;

const WRITES: u64 = 60;

/// Default number of seeds.
const SEEDS: u64 = 6;

/// Time within which all replicas must be equal.
const HEALED: Duration = Duration::from_secs(30);

fn met(world: &mut World) -> Result<(), String> {
    let met = world.sim.run_until_holds(HEALED, World::is_equal).unwrap();
    met.map(drop).ok_or_else(|| "they do not meet".to_owned())
}

/// Writes at all levels, in the worst of weathers.
fn storm(world: &mut World) -> Result<(), String> {
    world.sim.set_faults(Faults::STORM);
    for _ in 0..WRITES {
        let levels = [
            ConsistencyLevel::Local,
            ConsistencyLevel::N(2),
            ConsistencyLevel::Majority,
            ConsistencyLevel::All,
        ];
        let lot = usize::try_from(world.dice.gen_range(4)).unwrap();
        world.something(levels[lot]);
        let ms = 20 + world.dice.gen_range(200);
        world.run(Duration::from_millis(ms));
        world.look()?;
    }
    Ok(())
}

/// All nodes have disks, and any of them crashes. Data that any node acknowledged survives.
fn with_disks(seed: u64, bug: Option<ReplicationDefect>) -> Result<World, String> {
    let setup = Setup { seed, nodes: NODES, config: config(), disk: |_| true, bug };
    let mut world = World::new(setup);
    met(&mut world)?;
    storm(&mut world)?;
    world.heal(HEALED)?;
    world.judge()?;
    Ok(world)
}

/// Two of five nodes lose their memory repeatedly. Data that most nodes acknowledged survives.
fn without_disks(seed: u64, bug: Option<ReplicationDefect>) -> Result<World, String> {
    let setup = Setup { seed, nodes: NODES, config: config(), disk: |_| false, bug };
    let mut world = World::new(setup);
    met(&mut world)?;
    world.sim.set_faults(Faults { crash_every: None, ..Faults::STORM });
    for _ in 0..WRITES {
        world.something(ConsistencyLevel::Majority);
        if world.dice.gen_bool(0.15) {
            let victim = Address(u32::try_from(world.dice.gen_range(2)).unwrap());
            world.sim.crash(victim);
            let ms = world.dice.gen_range(500);
            world.run(Duration::from_millis(ms));
            world.sim.start(victim);
        }
        let ms = 20 + world.dice.gen_range(200);
        world.run(Duration::from_millis(ms));
        world.look()?;
    }
    world.heal(HEALED)?;
    world.judge()?;
    Ok(world)
}

#[test]
fn durable_replicas_lose_no_acknowledged_data_and_resurrect_none() {
    campaign(SEEDS, |seed| with_disks(seed, None));
}

#[test]
fn majority_writes_survive_loss_of_two_members_without_disks() {
    campaign(SEEDS, |seed| without_disks(seed, None));
}

/// A node loses its data between sending its context and sending its states.
#[test]
fn sync_session_is_bound_to_one_incarnation_of_peer() {
    without_disks(13_144, None).map(drop).unwrap();
}

#[test]
fn storm_contains_all_kinds_of_faults() {
    let mut lines = String::new();
    // Always the default number of seeds.
    for seed in 0..SEEDS {
        let setup = Setup { seed, nodes: NODES, config: config(), disk: |_| true, bug: None };
        let mut world = World::new(setup);
        met(&mut world).unwrap();
        world.sim.keep_lines(usize::MAX);
        storm(&mut world).unwrap();
        lines.push_str(&world.sim.lines());
        lines.push('\n');
    }
    let count =
        |word: &str| lines.lines().filter(|line| line.split(' ').nth(1) == Some(word)).count();
    for (word, least) in [("crash", 2), ("start", 2), ("sever", 1), ("mend", 1), ("lost", 10)] {
        assert!(count(word) >= least, "{word}: {}", count(word));
    }
}

#[test]
fn storm_is_deterministic_for_each_seed() {
    let hash = |seed| with_disks(seed, None).unwrap().sim.hash();
    assert_eq!(hash(1), hash(1));
    assert_ne!(hash(1), hash(2));
}

#[test]
fn storm_detects_reused_dot() {
    catches(ReplicationDefect::ReusedDots, &["was acknowledged and is lost"], 20, without_disks);
}

#[test]
fn storm_detects_missing_anti_entropy() {
    catches(ReplicationDefect::NeverLooks, &["not equal after"], 20, with_disks);
}
