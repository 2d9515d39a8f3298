//! Requests and notes that meet the end of a supervisor.

use std::future::pending;
use std::pin::pin;

use futures_util::FutureExt as _;

use super::{child_counts, listed_child, listed_children};
use crate::path::ChildId;
use crate::proto::AdminReply;
use crate::{
    AdminError, Availability, ChildSpec, Handle, RunTask, RunningTree, Supervisor, TreeOptions,
    Worker,
};

fn task() -> (ChildSpec, Handle<RunTask>) {
    Worker::task("mail", pending::<std::io::Result<()>>).unwrap().split()
}

async fn start(child: ChildSpec) -> RunningTree {
    Supervisor::new("top").unwrap().child(child).start(TreeOptions::default()).await.unwrap()
}

#[test]
fn query_fails_after_reply_of_another_kind() {
    assert_eq!(listed_children(AdminReply::Done).unwrap_err(), AdminError::Unavailable);
    assert_eq!(listed_child(AdminReply::Done).unwrap_err(), AdminError::Unavailable);
    assert_eq!(child_counts(AdminReply::Done).unwrap_err(), AdminError::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn termination_succeeds_if_tree_ends_before_caller_reads_reply() {
    let (spec, child) = task();
    let tree = start(spec).await;
    let supervisor = tree.handle().clone();
    let mut terminated = pin!(supervisor.terminate_child("mail"));
    assert_eq!(terminated.as_mut().now_or_never(), None);

    child.wait_exit(1).await;
    tree.stop().await;
    drop(tree);
    assert!(supervisor.position().is_none(), "the tree is still in memory");
    assert_eq!(terminated.await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn listing_of_ended_incarnation_closes_at_once() {
    let tree = start(task().0).await;
    let running = tree.handle().running().unwrap();
    tree.stop().await;
    assert!(matches!(running.list().now_or_never(), Some(Err(_))));
}

#[tokio::test(start_paused = true)]
async fn notes_to_stopped_supervisor_do_not_reach_its_next_incarnation() {
    let (spec, child) = task();
    let (spec, inner) = Supervisor::new("inner").unwrap().child(spec).split();
    let tree = start(spec).await;
    tree.handle().terminate_child("inner").await.unwrap();

    inner.0.note_last_incarnation(&ChildId::new("mail").unwrap(), 2);
    inner.0.end_backoffs();
    inner.0.wake();
    assert_eq!(inner.presence(), Availability::Down);

    tree.handle().restart_child("inner").await.unwrap();
    assert_eq!(child.kill_actor().await, Some(3));
    tree.stop().await;
}
