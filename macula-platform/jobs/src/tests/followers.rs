//! Load that many followers and waits put on their queue.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::cluster::{HOUR, JobCluster, SECOND, queue};
use super::program::{Submission, Task, slow, task};
use crate::{JobOutcome, JobState, Jobs, JobsInternals as _};

const MEASURED: Duration = Duration::from_secs(10);

/// Follows jobs that emit nothing. Each task tells whether its follower has ended without a gap.
fn follow(followers: &mut JoinSet<bool>, jobs: &Jobs, ids: &[String]) {
    for id in ids {
        let mut follower = jobs.output::<u8>(id);
        followers.spawn(async move { follower.next().await.unwrap().is_none() });
    }
}

/// Returns the number of the calls to the queue in the measured time, and leaves only the reads of that time counted.
async fn count_calls(cluster: &JobCluster) -> usize {
    cluster.take_rows_read();
    cluster.nodes.probe.lock().calls = Some(Vec::new());
    sleep(MEASURED).await;
    cluster.nodes.probe.lock().calls.take().unwrap().len()
}

/// Starts a job that runs for an hour, and adds jobs that are ready, delayed and blocked. Returns the ids of the latter.
async fn busy_queue() -> (JobCluster, Vec<String>) {
    let (cluster, _) = JobCluster::of(queue().running_max(1).result_ttl(HOUR)).await;
    cluster.jobs.enqueue(&slow(0, 3_600_000)).key("k").await.unwrap();
    cluster.until(|it| it.running == 1).await;

    let waiting = cluster.fill(300, |jobs, token| match token % 3 {
        0 => jobs.enqueue(&task(token, &[])),
        1 => jobs.enqueue(&task(token, &[])).delay(HOUR),
        _ => jobs.enqueue(&task(token, &[])).key("k"),
    });
    let ids = waiting.await;
    (cluster, ids)
}

#[tokio::test(start_paused = true)]
async fn followers_of_waiting_jobs_share_their_requests_on_each_node() {
    for omits_running in [false, true] {
        let (cluster, ids) = busy_queue().await;
        cluster.nodes.probe.lock().omits_running = omits_running;
        let usual_calls = count_calls(&cluster).await;
        let usual_reads = cluster.take_rows_read();

        let mut followers = JoinSet::new();
        for jobs in cluster.workers.values().map(|(jobs, _)| jobs).chain([&cluster.jobs]) {
            follow(&mut followers, jobs, &ids);
        }
        sleep(MEASURED).await;

        // Each node looks for a rest, asks for the jobs, and lists those that an earlier owner runs.
        let calls = count_calls(&cluster).await.saturating_sub(usual_calls);
        let reads = cluster.take_rows_read().saturating_sub(usual_reads);
        assert!(calls <= 2 * 3 * 11, "the followers have made {calls} calls");
        assert!(omits_running || reads < 10, "the followers have caused {reads} reads");

        // A follower still learns of the end of its job.
        assert!(followers.try_join_next().is_none());
        assert_eq!(cluster.queue.cancel(&ids[1]).await, Ok(true));
        for _ in 0..2 {
            assert!(timeout(2 * SECOND, followers.join_next()).await.unwrap().unwrap().unwrap());
        }

        followers.shutdown().await;
        cluster.until(|_| cluster.jobs.0.questions.lock().is_empty()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn followers_of_running_jobs_cause_no_reads_and_see_the_end() {
    for omits_running in [false, true] {
        let (cluster, _) = JobCluster::of(queue().concurrency_max(200)).await;
        cluster.nodes.probe.lock().omits_running = omits_running;
        let ids = cluster.fill(200, |jobs, token| jobs.enqueue(&slow(token, 40_000))).await;
        cluster.until(|it| it.running == 200).await;

        let mut followers = JoinSet::new();
        follow(&mut followers, &cluster.jobs, &ids);
        sleep(MEASURED).await;
        let calls = count_calls(&cluster).await;
        let reads = cluster.take_rows_read();
        assert!(calls < 200, "the followers have made {calls} calls");
        assert!(omits_running || reads < 100, "the followers have caused {reads} reads");

        // Without a `result_ttl`, only a follower that has seen its job run ends without a gap.
        let ends = timeout(60 * SECOND, followers.join_all()).await.unwrap();
        assert_eq!(ends, [true; 200]);
    }
}

#[tokio::test(start_paused = true)]
async fn followers_of_a_queue_at_rest_make_no_calls_and_leave_no_task() {
    let (cluster, _) = JobCluster::of(queue().result_ttl(HOUR)).await;
    let ids = cluster.fill(50, |jobs, token| jobs.enqueue(&task(token, &[])).delay(HOUR)).await;
    let mut followers = JoinSet::new();
    follow(&mut followers, &cluster.jobs, &ids);
    sleep(120 * SECOND).await;

    cluster.nodes.probe.lock().questions = 0;
    sleep(MEASURED).await;
    assert_eq!(cluster.nodes.probe.lock().questions, 0);

    assert_eq!(cluster.queue.retry(&ids[0]).await, Ok(true));
    assert!(timeout(3 * SECOND, followers.join_next()).await.unwrap().unwrap().unwrap());
    sleep(120 * SECOND).await;
    followers.shutdown().await;
    cluster.until(|_| cluster.jobs.0.questions.lock().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn polls_of_a_job_at_the_front_cause_no_reads() {
    let (cluster, ids) = busy_queue().await;
    cluster.take_rows_read();
    for _ in 0..100 {
        assert_eq!(cluster.queue.get(&ids[0]).await.unwrap().unwrap().state, JobState::Ready);
    }

    let reads = cluster.take_rows_read();
    assert!(reads < 10, "the polls have caused {reads} reads");
}

#[tokio::test(start_paused = true)]
async fn waits_for_jobs_in_the_inbox_of_a_full_queue_share_their_requests() {
    let (mut cluster, _) = JobCluster::of(queue().bytes_max(10_000).result_ttl(HOUR)).await;
    cluster.host_orders().await;
    cluster.queue.pause().await.unwrap();
    let mut ids = Vec::new();
    for token in 0..60 {
        let job = Task { padding: "x".repeat(1_000), ..task(token, &[]) };
        let submission = Submission { takes_id: true, omits_report: true, ..Submission::of(job) };
        ids.extend(submission.call(&cluster.jobs, "a").await.unwrap());
    }
    cluster.until_stored(|it| it.messages > 30).await;
    let usual_calls = count_calls(&cluster).await;

    let waits = ids.iter().map(|id| cluster.jobs.result::<Task>(id).into_future());
    let waits = tokio::spawn(join_all(waits));
    sleep(MEASURED).await;
    let calls = count_calls(&cluster).await.saturating_sub(usual_calls);
    assert!(calls < 30, "the waits have made {calls} calls");

    cluster.queue.resume().await.unwrap();
    let ends = timeout(60 * SECOND, waits).await.unwrap().unwrap();
    assert!(ends.iter().all(|end| *end == Ok(JobOutcome::Done(String::new()))), "{ends:?}");
}
