//! Many replicas.
//!
//! `MACULA_CRDT_REPLICAS=100 cargo test -p macula-platform-crdt --release many_replicas -- --include-ignored` runs more.

use std::time::Duration;

use macula_core::sim::{Address, Faults};

use super::campaign;
use super::world::{Setup, World, config, number};
use crate::config::Config;
use crate::replication::ConsistencyLevel;

/// Default number of replicas.
const REPLICAS: u32 = 30;

/// Returns the number of replicas, which is even.
fn replicas() -> u32 {
    let replicas = std::env::var("MACULA_CRDT_REPLICAS").ok();
    replicas.map_or(REPLICAS, |value| value.parse().unwrap()).next_multiple_of(2)
}

fn apart_and_together(seed: u64) -> Result<World, String> {
    let nodes = replicas();
    let config = Config { collect_ms: 5_000, greet_ms_max: 4_000, ..config() };
    let mut world = World::new(Setup { seed, nodes, config, disk: |n| n % 2 == 0, bug: None });
    let met = world.sim.run_until_holds(Duration::from_secs(60), World::is_equal).unwrap();
    met.ok_or("they do not meet")?;
    let faults = Faults {
        loss: 0.05,
        crash_every: None,
        partition_every: Some(Duration::from_secs(2)),
        partition_max: Duration::from_secs(4),
        ..Faults::STORM
    };
    world.sim.set_faults(faults);
    let mut down = Vec::new();
    for _ in 0..30 {
        world.something(ConsistencyLevel::Local);
        world.run(Duration::from_millis(100));
        down.drain(..).for_each(|at| world.sim.start(at));
        if world.dice.gen_bool(0.5) {
            // Only nodes with a disk crash. Otherwise data that such a node alone had acknowledged
            // would be lost.
            let lot = u32::try_from(world.dice.gen_range(u64::from(nodes / 2))).unwrap();
            let at = Address(2 * lot + 1);
            assert!(number(at).is_multiple_of(2));
            world.sim.crash(at);
            down.push(at);
        }
    }
    down.drain(..).for_each(|at| world.sim.start(at));
    world.heal(Duration::from_secs(60))?;
    world.judge()?;
    Ok(world)
}

#[test]
fn many_replicas_converge() {
    campaign(1, apart_and_together);
}
