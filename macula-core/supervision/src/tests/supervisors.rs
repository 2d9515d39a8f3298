//! Supervisors whose starts fail or are cancelled, and running trees as tools see them.

use std::time::Duration;

use futures_util::FutureExt as _;
use ractor::ActorStatus;
use tokio::runtime::Builder;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::time::{sleep, timeout};

use crate::proto::LifecycleChange;
use crate::{
    AdminError, Backoff, ChildSpec, ChildSpecInternals as _, ExitReason, Init, StartError,
    Strategy, Supervisor, SupervisorInternals as _, TreeEnvironment, TreeEventKind, TreeOptions,
};

use super::{Msg, counter, start, yield_until};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn supervisor_skips_later_init_functions_after_refusal() {
    for (first, expected) in [
        (Ok(Init::Ignore), StartError::Ignored),
        (Err(ExitReason::Killed), StartError::Failed(ExitReason::Killed)),
    ] {
        let root = Supervisor::new("top").unwrap().init(move |_| first.clone());
        let root = root.init(|_| panic!("the second function ran"));
        assert_eq!(root.start(TreeOptions::default()).await.unwrap_err(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn conditional_supervisor_shows_flags_and_children_although_start_fails() {
    let inner = Supervisor::new("inner").unwrap().strategy(Strategy::OneForAll).child(counter());
    let (spec, inner) = inner.split();
    let spec = spec.start_if(|| Err(ExitReason::Killed));
    assert_eq!(spec.supervisor(), Some((inner.flags(), false)));
    assert_eq!(spec.children()[0].id().unwrap().as_str(), "counter");
    let result = Supervisor::new("top").unwrap().child(spec).start(TreeOptions::default()).await;
    let Err(StartError::Failed(reason)) = result else { panic!("{result:?}") };
    assert_eq!(reason.kind(), "start_failed");
    assert_eq!(reason.to_string(), "child inner failed to start: killed");
}

#[tokio::test(start_paused = true)]
async fn start_on_ended_program_runtime_waits_and_its_drop_stops_started_children() {
    let runtime = Builder::new_current_thread().build().unwrap();
    let environment =
        TreeEnvironment { program: Some(runtime.handle().clone()), ..TreeEnvironment::default() };
    runtime.shutdown_background();
    let (spec, first) = counter().split();
    let second = ChildSpec::from(Supervisor::new("program").unwrap()).on_program_runtime();
    let root = Supervisor::new("top").unwrap().child(spec).child(second);
    timeout(SECOND, root.start_in(TreeOptions::default(), environment)).await.unwrap_err();
    assert_eq!(timeout(SECOND * 60, first.wait_exit(1)).await, Ok(Some(ExitReason::Shutdown)));
}

#[tokio::test(start_paused = true)]
async fn running_supervisor_outlives_its_liveness_bound() {
    let (spec, inner) = Supervisor::new("inner").unwrap().liveness(SECOND).split();
    let root = start(spec).await;
    sleep(SECOND * 3).await;
    assert_eq!(inner.incarnation(), 1);
    let snapshot = root.snapshot().await;
    assert_eq!((snapshot.is_healthy(), snapshot.len(), snapshot.is_empty()), (true, 2, false));
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn supervisor_refuses_requests_only_while_queue_is_full() {
    let root = start(counter()).await;
    // The supervisor gets no turn between these requests.
    let refused = (0..20_000)
        .find_map(|queued| Some((queued, root.handle().count_children().now_or_never()?)));
    assert_eq!(refused, Some((16_384, Err(AdminError::Busy))));
    sleep(SECOND).await;
    assert_eq!(root.handle().count_children().await.unwrap().active, 1);
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn observer_receives_events_until_end_of_tree() {
    let root = start(counter()).await;
    let observer = root.observer();
    let mut events = observer.events();
    root.stop().await;
    let event = events.try_recv().unwrap();
    let stopped = TreeEventKind::Life(LifecycleChange::Stopped { reason: ExitReason::Shutdown });
    assert_eq!((event.path.as_str(), event.what), ("counter", stopped));
    assert_eq!(events.try_recv(), Err(TryRecvError::Closed));
    drop(root);
    assert_eq!(observer.events().try_recv(), Err(TryRecvError::Closed));
}

#[tokio::test(start_paused = true)]
async fn child_that_is_listed_again_does_not_resume_backoff_after_restart_of_supervisor() {
    let (spec, inner) = Supervisor::dynamic("inner", 8).unwrap().restart_dynamic_children().split();
    let root = start(spec).await;
    let hour = SECOND * 3600;
    let backoff = Backoff { jitter: 0.0, ..Backoff::exponential(hour, hour) };
    let (spec, child) = counter().backoff(backoff).split();
    inner.start_child(spec.clone()).await.unwrap();
    child.cast(Msg::Panic).unwrap();
    child.wait_exit(1).await;

    inner.terminate_child("counter").await.unwrap();
    inner.start_child(spec).await.unwrap();
    root.handle().restart_running("inner").await.unwrap();
    assert_eq!(timeout(SECOND * 60, child.wait_restarted(2)).await, Ok(Some(3)));
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failed_start_of_tree_ends_stable_reference_of_worker_that_never_ran() {
    let (spec, handle) = counter().split();
    let reference = handle.stable_ref();
    yield_until(|| reference.get_status() == ActorStatus::Running).await;

    let broken = Supervisor::new("broken").unwrap().init(|_| Err(ExitReason::Killed));
    let root = Supervisor::new("top").unwrap().child(broken).child(spec);
    root.start(TreeOptions::default()).await.unwrap_err();
    assert!(reference.wait(Some(SECOND)).await.is_ok(), "the reference still runs");
    assert_eq!(handle.path(), None);
}
