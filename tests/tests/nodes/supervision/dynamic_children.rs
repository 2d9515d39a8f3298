//! Children that were started at run time, and a restart of their supervisor.

use macula_core::supervision::{Restart, RunningTree, StartedChild, Supervisor, SupervisorHandle};
use macula_tests::nodes::trees::{id, start};

use crate::supervision::probe::{Log, ProbeMessage, settle, top, worker};

async fn under(supervisor: Supervisor) -> (RunningTree, SupervisorHandle) {
    let (spec, handle) = supervisor.split();
    (start(top().child(spec)).await, handle)
}

async fn restart(supervisor: &SupervisorHandle) {
    let before = supervisor.incarnation();
    supervisor.cell().unwrap().kill();
    settle().await;
    assert_eq!(supervisor.incarnation(), before + 1);
}

async fn names(supervisor: &SupervisorHandle) -> Vec<String> {
    let children = supervisor.which_children().await.unwrap();
    children.into_iter().map(|child| child.id.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn dynamic_children_restart_in_order_when_enabled() {
    let log = Log::default();
    let (_root, list) =
        under(Supervisor::new("list").unwrap().restart_dynamic_children().child(worker("m", &log)))
            .await;
    for name in ["z", "a"] {
        list.start_child(worker(name, &log)).await.unwrap();
    }
    restart(&list).await;
    assert_eq!(names(&list).await, ["m", "z", "a"]);
    list.start_child(worker("k", &log)).await.unwrap();
    restart(&list).await;
    assert_eq!(names(&list).await, ["m", "z", "a", "k"]);
}

#[tokio::test(start_paused = true)]
async fn dynamic_children_are_lost_after_supervisor_restart_by_default() {
    let log = Log::default();
    let (_root, list) = under(Supervisor::new("list").unwrap().child(worker("m", &log))).await;
    list.start_child(worker("z", &log)).await.unwrap();
    restart(&list).await;
    assert_eq!(names(&list).await, ["m"]);
    let (_root, pool) = under(Supervisor::dynamic("pool", 9).unwrap()).await;
    pool.start_child(worker("z", &log)).await.unwrap();
    restart(&pool).await;
    assert_eq!(names(&pool).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn dynamic_supervisor_restores_children_and_handles() {
    let (_root, pool) =
        under(Supervisor::dynamic("pool", 9).unwrap().restart_dynamic_children()).await;
    let (spec, handle) = worker("z", &Log::default()).split();
    let started = pool.start_child(spec).await.unwrap();
    assert!(matches!(started, StartedChild::Running { .. }));
    restart(&pool).await;
    assert_eq!((names(&pool).await, handle.incarnation()), (vec!["z".to_owned()], 2));
}

#[tokio::test(start_paused = true)]
async fn removed_children_are_not_restored() {
    let log = Log::default();
    let (_root, pool) =
        under(Supervisor::dynamic("pool", 9).unwrap().restart_dynamic_children()).await;
    let (once, handle) = worker("once", &log).restart(Restart::Transient).split();
    pool.start_child(once).await.unwrap();
    pool.start_child(worker("told", &log)).await.unwrap();
    pool.start_child(worker("temporary", &log).restart(Restart::Temporary)).await.unwrap();
    pool.start_child(worker("stays", &log)).await.unwrap();
    handle.cast(ProbeMessage::Stop(None)).unwrap();
    pool.terminate_child(id("told")).await.unwrap();
    settle().await;
    restart(&pool).await;
    assert_eq!(names(&pool).await, ["stays"]);
}

/// A started child is remembered even if the caller did not wait for the response.
#[tokio::test(start_paused = true)]
async fn child_is_restored_when_start_caller_did_not_wait() {
    let (_root, pool) =
        under(Supervisor::dynamic("pool", 9).unwrap().restart_dynamic_children()).await;
    let start = pool.start_child(worker("a", &Log::default()));
    assert!(tokio::time::timeout(std::time::Duration::ZERO, start).await.is_err());
    settle().await;
    restart(&pool).await;
    assert_eq!(names(&pool).await, ["a"]);
}
