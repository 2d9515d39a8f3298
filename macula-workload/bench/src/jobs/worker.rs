//! Jobs of the benchmark, their workers, and entities that enqueue them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_platform::entity::EntityRuntimeInternals as _;
use macula_workload::entity::EntityContext;
use macula_workload::job::{Job, JobContext, JobError, Queue};
use macula_workload::prelude::{Node, NodeId, with_state};
use macula_workload::{Result, entity};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

/// Length of a job's payload, in bytes.
pub(super) const PAYLOAD_LEN: usize = 100;

/// Job with its number, the time of its enqueue if that is measured, and its payload.
#[derive(Serialize, Deserialize)]
pub(super) struct BenchJob(usize, Option<Duration>, Bytes);

impl BenchJob {
    pub(super) const fn new(number: usize, sent: Option<Duration>) -> Self {
        Self(number, sent, Bytes::from_static(&[7; PAYLOAD_LEN]))
    }
}

impl Job for BenchJob {
    const QUEUE: &str = "bench";
    type Output = ();
}

/// Jobs that one worker has run since it was last asked.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct WorkerLog {
    /// Set with a bit for each number.
    #[serde(with = "serde_bytes")]
    numbers: Vec<u8>,
    /// Times from the enqueue to the start.
    pub(super) waits: Vec<Duration>,
}

impl WorkerLog {
    /// Returns the name of the procedure that takes the log of a node.
    pub(super) fn procedure(node: NodeId) -> String {
        format!("bench.log.{node}")
    }

    pub(super) fn contains(&self, number: usize) -> bool {
        self.numbers.get(number / 8).is_some_and(|bits| bits & (1 << (number % 8)) > 0)
    }

    fn insert(&mut self, number: usize) {
        let index = number / 8;
        if self.numbers.len() <= index {
            self.numbers.resize(index + 1, 0);
        }
        if let Some(bits) = self.numbers.get_mut(index) {
            *bits |= 1 << (number % 8);
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct BenchProducer(u64);

#[entity(kind = "producer")]
impl BenchProducer {
    pub(super) async fn produce(&mut self, job: BenchJob, cx: &EntityContext<Self>) -> Result<()> {
        self.0 += 1;
        Ok(cx.enqueue(&job).map(drop)?)
    }
}

/// Makes a node a worker of the benchmark.
pub(crate) async fn host(node: &Node) -> Result<()> {
    let log = Arc::new(Mutex::default());
    node.rpc().serve(&WorkerLog::procedure(node.id()), with_state(&log, take_log)).await?;
    node.rpc().serve(&idle_procedure(node.id()), with_state(node, spawn_idle)).await?;
    node.rpc().serve(&commits_procedure(node.id()), with_state(node, count_commits)).await?;
    node.rpc().serve(&slow_procedure(node.id()), with_state(node, slow_down)).await?;
    node.spawn_queue(Queue::new().concurrency_max(1_024).handle(with_state(&log, run))).await?;
    node.spawn_entities(BenchProducer::entities()).await.map(drop)
}

/// Returns the name of the procedure that makes a node a worker of the empty queue with a number.
pub(super) fn idle_procedure(node: NodeId) -> String {
    format!("bench.idle.{node}")
}

/// Returns the name of the procedure that counts the commits of a node's queues.
pub(super) fn commits_procedure(node: NodeId) -> String {
    format!("bench.commits.{node}")
}

/// Returns the name of the procedure that sets the least time of a node's commits, in milliseconds.
pub(super) fn slow_procedure(node: NodeId) -> String {
    format!("bench.slow.{node}")
}

async fn count_commits(node: Node, (): ()) -> Result<u64> {
    Ok(node.entities().keeper_writes())
}

async fn slow_down(node: Node, time_min_ms: u64) -> Result<()> {
    node.entities().slow_down_commits(time_min_ms);
    Ok(())
}

async fn spawn_idle(node: Node, number: usize) -> Result<()> {
    let log = Arc::new(Mutex::default());
    let queue = Queue::new().tenant(&format!("t{number}")).handle(with_state(&log, run));
    node.spawn_queue(queue).await.map(drop)
}

async fn run(log: Arc<Mutex<WorkerLog>>, job: BenchJob, _: JobContext) -> Result<(), JobError> {
    let BenchJob(number, sent, _) = job;
    let mut log = log.lock().await;
    if let Some(sent) = sent {
        log.waits.push(TokioClock.since_epoch().saturating_sub(sent));
    }
    log.insert(number);
    Ok(())
}

async fn take_log(log: Arc<Mutex<WorkerLog>>, (): ()) -> Result<WorkerLog> {
    Ok(std::mem::take(&mut *log.lock().await))
}
