//! Counts words for all nodes of the mesh.

use macula_workload::Result;
use macula_workload::prelude::*;
use ractor::{ActorProcessingErr, ActorRef};

/// Starts the program on a node.
pub async fn start(node: Node) -> Result<()> {
    // Supervised workers: one that panics is restarted, and its text is counted again.
    let workers = WorkerPool::new("counters", 4, count_words)?.attempts_max(4);
    let workers = node.spawn_pool(workers).await?;

    // A supervised actor: after a panic it starts again, with a new state.
    let tally = node.spawn(Worker::new("tally", || (Tally, ()))?).await?;

    // Every node can call these procedures. Calls are spread over the nodes that run this program.
    let total = with_state(&tally, total);
    node.rpc().serve("words.total", total).await?;
    let count = with_state(&Parts { workers, tally }, count);
    node.rpc().serve("words.count", count).await?;
    Ok(())
}

#[derive(Clone)]
struct Parts {
    workers: PoolHandle<String, usize>,
    tally: Handle<Msg>,
}

async fn count(parts: Parts, text: String) -> Result<usize> {
    let words = parts.workers.call(text).await?;
    parts.tally.cast(Msg::Add(words)).ok(); // refused while the actor restarts
    Ok(words)
}

async fn total(tally: Handle<Msg>, _: ()) -> Result<usize> {
    Ok(tally.call(Msg::Total).await?)
}

async fn count_words(text: String) -> usize {
    text.split_whitespace().count()
}

/// Sum of the words that this node has counted.
struct Tally;

#[ractor::actor(message = enum Msg, state = usize, crate_path = ractor)]
impl Tally {
    async fn pre_start(&self, _: ActorRef<Msg>, _: ()) -> Result<usize, ActorProcessingErr> {
        Ok(0)
    }

    #[ractor::message(Add(words))]
    fn add(&self, words: usize, total: &mut usize) {
        *total += words;
    }

    #[ractor::rpc(Total)]
    fn total(&self, total: &usize) -> usize {
        *total
    }
}
