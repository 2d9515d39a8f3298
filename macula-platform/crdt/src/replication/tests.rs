//! Replicas in virtual time.

mod budgets;
mod clocks;
mod cost;
mod departures;
mod discovery;
mod disk;
mod durability;
mod encoding;
mod epochs;
mod garbage;
mod initiating;
mod leaving;
mod levels;
mod liars;
mod many;
mod member_tables;
mod overtaken;
mod probe;
mod pushing;
mod reading;
mod reports;
mod responding;
mod restored;
mod returning;
mod rights;
mod scripted;
mod storms;
mod surveys;
pub(crate) mod world;

use crate::replication::ReplicationDefect;
use world::World;

/// Runs a simulation for many seeds, and panics with the seed that fails.
fn campaign(otherwise: u64, run: impl Fn(u64) -> Result<World, String>) {
    for seed in macula_core::sim::seeds(otherwise) {
        if let Err(why) = run(seed) {
            panic!("seed {seed} fails (MACULA_SEED={seed}): {why}");
        }
    }
}

/// Checks that one of many seeds finds a bug, with one of `whys` as the reason.
fn catches(
    bug: ReplicationDefect,
    whys: &[&str],
    seeds: u64,
    run: impl Fn(u64, Option<ReplicationDefect>) -> Result<World, String>,
) {
    let mut others = Vec::new();
    for found in (0..seeds).filter_map(|seed| run(seed, Some(bug)).err()) {
        if whys.iter().any(|why| found.contains(why)) {
            return;
        }
        others.push(found);
    }
    panic!("{bug:?} is not found, or for something else: {others:#?}");
}
