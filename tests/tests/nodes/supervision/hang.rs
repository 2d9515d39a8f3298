//! A child that does not go on is as good as crashed.

use std::sync::mpsc::sync_channel;
use std::time::Duration;

use macula_core::supervision::proto::LifecycleChange;
use macula_core::supervision::{ChildState, ExitReason, Start, TreeEventKind, TreeOptions, Worker};
use macula_tests::nodes::trees::{id, ms, start, timed};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use test_needs::needs;
use tokio::sync::mpsc;

use crate::supervision::probe::{
    Log, ProbeMessage, Script, Step, await_event, next_end, scripted, start_alone, top, worker,
};

const BOUND: Duration = ms(100);
const HUNG: ExitReason = ExitReason::Hung { bound: BOUND };

#[tokio::test(start_paused = true)]
async fn hanging_handler_is_replaced_within_liveness_timeout() {
    let (root, handle) = start_alone(worker("a", &Log::default()).liveness(BOUND)).await;
    let mut events = root.events();
    handle.cast(ProbeMessage::Do(Step::Hang)).unwrap();
    let (incarnation, took) = timed(handle.wait_restarted(1)).await;
    assert_eq!(incarnation, Some(2));
    assert!((ms(100)..=ms(130)).contains(&took), "{took:?}");
    assert_eq!(next_end(&mut events).await, HUNG);
    let info = root.handle().which_child(id("a")).await.unwrap();
    assert_eq!(info.last_exit.as_deref(), Some(&HUNG));
}

#[tokio::test(start_paused = true)]
async fn actor_hanging_after_start_is_replaced() {
    let post_start = |incarnation| if incarnation == 1 { Step::Hang } else { Step::Go };
    let script = Script { post_start, ..Script::default() };
    let (root, handle) = start_alone(scripted("a", &Log::default(), script).liveness(BOUND)).await;
    let (incarnation, took) = timed(handle.wait_restarted(1)).await;
    assert_eq!(incarnation, Some(2));
    assert!(took <= ms(130), "{took:?}");
    let info = root.handle().which_child(id("a")).await.unwrap();
    assert_eq!(info.last_exit.as_deref(), Some(&HUNG));
}

/// The worker has left its mailbox, and has no shutdown timeout, because it stops on its own.
#[tokio::test(start_paused = true)]
async fn actor_hanging_in_its_own_stop_is_replaced() {
    let post_stop = |incarnation| if incarnation == 1 { Step::Hang } else { Step::Go };
    let script = Script { post_stop, ..Script::default() };
    let (_root, handle) = start_alone(scripted("a", &Log::default(), script).liveness(BOUND)).await;
    handle.cast(ProbeMessage::Stop(None)).unwrap();
    let (incarnation, took) = timed(handle.wait_restarted(1)).await;
    assert_eq!(incarnation, Some(2));
    assert!(took <= ms(130), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn actor_hanging_in_restart_is_replaced() {
    let pre_start = |incarnation| if incarnation == 2 { Step::Hang } else { Step::Go };
    let script = Script { pre_start, ..Script::default() };
    let log = Log::default();
    let (root, handle) = start_alone(scripted("a", &log, script).liveness(BOUND)).await;
    let mut events = root.events();
    handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    let (incarnation, took) = timed(handle.wait_restarted(1)).await;
    assert_eq!((incarnation, took), (Some(3), BOUND));
    let reason = await_event(&mut events, |event| match &event.what {
        TreeEventKind::Life(LifecycleChange::StartFailed { reason }) => Some(reason.clone()),
        _ => None,
    });
    assert_eq!(reason.await, HUNG);
    assert_eq!(log.count("close a 2"), 1);
}

#[tokio::test(start_paused = true)]
async fn first_start_fails_when_it_hangs() {
    let script = Script { pre_start: |_| Step::Hang, ..Script::default() };
    let hung = top().child(scripted("a", &Log::default(), script).liveness(BOUND));
    let (error, took) = timed(hung.start(TreeOptions::default())).await;
    assert_eq!(took, BOUND);
    assert_eq!(error.unwrap_err().to_string(), format!("child a failed to start: {HUNG}"));
}

#[tokio::test(start_paused = true)]
async fn idle_child_is_never_killed() {
    let (_root, handle) = start_alone(worker("a", &Log::default()).liveness(BOUND)).await;
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert_eq!(handle.incarnation(), 1);
    handle.call(ProbeMessage::Seen).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn child_with_many_short_messages_is_not_killed() {
    let (_root, handle) = start_alone(worker("a", &Log::default()).liveness(BOUND)).await;
    for _ in 0..200 {
        handle.cast(ProbeMessage::Do(Step::Sleep(ms(90)))).unwrap();
    }
    tokio::time::sleep(Duration::from_secs(20)).await;
    handle.call(ProbeMessage::Seen).await.unwrap();
    assert_eq!(handle.incarnation(), 1);
}

#[tokio::test(start_paused = true)]
async fn stop_of_hanging_child_keeps_shutdown_timeout() {
    let log = Log::default();
    let hanging = worker("a", &log).liveness(BOUND);
    let (root, handle) = start_alone(hanging).await;
    handle.cast(ProbeMessage::Do(Step::Hang)).unwrap();
    tokio::time::sleep(ms(50)).await;
    let (reason, took) = timed(root.stop()).await;
    assert_eq!((reason, took), (ExitReason::Shutdown, Duration::from_secs(5)));
    assert_eq!(log.count("exit a killed"), 1);
}

#[tokio::test(start_paused = true)]
async fn child_without_liveness_timeout_may_hang() {
    let (_root, handle) = start_alone(worker("a", &Log::default())).await;
    handle.cast(ProbeMessage::Do(Step::Hang)).unwrap();
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert_eq!(handle.incarnation(), 1);
}

/// Actor that blocks its thread until it is released.
struct Blocker(std::sync::Mutex<std::sync::mpsc::Receiver<()>>);

impl Actor for Blocker {
    type Msg = ();
    type State = ();
    type Arguments = mpsc::Sender<&'static str>;

    async fn pre_start(
        &self,
        _myself: ActorRef<()>,
        starts: Self::Arguments,
    ) -> Result<(), ActorProcessingErr> {
        starts.try_send("begins").unwrap();
        Ok(())
    }

    async fn handle(
        &self,
        _myself: ActorRef<()>,
        (): (),
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        // An actor that never awaits, which no kill can reach.
        self.0.lock().unwrap().recv().ok();
        Ok(())
    }
}

/// In real time: code that never yields cannot be killed, so that nothing may replace it.
#[needs(slow_tier)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unkillable_child_is_replaced_only_after_it_ends() {
    let (starts, mut begun) = mpsc::channel(8);
    let (release, wall) = sync_channel(1);
    let wall = parking_lot::Mutex::new(Some(wall));
    let blocker = Worker::with("a", move |_| {
        // Later starts do not block.
        let wall = wall.lock().take().unwrap_or_else(|| sync_channel(1).1);
        Ok(Start::Run(Blocker(std::sync::Mutex::new(wall)), starts.clone()))
    });
    let (spec, handle) = blocker.unwrap().liveness(ms(20)).split();
    let root = start(top().child(spec)).await;
    let mut events = root.events();
    assert_eq!(begun.recv().await, Some("begins"));
    handle.cast(()).unwrap();
    await_event(&mut events, |event| {
        (event.what == TreeEventKind::Life(LifecycleChange::Stuck)).then_some(())
    })
    .await;
    let info = root.handle().which_child(id("a")).await.unwrap();
    assert_ne!(info.state, ChildState::Restarting);
    assert!(begun.try_recv().is_err(), "a replacement started beside it");
    release.send(()).unwrap();
    assert_eq!(begun.recv().await, Some("begins"));
    assert_eq!(handle.wait_restarted(1).await, Some(2));
    root.stop().await;
}
