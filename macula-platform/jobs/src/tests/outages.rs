//! Outages and slow nodes, in which no process of a worker ends.

use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_platform_entity::SystemAccess;
use macula_platform_entity::harness::host_faults::ALL_OPERATIONS;
use macula_platform_entity::harness::{millis, pick};
use tokio::time::{sleep, timeout};

use super::audit::require;
use super::cluster::{HOUR, JobCluster, MS, SECOND, fixed, queue};
use super::defects::QueueDefect;
use super::program::{Step, peak, slow, task};
use super::wakes::end_rest;
use crate::client::address;
use crate::limits::SUSPECT_LOSSES;
use crate::proto::{Input, JobPuller, Output};
use crate::queue_kind::QUEUE_KIND;
use crate::wire::{AttemptEnd, DeclareReply, JobPull, PullReply, Request, TIMEOUT};
use crate::{JobsInternals as _, rows};

const OWNER: u8 = 11;
pub(super) const WORKER: u8 = 12;

/// Starts an owner without a worker, and a worker that owns nothing.
pub(super) async fn start() -> JobCluster {
    let (mut cluster, owner) = JobCluster::for_crashes(queue()).await;
    cluster.stop_worker(owner).await;
    cluster.nodes.probe.lock().kinds = &[];
    let worker = cluster.add(queue().timeout(HOUR)).await;
    cluster.nodes.probe.lock().kinds = &[QUEUE_KIND];
    assert_eq!([owner, worker], [OWNER, WORKER]);
    cluster
}

pub(super) async fn until_running(cluster: &JobCluster, count: usize) {
    let open = || cluster.runs(|run| run.ended).into_iter().filter(|at| *at == u64::MAX).count();
    cluster.until(|it| it.running == count as u64 && open() == count).await;
}

/// Returns the highest number of losses that count against a job.
async fn losses(cluster: &JobCluster) -> u32 {
    let snapshot = cluster.snapshot().await;
    let jobs = snapshot.jobs(rows::READY).chain(snapshot.jobs(rows::DELAYED));
    jobs.map(|(_, job)| job.failures.losses).max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn jobs_outlast_an_outage_of_the_store() {
    let cluster = start().await;
    // One job ends during the outage, and one after it.
    cluster.fill(2, |jobs, token| jobs.enqueue(&slow(token, 7_000 + token * 15_000))).await;
    until_running(&cluster, 2).await;

    cluster.nodes.setup.faults.lock().failing = ALL_OPERATIONS;
    sleep(12 * SECOND).await;
    cluster.nodes.setup.faults.lock().failing = "";

    cluster.ends_with(2, 0).await;
    assert_eq!(cluster.runs(|run| run.attempt), [1, 1]);
    let mut leases = SystemAccess(&cluster.nodes.caller).kv().prefix(SystemAccess::key_prefix());
    assert!(leases.next().await.unwrap().is_none_or(|page| page.items.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn job_outlasts_a_slow_takeover() {
    let mut cluster = start().await;
    cluster.jobs.enqueue(&slow(0, 12_000)).await.unwrap();
    until_running(&cluster, 1).await;

    cluster.kill(OWNER);
    sleep(8 * SECOND).await;
    cluster.add(queue()).await;
    cluster.ends_with(1, 0).await;
    assert_eq!(cluster.runs(|run| run.node), [WORKER]);
}

#[tokio::test(start_paused = true)]
async fn hold_binds_the_owner_until_its_worker_has_stopped() {
    let mut cluster = start().await;
    cluster.jobs.enqueue(&task(0, &[Step::Hang, Step::Succeed])).await.unwrap();
    until_running(&cluster, 1).await;
    cluster.work(OWNER, queue()).await;

    cluster.nodes.world.group.wires.cut_pair(WORKER, OWNER, true);
    sleep(12 * SECOND).await;
    assert_eq!(cluster.runs(|run| run.ended), [u64::MAX]);

    cluster.nodes.world.cut(WORKER);
    cluster.ends_with(1, 0).await;
    assert_eq!(peak(&cluster.nodes.probe.lock().runs), 1);
}

#[tokio::test(start_paused = true)]
async fn worker_without_claims_stops_soon_although_its_owner_is_out_of_reach() {
    // After the longer outage, a further pull has replaced the waiting one.
    for (outage, time_max) in [(MS, 500 * MS), (2 * SECOND, 150 * MS)] {
        let mut cluster = start().await;
        end_rest(&cluster).await;
        // Meanwhile the worker learns that the result of its last job is stored.
        sleep(300 * MS).await;
        cluster.nodes.world.group.wires.cut_pair(WORKER, OWNER, true);
        sleep(outage).await;

        timeout(time_max, cluster.stop_worker(WORKER)).await.expect("the stop waits for a reply");
    }
}

#[tokio::test(start_paused = true)]
async fn worker_that_stops_during_a_slow_commit_gives_back_the_job_of_its_pull() {
    let mut cluster = start().await;
    end_rest(&cluster).await;
    cluster.nodes.rates.lock().commit_delay = SECOND;
    let enqueued = tokio::spawn(cluster.jobs.enqueue(&task(1, &[])).into_future());
    sleep(100 * MS).await;

    cluster.stop_worker(WORKER).await;
    enqueued.await.unwrap().unwrap();
    let status = cluster.queue.status().await.unwrap();
    assert_eq!((status.ready, status.running), (1, 0));
}

#[test]
fn worker_that_stops_replaces_a_repeated_pull_so_that_its_jobs_return() {
    fn pull_at(puller: &mut JobPuller, now: Instant) -> Option<JobPull> {
        puller.handle_timeout(now);
        std::iter::from_fn(|| puller.poll_output()).find_map(|output| match output {
            Output::Pull(pull, _) => Some(pull),
            _ => None,
        })
    }

    let began = TokioClock.now();
    let mut puller = JobPuller::new(1, 10 * SECOND, 1, 0);
    puller.handle(began, Input::Declared(Some(DeclareReply { tick_delay: None })));
    let first = pull_at(&mut puller, began).unwrap();
    puller.handle(began, Input::Pulled { serial: first.serial, reply: None });

    let now = began + SECOND;
    let repeated = pull_at(&mut puller, now).unwrap();
    assert_eq!((repeated.slots, repeated.wait_ms), (1, 0));

    puller.handle(now, Input::Stop);
    let last = pull_at(&mut puller, now).expect("no pull gives the jobs back");
    assert_eq!((last.slots, last.replaces), (0, Some(repeated.serial)));
}

#[tokio::test(start_paused = true)]
async fn outage_of_the_voters_uses_up_no_attempt() {
    let cluster = start().await;
    cluster.jobs.enqueue(&task(0, &[Step::Hang, Step::Succeed])).await.unwrap();
    until_running(&cluster, 1).await;

    cluster.nodes.world.cut(1);
    sleep(15 * SECOND).await;
    cluster.nodes.mend();
    cluster.ends_with(1, 0).await;
    assert_eq!(cluster.runs(|run| run.attempt), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn lapse_that_a_worker_reports_is_no_attempt() {
    let (mut cluster, node) = JobCluster::of(queue()).await;
    cluster.stop_worker(node).await;
    cluster.jobs.enqueue(&task(0, &[])).await.unwrap();

    let to = address(None, "tasks").unwrap();
    let mut results = Vec::new();
    for serial in 1..=3 {
        let pull =
            Request::Pull(JobPull { serial, lease_s: 5, results, slots: 1, ..JobPull::default() });
        let reply: PullReply = pull.send(&cluster.nodes.caller, &to, TIMEOUT).await.unwrap();
        let (claim, job) = &reply.jobs[0];
        assert_eq!(job.attempts(), 0);
        results = vec![(*claim, AttemptEnd::Lost)];
    }
}

#[tokio::test(start_paused = true)]
async fn losses_end_with_time_and_with_a_finished_attempt() {
    let mut cluster = start().await;
    let steps = [Step::Hang, Step::Hang, Step::Fail];
    cluster.jobs.enqueue(&task(0, &steps)).await.unwrap();
    for _ in 0..2 {
        until_running(&cluster, 1).await;
        cluster.skip(25 * HOUR);
        let (_, tree) = cluster.workers.remove(&WORKER).unwrap();
        tree.kill();
        cluster.until(|it| it.running == 0).await;
        assert_eq!(losses(&cluster).await, 1);
        cluster.work(WORKER, queue().backoff(fixed(HOUR))).await;
    }

    cluster.until(|it| it.delayed == 1).await;
    assert_eq!(losses(&cluster).await, 0);
    assert_eq!(cluster.runs(|run| run.attempt), [1, 2, 3]);
}

/// Lets healthy jobs meet outages and slow nodes, and lose their worker as often as a suspect has.
async fn strike_healthy_jobs(seed: u64, defect: Option<QueueDefect>) -> Result<(), String> {
    let mut rng = SeededRng::from_seed(seed);
    let mut cluster = start().await;
    cluster.nodes.probe.lock().defect = defect;
    cluster.fill(2, |jobs, token| jobs.enqueue(&task(token, &[Step::Hang]))).await;
    until_running(&cluster, 2).await;

    for round in 1..=SUSPECT_LOSSES {
        cluster.nodes.interrupt_store(&mut rng);
        let victim = pick(&mut rng, [1, OWNER, WORKER]);
        cluster.nodes.slow_down(&mut rng, victim).await;
        sleep(millis(&mut rng, 10_000)).await;
        cluster.nodes.heal().await;
        until_running(&cluster, 2).await;
        let attempts = cluster.runs(|run| run.attempt);
        require!(
            attempts.iter().all(|it| *it <= round),
            "an outage has used an attempt: {attempts:?}"
        );

        cluster.nodes.world.cut(WORKER);
        let status = cluster.until(|it| it.running == 0).await;
        let count = losses(&cluster).await;
        require!(count < SUSPECT_LOSSES, "a healthy job is a suspect after {count} losses");
        require!(status.ready == 2, "a healthy job is set aside or given up: {status:?}");
        cluster.nodes.mend();
        until_running(&cluster, 2).await;
    }
    Ok(())
}

fn world(seed: u64, defect: Option<QueueDefect>) -> Result<(), String> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(Box::pin(strike_healthy_jobs(seed, defect)))
}

#[test]
fn healthy_jobs_take_no_harm_from_slow_nodes_and_outages() {
    for seed in macula_core::sim::seeds(2) {
        assert_eq!(world(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn world_of_healthy_jobs_detects_a_planted_bug() {
    let found = world(0, Some(QueueDefect::ForgetsLostWorkers)).unwrap_err();
    assert!(found.contains("is a suspect"), "{found}");
}
