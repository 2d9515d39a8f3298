//! Counts words for all nodes of the mesh.

use macula_workload::prelude::*;
use macula_workload::{Result, actor};

/// Starts the program on a node.
pub async fn start(node: Node) -> Result<()> {
    // Supervised workers: one that panics is restarted, and its text is counted again.
    let workers = WorkerPool::new("counters", 4, count_words)?.attempts_max(4);
    let workers = node.spawn_pool(workers).await?;

    // A supervised actor: after a panic it starts again, with a new state.
    let tally = node.spawn(Tally::worker("tally")?).await?;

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
    tally: ActorHandle<Tally>,
}

async fn count(parts: Parts, text: String) -> Result<usize> {
    let words = parts.workers.call(text).await?;
    parts.tally.add(words).cast().ok(); // refused while the actor restarts
    Ok(words)
}

async fn total(tally: ActorHandle<Tally>, _: ()) -> Result<usize> {
    Ok(tally.total().await?)
}

async fn count_words(text: String) -> usize {
    text.split_whitespace().count()
}

/// Sum of the words that this node has counted.
#[derive(Default)]
struct Tally {
    total: usize,
}

#[actor]
impl Tally {
    async fn add(&mut self, words: usize) {
        self.total += words;
    }

    async fn total(&self) -> usize {
        self.total
    }
}
