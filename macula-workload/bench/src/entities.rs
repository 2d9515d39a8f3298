//! The entity suite: three processes that host the entities and are the voters, and callers on a fourth node.

mod archive;
mod costs;
mod counter;
mod load;
mod moves;
mod overload;
pub(super) mod server_cpu;

use std::path::Path;
use std::time::Duration;

use macula_workload::Node;

use self::archive::BenchArchive;
use self::counter::{COLD_IDLE, Cold, ECHO, Hot, VALUE_LEN, Work};
pub(crate) use self::load::{CallTimings, run_callers};
pub(crate) use self::moves::wait_balanced;
use super::kv::cluster::{KvTestbed, TIMEOUT};
use super::kv::disk::ScratchDir;
use super::report::{Measure, Suite, quantile};
use super::{Amounts, round_count};

/// Number of rounds of a measurement. The median counts.
const ROUNDS: usize = 5;

/// Number of entities among which the callers choose.
const ENTITIES: usize = 10_000;

/// Number of stored entities with `--large`.
const LARGE: usize = 1_000_000;

pub(super) fn run(amounts: Amounts, folder: &Path) -> anyhow::Result<Suite> {
    run_on_hosts("entities", &["--host-bench-entities"], folder, async |cluster| {
        let node = cluster.client().clone();
        let scale = amounts.scale;
        if amounts.large {
            return growth(cluster, scale).await;
        }

        let mut results = vec![memory(cluster, scale).await?];
        results.extend(rates(&node, scale).await?);
        results.push(first_request(&node, scale).await?);
        results.extend(moves::measure(cluster, round_count(scale, 6)).await?);
        Ok(results)
    })
}

/// Makes a node a host of the benchmark.
pub(crate) async fn host(node: &Node) -> macula_workload::Result<()> {
    node.spawn_entities(BenchArchive::entities().idle(COLD_IDLE)).await?;
    counter::host(node).await
}

/// Runs only the measurements of `--costs`.
pub(super) fn run_costs(amounts: Amounts, folder: &Path) -> anyhow::Result<Suite> {
    run_on_hosts("entities", &["--host-bench-entities"], folder, async |cluster| {
        Box::pin(costs::measure(cluster, amounts.scale)).await
    })
}

/// Runs only the measurements of `--overload`.
pub(super) fn run_overload(amounts: Amounts, folder: &Path) -> anyhow::Result<Suite> {
    run_on_hosts("entities", &["--host-bench-entities"], folder, async |cluster| {
        Box::pin(overload::measure(cluster, amounts.scale)).await
    })
}

/// Runs a suite on three voters, which their flags make the hosts of its kinds.
pub(crate) fn run_on_hosts(
    suite: &'static str,
    flags: &'static [&'static str],
    folder: &Path,
    measure: impl AsyncFnOnce(&mut KvTestbed) -> anyhow::Result<Vec<Measure>>,
) -> anyhow::Result<Suite> {
    let scratch = ScratchDir::new(folder)?;
    macula_terminal::process::runtime()?.block_on(async {
        let mut cluster = KvTestbed::start(&scratch, flags).await?;
        wait_balanced(&cluster).await?;
        let results = measure(&mut cluster).await?;
        cluster.stop().await?;
        Ok(Suite { disk: Some(scratch.describe()), ..Suite::new(suite, results) })
    })
}

/// Sends `count` requests to the entities with the numbers below `entities`.
async fn hot(
    node: &Node,
    work: Work,
    callers: usize,
    count: usize,
    entities: usize,
) -> anyhow::Result<CallTimings> {
    run_callers(node, callers, count, move |node, number| async move {
        let entity = node.entity::<Hot>((number % entities).to_string());
        entity.call(&work).timeout(TIMEOUT).await?;
        Ok(())
    })
    .await
}

/// Sends one request to each of the [`Cold`] entities with these numbers.
async fn cold(
    node: &Node,
    work: Work,
    callers: usize,
    numbers: std::ops::Range<usize>,
) -> anyhow::Result<CallTimings> {
    let first = numbers.start;
    run_callers(node, callers, numbers.len(), move |node, number| async move {
        // Only every tenth entity gets a reminder.
        let work = if work == Work::WriteAndRemind && number % 10 > 0 { Work::Write } else { work };
        let entity = node.entity::<Cold>((first + number).to_string());
        entity.call(&work).timeout(TIMEOUT).await?;
        Ok(())
    })
    .await
}

/// Puts `count` values of `len` bytes into the key-value store.
pub(crate) async fn puts(
    node: &Node,
    callers: usize,
    count: usize,
    len: usize,
) -> anyhow::Result<CallTimings> {
    run_callers(node, callers, count, move |node, number| async move {
        let key = format!("bench/{}", number % ENTITIES);
        Ok(node.kv().timeout(TIMEOUT).put(key, vec![7; len]).await.map(drop)?)
    })
    .await
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
async fn memory(cluster: &KvTestbed, scale: usize) -> anyhow::Result<Measure> {
    // Resident memory can fall by 1 MB at any time, which would hide the growth from a few hundred entities.
    let count = (3 * ENTITIES / scale).max(ENTITIES);

    // Requests to a few entities come first, so that one-time costs are not counted.
    hot(cluster.client(), Work::Read, 64, (ENTITIES / scale).max(100), 64).await?;

    let before = cluster.resident_bytes(|_| true)?;
    hot(cluster.client(), Work::Read, 64, count, count).await?;
    let grown = cluster.resident_bytes(|_| true)?.saturating_sub(before);
    let each = grown as f64 / count as f64;
    Ok(Measure::new("entity_memory", "B", each)
        .note("growth of the hosts' resident memory for each of 30,000 entities"))
}

/// Requests per second, with a sample for each round.
#[derive(Default)]
struct EntityRateSamples {
    calls: Vec<f64>,
    reads: Vec<f64>,
    puts: Vec<f64>,
    writes: Vec<f64>,
    single_puts: Vec<f64>,
    one_entity: Vec<f64>,
}

async fn rates(node: &Node, scale: usize) -> anyhow::Result<Vec<Measure>> {
    let part = |whole: usize| (whole / scale).max(8);
    let entities = (ENTITIES / scale).max(1);

    let mut samples = EntityRateSamples::default();
    for _ in 0..round_count(scale, ROUNDS) {
        let calls = run_callers(node, 64, part(40_000), |node, number| async move {
            Ok(node.rpc().request::<_, usize>(ECHO, &number).await.map(drop)?)
        });
        samples.calls.push(calls.await?.rate);
        samples.reads.push(hot(node, Work::Read, 64, part(40_000), entities).await?.rate);
        samples.puts.push(puts(node, 1_024, part(40_000), VALUE_LEN).await?.rate);
        samples.writes.push(hot(node, Work::Write, 1_024, part(40_000), entities).await?.rate);
        samples.single_puts.push(puts(node, 1, part(500), VALUE_LEN).await?.rate);
        samples.one_entity.push(hot(node, Work::Write, 64, part(10_000), 1).await?.rate);
    }

    Ok(vec![
        Measure::new("write_1024", "1/s", quantile(&mut samples.writes, 0.5))
            .against("puts to the key-value store", quantile(&mut samples.puts, 0.5))
            .note("1,024 callers, 10,000 entities with 256 bytes of state"),
        Measure::new("read_64", "1/s", quantile(&mut samples.reads, 0.5))
            .against("calls of a procedure", quantile(&mut samples.calls, 0.5))
            .note("64 callers, 10,000 entities"),
        Measure::new("write_one_entity_64", "1/s", quantile(&mut samples.one_entity, 0.5))
            .against("puts, one after another", quantile(&mut samples.single_puts, 0.5))
            .note("64 callers"),
    ])
}

/// Returns the median durations of the first and of the second read of stored entities, in microseconds.
async fn read_twice(node: &Node, numbers: impl Iterator<Item = usize>) -> anyhow::Result<[f64; 2]> {
    // Idle entities leave memory, so that the first read has to load them from the store.
    tokio::time::sleep(COLD_IDLE + Duration::from_secs(1)).await;
    let mut samples: [Vec<f64>; 2] = Default::default();
    for number in numbers {
        for all in &mut samples {
            let read = cold(node, Work::Read, 1, number..number + 1).await?;
            all.push(read.longest.as_secs_f64() * 1e6);
        }
    }
    Ok(samples.map(|mut all| quantile(&mut all, 0.5)))
}

async fn first_request(node: &Node, scale: usize) -> anyhow::Result<Measure> {
    let numbers = 0..(1_000 / scale).max(8);
    cold(node, Work::Write, 64, numbers.clone()).await?;
    let [first, later] = read_twice(node, numbers).await?;
    Ok(Measure::new("first_request", "us", first)
        .against("a later request", later)
        .note("read of a stored entity"))
}

/// Figures of [`growth`] for one number of stored entities.
#[derive(Clone, Copy, Default)]
struct StoredFigures {
    first_request_us: f64,
    /// Writes per second.
    write_rate: f64,
    takeover_ms: f64,
}

/// Measures with a tenth of [`LARGE`] stored entities, and then with all. Every tenth has a reminder.
async fn growth(cluster: &mut KvTestbed, scale: usize) -> anyhow::Result<Vec<Measure>> {
    let node = cluster.client().clone();
    let all = (LARGE / scale).max(80);
    let mut stored = 0;
    let mut found = Vec::new();
    for count in [all / 10, all] {
        cold(&node, Work::WriteAndRemind, 256, stored..count).await?;
        stored = count;
        let [first, _] = read_twice(&node, (0..count).step_by(count.div_ceil(1_000))).await?;

        let mut writes = Vec::new();
        for _ in 0..round_count(scale, ROUNDS) {
            let entities = (ENTITIES / scale).max(1);
            writes.push(hot(&node, Work::Write, 1_024, all / 25, entities).await?.rate);
        }
        let mut takeovers = moves::takeovers(cluster, round_count(scale, 3)).await?;
        found.push(StoredFigures {
            first_request_us: first,
            write_rate: quantile(&mut writes, 0.5),
            takeover_ms: quantile(&mut takeovers, 0.5),
        });
    }

    let tenth = found.first().copied().unwrap_or_default();
    let whole = found.last().copied().unwrap_or_default();
    let baseline = "a tenth of the entities";
    Ok(vec![
        Measure::new("first_request_1m", "us", whole.first_request_us)
            .against(baseline, tenth.first_request_us),
        Measure::new("write_1024_1m", "1/s", whole.write_rate).against(baseline, tenth.write_rate),
        Measure::new("takeover_1m", "ms", whole.takeover_ms).against(baseline, tenth.takeover_ms),
    ])
}
