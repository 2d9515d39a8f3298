//! Cost of anti-entropy between two replicas after a partition, in bytes for each key that differs.

use std::ops::Bound;
use std::time::Duration;

use anyhow::Context as _;
use macula_core::sim::{Address, Sim};
use macula_workload::crdt::bucket::put_state;
use macula_workload::crdt::codec::Encoder;
use macula_workload::crdt::config::Config;
use macula_workload::crdt::limits::Limits;
use macula_workload::crdt::proto::KeyMutation;
use macula_workload::crdt::types::GCounter;

use super::mesh::{ReplicaSim, converged, group, write};
use super::number;
use crate::Amounts;
use crate::report::Measure;

/// Number of keys.
const KEYS: usize = 1_000_000;

/// Duration of the partition: long enough for each replica to treat the other as unreachable, so
/// that nothing is pushed.
const PARTITION_DURATION: Duration = Duration::from_secs(60);

/// Interval of periodic syncs and garbage collection, so long that only triggered syncs run.
const LONG_INTERVAL_MS: u64 = 24 * 3_600_000;

fn config() -> Config {
    let limits = Limits { keys_max: 2 * KEYS, ..Limits::default() };
    Config {
        limits,
        sync_ms: LONG_INTERVAL_MS,
        collect_ms: LONG_INTERVAL_MS,
        retire_ms: 0,
        ..Config::default()
    }
}

fn key(number: usize) -> String {
    format!("players/{number:08}/score")
}

fn count(sim: &mut Sim<ReplicaSim>, at: Address, number: usize) {
    let count = KeyMutation::of(|sum: &GCounter, write| sum.increment(1, write));
    write(sim, at, &key(number), count);
}

/// Returns the encoded length of a key with its state.
fn len_of(sim: &Sim<ReplicaSim>, at: Address, number: usize) -> anyhow::Result<usize> {
    let key = key(number);
    let mut out = Encoder::default();
    let bucket = sim.machine(at).context("no such replica")?.0.bucket();
    let (key, entry) = bucket.entries(Bound::Included(&*key)).next().context("no such key")?;
    put_state(&mut out, key, entry.state());
    Ok(out.len())
}

/// Returns the bytes that both replicas send for each of `differ` keys that differ, and the mean
/// size of such a key.
fn differing(sim: &mut Sim<ReplicaSim>, keys: usize, differ: usize) -> anyhow::Result<(f64, f64)> {
    sim.partition(&[&[Address(0)]]);
    let mut size = 0;
    for turn in 0..differ {
        let at = Address(u32::from(turn % 2 == 0));
        let number = turn * (keys / differ);
        count(sim, at, number);
        size += len_of(sim, at, number)?;
    }

    sim.run_until(sim.now() + PARTITION_DURATION)?;
    let before = sim.sent().bytes;
    sim.heal_partition();
    converged(sim)?;
    let sent = usize::try_from(sim.sent().bytes - before)?;
    Ok((number(sent) / number(differ), number(size) / number(differ)))
}

pub(super) fn measure(amounts: Amounts) -> anyhow::Result<Vec<Measure>> {
    let keys = (KEYS / amounts.scale).max(1_000);
    let mut sim = group(amounts.seed, 2, config())?;

    // The second replica starts after all writes, and receives all keys.
    sim.crash(Address(1));
    (0..keys).for_each(|number| count(&mut sim, Address(0), number));
    let before = sim.sent().bytes;
    sim.start(Address(1));
    converged(&mut sim)?;
    let all = number(usize::try_from(sim.sent().bytes - before)?);

    let mut measured = |name, whole_name, few: usize, note| {
        let differ = (few / amounts.scale).clamp(10, keys);
        let (sent, size) = differing(&mut sim, keys, differ)?;
        let whole = sent * number(differ);
        anyhow::Ok([
            Measure::new(name, "B", sent)
                .against("the size of one differing key with its state", size)
                .note(note),
            Measure::new(whole_name, "B", whole).against("sending all keys", all),
        ])
    };

    let results = [
        measured(
            "sync_bytes_10",
            "sync_10_of_all",
            10,
            "for each differing key, when 10 of 1,000,000 keys differ",
        )?,
        measured(
            "sync_bytes_1k",
            "sync_1k_of_all",
            1_000,
            "for each differing key, when 1,000 keys differ",
        )?,
        measured(
            "sync_bytes_100k",
            "sync_100k_of_all",
            100_000,
            "for each differing key, when 100,000 keys differ",
        )?,
    ];
    Ok(results.into_iter().flatten().collect())
}
