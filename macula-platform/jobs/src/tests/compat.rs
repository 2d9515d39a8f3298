//! Workers and owners of release 0.4.0, and workers before it.

use macula_platform_entity::{EntityClient, EntityMessage, Error};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::cluster::{JobCluster, SECOND, queue};
use super::defects::QueueDefect;
use super::program::{Step, task};
use super::wakes::{WAKE_TIME, end_rest};
use crate::client::address;
use crate::compat::CapabilityFlag;
use crate::record::QueueOptions;
use crate::rows::encode;
use crate::wire::{JobPull, PullReply, QueueDeclaration, Request, TIMEOUT};
use crate::{JobsInternals as _, Queue};

/// Request as release 0.3.0 sends it.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum EarlierQueueRequest {
    Pull {
        worker: u64,
        serial: u64,
        lease_s: u64,
        held: Vec<u64>,
        results: Vec<u64>,
        slots: usize,
        takes_suspect: bool,
        saves_space: bool,
    },
    Declare(QueueDeclaration),
    Wait,
}

#[tokio::test(start_paused = true)]
async fn earlier_worker_is_refused_and_changes_nothing() {
    let (mut cluster, node) = JobCluster::of(queue()).await;
    cluster.stop_worker(node).await;
    cluster.jobs.enqueue(&task(0, &[])).await.unwrap();
    let before = cluster.queue.status().await.unwrap();

    let pull = EarlierQueueRequest::Pull {
        worker: 1,
        serial: 1,
        lease_s: 5,
        held: Vec::new(),
        results: Vec::new(),
        slots: 1,
        takes_suspect: true,
        saves_space: false,
    };
    let options = Some(QueueOptions { attempts_max: 3, ..QueueOptions::default() });
    let declaration = QueueDeclaration { is_start: true, options, ..QueueDeclaration::default() };

    let client = EntityClient::new(&cluster.nodes.caller);
    for request in [pull, EarlierQueueRequest::Declare(declaration), EarlierQueueRequest::Wait] {
        let message = EntityMessage { body: encode(&request), ..Request::Empty.message() };
        let reply = client.call_idempotent(address(None, "tasks").unwrap(), message, TIMEOUT).await;
        let names_release = |text: &String| text.contains("to 0.4.0 first");
        assert!(
            matches!(&reply, Err(Error::Unsupported(text)) if names_release(text)),
            "{reply:?}"
        );
    }

    assert_eq!(cluster.queue.status().await.unwrap(), before);
    cluster.work(node, queue()).await;
    cluster.ends_with(1, 0).await;
    assert_eq!(cluster.runs(|run| run.attempt), [1]);
}

#[tokio::test(start_paused = true)]
async fn owner_that_parks_no_pull_wakes_its_worker_for_jobs_and_cancellations() {
    let (cluster, _) = JobCluster::of(Queue::new()).await;
    cluster.nodes.probe.lock().defect = Some(QueueDefect::PreviousRelease);
    end_rest(&cluster).await;

    for token in 1..=3 {
        let job = cluster.jobs.enqueue(&task(token, &[Step::Hang])).await.unwrap().id;
        sleep(WAKE_TIME).await;
        assert_eq!(cluster.runs(|run| run.token).last(), Some(&token));

        cluster.nodes.probe.lock().calls = Some(Vec::new());
        sleep(SECOND / 2).await;
        let calls = cluster.nodes.probe.lock().calls.take().unwrap().len();
        assert!(calls <= 4, "the worker polls, with {calls} calls");

        cluster.queue.cancel(&job).await.unwrap();
        sleep(WAKE_TIME).await;
        assert_eq!(cluster.queue.status().await.unwrap().running, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn separate_waits_of_a_worker_end_with_a_job_and_with_its_cancellation() {
    let (mut cluster, node) = JobCluster::of(queue()).await;
    cluster.stop_worker(node).await;
    let to = address(None, "tasks").unwrap();
    let caller = &cluster.nodes.caller;
    let pull = async |serial| {
        let waits_in_pulls = CapabilityFlag::absent();
        let pull = JobPull { serial, lease_s: 5, slots: 1, waits_in_pulls, ..JobPull::default() };
        Request::Pull(pull).send::<PullReply>(caller, &to, TIMEOUT).await.unwrap().jobs
    };
    let park = |request: Request| {
        Box::pin(EntityClient::new(caller).call_idempotent(
            to.clone(),
            request.message(),
            2 * SECOND,
        ))
    };

    assert!(pull(1).await.is_empty());
    let mut wait = park(Request::WaitAs(0));
    assert!(timeout(WAKE_TIME, &mut wait).await.is_err(), "the wait has ended without a job");
    let job = cluster.jobs.enqueue(&task(0, &[])).await.unwrap().id;
    timeout(WAKE_TIME, wait).await.unwrap().unwrap();
    timeout(WAKE_TIME, park(Request::WaitAs(0)))
        .await
        .expect("a late wait misses the job")
        .unwrap();

    let running = vec![pull(2).await[0].0];
    let mut watch = park(Request::Watch { worker: 0, running });
    assert!(timeout(WAKE_TIME, &mut watch).await.is_err(), "the watch has ended without a cause");
    cluster.queue.cancel(&job).await.unwrap();
    assert_eq!(timeout(WAKE_TIME, watch).await.unwrap().unwrap(), encode(&true));
}
