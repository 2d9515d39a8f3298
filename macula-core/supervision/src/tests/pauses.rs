//! Time limits across a pause of the process, and starts that wait.

use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::{advance, sleep};

use crate::proto::START_SLOW;
use crate::test_log::TestLog;
use crate::{
    ActorRefExt as _, AdminError, ChildState, ExitReason, Shutdown, Supervisor, SupervisorHandle,
    TreeOptions, Worker, with_state,
};

use super::{counter, start};

const SECOND: Duration = Duration::from_secs(1);

/// Actor that works for so many seconds in its start, in a handler and in its stop. A pause does not shorten the work.
struct Busy([u32; 3]);

async fn work(seconds: u32) -> Result<(), ActorProcessingErr> {
    for _ in 0..seconds {
        sleep(SECOND).await;
    }
    Ok(())
}

impl Actor for Busy {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        work(self.0[0]).await
    }

    async fn handle(&self, _: ActorRef<()>, (): (), (): &mut ()) -> Result<(), ActorProcessingErr> {
        work(self.0[1]).await
    }

    async fn post_stop(&self, _: ActorRef<()>, (): &mut ()) -> Result<(), ActorProcessingErr> {
        work(self.0[2]).await
    }
}

/// Runs an actor from its start to its stop, with limits of 20 s and a long pause after 7 s.
async fn exit_after_pause(seconds: [u32; 3]) -> Option<ExitReason> {
    let worker = Worker::temporary(Busy(seconds), ()).liveness(SECOND * 20);
    let (spec, busy) = worker.shutdown(Shutdown::Timeout(SECOND * 20)).split();
    let root = Supervisor::dynamic("top", 1).unwrap().start(TreeOptions::default()).await.unwrap();
    tokio::spawn(async {
        sleep(SECOND * 7).await;
        advance(SECOND * 100).await;
    });
    if root.handle().start_child(spec).await.is_ok() && seconds[1] > 0 {
        busy.cast(()).unwrap();
        work(60).await.unwrap();
    }
    root.stop().await;
    busy.wait_exit(1).await
}

#[tokio::test(start_paused = true)]
async fn pause_of_process_kills_no_healthy_actor() {
    for seconds in [[15, 0, 0], [0, 15, 0], [0, 0, 15]] {
        assert_eq!(exit_after_pause(seconds).await, Some(ExitReason::Shutdown), "{seconds:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn hung_actor_is_killed_after_pause_and_exits_as_hung() {
    let hung = Some(ExitReason::Hung { bound: SECOND * 20 });
    assert_eq!(exit_after_pause([99, 0, 0]).await, hung);
    assert_eq!(exit_after_pause([0, 99, 0]).await, hung);
    assert_eq!(exit_after_pause([0, 0, 99]).await, Some(ExitReason::Killed));
}

/// Actor that starts a sibling in `pre_start`, and reports the result.
struct Manager(tokio::sync::mpsc::Sender<Result<(), AdminError>>);

impl Actor for Manager {
    type Msg = ();
    type State = ();
    type Arguments = SupervisorHandle;

    async fn pre_start(
        &self,
        _: ActorRef<()>,
        supervisor: SupervisorHandle,
    ) -> Result<(), ActorProcessingErr> {
        let sibling = counter().restart(crate::Restart::Temporary);
        Ok(self.0.send(supervisor.start_child(sibling).await.map(drop)).await?)
    }
}

#[tokio::test(start_paused = true)]
async fn start_of_sibling_in_pre_start_works_or_fails_at_restart_of_supervisor() {
    for (supervisor, works) in
        [(Supervisor::dynamic("tier", 8), true), (Supervisor::new("tier"), false)]
    {
        let (spec, tier) = supervisor.unwrap().restart_dynamic_children().split();
        let (root, (sender, mut results)) = (start(spec).await, tokio::sync::mpsc::channel(2));
        let shared = tier.clone();
        let manager = Worker::new("manager", move || (Manager(sender.clone()), shared.clone()));
        tier.start_child(manager.unwrap()).await.unwrap();
        assert_eq!(results.recv().await, Some(Ok(())));
        root.handle().restart_running("tier").await.unwrap();
        let result = tokio::time::timeout(SECOND, results.recv()).await.unwrap().unwrap();
        assert_eq!(result.is_ok(), works, "{result:?}");
        assert!(result.err().is_none_or(|error| error.to_string().contains("post_start")));
        root.stop().await;
    }
}

/// Actor that pipes the start of a sibling in a `pre_start` that takes a second, and reports the result.
struct PipingManager(tokio::sync::mpsc::Sender<Result<(), AdminError>>);

impl Actor for PipingManager {
    type Msg = ();
    type State = ();
    type Arguments = SupervisorHandle;

    async fn pre_start(
        &self,
        myself: ActorRef<()>,
        supervisor: SupervisorHandle,
    ) -> Result<(), ActorProcessingErr> {
        let results = self.0.clone();
        let start = async move { supervisor.start_child(counter()).await.map(drop) };
        myself.pipe(start, move |result| results.try_send(result).unwrap());
        work(1).await
    }
}

#[tokio::test(start_paused = true)]
async fn piped_request_in_pre_start_waits_for_start_of_supervisor() {
    let (sender, mut results) = tokio::sync::mpsc::channel(1);
    let tier = Arc::new(OnceLock::<SupervisorHandle>::new());
    let make =
        move |tier: Arc<OnceLock<_>>| (PipingManager(sender.clone()), tier.get().cloned().unwrap());
    let manager = Worker::new("manager", with_state(&tier, make)).unwrap();
    let (spec, handle) = Supervisor::new("tier").unwrap().child(manager).split();
    tier.set(handle).unwrap();
    let _root = start(spec).await;
    assert_eq!(results.recv().await, Some(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn slow_start_has_its_time_in_snapshot() {
    let root = Supervisor::dynamic("top", 1).unwrap().start(TreeOptions::default()).await.unwrap();
    let supervisor = root.handle().clone();
    tokio::spawn(async move {
        drop(supervisor.start_child(Worker::temporary(Busy([99, 0, 0]), ())).await);
        pending::<()>().await;
    });
    for (wait, shown) in [(SECOND, None), (START_SLOW, Some(11_000))] {
        sleep(wait).await;
        let child = &root.snapshot().await.children[0];
        assert_eq!((child.state, child.up_ms), (ChildState::Starting, shown));
    }
}

#[tokio::test(start_paused = true)]
async fn slow_start_is_logged_once_with_its_time() {
    let log = TestLog::install();
    let _root = start(Worker::new("importer", || (Busy([25, 0, 0]), ())).unwrap()).await;

    let text = log.take();
    assert_eq!(text.matches("the start of a child has not ended").count(), 1, "{text}");
    assert!(text.contains("importer") && text.contains("10s"), "{text}");
}
