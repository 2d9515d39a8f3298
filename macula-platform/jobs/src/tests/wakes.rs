//! Pulls that wait at the owner, and whose replies carry the jobs.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::cluster::{JobCluster, MS, SECOND, queue};
use super::outages::{self, WORKER};
use super::program::{Step, Task, slow, task};
use crate::client::address;
use crate::rows::decode;
use crate::wire::{JobPull, PullReply, Request, TIMEOUT};
use crate::{Enqueue, Job as _, JobsInternals as _, Queue};

/// Time in which a wake has to take effect. A worker that misses one pulls again much later.
pub(super) const WAKE_TIME: Duration = Duration::from_millis(100);

/// Time after which a pull is parked and still fresh.
const MOMENT: Duration = Duration::from_millis(30);

/// Options of a job that its enqueue reserves, and of one that only a pull can claim.
const JOB_OPTIONS: [fn(Enqueue) -> Enqueue; 2] = [|job| job, |job| job.unique("a")];

/// Ends the rest of the workers with a job. Then their pulls wait for a few seconds.
pub(super) async fn end_rest(cluster: &JobCluster) {
    sleep(2 * SECOND).await;
    cluster.jobs.enqueue(&task(0, &[])).await.unwrap();
    cluster.until(|it| it.done == 1).await;
    sleep(WAKE_TIME).await;
}

/// Returns the number of the requests since the last call. All turns of one pull are one request.
fn take_requests(cluster: &JobCluster, pulls: &mut BTreeSet<u64>) -> usize {
    let calls = cluster.nodes.probe.lock().calls.replace(Vec::new()).unwrap_or_default();
    let requests = calls.iter().filter(|body| match decode("a request", body).unwrap() {
        Request::Pull(pull) => pulls.insert(pull.serial),
        _ => true,
    });
    requests.count()
}

async fn pull(cluster: &JobCluster, pull: JobPull) -> PullReply {
    let to = address(None, Task::QUEUE).unwrap();
    let request = Request::Pull(JobPull { lease_s: 5, ..pull });
    request.send(&cluster.nodes.caller, &to, TIMEOUT).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn single_job_takes_two_requests_and_three_after_a_pause() {
    for (pause, count) in [(Duration::ZERO, 2), (WAKE_TIME, 3)] {
        let (cluster, _) = JobCluster::of(Queue::new()).await;
        let mut pulls = BTreeSet::new();
        take_requests(&cluster, &mut pulls);
        end_rest(&cluster).await;
        take_requests(&cluster, &mut pulls);

        for (token, options) in (1..=11).zip(JOB_OPTIONS.into_iter().cycle()) {
            sleep(pause).await;
            options(cluster.jobs.enqueue(&task(token, &[]))).await.unwrap();
            while cluster.snapshot().await.record.done <= token {
                sleep(MS).await;
            }

            // The first job follows the pause of `end_rest`.
            let expected = if token == 1 { 3 } else { count };
            assert_eq!(take_requests(&cluster, &mut pulls), expected, "job {token}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn job_that_only_a_pull_can_claim_wakes_few_stale_pulls() {
    let mut cluster = outages::start().await;
    end_rest(&cluster).await;
    cluster.stop_worker(WORKER).await;

    let waiting =
        |worker| JobPull { worker, serial: 1, slots: 1, wait_ms: 2_000, ..JobPull::default() };
    let mut pulls: FuturesUnordered<_> = (1..=20).map(|id| pull(&cluster, waiting(id))).collect();
    timeout(WAKE_TIME, pulls.next()).await.expect_err("a pull does not wait");

    cluster.jobs.enqueue(&task(1, &[])).unique("a").await.unwrap();
    while timeout(WAKE_TIME, pulls.next()).await.is_ok_and(|reply| reply.is_some()) {}
    assert_eq!(pulls.len(), 17);
}

#[tokio::test(start_paused = true)]
async fn pull_after_a_stale_one_arrives_during_the_commit_of_its_job() {
    let (cluster, _) = JobCluster::of(Queue::new()).await;
    let mut pulls = BTreeSet::new();
    take_requests(&cluster, &mut pulls);
    end_rest(&cluster).await;
    take_requests(&cluster, &mut pulls);

    cluster.nodes.rates.lock().commit_delay = 4 * WAKE_TIME;
    let enqueue = cluster.jobs.enqueue(&task(1, &[])).into_future();
    timeout(WAKE_TIME, enqueue).await.expect_err("the commit is not delayed");
    assert_eq!(take_requests(&cluster, &mut pulls), 2);
}

#[tokio::test(start_paused = true)]
async fn job_does_not_wait_for_the_lease_of_a_node_that_has_died_during_its_pull() {
    for options in JOB_OPTIONS {
        let mut cluster = outages::start().await;
        end_rest(&cluster).await;
        cluster.nodes.world.cut(WORKER);
        cluster.kill(WORKER);

        options(cluster.jobs.enqueue(&task(1, &[]))).await.unwrap();
        cluster.work(cluster.owner().await, queue()).await;
        let done = timeout(2 * SECOND, cluster.until(|it| it.done == 2)).await;
        done.expect("the job waits for a lease");
        assert_eq!(cluster.runs(|run| run.attempt), [1, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn job_starts_only_after_its_commit() {
    let (cluster, _) = JobCluster::of(Queue::new()).await;
    end_rest(&cluster).await;

    cluster.nodes.rates.lock().commit_delay = 4 * WAKE_TIME;
    let is_early = async {
        sleep(3 * WAKE_TIME).await;
        cluster.runs(|run| run.token).contains(&1)
    };
    let (enqueued, is_early) =
        tokio::join!(cluster.jobs.enqueue(&task(1, &[])).into_future(), is_early);
    enqueued.unwrap();
    assert!(!is_early, "the job has started before its commit");
    sleep(WAKE_TIME).await;
    assert_eq!(cluster.runs(|run| run.token), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn job_beside_a_running_one_starts_at_once_and_its_result_does_not_wait() {
    let (cluster, _) = JobCluster::of(Queue::new()).await;
    end_rest(&cluster).await;
    cluster.jobs.enqueue(&slow(1, 20_000)).await.unwrap();

    for token in 2..=20 {
        sleep(330 * MS).await;
        cluster.jobs.enqueue(&slow(token, 10)).await.unwrap();
        sleep(WAKE_TIME).await;
        assert_eq!(cluster.snapshot().await.record.done, token);
    }
}

#[tokio::test(start_paused = true)]
async fn replacing_pull_gets_the_job_of_the_replaced_one_within_the_rate() {
    let (mut cluster, node) = JobCluster::of(queue().rate_max(1, 60 * SECOND)).await;
    cluster.stop_worker(node).await;
    cluster.jobs.enqueue(&task(0, &[])).await.unwrap();

    let first = JobPull { serial: 1, slots: 1, wait_ms: 1_000, ..JobPull::default() };
    let second = JobPull { serial: 2, replaces: Some(1), ..first.clone() };
    assert_eq!(pull(&cluster, first).await.jobs.len(), 1);
    assert_eq!(pull(&cluster, second).await.jobs.len(), 1);
    assert_eq!(cluster.queue.status().await.unwrap().running, 1);
}

#[tokio::test(start_paused = true)]
async fn replaced_pull_ends_at_once_and_takes_no_job() {
    let (mut cluster, node) = JobCluster::of(queue()).await;
    cluster.stop_worker(node).await;
    let first = JobPull { serial: 1, slots: 1, wait_ms: 2_000, ..JobPull::default() };
    let replace = async {
        sleep(WAKE_TIME).await;
        pull(&cluster, JobPull { serial: 2, replaces: Some(1), ..JobPull::default() }).await
    };
    let both = async { tokio::join!(pull(&cluster, first.clone()), replace) };
    timeout(2 * WAKE_TIME, both).await.expect("the replaced pull still waits");

    cluster.jobs.enqueue(&task(0, &[])).await.unwrap();
    assert!(pull(&cluster, first).await.jobs.is_empty(), "a late copy has got the job");
}

#[tokio::test(start_paused = true)]
async fn worker_that_is_killed_withdraws_its_waiting_pull() {
    let (mut cluster, node) = JobCluster::of(Queue::new()).await;
    end_rest(&cluster).await;
    cluster.workers[&node].1.kill();
    sleep(WAKE_TIME).await;

    cluster.jobs.enqueue(&task(1, &[])).await.unwrap();
    cluster.work(node, Queue::new()).await;
    timeout(SECOND, cluster.until(|it| it.done == 2)).await.expect("the job waits for a lease");
    assert_eq!(cluster.runs(|run| run.attempt), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn job_for_the_fresh_pull_of_a_dead_worker_returns_and_meets_no_second_one() {
    let limited = || queue().attempts_max(1);
    let (mut cluster, node) = JobCluster::of(limited()).await;
    cluster.stop_worker(node).await;
    let waiting = |worker, serial| JobPull {
        worker,
        serial,
        slots: 1,
        wait_ms: 2_000,
        takes_suspect: true,
        ..JobPull::default()
    };

    let enqueue = async {
        sleep(MOMENT).await;
        cluster.jobs.enqueue(&task(0, &[Step::Succeed])).await.unwrap();
    };
    let (reply, ()) = tokio::join!(pull(&cluster, waiting(1, 1)), enqueue);
    assert_eq!(reply.jobs.len(), 1);

    // A pull of another worker is parked when the lease ends. That worker may be dead too.
    sleep(SECOND / 2).await;
    for serial in 1.. {
        assert!(pull(&cluster, waiting(2, serial)).await.jobs.is_empty());
        if cluster.queue.status().await.unwrap().ready == 1 {
            // A repetition of that pull has not waited, so it gets the job.
            assert_eq!(pull(&cluster, waiting(2, serial)).await.jobs.len(), 1);
            pull(&cluster, JobPull { worker: 2, serial: serial + 1, ..JobPull::default() }).await;
            break;
        }
    }
    cluster.work(node, limited()).await;
    cluster.ends_with(1, 0).await;
}
