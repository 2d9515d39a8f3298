//! The job suite: three processes that are workers and voters, and producers on a fourth node.

mod by_id;
mod commits;
pub(crate) mod idle;
mod worker;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::entity::EntityAddress;
use macula_workload::job::{Job as _, QueueRef};
use macula_workload::{Node, NodeId};

pub(crate) use self::worker::host;
use self::worker::{BenchJob, BenchProducer, PAYLOAD_LEN, WorkerLog};
use super::entities::{puts, run_callers, run_on_hosts, wait_balanced};
use super::kv::cluster::{KvTestbed, TIMEOUT};
use super::kv::load::rate;
use super::report::{Measure, Suite, quantile};
use super::{Amounts, round_count};

/// Number of rounds of a measurement. The median counts.
const ROUNDS: usize = 3;

/// Number of callers, of keys, and of entities that enqueue.
const CALLERS: usize = 1_024;

/// Time between two reads of the queue's counts, and between two jobs for an idle queue.
const INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy)]
enum JobProducer {
    Plain,
    Keyed,
    Entities,
}

pub(super) fn run(amounts: Amounts, folder: &Path) -> Result<Suite> {
    run_on_hosts("jobs", &["--host-bench-jobs"], folder, async |cluster| {
        // The first job creates the queue, if no worker has done that yet.
        enqueue(cluster.client(), JobProducer::Plain, 1).await?;
        wait_done(cluster, 1).await?;
        verify(cluster, 1).await?;

        if amounts.large {
            let mut results = growth(cluster, amounts.scale).await?;
            results.extend(by_id::measure(cluster.client(), amounts.scale).await?);
            return Ok(results);
        }

        let mut results = Vec::from(latency(cluster, amounts.scale).await?);
        results.extend(rates(cluster, amounts.scale).await?);
        results.push(commits::slow_keyed_rate(cluster, amounts.scale).await?);
        results.push(commits::of_single_job(cluster, amounts.scale).await?);
        Ok(results)
    })
}

fn queue(cluster: &KvTestbed) -> QueueRef {
    cluster.client().jobs().queue(BenchJob::QUEUE)
}

/// Enqueues the jobs with the numbers below `count`. Each caller waits for the commit of each job.
async fn enqueue(node: &Node, source: JobProducer, count: usize) -> Result<()> {
    let send = move |node: Node, number| async move {
        let job = BenchJob::new(number, None);
        let key = || (number % CALLERS).to_string();
        match source {
            JobProducer::Plain => drop(node.enqueue(&job).timeout(TIMEOUT).await?),
            JobProducer::Keyed => drop(node.enqueue(&job).key(key()).timeout(TIMEOUT).await?),
            JobProducer::Entities => {
                node.entity::<BenchProducer>(key()).produce(job).timeout(TIMEOUT).await?;
            }
        }
        Ok(())
    };
    run_callers(node, CALLERS, count, send).await.map(drop)
}

/// Waits until the queue has committed the end of `count` jobs since its creation.
async fn wait_done(cluster: &KvTestbed, count: u64) -> Result<()> {
    let end = TokioClock.now() + 10 * TIMEOUT;
    while queue(cluster).status().await?.done < count {
        ensure!(TokioClock.now() < end, "the jobs did not end in time");
        tokio::time::sleep(INTERVAL).await;
    }
    Ok(())
}

/// Checks that a handler has run each job with a number below `count`. Returns their waits, in microseconds.
async fn verify(cluster: &KvTestbed, count: usize) -> Result<Vec<f64>> {
    let mut logs: Vec<WorkerLog> = Vec::new();
    for name in cluster.voters().map(WorkerLog::procedure) {
        logs.push(cluster.client().rpc().request(&name, &()).timeout(TIMEOUT).await?);
    }

    let lost = (0..count).filter(|number| !logs.iter().any(|log| log.contains(*number))).count();
    ensure!(lost == 0, "{lost} of {count} jobs have not run");
    Ok(logs.iter().flat_map(|log| &log.waits).map(|wait| wait.as_secs_f64() * 1e6).collect())
}

/// Returns the rate of `count` jobs until their ends are committed. Without a source, they wait in the paused queue.
async fn job_rate(cluster: &KvTestbed, source: Option<JobProducer>, count: usize) -> Result<f64> {
    let before = queue(cluster).status().await?.done;
    let began = TokioClock.now();
    match source {
        Some(source) => enqueue(cluster.client(), source, count).await?,
        None => queue(cluster).resume().await?,
    }
    wait_done(cluster, before + count as u64).await?;
    let took = TokioClock.now() - began;

    verify(cluster, count).await?;
    Ok(rate(count, took))
}

async fn add_backlog(cluster: &KvTestbed, count: usize) -> Result<()> {
    queue(cluster).pause().await?;
    enqueue(cluster.client(), JobProducer::Plain, count).await
}

async fn latency(cluster: &KvTestbed, scale: usize) -> Result<[Measure; 2]> {
    let node = cluster.client();
    let count = (300 / scale).max(8);
    let mut single_puts = Vec::new();
    for _ in 0..count {
        single_puts.push(put_time_us(node).await?);
    }

    // Each job ends before the next is enqueued, so each finds an idle queue. Nodes are slower after a pause, so a put with
    // the same pause follows each job.
    let done_before = queue(cluster).status().await?.done;
    let mut idle_puts = Vec::new();
    for number in 0..count {
        let pause = async || {
            tokio::time::sleep(INTERVAL).await;
            wait_done(cluster, done_before + number as u64 + 1).await
        };
        node.enqueue(&BenchJob::new(number, Some(TokioClock.since_epoch()))).await?;
        pause().await?;
        idle_puts.push(put_time_us(node).await?);
        pause().await?;
    }

    let mut waits = verify(cluster, count).await?;
    let wait = quantile(&mut waits, 0.5);
    Ok([
        Measure::new("enqueue_to_start", "us", wait)
            .p99(quantile(&mut waits, 0.99))
            .against("one put", quantile(&mut single_puts, 0.5))
            .note("one job at a time; all jobs and puts have a payload of 100 bytes"),
        Measure::new("start_to_idle_put", "us", wait)
            .against("one put after a pause", quantile(&mut idle_puts, 0.5))
            .note("the same jobs; each job and each put follows a pause of 10 ms"),
    ])
}

async fn put_time_us(node: &Node) -> Result<f64> {
    Ok(puts(node, 1, 1, PAYLOAD_LEN).await?.longest.as_secs_f64() * 1e6)
}

/// Jobs or puts per second, with a sample for each round.
#[derive(Default)]
struct JobRateSamples {
    backlog: Vec<f64>,
    puts: Vec<f64>,
    plain: Vec<f64>,
    keyed: Vec<f64>,
    entities: Vec<f64>,
}

async fn rates(cluster: &KvTestbed, scale: usize) -> Result<[Measure; 6]> {
    let part = |whole: usize| (whole / scale).max(8);
    let mut samples = JobRateSamples::default();
    for _ in 0..round_count(scale, ROUNDS) {
        add_backlog(cluster, part(50_000)).await?;
        samples.backlog.push(job_rate(cluster, None, part(50_000)).await?);
        samples.puts.push(puts(cluster.client(), CALLERS, part(40_000), PAYLOAD_LEN).await?.rate);
        samples.plain.push(job_rate(cluster, Some(JobProducer::Plain), part(50_000)).await?);
        samples.keyed.push(job_rate(cluster, Some(JobProducer::Keyed), part(20_000)).await?);
        samples.entities.push(job_rate(cluster, Some(JobProducer::Entities), part(20_000)).await?);
    }

    let puts = quantile(&mut samples.puts, 0.5);
    let beside = |name, mut rates: Vec<f64>| {
        Measure::new(name, "1/s", quantile(&mut rates, 0.5)).against("puts", puts)
    };
    let plain = quantile(&mut samples.plain, 0.5);
    let keyed = quantile(&mut samples.keyed, 0.5);
    let entities = quantile(&mut samples.entities, 0.5);
    Ok([
        beside("enqueue_and_run", samples.plain).note("1,024 callers, as for the puts"),
        beside("backlog", samples.backlog)
            .note("50,000 waiting jobs; each worker runs up to 1,024"),
        beside("with_keys", samples.keyed).note("enqueue and run, with 1,024 keys"),
        beside("from_entities", samples.entities)
            .note("enqueue and run, by requests to 1,024 entities"),
        Measure::new("keys_to_plain", "1/s", keyed).against("plain jobs", plain),
        Measure::new("entities_to_plain", "1/s", entities).against("plain jobs", plain),
    ])
}

async fn owner(node: &Node) -> Result<NodeId> {
    let address = EntityAddress::new("macula-jobs", BenchJob::QUEUE)?;
    node.entities().owner(&address).await?.context("the queue has no owner")
}

/// Returns the time from the kill of the queue's owner until the next one has read the first jobs, in milliseconds.
async fn takeover(cluster: &mut KvTestbed) -> Result<f64> {
    let owner = owner(cluster.client()).await?;
    let began = TokioClock.now();
    cluster.kill(owner)?;
    while let Err(error) = queue(cluster).status().await {
        ensure!(TokioClock.now() < began + TIMEOUT, "no node has taken the queue over: {error}");
        tokio::time::sleep(INTERVAL).await;
    }
    let took = TokioClock.now() - began;

    cluster.restart(owner)?;
    wait_balanced(cluster).await?;
    Ok(took.as_secs_f64() * 1e3)
}

/// Figures of [`growth`] for one size of the backlog.
struct BacklogFigures {
    /// Jobs per second.
    rate: f64,
    takeover_ms: f64,
    owner_memory_mb: f64,
    /// Mean of the two voters that do not own the queue.
    voter_memory_mb: f64,
}

/// Measures memory and takeovers while `count` jobs wait, and then runs the jobs.
#[expect(clippy::cast_precision_loss, reason = "sizes far below 2^52")]
async fn with_backlog(
    cluster: &mut KvTestbed,
    count: usize,
    rounds: usize,
) -> Result<BacklogFigures> {
    add_backlog(cluster, count).await?;

    let owner = owner(cluster.client()).await?;
    let own = cluster.resident_bytes(|node| node == owner)? as f64 / 1e6;
    let others = cluster.resident_bytes(|node| node != owner)? as f64 / 1e6;

    let mut takeovers = Vec::new();
    for _ in 0..rounds {
        takeovers.push(takeover(cluster).await?);
    }

    Ok(BacklogFigures {
        rate: job_rate(cluster, None, count).await?,
        takeover_ms: quantile(&mut takeovers, 0.5),
        owner_memory_mb: own,
        voter_memory_mb: others / 2.0,
    })
}

async fn growth(cluster: &mut KvTestbed, scale: usize) -> Result<Vec<Measure>> {
    let count = 1_000_000 / scale;
    let rounds = round_count(scale, ROUNDS);
    let tenth = with_backlog(cluster, count / 10, rounds).await?;
    let whole = with_backlog(cluster, count, rounds).await?;

    let baseline = "a tenth of the jobs";
    Ok(vec![
        Measure::new("backlog_1m", "1/s", whole.rate)
            .against(baseline, tenth.rate)
            .note("working off a million jobs"),
        Measure::new("takeover_1m", "ms", whole.takeover_ms)
            .against(baseline, tenth.takeover_ms)
            .note("from `kill -9` of the queue's owner to the next reply"),
        Measure::new("owner_memory_1m", "MB", whole.owner_memory_mb)
            .against(baseline, tenth.owner_memory_mb)
            .note("resident memory of the owner, which is a voter too"),
        Measure::new("voter_memory_1m", "MB", whole.voter_memory_mb)
            .against(baseline, tenth.voter_memory_mb)
            .note("mean of the other two; the embedded store is in each voter"),
    ])
}
