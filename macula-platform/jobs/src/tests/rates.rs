//! Rates and costs of jobs with keys and from entities, if each commit takes 10 ms of virtual time.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use macula_core::clock::{Clock as _, TokioClock};
use macula_platform_entity::harness::ClusterSetup;
use tokio::time::sleep;

use super::cluster::{JobCluster, MS, queue, setup};
use super::program::{Submission, Task, task};
use crate::JobsInternals as _;

/// Number of callers, of keys, and of entities.
const CALLERS: u64 = 1_024;

/// Number of the jobs of each caller.
const ROUNDS: u64 = 6;

/// Jobs per second, and the costs of a thousand jobs.
#[derive(Debug)]
struct SimulatedJobCosts {
    rate: u128,
    commits: u64,
    rows_written: u64,
    rows_read: u64,
}

async fn start(is_embedded: bool) -> JobCluster {
    let setup = ClusterSetup { is_embedded, ..setup() };
    JobCluster::with(setup, queue().concurrency_max(1_024)).await.0
}

/// Measures from the beginning of some work until all jobs have ended.
async fn measure(cluster: &JobCluster, work: impl Future) -> SimulatedJobCosts {
    {
        let mut rates = cluster.nodes.rates.lock();
        // The round trip to the store adds 2 ms.
        rates.commit_delay = 8 * MS;
        rates.commits = 0;
        rates.rows_written = 0;
        rates.rows_read = 0;
    }

    let count = CALLERS * ROUNDS;
    let began = TokioClock.now();
    work.await;
    while cluster.queue.status().await.unwrap().done < count {
        assert!(TokioClock.now() < began + 60_000 * MS, "the jobs do not end");
        sleep(MS).await;
    }

    let rates = cluster.nodes.rates.lock();
    SimulatedJobCosts {
        rate: u128::from(count) * 1_000 / (TokioClock.now() - began).as_millis(),
        commits: rates.commits * 1_000 / count,
        rows_written: rates.rows_written as u64 * 1_000 / count,
        rows_read: rates.rows_read as u64 * 1_000 / count,
    }
}

/// Runs all callers, each of which waits for each of its jobs.
async fn call(send: impl AsyncFn(String, u64)) {
    let callers = (0..CALLERS).map(async |caller| {
        for round in 0..ROUNDS {
            send(caller.to_string(), round * CALLERS + caller).await;
        }
    });
    join_all(callers).await;
}

async fn enqueue_keyed(cluster: &JobCluster) {
    call(async |key, token| drop(cluster.jobs.enqueue(&task(token, &[])).key(key).await.unwrap()))
        .await;
}

async fn assert_order_of_keys(cluster: &JobCluster) {
    cluster.ends_with(CALLERS * ROUNDS, 0).await;
    let mut rounds = BTreeMap::<_, Vec<_>>::new();
    for token in cluster.runs(|run| run.token) {
        rounds.entry(token % CALLERS).or_default().push(token / CALLERS);
    }
    assert!(rounds.into_values().all(|seen| seen.into_iter().eq(0..ROUNDS)));
}

#[tokio::test(start_paused = true)]
async fn keyed_jobs_reach_8000_a_second_in_both_stores() {
    for is_embedded in [false, true] {
        let cluster = start(is_embedded).await;
        let costs = measure(&cluster, enqueue_keyed(&cluster)).await;
        assert!(costs.rate >= 8_000 && costs.commits <= 10, "{costs:?}");
        assert!(costs.rows_written <= 4_500 && costs.rows_read <= 500, "{costs:?}");
        assert_order_of_keys(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn keyed_backlog_reaches_8000_a_second_without_cached_rows() {
    for is_embedded in [false, true] {
        let cluster = start(is_embedded).await;
        cluster.queue.pause().await.unwrap();
        enqueue_keyed(&cluster).await;

        let costs = measure(&cluster, async { cluster.queue.resume().await.unwrap() }).await;
        assert!(costs.rate >= 8_000, "{costs:?}");
        assert_order_of_keys(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_of_entities_reach_8000_a_second() {
    for is_embedded in [false, true] {
        let mut cluster = start(is_embedded).await;
        cluster.host_orders().await;
        // The host takes its shards in this time.
        sleep(1_000 * MS).await;

        let place = call(async |order, token| {
            let new = Submission { omits_report: true, ..Submission::of(task(token, &[])) };
            new.place(&cluster.jobs, &order).await.unwrap();
        });
        let costs = measure(&cluster, place).await;
        assert!(costs.rate >= 8_000 && costs.commits <= 40, "{costs:?}");
        cluster.ends_with(CALLERS * ROUNDS, 0).await;
    }
}

/// The cluster checks the size of each commit.
#[tokio::test(start_paused = true)]
async fn burst_of_entities_with_long_keys_and_reports_fits_each_store_and_a_small_queue() {
    for (is_narrow, bytes_max) in [(true, 1 << 20), (false, 1 << 20), (false, 20_000)] {
        let (mut cluster, _) =
            JobCluster::of(queue().concurrency_max(1_024).bytes_max(bytes_max)).await;
        *cluster.nodes.memory.is_narrow.lock() = is_narrow;
        cluster.host_orders().await;

        let placed = (0..400).map(async |token| {
            let name = format!("{:0256}", token % 300);
            let new = Submission { key: Some(name.clone()), ..Submission::of(task(token, &[])) };
            new.place(&cluster.jobs, &name).await.unwrap();
        });
        join_all(placed).await;
        assert_eq!(cluster.ends_with(400, 0).await.orders.reports.len(), 400);
    }
}

#[tokio::test(start_paused = true)]
async fn keyed_burst_with_a_long_job_runs_once_in_narrow_commits() {
    let cluster = start(true).await;
    cluster.jobs.enqueue(&task(600, &[])).await.unwrap();
    cluster.ends_with(1, 0).await;
    let commits_before = cluster.nodes.rates.lock().commits;

    let began = TokioClock.now();
    let sent = (0..600).map(async |token| {
        let mut job = task(token, &[]);
        if token == 200 {
            job.padding = "x".repeat(90 << 10);
        }
        cluster.jobs.enqueue(&job).key(token.to_string()).await.unwrap();
    });
    join_all(sent).await;
    let took = TokioClock.now() - began;
    assert!(took < 1_000 * MS, "{took:?}");

    cluster.ends_with(601, 0).await;
    assert_eq!(cluster.runs(|run| run.token).len(), 601);
    let commits = cluster.nodes.rates.lock().commits - commits_before;
    assert!(commits > 20, "{commits}");
}

/// Voters without `kv-large-commits` cannot apply a commit that replaces more.
#[tokio::test(start_paused = true)]
async fn long_jobs_that_end_together_replace_less_than_4_mib_in_a_commit() {
    let (mut cluster, _) = JobCluster::of(queue().concurrency_max(40)).await;
    for _ in 0..3 {
        cluster.add(queue().concurrency_max(40)).await;
    }
    for token in 0..160 {
        let job = Task { work_ms: 5_000, padding: "x".repeat(90 << 10), ..task(token, &[]) };
        cluster.jobs.enqueue(&job).await.unwrap();
    }
    cluster.until(|status| status.running == 160).await;

    // The results pile up behind slow commits.
    cluster.nodes.rates.lock().commit_delay = 400 * MS;
    cluster.ends_with(160, 0).await;
    let replaced_len = cluster.nodes.memory.replaced_len_max.load(Ordering::Relaxed);
    assert!(((1 << 20)..(3 << 20)).contains(&replaced_len), "{replaced_len}");
}
