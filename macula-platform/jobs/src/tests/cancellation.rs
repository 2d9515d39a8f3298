//! Cancellation of jobs, and the ids that entities get for them.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use macula_core::clock::{Clock as _, TokioClock};
use macula_platform_entity::harness::{ClusterSetup, ServerOutage};
use macula_platform_entity::{EntityAddress, EntityRuntimeInternals as _, Error};
use tokio::time::{sleep, timeout};

use super::cluster::{HOUR, JobCluster, MS, SECOND, queue, setup};
use super::program::{Step, Submission, Task, peak, slow, task, wall_ms};
use crate::client::address;
use crate::limits::CANCEL_GRACE;
use crate::rows::encode;
use crate::wire::{AttemptEnd, JobPull, PullReply, Request, TIMEOUT};
use crate::{JobContext, JobOutcome, JobState, JobsInternals as _, Queue};

fn keeping() -> Queue<Task> {
    queue().result_ttl(HOUR)
}

/// Has an entity enqueue a job, and returns the id that the entity has got.
async fn place(cluster: &JobCluster, new: Submission) -> String {
    Submission { takes_id: true, ..new }.call(&cluster.jobs, "a").await.unwrap().unwrap()
}

fn cancellation(id: &str) -> Submission {
    Submission { cancels: Some(id.to_owned()), ..Submission::default() }
}

async fn outcome(cluster: &JobCluster, id: &str) -> JobOutcome<String> {
    cluster.jobs.result::<Task>(id).timeout(60 * SECOND).await.unwrap()
}

async fn pull(cluster: &JobCluster, pull: JobPull) -> PullReply {
    let request = Request::Pull(JobPull { lease_s: 5, ..pull });
    let to = address(None, "tasks").unwrap();
    Box::pin(request.send(&cluster.nodes.caller, &to, TIMEOUT)).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn waiting_job_ends_at_once_and_frees_its_keys() {
    let (cluster, _) = JobCluster::of(keeping()).await;
    let dead = cluster.jobs.enqueue(&task(0, &[Step::GiveUp])).await.unwrap().id;
    cluster.until(|it| it.dead == 1).await;
    cluster.queue.pause().await.unwrap();

    let new = |token| cluster.jobs.enqueue(&task(token, &[]));
    let ready = new(1).unique("u").await.unwrap().id;
    let delayed = new(2).key("k").delay(HOUR).await.unwrap().id;
    let blocked = new(3).key("k").await.unwrap().id;
    for id in [ready, blocked, delayed] {
        assert_eq!(cluster.queue.cancel(&id).await, Ok(true));
        assert_eq!(cluster.queue.cancel(&id).await, Ok(false));
        assert_eq!(outcome(&cluster, &id).await, JobOutcome::Cancelled);
    }
    assert_eq!(cluster.queue.cancel(&dead).await, Ok(false));
    assert_eq!(cluster.queue.cancel("tasks-1").await, Ok(false));
    assert!(matches!(cluster.queue.cancel("mail-1").await, Err(Error::Invalid(_))));

    new(4).key("k").unique("u").await.unwrap();
    cluster.queue.resume().await.unwrap();
    cluster.ends_with(1, 1).await;
    assert_eq!(cluster.runs(|run| run.token), [0, 4]);
}

#[tokio::test(start_paused = true)]
async fn busy_worker_is_shown_and_cancels_at_once() {
    let (cluster, number) = JobCluster::of(keeping().lease(60 * SECOND).concurrency_max(1)).await;
    for age in [100 * MS, 2_500 * MS, 31 * SECOND] {
        let before_ms = wall_ms();
        let id = cluster.jobs.enqueue(&task(0, &[Step::Hang])).await.unwrap().id;
        cluster.until(|it| it.running == 1).await;
        let start_ms = before_ms..=wall_ms();
        sleep(age).await;

        let job = cluster.queue.get(&id).await.unwrap().unwrap();
        assert_eq!(job.node, Some(cluster.nodes.hosts[&number].runtime.node_id()));
        assert!(start_ms.contains(&job.started_ms.unwrap()), "{job:?}");

        assert_eq!(cluster.queue.cancel(&id).await, Ok(true));
        assert_eq!(timeout(300 * MS, outcome(&cluster, &id)).await, Ok(JobOutcome::Cancelled));
    }
    cluster.ends_with(0, 0).await;
    assert_eq!(cluster.runs(|run| run.ended < u64::MAX), [true; 3]);
}

#[tokio::test(start_paused = true)]
async fn handler_that_listens_keeps_its_key_while_it_cleans_up() {
    let (mut cluster, number) = JobCluster::of(keeping()).await;
    let handler = |task: Task, cx: JobContext| async move {
        if task.work_ms > 0 {
            cx.cancelled().await;
            sleep(std::time::Duration::from_millis(task.work_ms)).await;
        }
        Ok(String::new())
    };
    cluster.spawn(number, keeping().handle(handler)).await;

    for (cleanup_ms, expected) in [(7_000, 7 * SECOND), (100_000, CANCEL_GRACE)] {
        let id = cluster.jobs.enqueue(&slow(0, cleanup_ms)).key("k").await.unwrap().id;
        let next = cluster.jobs.enqueue(&task(1, &[])).key("k").await.unwrap().id;
        cluster.until(|it| it.running == 1).await;

        let began = TokioClock.now();
        assert_eq!(cluster.queue.cancel(&id).await, Ok(true));
        let job = cluster.queue.get(&id).await.unwrap().unwrap();
        assert!(job.state == JobState::Running && job.is_cancelling, "{job:?}");

        assert_eq!(outcome(&cluster, &next).await, JobOutcome::Done(String::new()));
        assert!(
            (expected..expected + SECOND).contains(&TokioClock.now().duration_since(began)),
            "{:?}",
            TokioClock.now().duration_since(began)
        );
        assert_eq!(outcome(&cluster, &id).await, JobOutcome::Cancelled);
    }
}

#[tokio::test(start_paused = true)]
async fn stop_repeats_the_job_of_a_handler_that_returns_on_the_signal() {
    let (mut cluster, number) = JobCluster::of(queue()).await;
    let signals = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&signals);
    let handler = move |task: Task, cx: JobContext| {
        let counted = Arc::clone(&counted);
        async move {
            cx.cancelled().await;
            counted.fetch_add(1, Ordering::Relaxed);
            if task.token == 0 { Ok(String::new()) } else { pending().await }
        }
    };
    cluster.spawn(number, queue().handle(handler)).await;
    cluster.fill(2, |jobs, token| jobs.enqueue(&task(token, &[]))).await;
    cluster.until(|it| it.running == 2).await;

    timeout(SECOND, cluster.stop_worker(number)).await.unwrap();
    assert_eq!(signals.load(Ordering::Relaxed), 2);
    cluster.until(|it| it.ready == 2).await;
}

#[tokio::test(start_paused = true)]
async fn each_end_of_a_cancelled_attempt_gives_one_report() {
    let (mut cluster, number) = JobCluster::of(keeping()).await;
    cluster.stop_worker(number).await;
    cluster.host_orders().await;

    let mut ids = Vec::new();
    for token in 0..6 {
        ids.push(place(&cluster, Submission::of(task(token, &[]))).await);
    }
    cluster.until(|it| it.ready == 6).await;
    // Just after a quiet time, a pull gets only one job.
    sleep(SECOND).await;
    let jobs = pull(&cluster, JobPull { serial: 1, slots: 6, ..JobPull::default() }).await.jobs;
    let claims = Vec::from_iter(jobs.into_iter().map(|(claim, _)| claim));
    for id in ids.iter().chain(&ids) {
        assert_eq!(cluster.queue.cancel(id).await, Ok(true));
    }

    // No job ends by being offered again. The fifth claim is given back, and the sixth ends with the lease.
    cluster.queue.pause().await.unwrap();
    let ends = [
        AttemptEnd::Done(encode(&"")),
        AttemptEnd::Failed(String::new()),
        AttemptEnd::Snoozed(1),
        AttemptEnd::Lost,
    ];
    let results = claims.iter().copied().zip(ends).collect();
    let last = JobPull { serial: 2, held: vec![claims[5]], results, ..JobPull::default() };
    let reply = pull(&cluster, last).await;
    assert!(reply.revoked.contains(&claims[5]) && !reply.closed.contains(&claims[5]));
    assert_eq!(cluster.queue.status().await.unwrap().running, 1);

    let mut reports = cluster.ends_with(0, 0).await.orders.reports;
    reports.sort();
    let error = Err("the job was cancelled".to_owned());
    let expected = (0..).zip(ids).map(|(token, id)| (token, id, error.clone()));
    assert_eq!(reports, Vec::from_iter(expected));
}

#[tokio::test(start_paused = true)]
async fn entity_cancels_by_the_id_that_its_handler_and_its_report_have() {
    let (mut cluster, _) = JobCluster::of(keeping()).await;
    cluster.host_orders().await;
    let keyed = |task| Submission { key: Some("k".to_owned()), ..Submission::of(task) };
    let hanging = place(&cluster, keyed(task(0, &[Step::Hang]))).await;
    let next = place(&cluster, keyed(task(1, &[]))).await;
    cluster.until(|it| it.running == 1).await;

    // A message for an unknown job or queue must not stay in the inbox.
    for id in ["tasks-1", "removed-1", &hanging, &hanging] {
        cancellation(id).place(&cluster.jobs, "a").await.unwrap();
    }
    let reports = cluster.ends_with(1, 0).await.orders.reports;
    let error = Err("the job was cancelled".to_owned());
    assert_eq!(reports, [(0, hanging.clone(), error), (1, next.clone(), Ok(0))]);
    assert_eq!(cluster.runs(|run| run.id.clone()), [hanging, next]);
    assert_eq!(peak(&cluster.runs(Clone::clone)), 1);
    assert_eq!(cluster.jobs.queues("").await.unwrap().len(), 1);

    let duplicate = Submission {
        takes_id: true,
        omits_report: true,
        once: Some("o".to_owned()),
        ..Submission::default()
    };
    for invalid in [cancellation(""), cancellation("tasks"), cancellation("-1"), duplicate] {
        assert!(matches!(invalid.place(&cluster.jobs, "a").await, Err(Error::Invalid(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn job_in_the_inbox_does_not_pass_for_an_ended_one() {
    let (mut cluster, _) = JobCluster::of(keeping().bytes_max(1_000)).await;
    cluster.host_orders().await;
    let large = Task { padding: "x".repeat(2_000), ..Task::default() };
    let first = cluster.jobs.enqueue(&large).delay(HOUR).await.unwrap().id;
    let id = place(&cluster, Submission::of(task(1, &[]))).await;

    assert!(matches!(cluster.queue.get(&id).await, Err(Error::Unavailable(_))));
    assert!(matches!(cluster.queue.delete(&id).await, Err(Error::Unavailable(_))));
    let make_space = async {
        assert!(matches!(cluster.queue.cancel(&id).await, Err(Error::Unavailable(_))));
        cluster.queue.cancel(&first).await.unwrap();
    };
    let (end, ()) = tokio::join!(outcome(&cluster, &id), make_space);
    assert_eq!(end, JobOutcome::Done(String::new()));
    assert_eq!(cluster.queue.cancel(&id).await, Ok(false));
}

#[tokio::test(start_paused = true)]
async fn job_on_its_way_from_another_server_does_not_pass_for_an_ended_one() {
    let (mut cluster, _) =
        JobCluster::with(ClusterSetup { workers: 3, ..setup() }, keeping()).await;
    cluster.host_orders().await;
    let first = place(&cluster, Submission::of(task(0, &[]))).await;
    outcome(&cluster, &first).await;

    // The first message of another sender needs an epoch for its forwarding.
    cluster.nodes.setup.faults.lock().failing = "acquire";
    let submission = Submission { takes_id: true, ..Submission::of(task(1, &[])) };
    let id = submission.call(&cluster.jobs, "b").await.unwrap().unwrap();
    assert!(matches!(cluster.queue.get(&id).await, Err(Error::Unavailable(_))));

    // The job is found although a third server is down.
    let places = cluster.nodes.servers.lock().places.clone();
    let place_of = |id| places[usize::from(EntityAddress::new("any", id).unwrap().shard_number())];
    let third = (1..=3).find(|server| ![place_of("b"), place_of("tasks")].contains(server));
    cluster.nodes.servers.lock().outages.insert(third.unwrap(), ServerOutage::Refusing);
    let forward = async {
        sleep(SECOND).await;
        cluster.nodes.setup.faults.lock().failing = "";
    };
    let (end, ()) = tokio::join!(outcome(&cluster, &id), forward);
    assert_eq!(end, JobOutcome::Done(String::new()));
}

/// Has the entity `b` cancel a job with a stamp before all others, as a clock that is behind would give it. No node hosts queues.
async fn cancel_early(cluster: &JobCluster, id: &str) {
    cancellation(id).place(&cluster.jobs, "b").await.unwrap();
    let mut rows = cluster.nodes.memory.rows.lock();
    let key = rows.keys().find(|key| key.ends_with("-order/b")).unwrap().clone();
    let message = rows.remove(&key).unwrap();
    let (inbox, _) = key.split_once('\t').unwrap();
    rows.insert(format!("{inbox}\t{:016x}-order/b", 1), message);
}

#[tokio::test(start_paused = true)]
async fn cancellation_that_overtakes_its_job_ends_it_on_arrival() {
    for has_queue in [true, false] {
        let (mut cluster, node) = JobCluster::of(queue()).await;
        cluster.host_orders().await;
        cluster.stop(node).await;
        if !has_queue {
            cluster.queue.remove().await.unwrap();
        }

        let id = place(&cluster, Submission::of(task(0, &[]))).await;
        let next = place(&cluster, Submission::of(task(1, &[]))).await;
        cancel_early(&cluster, &id).await;
        let node = cluster.nodes.add_host().await;
        cluster.until(|it| it.ready > 0).await;
        cluster.work(node, queue()).await;

        let reports = cluster.ends_with(1, 0).await.orders.reports;
        assert_eq!(reports, [(0, id, Err("the job was cancelled".to_owned())), (1, next, Ok(0))]);
        assert_eq!(cluster.runs(|run| run.token), [1]);

        cluster.skip(HOUR);
        cluster.until_stored(|it| it.rows.keys().all(|row| !row.contains("cancelled"))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn early_cancellation_lasts_while_its_job_waits_for_a_full_queue() {
    let small = || keeping().bytes_max(1_000);
    let (mut cluster, node) = JobCluster::of(small()).await;
    cluster.host_orders().await;
    let large = Task { padding: "x".repeat(2_000), ..Task::default() };
    let first = cluster.jobs.enqueue(&large).delay(24 * HOUR).await.unwrap().id;
    cluster.stop(node).await;

    place(&cluster, Submission::of(task(1, &[]))).await;
    let id = place(&cluster, Submission::of(task(2, &[]))).await;
    cancel_early(&cluster, &id).await;
    cluster.add(small()).await;
    let before = cluster.until_stored(|it| it.messages == 2).await.record.next_expiry;

    cluster.skip(HOUR / 2);
    cluster.until_stored(|it| before.is_none() || it.record.next_expiry != before).await;
    cluster.queue.cancel(&first).await.unwrap();
    assert_eq!(outcome(&cluster, &id).await, JobOutcome::Cancelled);
    cluster.ends_with(1, 0).await;
}

#[tokio::test(start_paused = true)]
async fn deletion_finds_jobs_that_their_entity_has_numbered() {
    let (mut cluster, _) = JobCluster::of(keeping()).await;
    cluster.host_orders().await;
    let old = place(&cluster, Submission::of(task(0, &[Step::Hang]))).await;
    let foreign = cluster.jobs.enqueue(&task(1, &[Step::Hang])).await.unwrap().id;
    cluster.until(|it| it.running == 2).await;
    cluster.queue.rebuild().await.unwrap();

    Submission { deletes: true, ..cancellation(&foreign) }.place(&cluster.jobs, "a").await.unwrap();
    let new = place(&cluster, Submission::of(task(2, &[]))).await;
    assert_eq!(outcome(&cluster, &new).await, JobOutcome::Done(String::new()));
    assert_eq!(outcome(&cluster, &foreign).await, JobOutcome::Cancelled);
    assert_eq!(outcome(&cluster, &old).await, JobOutcome::NotFound);
    cluster.ends_with(1, 0).await;
}
