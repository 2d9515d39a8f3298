//! Workers whose failed first start is retried.

use std::time::Duration;

use tokio::time::timeout;

use super::{Counter, counter, start};
use crate::proto::ChildState;
use crate::{
    AdminError, Availability, ExitReason, Restart, Start, Strategy, Supervisor, TreeOptions, Worker,
};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a worker whose fifth start is the first to succeed.
fn link() -> Worker<Counter> {
    let worker = Worker::with("link", |context| {
        if context.incarnation < 5 {
            return Err(ExitReason::error("the database is down"));
        }
        Ok(Start::Run(Counter, 0))
    });
    worker.unwrap().retry_first_start()
}

#[tokio::test(start_paused = true)]
async fn list_starts_without_retried_worker_and_siblings_follow_strategy() {
    for strategy in [Strategy::OneForOne, Strategy::RestForOne, Strategy::OneForAll] {
        let (first, link) = link().split();
        let (second, sibling) = counter().split();
        let list = Supervisor::new("list").unwrap().strategy(strategy);
        let root = start(list.child(first.start_if(|| Ok(()))).child(second)).await;
        assert_eq!(sibling.presence() == Availability::Up, strategy == Strategy::OneForOne);

        assert_eq!(timeout(MINUTE, link.wait_restarted(0)).await, Ok(Some(5)));
        assert_eq!(timeout(MINUTE, sibling.wait_restarted(0)).await, Ok(Some(1)));
        root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn requested_start_lists_retried_worker_also_after_restart_of_supervisor() {
    for supervisor in [Supervisor::dynamic("inner", 8), Supervisor::new("inner")] {
        let (spec, inner) = supervisor.unwrap().restart_dynamic_children().split();
        let root = start(spec).await;
        let (spec, link) = link().split();
        inner.start_child(spec).await.unwrap();

        let info = inner.which_child("link").await.unwrap();
        assert_eq!(info.state, ChildState::Restarting);
        assert_eq!(*info.last_exit.unwrap(), ExitReason::error("the database is down"));

        root.handle().restart_running("inner").await.unwrap();
        assert_eq!(timeout(MINUTE, link.wait_restarted(0)).await, Ok(Some(5)));
        root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn start_of_temporary_worker_or_of_running_spec_is_not_retried() {
    let root = Supervisor::dynamic("top", 8).unwrap().start(TreeOptions::default()).await.unwrap();
    let (running, _handle) = Worker::unnamed(|| (Counter, 0)).retry_first_start().split();
    root.handle().start_child(running.clone()).await.unwrap();

    for spec in [running, link().restart(Restart::Temporary).into()] {
        let refused = root.handle().start_child(spec).await;
        assert!(matches!(refused, Err(AdminError::StartFailed(_))), "{refused:?}");
    }
    root.stop().await;
}
