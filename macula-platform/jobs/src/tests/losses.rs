//! Counts of a job whose workers go silent.

use super::cluster::{JobCluster, queue};
use super::log::{assert_logged, start_log};
use super::program::task;
use crate::client::address;
use crate::limits::{LOSSES_MAX, RETURNS_MAX};
use crate::record::JobClaim;
use crate::wire::{AttemptEnd, JobPull, PullReply, Request, TIMEOUT};
use crate::{JobHistoryKind, JobsInternals as _};

/// Queue with one job, for which the test sends the pulls.
struct PulledQueue {
    cluster: JobCluster,
    job: String,
    serial: u64,
    claim: Option<JobClaim>,
}

impl PulledQueue {
    async fn start() -> Self {
        let (mut cluster, node) = JobCluster::of(queue()).await;
        cluster.stop_worker(node).await;
        let job = cluster.jobs.enqueue(&task(0, &[])).await.unwrap().id;
        Self { cluster, job, serial: 0, claim: None }
    }

    async fn pull(&mut self, pull: JobPull) -> PullReply {
        self.serial += 1;
        let request =
            Request::Pull(JobPull { serial: self.serial, lease_s: 5, takes_suspect: true, ..pull });
        let to = address(None, "tasks").unwrap();
        request.send(&self.cluster.nodes.caller, &to, TIMEOUT).await.unwrap()
    }

    /// Claims the job as soon as it is ready, and returns the number of the attempt.
    async fn begin(&mut self, worker: u64) -> u32 {
        self.cluster.until(|it| it.ready == 1 && it.running == 0).await;
        let reply = self.pull(JobPull { worker, slots: 1, ..JobPull::default() }).await;
        let (claim, job) = &reply.jobs[0];
        self.claim = Some(*claim);
        job.attempts() + 1
    }

    async fn snooze(&mut self, worker: u64) {
        let results = vec![(self.claim.unwrap(), AttemptEnd::Snoozed(10))];
        self.pull(JobPull { worker, results, ..JobPull::default() }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn job_that_snoozes_between_crashes_is_given_up_and_logged() {
    start_log();
    let mut queue = PulledQueue::start().await;
    for worker in 1..=u64::from(LOSSES_MAX) {
        queue.begin(worker).await;
        queue.snooze(worker).await;
        queue.begin(worker).await;
    }
    queue.cluster.ends_with(0, 1).await;
    let job = queue.cluster.queue.get(&queue.job).await.unwrap().unwrap();
    let history = Vec::from_iter(job.history.iter().map(|entry| entry.kind));
    assert_eq!(history, [JobHistoryKind::Lost; LOSSES_MAX as usize]);

    let job = queue.job.as_str();
    assert_logged(&["took back a job", job, "attempt=1 worker=1 losses=1", "is_suspect=false"]);
    assert_logged(&["took back a job", job, "attempt=3 worker=3 losses=3", "is_suspect=true"]);
    assert_logged(&["gave up a job", job, "failures=0 losses=5", "its worker has ended"]);
}

#[tokio::test(start_paused = true)]
async fn pauses_of_two_workers_do_not_add_up_and_the_attempt_does_not_go_back() {
    let mut queue = PulledQueue::start().await;
    assert_eq!(queue.begin(1).await, 1);
    for worker in [2, 1, 2] {
        assert_eq!(queue.begin(worker).await, 2);
    }
    queue.snooze(2).await;
    assert_eq!(queue.begin(1).await, 2);
}

#[tokio::test(start_paused = true)]
async fn pauses_use_up_no_attempt_but_a_job_that_always_blocks_its_worker_ends() {
    let mut queue = PulledQueue::start().await;
    for _ in 0..RETURNS_MAX {
        assert_eq!(queue.begin(1).await, 1);
    }
    for attempt in 1..=LOSSES_MAX {
        assert_eq!(queue.begin(1).await, attempt);
    }
    queue.cluster.ends_with(0, 1).await;
}
