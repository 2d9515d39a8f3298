//! Failures that users of other queues have reported. The test of taskforcesh/bullmq#3056 needs the threads of a whole node.

use tokio::time::sleep;

use super::audit::OWN_ROWS;
use super::cluster::{HOUR, JobCluster, MS, SECOND, fixed, queue, time_ms};
use super::program::{Step, Task, peak, slow, task, wall_ms};
use crate::limits::LOSSES_MAX;
use crate::{Cron, JobState, JobsInternals as _, Queue, rows};

fn scheduled(expression: &str) -> Queue<Task> {
    queue().schedule("report", Cron::new(expression, "Europe/Berlin").unwrap(), &task(0, &[]))
}

/// See `OptimalBits/bull#2207`.
#[tokio::test(start_paused = true)]
async fn weekly_job_runs_once_when_its_hour_repeats() {
    // In the second case, the cluster is down until the second pass has begun.
    for first in ["2027-10-31T02:29:59+02", "2027-10-31T02:10:00+01"] {
        let (mut cluster, node) = JobCluster::of(queue()).await;
        cluster.set_clock(time_ms("2027-10-30T12:00:00+02"));
        cluster.work(node, scheduled("30 2 * * SUN")).await;
        cluster.until(|it| it.schedules.len() == 1).await;
        cluster.set_clock(time_ms(first));
        cluster.until(|it| it.done == 1).await;
        // The second pass has no tick.
        cluster.set_clock(time_ms("2027-10-31T02:29:59+01"));
        sleep(12 * SECOND).await;
        assert_eq!(cluster.runs(|run| run.scheduled_ms), [time_ms("2027-10-31T02:30:00+02")]);
        cluster.until(|it| it.schedules[0].next_ms == time_ms("2027-11-07T02:30:00+01")).await;
    }
}

/// See `OptimalBits/bull#747`.
#[tokio::test(start_paused = true)]
async fn schedule_goes_on_when_its_timer_is_early() {
    let (cluster, _) = JobCluster::of(scheduled("*/5 * * * * *")).await;
    let first_ms = cluster.until(|_| true).await.schedules[0].next_ms;
    for count in 1..=3 {
        cluster.set_clock(wall_ms() - 13);
        cluster.until(|it| it.done == count).await;
    }
    assert_eq!(cluster.runs(|run| run.scheduled_ms - first_ms), [0, 5_000, 10_000]);
    assert_eq!(
        cluster.runs(|run| (run.scheduled_ms..run.scheduled_ms + 50).contains(&run.began_ms)),
        [true; 3]
    );
}

/// See `riverqueue/river#791`.
#[tokio::test(start_paused = true)]
async fn weekly_job_runs_although_all_nodes_restart_more_often() {
    let (mut cluster, mut node) = JobCluster::of(scheduled("@weekly")).await;
    let tick_ms = cluster.until(|_| true).await.schedules[0].next_ms;
    for _ in 0..4 {
        cluster.stop(node).await;
        cluster.skip(42 * HOUR);
        node = cluster.add(scheduled("@weekly")).await;
        cluster.until(|it| it.schedules[0].next_ms > wall_ms() && it.bytes == 0).await;
    }
    assert_eq!(cluster.runs(|run| run.scheduled_ms), [tick_ms]);
}

/// See `taskforcesh/bullmq#3151`.
#[tokio::test(start_paused = true)]
async fn unique_job_merges_with_a_waiting_one_and_not_with_a_running_one() {
    let (cluster, _) = JobCluster::of(queue().concurrency_max(1)).await;
    let add = |token| cluster.jobs.enqueue(&slow(token, 1_000)).unique("index");
    add(1).await.unwrap();
    cluster.until(|it| it.running == 1).await;
    let (second, third) = (add(2).await.unwrap(), add(3).await.unwrap());
    assert_eq!((second.is_duplicate, third.is_duplicate, second.id), (false, true, third.id));
    cluster.ends_with(2, 0).await;
    assert_eq!(cluster.runs(|run| run.token), [1, 2]);
}

/// See `sidekiq/sidekiq#4633`.
#[tokio::test(start_paused = true)]
async fn job_that_kills_its_process_is_the_only_dead_letter() {
    let (mut cluster, _) = JobCluster::for_crashes(queue()).await;
    let job = |token| if token == 3 { task(token, &[Step::KillNode]) } else { slow(token, 1_000) };
    let ids = cluster.fill(8, |jobs, token| jobs.enqueue(&job(token))).await;
    for _ in 0..LOSSES_MAX {
        cluster.until(|_| !cluster.nodes.probe.lock().doomed.is_empty()).await;
        cluster.replace_doomed(queue).await;
    }
    cluster.ends_with(7, 1).await;
    let dead = cluster.queue.get(&ids[3]).await.unwrap().unwrap();
    assert_eq!((dead.state, dead.attempts), (JobState::Dead, LOSSES_MAX));
    assert!(dead.error.unwrap().contains("its worker has ended"));
}

/// See `riverqueue/river#1290`.
#[tokio::test(start_paused = true)]
async fn deploy_uses_up_no_attempt() {
    let (mut cluster, mut old) = JobCluster::of(queue().attempts_max(1)).await;
    cluster.jobs.enqueue(&slow(0, 4_000)).await.unwrap();
    for count in 1..=6 {
        cluster.until(|_| cluster.runs(|_| ()).len() == count).await;
        let new = cluster.add(queue().attempts_max(1)).await;
        cluster.stop(std::mem::replace(&mut old, new)).await;
    }
    cluster.ends_with(1, 0).await;
    assert_eq!(cluster.runs(|run| run.attempt), [1; 7]);
}

/// See `oban-bg/oban#476`.
#[tokio::test(start_paused = true)]
async fn snoozes_neither_count_nor_lengthen_the_backoff() {
    let (cluster, _) = JobCluster::of(queue().attempts_max(2)).await;
    let steps = [&[Step::Snooze(100); 20][..], &[Step::Fail, Step::Succeed]].concat();
    cluster.jobs.enqueue(&task(0, &steps)).await.unwrap();
    cluster.ends_with(1, 0).await;
    assert_eq!(cluster.runs(|run| run.attempt), [&[1; 21][..], &[2]].concat());
    let gaps: Vec<_> =
        cluster.runs(|run| run.began_ms).windows(2).map(|it| it[1] - it[0]).collect();
    assert!(
        gaps[..20].iter().all(|gap| (100..150).contains(gap)) && (800..1_300).contains(&gaps[20]),
        "{gaps:?}"
    );
}

/// See `graphile/worker#274`.
#[tokio::test(start_paused = true)]
async fn fetching_reads_no_delayed_failed_blocked_or_dead_job() {
    let (cluster, _) = JobCluster::of(queue().backoff(fixed(HOUR))).await;
    cluster.fill(201, |jobs, _| jobs.enqueue(&task(0, &[])).delay(HOUR).key("a")).await;
    cluster.fill(200, |jobs, _| jobs.enqueue(&task(0, &[Step::Fail]))).await;
    cluster.fill(200, |jobs, _| jobs.enqueue(&task(0, &[Step::GiveUp]))).await;
    cluster.until(|it| (it.blocked, it.delayed, it.dead) == (200, 201, 200)).await;
    cluster.take_rows_read();
    cluster.fill(100, |jobs, token| jobs.enqueue(&slow(token, 500))).await;
    cluster.until(|it| it.done == 100).await;
    assert_eq!(cluster.take_rows_read(), 0);
}

/// See `riverqueue/river#59`.
#[tokio::test(start_paused = true)]
async fn fetching_never_reads_over_deleted_rows() {
    let (cluster, _) = JobCluster::of(queue()).await;
    cluster.queue.pause().await.unwrap();
    // The first row stays, and each job has a row of its own.
    for token in 0..256 {
        cluster.jobs.enqueue(&slow(token, if token == 0 { 5_000 } else { 0 })).await.unwrap();
    }
    cluster.nodes.rates.lock().ranges = Some(Vec::new());
    cluster.queue.resume().await.unwrap();
    cluster.ends_with(256, 0).await;
    let ranges = cluster.nodes.rates.lock().ranges.take().unwrap();
    let starts = ranges.iter().filter_map(|from| from.strip_prefix(OWN_ROWS)).map(rows::number_of);
    assert_eq!(Vec::from_iter(starts), [64, 128, 192]);
}

/// See `riverqueue/river#1060`.
#[tokio::test(start_paused = true)]
async fn batch_of_one_key_does_not_delay_other_keys() {
    let (cluster, _) = JobCluster::of(queue().concurrency_max(1)).await;
    cluster.queue.pause().await.unwrap();
    cluster.fill(100, |jobs, token| jobs.enqueue(&slow(token, 10)).key("large")).await;
    cluster.fill(2, |jobs, token| jobs.enqueue(&slow(500 + token, 10)).key("small")).await;
    cluster.queue.resume().await.unwrap();
    cluster.ends_with(102, 0).await;
    assert_eq!(
        cluster.runs(|run| run.token),
        Vec::from_iter([0, 500, 1, 501].into_iter().chain(2..100))
    );
}

/// See `apalis-dev/apalis#302`.
#[tokio::test(start_paused = true)]
async fn worker_takes_only_as_many_jobs_as_it_has_slots() {
    let (cluster, _) = JobCluster::of(queue().concurrency_max(3)).await;
    cluster.fill(12, |jobs, token| jobs.enqueue(&slow(token, 2_000))).await;
    cluster.until(|it| it.running >= 3).await;
    // The next pull takes no further job.
    sleep(1_500 * MS).await;
    let status = cluster.queue.status().await.unwrap();
    assert_eq!((status.running, status.ready), (3, 9));
    cluster.ends_with(12, 0).await;
    assert_eq!(peak(&cluster.nodes.probe.lock().runs), 3);
}
