//! Partitions and tasks.

use std::time::Duration;

use macula_core::supervision::{
    AdminError, Backoff, ExitReason, PartitionError, PartitionSupervisor, Partitions, RunningTree,
    Supervisor, TaskSupervisor, Tasks,
};
use macula_tests::nodes::trees::{ms, start, timed};
use tokio::sync::oneshot;

use crate::supervision::probe::{
    Log, Probe, ProbeMessage, Step, restart_with, seen, settle, top, worker,
};

async fn partitions(count: usize) -> (RunningTree, Partitions<Probe>) {
    let log = Log::default();
    let made = PartitionSupervisor::new("parts", count, move |_| worker("part", &log));
    let (spec, parts) = made.unwrap().intensity(10, Duration::from_secs(1)).split();
    (start(top().child(spec)).await, parts)
}

/// Returns the partitions of some keys.
fn routes(parts: &Partitions<Probe>) -> Vec<String> {
    (0..200).map(|key: u32| parts.route(&key).path().unwrap().name().to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn partition_keeps_its_keys_after_restart() {
    let (_root, parts) = partitions(4).await;
    let before = routes(&parts);
    restart_with(&parts.route("some key"), ProbeMessage::Do(Step::Panic)).await;
    assert_eq!(routes(&parts), before);
    for number in 0..4 {
        assert!(before.contains(&number.to_string()), "no key for {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn partitions_fail_independently() {
    let (_root, parts) = partitions(3).await;
    restart_with(&parts.get(1).unwrap(), ProbeMessage::Do(Step::Panic)).await;
    let incarnations: Vec<u64> =
        (0..3).map(|part| parts.get(part).unwrap().incarnation()).collect();
    assert_eq!(incarnations, [1, 2, 1]);
}

#[tokio::test(start_paused = true)]
async fn partition_with_backoff_does_not_affect_others() {
    let log = Log::default();
    let backoff = Backoff { jitter: 0.0, ..Backoff::exponential(ms(10), ms(40)) };
    let made = PartitionSupervisor::new("parts", 2, move |_| worker("part", &log).backoff(backoff));
    let (spec, parts) = made.unwrap().intensity(0, Duration::from_secs(60)).split();
    let _root = start(top().child(spec)).await;
    let failing = parts.get(0).unwrap();
    for _ in 0..50 {
        restart_with(&failing, ProbeMessage::Do(Step::Panic)).await;
    }
    assert_eq!(parts.get(1).unwrap().incarnation(), 1);
    // The delay goes on after a restart of their supervisor.
    parts.supervisor().cell().unwrap().kill();
    failing.wait_restarted(51).await.unwrap();
    let (_, took) = timed(restart_with(&failing, ProbeMessage::Do(Step::Panic))).await;
    assert_eq!(took, ms(40));
}

#[tokio::test(start_paused = true)]
async fn partition_resize_moves_few_keys() {
    let (_root, parts) = partitions(4).await;
    let before = routes(&parts);
    parts.resize(5).await.unwrap();
    let moved = routes(&parts).iter().zip(&before).filter(|(new, old)| new != old).count();
    assert!((1..100).contains(&moved), "{moved} of 200 keys moved");
    assert_eq!(parts.len(), 5);
    parts.resize(4).await.unwrap();
    assert_eq!((routes(&parts), parts.get(4).is_none()), (before, true));
    parts.resize(1).await.unwrap();
    assert_eq!(parts.supervisor().count_children().await.unwrap().specs, 1);
    assert_eq!(parts.resize(0).await, Err(PartitionError::Count(0)));
}

#[tokio::test(start_paused = true)]
async fn partition_count_survives_supervisor_restart() {
    let (_root, parts) = partitions(3).await;
    for (count, incarnation) in [(6, 1), (2, 2)] {
        parts.resize(count).await.unwrap();
        let last = parts.get(count - 1).unwrap();
        let before = last.incarnation();
        parts.supervisor().cell().unwrap().kill();
        last.wait_restarted(before).await.unwrap();
        settle().await;
        let counts = parts.supervisor().count_children().await.unwrap();
        assert_eq!((counts.active, parts.supervisor().incarnation()), (count, incarnation + 1));
        assert!(seen(&last).await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn partition_resize_completes_after_cancelled_resize() {
    let (_root, parts) = partitions(1).await;
    let given_up = tokio::time::timeout(Duration::ZERO, parts.resize(4));
    assert!(given_up.await.is_err());
    settle().await;
    parts.resize(4).await.unwrap();
    assert_eq!((parts.len(), parts.supervisor().count_children().await.unwrap().active), (4, 4));
}

async fn tasks(tasks_max: usize) -> (RunningTree, Tasks) {
    let (spec, tasks) = TaskSupervisor::new("tasks", tasks_max).unwrap().split();
    (start(top().child(spec)).await, tasks)
}

#[tokio::test(start_paused = true)]
async fn task_returns_result_or_exit_reason() {
    let (_root, tasks) = tasks(9).await;
    assert_eq!(tasks.spawn(async { 6 * 7 }).await.unwrap().join().await, Ok(42));
    let failed = tasks.spawn(async { panic!("no result") }).await.unwrap();
    let reason: ExitReason = failed.join().await.map(|(): ()| ()).unwrap_err();
    assert!(reason.to_string().starts_with("panic: no result at "), "{reason}");
    settle().await;
    assert_eq!(tasks.supervisor().count_children().await.unwrap().specs, 0);
}

/// Returns a future, and a receiver that reports if it is dropped early.
fn watched() -> (impl Future<Output = ()> + Send, oneshot::Receiver<()>) {
    let (sender, gone) = oneshot::channel::<()>();
    let future = async move {
        tokio::time::sleep(ms(500)).await;
        sender.send(()).ok();
    };
    (future, gone)
}

#[tokio::test(start_paused = true)]
async fn task_is_killed_when_its_handle_is_dropped() {
    let (_root, tasks) = tasks(9).await;
    let (future, gone) = watched();
    drop(tasks.spawn(future).await.unwrap());
    let (ended, took) = timed(gone).await;
    assert!(ended.is_err());
    assert_eq!(took, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn unlinked_task_continues_when_its_handle_is_dropped() {
    let (_root, tasks) = tasks(9).await;
    let (future, gone) = watched();
    drop(tasks.spawn_nolink(future).await.unwrap());
    assert_eq!(gone.await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn tasks_end_with_their_supervisor() {
    let (root, tasks) = tasks(9).await;
    let task = tasks.spawn(std::future::pending::<()>()).await.unwrap();
    let (_, took) = timed(root.stop()).await;
    assert_eq!((task.join().await, took), (Err(ExitReason::Killed), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn task_is_refused_above_maximum() {
    let (_root, tasks) = tasks(2).await;
    let _first = tasks.spawn(std::future::pending::<()>()).await.unwrap();
    let _second = tasks.spawn(std::future::pending::<()>()).await.unwrap();
    let third = tasks.spawn(async {}).await;
    assert_eq!(third.unwrap_err(), AdminError::ChildrenMax(2));
}

#[tokio::test(start_paused = true)]
async fn task_slot_is_free_when_result_is_returned() {
    let (_root, tasks) = tasks(1).await;
    for number in 0..100 {
        assert_eq!(tasks.spawn(async move { number }).await.unwrap().join().await, Ok(number));
    }
    let mut stream = tasks.stream(0..100, 1, |number| async move { number });
    for number in 0..100 {
        assert_eq!(stream.next().await, Some(Ok(number)));
    }
}

#[tokio::test(start_paused = true)]
async fn task_stream_keeps_order_and_concurrency_limit() {
    let (_root, tasks) = tasks(100).await;
    let running = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let items = [50_u64, 10, 40, 20, 30, 60];
    let mut stream = tasks.stream(items.into_iter(), 3, |item| {
        let running = std::sync::Arc::clone(&running);
        async move {
            let before = running.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
            assert!(before < 3, "{before} ran beside it");
            tokio::time::sleep(ms(item)).await;
            running.fetch_sub(1, std::sync::atomic::Ordering::SeqCst);
            assert!(item != 20, "the one that fails");
            item
        }
    });
    let mut results = Vec::new();
    while let Some(result) = stream.next().await {
        results.push(result.ok());
    }
    assert_eq!(results, [Some(50), Some(10), Some(40), None, Some(30), Some(60)]);
}

#[tokio::test(start_paused = true)]
async fn dynamic_supervisor_refuses_child_above_maximum() {
    let (spec, pool) = Supervisor::dynamic("pool", 1).unwrap().split();
    let _root = start(top().child(spec)).await;
    pool.start_child(worker("a", &Log::default())).await.unwrap();
    let refused = pool.start_child(worker("b", &Log::default())).await;
    assert_eq!(refused, Err(AdminError::ChildrenMax(1)));
}
