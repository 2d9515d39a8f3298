//! Queues and stores at their limits, and the work that a queue costs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use macula_platform_entity::Error;
use macula_platform_entity::harness::ClusterSetup;
use test_needs::needs;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::cluster::{HOUR, JobCluster, MS, SECOND, fixed, queue, setup};
use super::log::{assert_logged, start_log};
use super::program::{Step, Submission, Task, peak, slow, task, wall_ms};
use crate::limits::{ERROR_LEN_MAX, JOB_LEN_MAX, RUNNING_MAX, SCHEDULES_MAX};
use crate::rows::encode;
use crate::{Cron, Enqueue, JobState, JobsInternals as _, Queue};

/// Returns the job with an encoding of this length.
fn padded(mut task: Task, len: usize) -> Task {
    task.padding = "x".repeat(len);
    task.padding.truncate(2 * len - encode(&task).len());
    task
}

/// Enqueues until a job is refused, and returns the number of the others.
async fn fill_up(reason: &str, job: impl Fn() -> Enqueue) -> u64 {
    for count in 0..2_000 {
        if let Err(error) = job().await {
            assert!(matches!(&error, Error::Full(why) if why.contains(reason)), "{error}");
            return count;
        }
    }
    panic!("no job is refused");
}

/// Starts a paused queue in the key-value store, which checks the limits of commits and pages itself.
async fn embedded(queue: Queue<Task>) -> JobCluster {
    let (cluster, _) = JobCluster::with(ClusterSetup { is_embedded: true, ..setup() }, queue).await;
    cluster.queue.pause().await.unwrap();
    cluster
}

#[tokio::test(start_paused = true)]
async fn full_store_is_worked_off_while_producers_keep_trying() {
    let (mut cluster, node) = JobCluster::for_crashes(queue()).await;
    cluster.queue.pause().await.unwrap();
    cluster
        .fill(60, |jobs, token| {
            jobs.enqueue(&Task { work_ms: 300, ..task(token, &[Step::Fail, Step::Succeed]) })
                .key((token % 20).to_string())
        })
        .await;
    cluster.nodes.rates.lock().is_full = true;
    cluster.kill(node);
    cluster.add(queue()).await;
    cluster.queue.resume().await.unwrap();
    let jobs = cluster.jobs.clone();
    let mut producer = JoinSet::from_iter([async move {
        while fill_up("store is full", || jobs.enqueue(&task(0, &[]))).await == 0 {
            sleep(20 * MS).await;
        }
    }]);
    cluster.ends_with(60, 0).await;
    assert!(producer.try_join_next().is_none());
    assert_eq!(cluster.runs(|_| ()).len(), 120);
    cluster.nodes.rates.lock().is_full = false;
    cluster.until(|it| it.done > 60).await;
}

/// Fills a store with a quota, and returns the number of jobs.
async fn at_quota(queue: Queue<Task>, job: &Task) -> (JobCluster, u64) {
    let (cluster, _) = JobCluster::of(queue).await;
    cluster.queue.pause().await.unwrap();
    *cluster.nodes.memory.quota.lock() = Some(40 << 10);
    let count = fill_up("store is full", || cluster.jobs.enqueue(job)).await;
    cluster.queue.resume().await.unwrap();
    (cluster, count)
}

#[tokio::test(start_paused = true)]
async fn store_at_its_quota_is_worked_off() {
    let (cluster, count) = at_quota(queue(), &padded(task(0, &[]), 500)).await;
    assert!(count > 50 && cluster.ends_with(count, 0).await.rows.is_empty());
}

#[tokio::test(start_paused = true)]
async fn store_at_its_quota_is_worked_off_although_errors_need_space() {
    let job = Task { result_len: 200, ..task(0, &[Step::Fail, Step::Succeed]) };
    let (cluster, count) = at_quota(queue(), &job).await;
    cluster.ends_with(count, 0).await;
}

#[tokio::test(start_paused = true)]
async fn full_store_counts_each_attempt_of_jobs_that_free_no_space() {
    let snoozes = [Step::Snooze(20_000), Step::Succeed];
    for (steps, attempts, batch) in [
        (&[Step::GiveUp][..], &[1][..], 10),
        (&[Step::Fail], &[1, 2], 10),
        (&[Step::Fail], &[1, 2], 1),
        (&snoozes, &[1, 1], 10),
    ] {
        let (cluster, _) = JobCluster::of(queue().attempts_max(2).concurrency_max(batch)).await;
        cluster.queue.pause().await.unwrap();
        *cluster.nodes.memory.quota.lock() = Some(24 << 10);
        let job = Task { result_len: ERROR_LEN_MAX, ..task(0, steps) };
        let add = || try_join_all((0..batch).map(|_| cluster.jobs.enqueue(&job).into_future()));
        while add().await.is_ok() {}
        // The host forgets the refusal.
        sleep(3 * SECOND).await;
        let count = cluster.queue.status().await.unwrap().ready;
        cluster.queue.resume().await.unwrap();
        let dead = if steps == snoozes { 0 } else { count };
        cluster.ends_with(count - dead, dead).await;
        let mut runs = BTreeMap::<_, Vec<_>>::new();
        for run in cluster.runs(Clone::clone) {
            runs.entry(run.id.clone()).or_default().push(run);
        }
        for runs in runs.values() {
            assert_eq!(Vec::from_iter(runs.iter().map(|run| run.attempt)), attempts);
            assert!(dead > 0 || runs[1].began_ms >= runs[0].began_ms + 20_000, "{runs:?}");
        }
        let mut letters = cluster.list(JobState::Dead, 50).await;
        assert!(letters.iter().all(|job| job.error.as_ref().is_some_and(|it| !it.is_empty())));
        if let Some(last) = letters.pop() {
            assert_eq!(cluster.queue.get(&last.id).await, Ok(Some(last)));
        }
        assert_eq!(cluster.queue.delete_all(JobState::Dead).await, Ok(dead));
        assert!(count > 50 && cluster.snapshot().await.rows.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn store_without_reserve_repeats_no_job_uncounted() {
    let (cluster, _) = JobCluster::of(queue().attempts_max(2)).await;
    let job = Task { work_ms: 500, result_len: 500, ..task(0, &[Step::Fail]) };
    cluster.fill(3, |jobs, _| jobs.enqueue(&job)).await;
    cluster.until(|it| it.running == 3).await;
    *cluster.nodes.memory.quota.lock() = Some(0);
    sleep(20 * SECOND).await;
    *cluster.nodes.memory.quota.lock() = None;
    cluster.ends_with(0, 3).await;
    let runs = cluster.runs(|run| (run.id.clone(), run.attempt));
    assert_eq!(BTreeSet::from_iter(&runs).len(), runs.len(), "{runs:?}");
}

/// Lets a store grow by only so many bytes, also with its reserve.
fn leave_space(cluster: &JobCluster, len: usize) {
    let memory = &cluster.nodes.memory;
    let used: usize = memory.rows.lock().iter().map(|(key, value)| key.len() + value.len()).sum();
    *memory.quota.lock() = Some((used + len) * 16 / 15);
}

#[tokio::test(start_paused = true)]
async fn store_without_space_for_reports_starts_its_other_jobs() {
    let (mut cluster, node) = JobCluster::of(queue().concurrency_max(2)).await;
    cluster.host_orders().await;
    cluster.queue.pause().await.unwrap();
    let mut ids = Vec::new();
    for token in 0..5 {
        let job = Submission::of(Task { result_len: 20_000, ..task(token, &[]) });
        ids.extend(Submission { takes_id: true, ..job }.call(&cluster.jobs, "a").await.unwrap());
    }
    cluster.until(|it| it.ready == 5).await;
    cluster.fill(20, |jobs, token| jobs.enqueue(&slow(10 + token, 100))).await;
    leave_space(&cluster, 3_000);

    // More jobs wait for their reports than the worker has slots. Their claims outlast many leases.
    cluster.queue.resume().await.unwrap();
    cluster.until(|it| it.done == 20).await;
    assert_eq!(cluster.queue.cancel(&ids[0]).await, Ok(true));
    cluster.nodes.probe.lock().calls = Some(Vec::new());
    sleep(30 * SECOND).await;
    let calls = cluster.nodes.probe.lock().calls.take().unwrap().len();
    assert!(calls < 200, "the worker has made {calls} calls");
    let problems = cluster.workers[&node].0.problems();
    assert!(matches!(&problems[..], [(_, Error::Full(_))]), "{problems:?}");

    *cluster.nodes.memory.quota.lock() = None;
    let end = cluster.ends_with(24, 0).await;
    assert_eq!(end.orders.reports.len(), 5);
    assert_eq!(cluster.runs(|run| run.attempt), [1; 25]);
    cluster.until(|_| cluster.workers[&node].0.problems().is_empty()).await;
}

/// Returns a cluster whose full store has refused the report of its first job, which is followed by one that fails once.
async fn with_refused_report(queue: Queue<Task>) -> (JobCluster, u8) {
    let (mut cluster, node) = JobCluster::of(queue).await;
    cluster.host_orders().await;
    cluster.queue.pause().await.unwrap();
    for job in [Task { result_len: 20_000, ..task(0, &[]) }, task(1, &[Step::Fail, Step::Succeed])]
    {
        Submission::of(job).place(&cluster.jobs, "a").await.unwrap();
    }
    cluster.until(|it| it.ready == 2).await;

    leave_space(&cluster, 3_000);
    cluster.queue.resume().await.unwrap();
    sleep(10 * SECOND).await;
    (cluster, node)
}

#[tokio::test(start_paused = true)]
async fn deferred_result_keeps_no_other_job_from_its_start_and_its_retry() {
    let (cluster, _) = with_refused_report(queue().running_max(1)).await;
    assert_eq!(cluster.runs(|run| (run.token, run.attempt)), [(0, 1), (1, 1), (1, 2)]);
}

#[tokio::test(start_paused = true)]
async fn worker_that_stops_gives_back_the_jobs_of_deferred_results() {
    let (mut cluster, node) = with_refused_report(queue()).await;
    cluster.stop_worker(node).await;
    assert_eq!(cluster.until(|_| true).await.running, 0);
}

#[tokio::test(start_paused = true)]
async fn dead_letter_is_logged_once_although_a_full_store_refuses_its_result() {
    start_log();
    let (mut cluster, _) = JobCluster::of(queue().attempts_max(1)).await;
    cluster.host_orders().await;
    cluster.queue.pause().await.unwrap();
    // The report repeats the job, and the dead letter keeps it.
    let job = padded(task(0, &[Step::Fail]), 20_000);
    Submission::of(job).place(&cluster.jobs, "a").await.unwrap();
    cluster.until(|it| it.ready == 1).await;

    leave_space(&cluster, 3_000);
    cluster.queue.resume().await.unwrap();
    sleep(10 * SECOND).await;
    assert_eq!(cluster.until(|it| it.running == 1).await.dead, 0);

    *cluster.nodes.memory.quota.lock() = None;
    cluster.ends_with(0, 1).await;
    assert_logged(&["gave up a job"]);
}

#[tokio::test(start_paused = true)]
async fn worker_keeps_a_bounded_length_of_deferred_results() {
    let (mut cluster, _) = JobCluster::of(queue().concurrency_max(1)).await;
    cluster.host_orders().await;
    cluster.queue.pause().await.unwrap();
    for token in 0..50 {
        let job = Task { result_len: 100_000, ..task(token, &[]) };
        Submission::of(job).place(&cluster.jobs, &token.to_string()).await.unwrap();
    }
    cluster.until(|it| it.ready == 50).await;
    leave_space(&cluster, 10_000);

    cluster.queue.resume().await.unwrap();
    cluster.until(|it| it.running >= 42).await;
    cluster.nodes.probe.lock().calls = Some(Vec::new());
    sleep(10 * SECOND).await;
    let calls = cluster.nodes.probe.lock().calls.take().unwrap().len();
    assert!(calls < 400, "the worker has made {calls} calls");
    assert!(cluster.runs(|_| ()).len() <= 43);

    *cluster.nodes.memory.quota.lock() = None;
    cluster.ends_with(50, 0).await;
    assert_eq!(cluster.runs(|run| run.attempt), [1; 50]);
}

#[tokio::test(start_paused = true)]
async fn ticks_leave_the_reserve_of_a_full_store_to_the_workers() {
    let (often, job) = (Cron::new("* * * * * *", "UTC").unwrap(), padded(task(0, &[]), 500));
    let (cluster, _) = JobCluster::of(queue().schedule_each_tick("a", often, &job)).await;
    cluster.queue.pause().await.unwrap();
    *cluster.nodes.memory.quota.lock() = Some(40 << 10);
    fill_up("store is full", || cluster.jobs.enqueue(&job)).await;
    let count = cluster.until(|_| true).await.ready;
    let later = cluster.until(|it| it.schedules[0].next_ms + 10_000 < wall_ms()).await;
    assert_eq!(later.ready, count);
    cluster.queue.resume().await.unwrap();
    cluster.until(|it| it.done > count + 2).await;
}

#[tokio::test(start_paused = true)]
async fn owner_of_many_queues_reads_them_less_often() {
    let (cluster, node) = JobCluster::of(queue()).await;
    let add = |it: u64| cluster.jobs.enqueue(&task(0, &[])).tenant(it.to_string());
    cluster.fill(199, |_, it| add(it)).await;
    let owned = async || cluster.workers[&node].0.owned_queues().await.unwrap().len();
    let until_owned = |count| {
        timeout(60 * SECOND, async move {
            while owned().await != count {
                sleep(SECOND).await;
            }
        })
    };
    until_owned(200).await.unwrap();
    add(199).await.unwrap();
    sleep(5 * SECOND).await;
    cluster.take_rows_read();
    assert_eq!((owned().await, cluster.take_rows_read()), (200, 0));
    until_owned(201).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn full_queue_refuses_programs_and_keeps_jobs_of_entities_and_ticks() {
    let hourly = Cron::new("@hourly", "UTC").unwrap();
    let (mut cluster, _) = JobCluster::of(queue().bytes_max(1_000).schedule(
        "a",
        hourly,
        &padded(task(9, &[]), 1_000),
    ))
    .await;
    cluster.host_orders().await;
    let failing = padded(task(0, &[Step::GiveUp]), 500 - 64);
    assert_eq!(fill_up("bytes_max", || cluster.jobs.enqueue(&failing)).await, 2);
    // The first job fits into the reserve, and the last one into an empty queue.
    for (token, len) in [(1, 900), (2, 1_000), (3, 3_000)] {
        Submission::of(padded(task(token, &[]), len)).place(&cluster.jobs, "a").await.unwrap();
    }
    cluster.skip(HOUR);
    cluster.until(|it| it.done == 1).await;
    // Neither the tick nor another job gets in.
    sleep(12 * SECOND).await;
    assert_eq!(
        (cluster.snapshot().await.messages, cluster.runs(|run| run.token)),
        (2, vec![0, 0, 1])
    );
    assert_eq!(cluster.queue.delete_all(JobState::Dead).await, Ok(2));
    let reports = cluster.ends_with(4, 0).await.orders.reports;
    assert_eq!(Vec::from_iter(reports.iter().map(|it| it.0)), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn tenant_at_its_quota_is_refused_and_works_off_its_jobs() {
    let mut setup = setup();
    setup.config.tenant_quota_kib = 100;
    let mut cluster = JobCluster::start(setup).await;
    let (node, job) =
        (cluster.add(queue()).await, padded(task(0, &[Step::Fail, Step::Succeed]), 10_000));
    assert_eq!(fill_up("quota", || cluster.jobs.enqueue(&job).tenant("a")).await, 10);
    cluster.jobs.enqueue(&job).tenant("ab").await.unwrap();
    cluster.work(node, queue().tenant("a")).await;
    cluster.queue = cluster.jobs.queue("a/tasks");
    cluster.until(|it| it.done == 10).await;
    cluster.jobs.enqueue(&job).tenant("a").await.unwrap();
    let others = cluster.jobs.queues("ab/").await.unwrap();
    assert_eq!(Vec::from_iter(others.iter().map(|it| (&*it.name, it.ready))), [("ab/tasks", 1)]);
}

#[tokio::test(start_paused = true)]
async fn errors_of_a_tenant_stay_within_its_quota() {
    let mut setup = setup();
    setup.config.tenant_quota_kib = 16;
    let mut cluster = JobCluster::start(setup).await;
    let node = cluster.add(queue()).await;
    let job = Task { result_len: ERROR_LEN_MAX, ..task(0, &[Step::Fail, Step::GiveUp]) };
    let count = fill_up("quota", || cluster.jobs.enqueue(&job).tenant("a")).await;
    cluster.work(node, queue().tenant("a")).await;
    cluster.queue = cluster.jobs.queue("a/tasks");
    cluster.until(|it| it.dead == count).await;
    let len: usize = cluster.nodes.rows().await.unwrap().values().map(Bytes::len).sum();
    assert!(len < 17 << 10 && cluster.runs(|_| ()).len() as u64 == 2 * count, "{len} bytes");
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn largest_jobs_outputs_and_errors_fit_in_bulk() {
    let mut cluster = embedded(queue().concurrency_max(100).attempts_max(2)).await;
    cluster.host_orders().await;
    let new = |token: u64, step| {
        // The encoding of a long text has five more bytes.
        let task =
            Task { work_ms: 100, result_len: JOB_LEN_MAX - 5, ..task(token, &[Step::Fail, step]) };
        Submission {
            key: Some(format!("{:0256}", token % 22)),
            ..Submission::of(padded(task, JOB_LEN_MAX))
        }
    };
    for token in 0..12 {
        new(token, Step::Succeed).place(&cluster.jobs, &"a".repeat(256)).await.unwrap();
    }
    cluster.fill(12, |jobs, token| new(12 + token, Step::Fail).enqueue(jobs)).await;
    cluster.queue.resume().await.unwrap();
    let reports = cluster.ends_with(12, 12).await.orders.reports;
    assert_eq!(Vec::from_iter(reports.into_iter().map(|it| it.2)), vec![Ok(JOB_LEN_MAX - 5); 12]);
    let dead = cluster.list(JobState::Dead, 1_000).await;
    assert_eq!(
        Vec::from_iter(dead.into_iter().map(|job| job.error.unwrap().len())),
        [ERROR_LEN_MAX; 12]
    );
    assert_eq!(cluster.queue.retry_all(JobState::Dead).await, Ok(12));
    cluster.ends_with(12, 12).await;
    assert_eq!(cluster.runs(|_| ()).len(), 72);
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn longest_keys_fit_in_bulk_and_leave_no_rows() {
    let cluster =
        embedded(queue().concurrency_max(200).attempts_max(2).backoff(fixed(SECOND))).await;
    let key = |number: u64| format!("{:-<256}", format!("{number}/"));
    let job = Task { work_ms: 100, result_len: 2_000, ..task(0, &[Step::Fail]) };
    let fill = || {
        cluster.fill(200, |jobs, it| {
            jobs.enqueue(&job).key(key(it % 100)).once(key(it)).unique(key(it)).delay(SECOND)
        })
    };
    assert_eq!(fill().await, fill().await);
    cluster.queue.resume().await.unwrap();
    cluster.ends_with(0, 200).await;
    cluster.skip(HOUR);
    assert_eq!(cluster.queue.delete_all(JobState::Dead).await, Ok(200));
    cluster.until_stored(|it| it.rows.is_empty()).await;
    assert!(!cluster.jobs.enqueue(&job).once(key(0)).await.unwrap().is_duplicate);
}

#[tokio::test(start_paused = true)]
async fn most_schedules_tick_at_one_time() {
    let job = padded(task(0, &[]), JOB_LEN_MAX / SCHEDULES_MAX);
    let all = (0..SCHEDULES_MAX).fold(queue(), |queue, it| {
        queue.schedule(&format!("{it:0256}"), Cron::new("@hourly", "UTC").unwrap(), &job)
    });
    let (cluster, _) = JobCluster::of(all).await;
    cluster.skip(5 * HOUR);
    cluster.ends_with(SCHEDULES_MAX as u64, 0).await;
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn most_claims_are_held_and_taken_back() {
    let (mut cluster, node) = JobCluster::for_crashes(queue().concurrency_max(RUNNING_MAX)).await;
    let count = RUNNING_MAX as u64;
    cluster
        .fill(count, |jobs, token| jobs.enqueue(&task(token, &[Step::Hang, Step::Succeed])))
        .await;
    cluster.until(|it| it.running == count).await;
    cluster.add(queue().concurrency_max(RUNNING_MAX)).await;
    cluster.jobs.enqueue(&task(0, &[])).await.unwrap();
    // The further job does not start.
    sleep(2 * SECOND).await;
    cluster.kill(node);
    cluster.ends_with(count + 1, 0).await;
    let runs = &cluster.nodes.probe.lock().runs;
    assert_eq!((peak(runs), runs.len()), (RUNNING_MAX, 2 * RUNNING_MAX + 1));
}

#[tokio::test(start_paused = true)]
async fn rate_is_reached_and_not_exceeded() {
    let (cluster, _) = JobCluster::of(queue().rate_max(5, 300 * MS)).await;
    cluster.fill(30, |jobs, token| jobs.enqueue(&task(token, &[]))).await;
    cluster.ends_with(30, 0).await;
    let times = cluster.runs(|run| run.claimed_ms.unwrap());
    assert!(times.windows(6).all(|it| (300..340).contains(&(it[5] - it[0]))), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn longest_durations_are_valid() {
    let never = Duration::MAX;
    let (cluster, _) = JobCluster::of(
        queue().timeout(never).once_ttl(never).backoff(fixed(never)).rate_max(9, never),
    )
    .await;
    cluster.jobs.enqueue(&task(0, &[])).delay(never).timeout(never).once("a").await.unwrap();
    for step in [Step::Fail, Step::Snooze(u64::MAX)] {
        cluster.jobs.enqueue(&task(0, &[step, Step::Succeed])).await.unwrap();
    }
    cluster.until(|it| it.delayed == 3).await;
    sleep(3 * SECOND).await;
    assert_eq!(cluster.queue.retry_all(JobState::Delayed).await, Ok(3));
    cluster.ends_with(3, 0).await;
}

#[tokio::test(start_paused = true)]
async fn takeover_reads_one_page_of_a_backlog() {
    let (mut cluster, node) = JobCluster::for_crashes(queue().concurrency_max(1)).await;
    for token in 0..300 {
        cluster.jobs.enqueue(&slow(token, 60_000)).await.unwrap();
    }
    cluster
        .fill(600, |jobs, it| jobs.enqueue(&task(it, &[])).delay(HOUR).key((it / 2).to_string()))
        .await;
    cluster.kill(node);
    cluster.take_rows_read();
    cluster.add(queue()).await;
    cluster.until(|it| it.running >= 16).await;
    let count = cluster.take_rows_read();
    assert!(count < 80, "{count} rows were read");
}

#[tokio::test(start_paused = true)]
async fn idle_queue_writes_nothing_and_starts_a_job_at_once() {
    let idle = || {
        queue().rate_max(5, SECOND).schedule(
            "a",
            Cron::new("@daily", "UTC").unwrap(),
            &task(0, &[]),
        )
    };
    let (mut cluster, _) = JobCluster::of(idle()).await;
    cluster.add(idle()).await;
    cluster.jobs.enqueue(&task(0, &[])).once("a").await.unwrap();
    cluster.jobs.enqueue(&task(0, &[])).delay(HOUR).await.unwrap();
    cluster.until_stored(|it| it.record.done == 1 && it.record.starts.is_empty()).await;
    cluster.until_stored(|it| it.record.timer_ms > Some(wall_ms() + 60_000)).await;
    let commits = cluster.nodes.rates.lock().commits;
    sleep(25 * SECOND).await;
    assert_eq!(cluster.nodes.rates.lock().commits, commits);
    for count in 2..12 {
        // The jobs stay below the rate.
        sleep(330 * MS).await;
        let began_ms = wall_ms();
        cluster.jobs.enqueue(&task(0, &[])).await.unwrap();
        cluster.until_stored(|it| it.record.done == count).await;
        let took_ms = cluster.runs(|run| run.began_ms).pop().unwrap() - began_ms;
        assert!(took_ms < 20, "{took_ms} ms");
    }
}
