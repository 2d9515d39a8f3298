//! Jobs with a key of `unique` or `once`, and attempts that do not count against the rate.

use futures_util::future::join_all;
use macula_platform_entity::{EntityAddress, EntityRepair, Error};

use super::cluster::{HOUR, JobCluster, fixed, queue};
use super::program::{ORDER, Step, Submission, Task, task};
use crate::Priority::{High, Low, Normal};
use crate::rows::encode;
use crate::{JobContext, JobState, JobsInternals as _, enqueue_encoded};

#[tokio::test(start_paused = true)]
async fn unique_job_keeps_the_earlier_time() {
    for is_blocked in [false, true] {
        let (cluster, _) = JobCluster::of(queue()).await;
        cluster.queue.pause().await.unwrap();
        let job = || cluster.jobs.enqueue(&task(0, &[]));
        job().key(if is_blocked { "a" } else { "b" }).await.unwrap();

        let mut times = Vec::new();
        for hours in [24, 48, 1, 0] {
            let receipt = job().key("a").unique("u").delay(hours * HOUR).await.unwrap();
            times.push(cluster.queue.get(&receipt.id).await.unwrap().unwrap().due_ms);
            cluster.snapshot().await;
        }
        assert!(times[0] == times[1] && times[1] > times[2] && times[2] > times[3], "{times:?}");
        cluster.queue.resume().await.unwrap();
        cluster.ends_with(2, 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn unique_job_gets_the_higher_priority_in_each_state() {
    use JobState::{Blocked, Delayed, Ready};

    // The larger backlog puts the job beyond the rows that the owner has in memory.
    for (state, backlog) in [(Ready, 0), (Ready, 100), (Delayed, 0), (Blocked, 1)] {
        let (cluster, _) = JobCluster::of(queue()).await;
        cluster.queue.pause().await.unwrap();
        let job = || cluster.jobs.enqueue(&task(0, &[]));
        for key in 0..backlog {
            job().key(key.to_string()).priority(Low).await.unwrap();
        }

        for (asked, kept) in [(Low, Low), (Normal, Normal), (High, High), (Low, High)] {
            let new = match state {
                Delayed => job().delay(HOUR),
                Blocked => job().key("0"),
                _ => job(),
            };
            let id = new.unique("u").priority(asked).await.unwrap().id;
            let stored = cluster.queue.get(&id).await.unwrap().unwrap();
            assert_eq!((stored.state, stored.priority), (state, kept));
            cluster.snapshot().await;
        }
        cluster.skip(2 * HOUR);
        cluster.queue.resume().await.unwrap();
        cluster.ends_with(backlog + 1, 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn batch_of_unique_jobs_raises_stored_ones_and_its_own() {
    let (cluster, _) = JobCluster::of(queue()).await;
    cluster.queue.pause().await.unwrap();
    let job = |key: u64| cluster.jobs.enqueue(&task(key, &[])).unique(key.to_string());
    cluster.jobs.enqueue_all(Vec::from_iter((0..200).map(job))).await.unwrap();

    let pairs = (0..400).flat_map(|key| [job(key), job(key).priority(High)]);
    for receipt in cluster.jobs.enqueue_all(Vec::from_iter(pairs)).await.unwrap() {
        assert_eq!(cluster.queue.get(&receipt.id).await.unwrap().unwrap().priority, High);
    }
    cluster.snapshot().await;
    cluster.queue.resume().await.unwrap();
    cluster.ends_with(400, 0).await;
}

#[tokio::test(start_paused = true)]
async fn batch_of_unique_jobs_runs_now_whatever_the_size_of_the_waiting_ones() {
    for (count, len) in [(500, 0), (20, 90_000)] {
        let (cluster, _) = JobCluster::of(queue()).await;
        let old = Task { padding: "x".repeat(len), ..Task::default() };
        cluster.fill(count, |jobs, it| jobs.enqueue(&old).unique(it.to_string()).delay(HOUR)).await;
        cluster.fill(count, |jobs, it| jobs.enqueue(&task(0, &[])).unique(it.to_string())).await;

        let status = cluster.until(|it| it.done == count).await;
        assert!(len > 0 || status.delayed == 0, "{status:?}");
        cluster.snapshot().await;
    }
}

#[tokio::test(start_paused = true)]
async fn unique_job_merges_while_it_waits_for_a_retry_and_keeps_its_backoff() {
    let (cluster, _) = JobCluster::of(queue().backoff(fixed(HOUR))).await;
    let add =
        || cluster.jobs.enqueue(&task(0, &[Step::Fail, Step::Fail, Step::Succeed])).unique("u");
    let id = add().await.unwrap().id;

    for attempts in 1..=2 {
        cluster
            .until_stored(|it| {
                it.jobs(crate::rows::DELAYED).any(|(_, job)| job.attempts() == attempts)
            })
            .await;
        let before = cluster.queue.get(&id).await.unwrap();
        assert_eq!(add().await.unwrap().id, id);
        assert_eq!(cluster.queue.get(&id).await.unwrap(), before);
        cluster.queue.retry(&id).await.unwrap();
    }
    cluster.ends_with(1, 0).await;
}

#[tokio::test(start_paused = true)]
async fn undecodable_jobs_use_no_rate_and_absorb_no_job() {
    let (cluster, _) = JobCluster::of(queue().rate_max(2, HOUR)).await;
    cluster
        .fill(5, |_, it| enqueue_encoded(&cluster.queue, encode(&1)).unique(it.to_string()))
        .await;
    cluster.until(|it| it.delayed == 5).await;

    cluster.fill(3, |jobs, it| jobs.enqueue(&task(it, &[])).unique(it.to_string())).await;
    cluster.until(|it| (it.done, it.ready) == (2, 6)).await;
}

#[tokio::test(start_paused = true)]
async fn unique_job_outlasts_its_entity_only_if_another_producer_relies_on_it() {
    let (mut cluster, _) = JobCluster::of(queue()).await;
    cluster.host_orders().await;
    cluster.queue.pause().await.unwrap();

    let unique = |token: u64| Submission {
        unique: Some(token.to_string()),
        delay_ms: if token.is_multiple_of(2) { 0 } else { 600_000 },
        omits_report: true,
        ..Submission::of(task(token, &[]))
    };
    for token in 0..6 {
        unique(token).place(&cluster.jobs, "a").await.unwrap();
    }
    cluster.until(|it| it.ready + it.delayed == 6).await;

    // The program, another entity and the first entity each repeat a ready and a delayed job.
    for token in 0..2 {
        assert!(unique(token).enqueue(&cluster.jobs).await.unwrap().is_duplicate);
        unique(token + 2).place(&cluster.jobs, "b").await.unwrap();
        unique(token + 4).place(&cluster.jobs, "a").await.unwrap();
    }
    cluster.until_stored(|it| it.messages == 0).await;

    let entity = EntityAddress::new(ORDER, "a").unwrap();
    Box::pin(cluster.nodes.caller.repair(&entity, EntityRepair::Erase)).await.unwrap();
    cluster.until(|it| it.ready + it.delayed < 6).await;
    cluster.queue.resume().await.unwrap();
    cluster.skip(HOUR);
    cluster.until(|it| it.bytes == 0).await;

    let mut tokens = cluster.runs(|run| run.token);
    tokens.sort_unstable();
    assert_eq!(tokens, [0, 1, 2, 3]);
}

fn once(token: u64) -> Submission {
    Submission {
        once: Some(token.to_string()),
        omits_report: true,
        ..Submission::of(task(token, &[]))
    }
}

#[tokio::test(start_paused = true)]
async fn once_job_outlasts_its_entity_only_if_another_producer_relies_on_it() {
    let (mut cluster, _) = JobCluster::of(queue()).await;
    cluster.host_orders().await;
    cluster.queue.pause().await.unwrap();

    let job = |token: u64| {
        let delay_ms = if token.is_multiple_of(2) { 0 } else { 600_000 };
        Submission { delay_ms, ..once(token) }
    };
    for token in 0..8 {
        job(token).place(&cluster.jobs, "a").await.unwrap();
    }
    cluster.until(|it| it.ready + it.delayed == 8).await;

    // The program, another entity and the first entity each repeat a ready and a delayed job. The deleting request is a
    // further producer.
    for token in 0..2 {
        assert!(job(token).enqueue(&cluster.jobs).await.unwrap().is_duplicate);
        job(token + 2).place(&cluster.jobs, "b").await.unwrap();
        job(token + 4).place(&cluster.jobs, "a").await.unwrap();
    }
    cluster.until_stored(|it| it.messages == 0).await;
    Submission { deletes: true, ..job(6) }.place(&cluster.jobs, "a").await.unwrap();

    cluster.until(|it| it.ready + it.delayed < 8).await;
    cluster.queue.resume().await.unwrap();
    cluster.skip(HOUR);
    cluster.until(|it| it.bytes == 0).await;

    let mut tokens = cluster.runs(|run| run.token);
    tokens.sort_unstable();
    assert_eq!(tokens, [0, 1, 2, 3, 6]);
}

#[tokio::test(start_paused = true)]
async fn job_of_a_deleted_entity_stands_for_no_later_one() {
    let (mut cluster, node) = JobCluster::of(queue()).await;
    cluster.host_orders().await;

    // The removal of this job waits for its handler, which takes its time to clean up.
    let lingering = |_: Task, cx: JobContext| async move {
        cx.cancelled().await;
        std::future::pending().await
    };
    cluster.spawn(node, queue().handle(lingering)).await;
    once(1).place(&cluster.jobs, "a").await.unwrap();
    cluster.until(|it| it.running == 1).await;
    let entity = EntityAddress::new(ORDER, "a").unwrap();
    Box::pin(cluster.nodes.caller.repair(&entity, EntityRepair::Erase)).await.unwrap();
    cluster.until_stored(|it| !it.record.erasures.is_empty()).await;

    let later = || once(1).enqueue(&cluster.jobs).delay(HOUR);
    assert!(!later().await.unwrap().is_duplicate);
    cluster.until_stored(|it| it.record.erasures.is_empty()).await;
    assert!(later().await.unwrap().is_duplicate, "the removal has freed the key of the later job");
}

#[tokio::test(start_paused = true)]
async fn duplicates_of_many_long_jobs_are_accepted_only_as_far_as_they_are_safe() {
    let (mut cluster, _) = JobCluster::of(queue()).await;
    cluster.host_orders().await;
    for token in 0..4 {
        let mut long = Submission { delay_ms: 600_000, ..once(token) };
        long.task.padding = "x".repeat(90_000);
        long.place(&cluster.jobs, "a").await.unwrap();
    }
    cluster.until(|it| it.delayed == 4).await;

    let repeat = |token| once(token).enqueue(&cluster.jobs).into_future();
    let results = join_all((0..4).map(repeat)).await;
    assert!(results[0].is_ok() && matches!(results[3], Err(Error::Overloaded(_))), "{results:?}");
    assert!(repeat(3).await.unwrap().is_duplicate);

    cluster.nodes.caller.delete(ORDER, "a").await.unwrap();
    let accepted = results.iter().flatten().count() as u64 + 1;
    assert_eq!(cluster.queue.status().await.unwrap().delayed, accepted);
}
