//! The key-value suite: three voters, each a process of this binary with its files on one disk, compared with plain
//! writes to that disk in the same run.

pub(super) mod cluster;
pub(super) mod disk;
mod failover;
pub(super) mod load;

use std::path::Path;
use std::time::Duration;

use macula_workload::kv::Consistency;

use self::cluster::{KvTestbed, TIMEOUT};
use self::disk::{PlainFile, VALUE_LEN};
use self::load::{KvOperation, Load, rate};
use super::report::{Measure, Suite, quantile};
use super::{Amounts, round_count};

/// Number of rounds of a measurement. The median counts.
const ROUNDS: usize = 5;

/// Number of leaders to kill.
const FAILOVERS: usize = 100;

/// Number of watchers of one prefix.
const WATCHES: usize = 64;

/// Time without a write before each put of `put_after_rest`.
const REST: Duration = Duration::from_millis(150);

/// Samples of each round: operations per second, or latencies in microseconds.
#[derive(Default)]
struct KeyValueSamples {
    append: Vec<f64>,
    append_64: Vec<f64>,
    append_1024: Vec<f64>,
    sequential: Vec<f64>,
    after_rest: Vec<f64>,
    put_64: Vec<f64>,
    put_1024: Vec<f64>,
    linearizable: Vec<f64>,
    lease: Vec<f64>,
    events: Vec<f64>,
}

/// Runs the suite, with its files in a folder of its own in `folder`.
pub(super) fn run(amounts: Amounts, folder: &Path) -> anyhow::Result<Suite> {
    let scratch = disk::ScratchDir::new(folder)?;
    let runtime = macula_terminal::process::runtime()?;
    let (samples, failovers) = runtime.block_on(measure(amounts.scale, &scratch))?;
    let disk = scratch.describe();
    Ok(Suite { disk: Some(disk), ..Suite::new("kv", report(samples, failovers)) })
}

async fn measure(
    scale: usize,
    scratch: &disk::ScratchDir,
) -> anyhow::Result<(KeyValueSamples, Vec<f64>)> {
    let mut plain = PlainFile::new(scratch)?;
    let mut cluster = KvTestbed::start(scratch, &[]).await?;
    let load = Load::new(cluster.kv().timeout(TIMEOUT), VALUE_LEN);
    let part = |whole: usize, callers: usize| (whole / scale / ROUNDS / callers).max(1);
    let mut samples = KeyValueSamples::default();
    load.run(KvOperation::Put, 64, 1).await?;

    // The measurements alternate in each round, so that a slow phase of the machine affects all of
    // them.
    for _ in 0..round_count(scale, ROUNDS) {
        samples.append.extend(micros(&plain.append(1, part(2_000, 1))?));
        let appends = plain.append(64, part(500, 1))?;
        samples.append_64.push(rate(appends.len() * 64, appends.iter().sum()));
        let appends = plain.append(1_024, part(100, 1))?;
        samples.append_1024.push(rate(appends.len() * 1_024, appends.iter().sum()));

        let put = load.run(KvOperation::Put, 1, part(1_000, 1)).await?;
        samples.sequential.extend(micros(&put.each));
        samples.after_rest.extend(micros(&load.put_after_rest(REST, part(100, 1)).await?));
        samples.put_64.push(load.run(KvOperation::Put, 64, part(40_000, 64)).await?.rate());
        samples
            .put_1024
            .push(load.run(KvOperation::Put, 1_024, part(100_000, 1_024)).await?.rate());

        let get =
            load.run(KvOperation::Get(Consistency::Linearizable), 64, part(100_000, 64)).await?;
        samples.linearizable.push(get.rate());
        let get = load.run(KvOperation::Get(Consistency::Lease), 64, part(100_000, 64)).await?;
        samples.lease.push(get.rate());
        samples.events.push(load.watch_rate(WATCHES, part(5_000, 1)).await?);
    }

    let failovers = failover::measure(&mut cluster, (FAILOVERS / scale).max(2)).await?;
    cluster.stop().await?;
    Ok((samples, failovers))
}

fn micros(times: &[Duration]) -> impl Iterator<Item = f64> {
    times.iter().map(|time| time.as_secs_f64() * 1e6)
}

fn report(mut samples: KeyValueSamples, mut failovers: Vec<f64>) -> Vec<Measure> {
    let append = quantile(&mut samples.append, 0.5);
    let append_p99 = quantile(&mut samples.append, 0.99);
    let append_64 = quantile(&mut samples.append_64, 0.5);
    let append_1024 = quantile(&mut samples.append_1024, 0.5);
    let sequential = quantile(&mut samples.sequential, 0.5);
    let linearizable = quantile(&mut samples.linearizable, 0.5);
    let batches = "appends to a file, with one fdatasync for as many values";

    vec![
        Measure::new("file_append", "us", append)
            .p99(append_p99)
            .note("256 bytes each, written and synced with fdatasync, one after another"),
        Measure::new("put_sequential", "us", sequential)
            .p99(quantile(&mut samples.sequential, 0.99))
            .against("one append with fdatasync", append)
            .note("one caller on a fourth node, values of 256 bytes"),
        Measure::new("put_after_rest", "us", quantile(&mut samples.after_rest, 0.5))
            .p99(quantile(&mut samples.after_rest, 0.99))
            .against("a put that follows another at once", sequential)
            .note("the same caller, after 150 ms without a write"),
        Measure::new("put_64", "1/s", quantile(&mut samples.put_64, 0.5))
            .against(batches, append_64)
            .note("64 callers"),
        Measure::new("put_1024", "1/s", quantile(&mut samples.put_1024, 0.5))
            .against(batches, append_1024)
            .note("1,024 callers"),
        Measure::new("get_linearizable_64", "1/s", linearizable)
            .note("64 callers on a fourth node"),
        Measure::new("get_lease_64", "1/s", quantile(&mut samples.lease, 0.5))
            .against("linearizable reads", linearizable),
        Measure::new("watch_fan_out", "1/s", quantile(&mut samples.events, 0.5))
            .note("events delivered to 64 watches of one prefix, during puts of 64 callers"),
        Measure::new("failover", "ms", quantile(&mut failovers, 0.5))
            .p99(quantile(&mut failovers, 0.99))
            .note("from `kill -9` of the leader to the next acknowledged write, with default settings"),
    ]
}
