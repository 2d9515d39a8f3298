//! A supervision tree without a node: workers are killed or panic, and their supervisors restart them.
//!
//! With the argument `wait`, the tree then runs until Ctrl-C.

#![expect(clippy::print_stdout, reason = "the example shows what happens")]

use std::error::Error;
use std::future::pending;
use std::io;

use macula_supervision::proto::LifecycleChange;
use macula_supervision::{
    Event, Strategy, Supervisor, TreeEventKind, TreeNode, TreeOptions, Worker, WorkerPool,
};

/// Stands for the work of a service.
async fn serve() -> io::Result<()> {
    pending().await
}

/// Panics for the divisor 0.
async fn divide((dividend, divisor): (u32, u32)) -> u32 {
    dividend / divisor
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let (database_spec, database) = Worker::task("database", serve)?.split();
    let (cache_spec, cache) = Worker::task("cache", serve)?.split();
    let (pool_spec, pool) = WorkerPool::new("dividers", 2, divide)?.split();
    // The cache depends on the database, so a restart of the database restarts both.
    let storage = Supervisor::new("storage")?
        .strategy(Strategy::RestForOne)
        .intensity(5, std::time::Duration::from_secs(60))
        .child(database_spec)
        .child(cache_spec);
    let root = Supervisor::new("root")?.child(storage).child(pool_spec);
    let tree = root.start(TreeOptions::default()).await?;
    let mut events = tree.events();
    let mut print_events = || std::iter::from_fn(|| events.try_recv().ok()).for_each(print_event);

    for (name, worker) in [("cache", &cache), ("database", &database)] {
        println!("killing the {name}");
        let incarnation = cache.incarnation();
        worker.actor_ref().ok_or("the worker is not running")?.kill();
        cache.wait_restarted(incarnation).await;
        tree.snapshot().await;
        print_events();
    }

    println!("dividing by zero");
    let failed = pool.call((6, 0)).await;
    while !tree.snapshot().await.is_healthy() {
        tokio::task::yield_now().await;
    }
    print_events();
    println!("6 / 0 fails: {}, and 6 / 3 = {}", failed.is_err(), pool.call((6, 3)).await?);

    print_tree(&tree.snapshot().await, 0);

    if std::env::args().any(|argument| argument == "wait") {
        let run = tree.run_until_signal();
        println!("running until Ctrl-C");
        run.await?;
    } else {
        println!("stopping");
        tree.stop().await;
    }
    print_events();
    Ok(())
}

fn print_event(Event { path, incarnation, what, .. }: Event) {
    let TreeEventKind::Life(change) = what else { return };
    match change {
        LifecycleChange::Started => println!("  {path} started, incarnation {incarnation}"),
        LifecycleChange::Exited { reason } => println!("  {path} exited: {reason}"),
        LifecycleChange::Stopped { .. } => println!("  {path} stopped"),
        _ => {}
    }
}

fn print_tree(node: &TreeNode, depth: usize) {
    let name = format!("{}{}", "  ".repeat(depth), node.path.name());
    println!("{name:<14} {:?}, incarnation {}", node.state, node.incarnation);
    node.children.iter().for_each(|child| print_tree(child, depth + 1));
}
