//! A job queue on several nodes. Every node accepts jobs and runs them, and one of them at a time assigns them to
//! nodes. A job whose node fails runs again on another one, and each job is finished once.
//!
//! ```sh
//! macula init queue/a
//! macula init queue/b --join queue/a --voter
//! macula init queue/c --join queue/a --voter
//! cargo run -p macula-examples --example job_queue queue/a     # also queue/b and queue/c, each in a terminal of its own
//! macula rpc call jobs.submit '["1", "hello"]' --config queue/a
//! ```

use std::time::Duration;

use macula_workload::kv::Map;
use macula_workload::prelude::*;
use macula_workload::{Error, Result};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
struct Job {
    text: String,
    /// The node that runs the job.
    node: Option<NodeId>,
    result: Option<String>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let folder = std::env::args().nth(1).ok_or_else(|| Error::other("usage: job_queue FOLDER"))?;
    let node = Node::open(folder).await?;

    // The workers of this node. Others see that the node is present.
    let pool = node.spawn_pool(WorkerPool::new("pool", 4, run)?.retries(3)).await?;
    node.spawn_task("work", with_state(&pool, with_state(&node, work))).await?;
    node.spawn_presence("workers").await?;

    // The coordinator, on one node only.
    node.spawn_singleton_task("coordinator", with_state(&node, coordinate)).await?;

    node.rpc().serve("jobs.submit", with_state(&node, submit)).idempotent().await?;
    Ok(node.run_until_signal().await?)
}

fn jobs(node: &Node) -> Map<Job> {
    node.kv().map("jobs/")
}

/// Returns whether the job is new. A job that is submitted again is the same job.
async fn submit(node: Node, (id, text): (String, String)) -> Result<bool> {
    Ok(jobs(&node).create(&id, &Job { text, node: None, result: None }).await?)
}

async fn run(text: String) -> String {
    tokio::time::sleep(Duration::from_millis(100)).await;
    text.to_uppercase()
}

/// Runs the jobs that are assigned to this node.
async fn work(node: Node, pool: PoolHandle<String, String>) -> Result<()> {
    let is_own = |job: &Job| job.node == Some(node.id()) && job.result.is_none();
    jobs(&node)
        .for_each_live(is_own, 64, async |mut job| {
            let result = pool.call(job.text.clone()).await?;
            job.result = Some(result.clone());
            // Saved unless the job has changed since, for instance because another node has it now.
            if job.save().await? {
                node.pubsub().send(&format!("jobs.done.{}", job.key()), &result).await?;
            }
            Ok(())
        })
        .await?;
    Ok(())
}

/// Assigns each job to the node with the fewest, and again when that node is gone.
async fn coordinate(node: Node, leadership: Leadership) -> Result<()> {
    let jobs = jobs(&node).guarded(&leadership);
    let (mut live, mut nodes) = (jobs.live().await?, node.presence("workers").await?);
    loop {
        let open = || live.iter().filter(|job| job.result.is_none());
        for mut job in open() {
            let load = |node: &NodeId| open().filter(|job| job.node == Some(*node)).count();
            let is_assigned = job.node.is_some_and(|node| nodes.contains(&node));
            if !is_assigned && let Some(node) = nodes.least(load) {
                job.node = Some(node);
                job.save().await?;
            }
        }
        tokio::select! {
            changed = live.changed() => changed?,
            changed = nodes.changed() => changed?,
        }
    }
}
