//! Actors that an async function starts.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef, SpawnErr};
use tokio::time::sleep;

use crate::{AdoptedActor, ExitReason, Restart, Supervisor, TreeOptions, Worker};

use super::{start, yield_until};

/// Counts its messages. The number of references to the count shows whether a state exists.
struct LibraryActor;

impl Actor for LibraryActor {
    type Msg = &'static str;
    type State = Arc<AtomicU32>;
    type Arguments = Arc<AtomicU32>;

    async fn pre_start(
        &self,
        _: ActorRef<Self::Msg>,
        count: Self::State,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(count)
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        message: Self::Msg,
        count: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        count.fetch_add(1, Ordering::Relaxed);
        match message {
            "work" => sleep(Duration::from_millis(10)).await,
            "hang" => pending().await,
            "fail" => return Err("no disk".into()),
            "panic" => panic!("no paper"),
            "kill" => myself.kill(),
            "stop" => myself.stop(None),
            text => myself.stop(Some(text.to_owned())),
        }
        Ok(())
    }
}

/// Returns a worker whose start function returns `delay` after the spawn.
fn worker(count: &Arc<AtomicU32>, delay: Duration) -> Worker<AdoptedActor<&'static str>> {
    let count = Arc::downgrade(count);
    let start = move || {
        let count = count.upgrade().unwrap();
        async move {
            let (actor, _) = Actor::spawn(None, LibraryActor, count).await?;
            sleep(delay).await;
            Ok::<_, SpawnErr>(actor)
        }
    };
    Worker::adopt("library", start).unwrap()
}

async fn start_error(worker: Worker<AdoptedActor<&'static str>>) -> String {
    let root = Supervisor::new("top").unwrap().child(worker);
    format!("{:?}", root.start(TreeOptions::default()).await.unwrap_err())
}

#[tokio::test(start_paused = true)]
async fn adopted_actor_gives_its_exit_reason() {
    for (message, reason) in [
        ("fail", ExitReason::error("no disk")),
        ("panic", ExitReason::error("no paper")),
        ("kill", ExitReason::Killed),
        ("stop", ExitReason::Normal),
        ("shutdown: lunch", ExitReason::shutdown_with("lunch")),
        ("broken", ExitReason::error("broken")),
    ] {
        let count = Arc::default();
        let (spec, handle) = worker(&count, Duration::ZERO).restart(Restart::Temporary).split();
        let root = start(spec).await;
        handle.cast(message).unwrap();
        assert_eq!(handle.wait_exit(1).await, Some(reason), "{message}");
        assert_eq!(Arc::strong_count(&count), 1, "{message}");
        root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn adopted_actor_restarts_and_is_drained_at_stop() {
    let count = Arc::default();
    let (spec, handle) = worker(&count, Duration::ZERO).split();
    let root = start(spec).await;
    handle.cast("fail").unwrap();
    assert_eq!(handle.wait_restarted(1).await, Some(2));

    (0..100).for_each(|_| handle.cast("work").unwrap());
    yield_until(|| handle.stats().waiting == 0).await;
    root.stop().await;
    assert_eq!(count.load(Ordering::Relaxed), 101);
    assert_eq!(handle.wait_exit(2).await, Some(ExitReason::Shutdown));
}

#[tokio::test(start_paused = true)]
async fn adopted_actor_reports_failure_during_drain() {
    let count = Arc::default();
    let (spec, handle) = worker(&count, Duration::ZERO).split();
    let root = start(spec).await;
    handle.cast("work").unwrap();
    handle.cast("fail").unwrap();
    yield_until(|| handle.stats().waiting == 0).await;
    root.stop().await;
    assert_eq!(handle.wait_exit(1).await, Some(ExitReason::error("no disk")));
}

#[tokio::test(start_paused = true)]
async fn adopted_actor_is_killed_if_drain_exceeds_limit() {
    let count = Arc::default();
    let (spec, handle) = worker(&count, Duration::ZERO).split();
    let root = start(spec).await;
    handle.cast("hang").unwrap();
    yield_until(|| count.load(Ordering::Relaxed) == 1).await;
    root.stop().await;
    assert_eq!(Arc::strong_count(&count), 1);
}

#[tokio::test(start_paused = true)]
async fn adopted_actor_ends_with_cancelled_start() {
    let count = Arc::default();
    let slow = worker(&count, Duration::from_secs(1)).liveness(Duration::from_millis(100));
    assert!(start_error(slow).await.contains("Hung"));
    assert_eq!(Arc::strong_count(&count), 1);
}

#[tokio::test(start_paused = true)]
async fn adoption_gives_up_start_function_that_hangs() {
    let worker = Worker::adopt("library", pending::<Result<_, SpawnErr>>).unwrap();
    assert!(start_error(worker.liveness(Duration::from_secs(1))).await.contains("Hung"));
}

#[tokio::test(start_paused = true)]
async fn adoption_fails_after_error_or_end_of_actor() {
    let refused = Worker::adopt("library", || async { Err("no database") });
    assert!(start_error(refused.unwrap()).await.contains("no database"));

    let ended = Worker::adopt("library", || async {
        let (actor, _) = Actor::spawn(None, LibraryActor, Arc::default()).await?;
        actor.stop_and_wait(None, None).await.unwrap();
        Ok::<_, SpawnErr>(actor)
    });
    assert!(start_error(ended.unwrap()).await.contains("ended before"));
}
