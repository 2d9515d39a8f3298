//! Handles outlive their actors, and report every lost message.

use std::time::Duration;

use macula_core::supervision::event::DeadLetterReason;
use macula_core::supervision::{
    ActorCallError, Availability, Backoff, Handle, Mailbox, RunningTree, SendError, Supervisor,
    TreeEventKind, WhileRestarting, Worker,
};
use macula_tests::nodes::trees::{id, ms, path, start, timed};

use crate::supervision::probe::{
    Log, ProbeMessage, Step, await_event, restart_with, seen, settle, start_alone, top, worker,
};

/// Starts a worker that is down for 100 ms after its first crash.
async fn absent(absence: WhileRestarting) -> (RunningTree, Handle<ProbeMessage>) {
    let backoff = Backoff { jitter: 0.0, ..Backoff::exponential(ms(100), ms(1000)) };
    let mailbox = Mailbox { absence, ..Mailbox::default() };
    let (root, handle) =
        start_alone(worker("a", &Log::default()).backoff(backoff).mailbox(mailbox)).await;
    handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    (root, handle)
}

async fn away(absence: WhileRestarting) -> (RunningTree, Handle<ProbeMessage>) {
    let (root, handle) = absent(absence).await;
    settle().await;
    assert_eq!(handle.presence(), Availability::Restarting);
    (root, handle)
}

#[tokio::test(start_paused = true)]
async fn handle_works_after_actor_restart() {
    let (_root, handle) = start_alone(worker("a", &Log::default())).await;
    handle.cast(ProbeMessage::Note(1)).unwrap();
    assert_eq!(seen(&handle).await, [1]);
    assert_eq!(restart_with(&handle, ProbeMessage::Do(Step::Panic)).await, 2);
    handle.cast(ProbeMessage::Note(2)).unwrap();
    assert_eq!(seen(&handle).await, [2]);
    assert_eq!(handle.path(), Some(path("a")));
}

#[tokio::test(start_paused = true)]
async fn handle_works_after_supervisor_restart() {
    let (spec, handle) = worker("a", &Log::default()).split();
    let (inner, supervisor) = Supervisor::new("inner").unwrap().child(spec).split();
    let _root = start(top().child(inner)).await;
    assert!(seen(&handle).await.is_empty());
    supervisor.cell().unwrap().kill();
    assert_eq!(handle.wait_restarted(1).await, Some(2));
    handle.cast(ProbeMessage::Note(2)).unwrap();
    assert_eq!(seen(&handle).await, [2]);
    assert_eq!((supervisor.incarnation(), handle.path()), (2, Some(path("inner/a"))));
}

#[tokio::test(start_paused = true)]
async fn fail_fast_returns_message_immediately() {
    let (_root, handle) = away(WhileRestarting::FailFast).await;
    let (result, took) = timed(handle.send(ProbeMessage::Note(7))).await;
    let Err(SendError::Unavailable { message: ProbeMessage::Note(7), presence }) = result else {
        panic!("{result:?}")
    };
    assert_eq!((presence, took), (Availability::Restarting, Duration::ZERO));
    assert_eq!(handle.call(ProbeMessage::Seen).await, Err(ActorCallError::Unavailable(presence)));
    assert_eq!(handle.stats().unavailable, 2);
}

#[tokio::test(start_paused = true)]
async fn wait_delivers_message_after_restart() {
    let (_root, handle) = away(WhileRestarting::Wait(ms(500))).await;
    let (result, took) = timed(handle.send(ProbeMessage::Note(7))).await;
    result.unwrap();
    assert_eq!(took, ms(99));
    assert_eq!(seen(&handle).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn wait_returns_message_after_timeout() {
    let (_root, handle) = away(WhileRestarting::Wait(ms(50))).await;
    let (result, took) = timed(handle.send(ProbeMessage::Note(7))).await;
    assert!(matches!(result, Err(SendError::Unavailable { message: ProbeMessage::Note(7), .. })));
    assert_eq!(took, ms(50));
}

/// A waiting message has one timeout for all restarts.
#[tokio::test(start_paused = true)]
async fn wait_timeout_spans_several_restarts() {
    let log = Log::default();
    let mailbox = Mailbox { absence: WhileRestarting::Wait(ms(250)), ..Mailbox::default() };
    let script = crate::supervision::probe::Script {
        post_start: |incarnation| if incarnation == 1 { Step::Go } else { Step::Panic },
        ..Default::default()
    };
    let backoff = Backoff { jitter: 0.0, ..Backoff::exponential(ms(100), ms(100)) };
    let flapping =
        crate::supervision::probe::scripted("a", &log, script).backoff(backoff).mailbox(mailbox);
    let (_root, handle) = start_alone(flapping).await;
    handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    settle().await;
    let (result, took) = timed(handle.send(ProbeMessage::Note(7))).await;
    assert!(result.is_ok() || took <= ms(250), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn wait_ends_when_child_is_removed() {
    let (root, handle) = away(WhileRestarting::Wait(Duration::from_secs(60))).await;
    let sender = handle.clone();
    let sending = tokio::spawn(async move { sender.send(ProbeMessage::Note(7)).await });
    tokio::task::yield_now().await;
    root.handle().terminate_child(id("a")).await.unwrap();
    let (result, took) = timed(sending).await;
    let presence = Availability::Down;
    assert!(
        matches!(result.unwrap(), Err(SendError::Unavailable { presence: p, .. }) if p == presence)
    );
    assert_eq!(took, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn stash_keeps_messages_in_order_up_to_capacity() {
    let (_root, handle) = away(WhileRestarting::Stash(3)).await;
    for note in 1..=3 {
        handle.cast(ProbeMessage::Note(note)).unwrap();
    }
    let refused = handle.cast(ProbeMessage::Note(4));
    assert!(matches!(refused, Err(SendError::Full { message: ProbeMessage::Note(4), .. })));
    handle.ready().await.unwrap();
    assert_eq!(seen(&handle).await, [1, 2, 3]);
    assert_eq!((handle.stats().refused, handle.stats().dead_letters), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn stash_keeps_messages_queued_at_crash() {
    let (root, handle) = absent(WhileRestarting::Stash(3)).await;
    let mut events = root.events();
    for note in 1..=4 {
        handle.cast(ProbeMessage::Note(note)).unwrap();
    }
    settle().await;
    assert_eq!(handle.presence(), Availability::Restarting);
    assert_eq!((handle.stats().waiting, handle.stats().dead_letters), (3, 1));
    handle.ready().await.unwrap();
    assert_eq!(seen(&handle).await, [1, 2, 3]);
    let dead = await_event(&mut events, |event| match event.what {
        TreeEventKind::DeadLetters { count, reason } => Some((count, reason)),
        _ => None,
    });
    assert_eq!(dead.await, (1, DeadLetterReason::Ended));
}

#[tokio::test(start_paused = true)]
async fn queued_messages_become_dead_letters_after_crash() {
    let (root, handle) = absent(WhileRestarting::FailFast).await;
    let mut events = root.events();
    for note in 1..=5 {
        handle.cast(ProbeMessage::Note(note)).unwrap();
    }
    let dead = await_event(&mut events, |event| match event.what {
        TreeEventKind::DeadLetters { count, reason } => Some((event.path.clone(), count, reason)),
        _ => None,
    });
    assert_eq!(dead.await, (path("a"), 5, DeadLetterReason::Ended));
    assert_eq!((handle.stats().accepted, handle.stats().dead_letters), (6, 5));
}

#[tokio::test(start_paused = true)]
async fn call_times_out_after_five_seconds_by_default() {
    let (_root, handle) = start_alone(worker("a", &Log::default())).await;
    let hang = |port| ProbeMessage::Hold(Step::Hang, port);
    let (result, took) = timed(handle.call(hang)).await;
    let five = Duration::from_secs(5);
    assert_eq!((result, took), (Err(ActorCallError::Timeout(five)), five));
    let (result, took) = timed(handle.timeout(ms(30)).call(hang)).await;
    assert_eq!((result, took), (Err(ActorCallError::Timeout(ms(30))), ms(30)));
}

#[tokio::test(start_paused = true)]
async fn call_fails_immediately_when_actor_ends() {
    let (_root, handle) = start_alone(worker("a", &Log::default())).await;
    let (result, took) = timed(handle.call(|port| ProbeMessage::Hold(Step::Panic, port))).await;
    assert_eq!((result, took), (Err(ActorCallError::NoReply), Duration::ZERO));
    handle.ready().await.unwrap();
    handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    let (result, took) = timed(handle.call(ProbeMessage::Seen)).await;
    assert_eq!((result, took), (Err(ActorCallError::NoReply), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn handle_of_removed_child_reports_gone() {
    let (root, handle) = start_alone(worker("a", &Log::default())).await;
    root.handle().terminate_child(id("a")).await.unwrap();
    assert_eq!((handle.presence(), handle.ready().await), (Availability::Down, None));
    root.handle().delete_child(id("a")).await.unwrap();
    assert_eq!(handle.presence(), Availability::Gone);
    let presence = Availability::Gone;
    assert_eq!(handle.call(ProbeMessage::Seen).await, Err(ActorCallError::Unavailable(presence)));
}

/// A child that its restarted supervisor has forgotten is gone, and not restarting.
#[tokio::test(start_paused = true)]
async fn handle_reports_gone_when_supervisor_restarts_without_child() {
    let log = Log::default();
    for kill in [true, false] {
        for inner in [Supervisor::dynamic("inner", 9), Supervisor::new("inner")] {
            let (inner, supervisor) = inner.unwrap().split();
            let root = start(top().child(inner)).await;
            let mailbox = Mailbox { absence: WhileRestarting::Stash(8), ..Mailbox::default() };
            let (guest, handle) = worker("guest", &log).mailbox(mailbox).split();
            supervisor.start_child(guest).await.unwrap();
            let cell = supervisor.cell().unwrap();
            if kill {
                cell.kill();
            } else {
                cell.stop(None);
            }
            assert_eq!(handle.wait_restarted(1).await, None);
            assert_eq!(handle.presence(), Availability::Gone);
            assert_eq!(handle.stats().waiting, 0);
            root.stop().await;
        }
    }
}

struct SlowCounter;

#[ractor::actor(message = enum SlowCounterMsg, state = u32)]
impl SlowCounter {
    async fn pre_start(
        &self,
        _: ractor::ActorRef<SlowCounterMsg>,
        _: (),
    ) -> Result<u32, ractor::ActorProcessingErr> {
        Ok(0)
    }

    #[ractor::rpc(Count)]
    async fn count(&self, count: &mut u32) -> u32 {
        tokio::time::sleep(ms(100)).await;
        *count += 1;
        *count
    }
}

/// The manual teaches this form of an actor.
#[tokio::test(start_paused = true)]
async fn actor_keeps_its_state_after_caller_has_given_up() {
    let (spec, counter) = Worker::new("a", || (SlowCounter, ())).unwrap().split();
    let _root = start(top().child(spec)).await;
    counter.timeout(ms(10)).call(SlowCounterMsg::Count).await.unwrap_err();
    assert_eq!(counter.call(SlowCounterMsg::Count).await, Ok(2));
}
