//! Async functions on a node: tasks, elected tasks and pools, with clones of the node.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use macula_tests::nodes::Wait;
use macula_workload::prelude::*;
use macula_workload::supervision::{AdminError, PoolError};
use macula_workload::{Config, Error};
use tokio::sync::{Notify, mpsc};

#[tokio::test]
async fn task_with_clone_of_its_node_is_restarted_and_released_at_stop() {
    let node = Node::start().await.unwrap();
    let (calls, running, token) = (AtomicU32::new(0), Arc::new(Notify::new()), Arc::new(()));
    let (shared, started, held) = (node.clone(), Arc::clone(&running), Arc::clone(&token));
    let run = move || {
        let (node, started) = (shared.clone(), Arc::clone(&started));
        let (held, call) = (Arc::clone(&held), calls.fetch_add(1, Ordering::Relaxed));
        async move {
            if call == 0 {
                return Err("no connection");
            }
            started.notify_one();
            node.wait().await;
            drop(held);
            Ok(())
        }
    };
    let task = node.spawn_task("task", run).await.unwrap();
    Wait::SHORT.run("the task runs", running.notified()).await;
    assert_eq!(task.incarnation(), 2);
    let again = node.spawn_task("task", || async { Ok::<_, Infallible>(()) }).await;
    assert!(matches!(again, Err(AdminError::AlreadyStarted(_))), "{again:?}");
    let left: Weak<()> = Arc::downgrade(&token);
    drop(token);
    node.shutdown().await.unwrap();
    drop(task);
    // The function owns its node, and the node owned the function.
    Wait::SHORT.until("the token is released", async || left.upgrade().is_none()).await;
}

#[tokio::test]
async fn configured_policy_applies_to_task_that_starts_at_run_time() {
    let policies = r#"
        [supervision."workload/robots"]
        restart = "temporary"
        [supervision."workload/never-started"]
        restart = "transient"
    "#;
    let config = Config::parse("macula.toml", policies).unwrap();
    let node = Node::builder().config(config).start().await.unwrap();
    let run = std::future::pending::<Result<(), Infallible>>;
    node.spawn_task("robots", run).await.unwrap();
    node.spawn_task("others", run).await.unwrap();
    for (id, restart) in [("robots", Restart::Temporary), ("others", Restart::Transient)] {
        assert_eq!(node.workload().which_child(id).await.unwrap().policy.restart, restart);
    }
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn singleton_task_runs_again_under_its_leadership_after_error() {
    let node = Node::start().await.unwrap();
    let (tokens, mut seen) = mpsc::channel(8);
    let lead = move |leadership: Leadership| {
        let tokens = tokens.clone();
        async move {
            tokens.send(leadership.check()?).await.map_err(Error::other)?;
            Err::<(), _>(Error::other("no connection"))
        }
    };
    node.spawn_singleton_task("coordinator", lead).await.unwrap();
    let (first, second) = Wait::SHORT
        .run("the task runs twice", async { (seen.recv().await, seen.recv().await) })
        .await;
    assert!(first.is_some());
    assert_eq!(first, second);
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn pool_of_node_runs_jobs_until_its_stop() {
    let node = Node::start().await.unwrap();
    let divide = |(a, b): (u32, u32)| async move { a / b };
    let pool = node.spawn_pool(WorkerPool::new("divide", 2, divide).unwrap()).await.unwrap();
    assert_eq!(pool.call((6, 3)).await, Ok(2));
    let error = Error::from(pool.call((6, 0)).await.unwrap_err());
    assert!(error.to_string().contains("divide by zero"), "{error}");
    assert!(node.supervisor("workload/divide").is_some());
    node.workload().terminate_child("divide").await.unwrap();
    assert_eq!(pool.call((6, 3)).await, Err(PoolError::Stopped));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn clones_of_node_stop_together() {
    let node = Node::start().await.unwrap();
    let (one, other) = (node.clone(), node.clone());
    let (first, second) = Wait::SHORT
        .run("both clones stop", async { tokio::join!(one.shutdown(), other.shutdown()) })
        .await;
    assert_eq!((first, second), (Ok(ExitReason::Shutdown), Ok(ExitReason::Shutdown)));
    assert_eq!(
        Wait::SHORT.run("a further stop ends", node.shutdown()).await,
        Ok(ExitReason::Shutdown)
    );
}
