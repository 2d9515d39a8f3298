//! Workers of queues without jobs.

use macula_platform_entity::{EntityRuntime, Error};
use tokio::time::{sleep, timeout};

use super::cluster::{JobCluster, SECOND, queue, setup};
use super::program::{ORDER, slow, task};
use crate::queue_kind::QUEUE_KIND;
use crate::rows::ENTITY_NUMBERS;
use crate::{Cron, JobsInternals as _};

/// Waits until a host has no queue in memory, which shows that no request has come for the time `idle`.
async fn until_unused(host: &EntityRuntime) {
    let unused = async {
        sleep(3 * SECOND).await;
        while host.local_kinds().iter().any(|kind| kind.active > 0) {
            sleep(SECOND).await;
        }
    };
    timeout(60 * SECOND, unused).await.expect("the queue still gets requests");
}

#[tokio::test(start_paused = true)]
async fn idle_queue_gets_no_request_and_is_not_read() {
    let yearly = Cron::new("0 0 1 1 *", "UTC").unwrap();
    for queue in [queue(), queue().bytes_max(1_000).schedule("a", yearly, &task(0, &[]))] {
        let mut setup = setup();
        setup.options.idle = 12 * SECOND;
        let (cluster, node) = JobCluster::with(setup, queue).await;
        until_unused(&cluster.nodes.hosts[&node].runtime).await;

        let jobs = &cluster.workers[&node].0;
        assert_eq!(jobs.owned_queues().await.unwrap().len(), 1);
        cluster.take_rows_read();
        sleep(20 * SECOND).await;
        assert_eq!(jobs.owned_queues().await.unwrap().len(), 1);
        assert_eq!(cluster.take_rows_read(), 0);

        cluster.jobs.enqueue(&task(0, &[])).await.unwrap();
        timeout(SECOND / 2, cluster.until(|it| it.done == 1)).await.unwrap();
        assert_eq!(jobs.owned_queues().await.unwrap()[0].done, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn parked_calls_beside_a_long_job_refresh_no_placement() {
    let (cluster, node) = JobCluster::of(queue()).await;
    cluster.jobs.enqueue(&slow(0, 40_000)).await.unwrap();
    cluster.until(|it| it.running == 1).await;
    sleep(5 * SECOND).await;

    let refresh = timeout(20 * SECOND, cluster.nodes.hosts[&node].next_placement()).await;
    assert!(refresh.is_err(), "the placement was read again");
}

#[tokio::test(start_paused = true)]
async fn resting_worker_gets_jobs_after_a_lost_notice_and_after_a_crash_of_the_owner() {
    let mut setup = setup();
    setup.options.idle = 12 * SECOND;
    setup.config.lease_ttl = 3 * SECOND;
    let mut cluster = JobCluster::start(setup).await;
    let owner = cluster.nodes.add_host().await;
    cluster.nodes.probe.lock().kinds = &[ORDER];
    cluster.add(queue()).await;
    cluster.nodes.probe.lock().kinds = &[QUEUE_KIND];
    cluster.until(|_| true).await;

    until_unused(&cluster.nodes.hosts[&owner].runtime).await;
    cluster.nodes.rates.lock().loses_follower_notices = true;
    cluster.jobs.enqueue(&task(0, &[])).await.unwrap();
    timeout(7 * SECOND, cluster.until(|it| it.done == 1)).await.unwrap();

    until_unused(&cluster.nodes.hosts[&owner].runtime).await;
    cluster.nodes.rates.lock().loses_follower_notices = false;
    cluster.kill(owner);
    cluster.nodes.add_host().await;
    cluster.jobs.enqueue(&task(1, &[])).await.unwrap();
    timeout(3 * SECOND, cluster.until(|it| it.done == 2)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn resting_worker_keeps_its_options_beside_a_node_without_any() {
    let (mut cluster, _) = JobCluster::of(queue().bytes_max(1_000)).await;
    cluster.add(queue()).await;
    for _ in 0..45 {
        sleep(2 * SECOND).await;
        assert_eq!(cluster.queue.status().await.unwrap().bytes_max, 1_000);
    }
}

#[tokio::test(start_paused = true)]
async fn searches_in_queues_that_do_not_exist_leave_none_in_memory() {
    let (cluster, node) = JobCluster::of(queue()).await;
    for (tenant, number) in [("a", 1), ("b", 1), ("c", ENTITY_NUMBERS.start)] {
        let name = format!("{tenant}/tasks");
        let found = cluster.jobs.queue(&name).get(&format!("{name}-{number}")).await;
        assert!(matches!(found, Err(Error::Invalid(_))), "{found:?}");
    }

    sleep(3 * SECOND).await;
    let kinds = cluster.nodes.hosts[&node].runtime.local_kinds();
    assert_eq!(kinds.iter().map(|kind| kind.active).sum::<usize>(), 1);
}
