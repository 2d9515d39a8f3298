//! Results and sequences that arrive as messages.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};
use tokio::time::sleep;

use crate::path::ChildId;
use crate::{ActorRefExt as _, ExitReason, IntoStream as _, Mailbox, WhileRestarting, Worker};

use super::{Counter, Msg, counter, start};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn actor_handles_calls_while_piped_future_waits() {
    let (spec, worker) = counter().split();
    let _root = start(spec).await;
    let actor = worker.actor_ref().unwrap();
    actor.pipe(sleep(SECOND), |()| Msg::Add(5));
    actor.pipe(sleep(SECOND), |()| Msg::Add(100)).abort();
    assert_eq!(worker.call(Msg::Get).await, Ok(0));
    sleep(SECOND * 2).await;
    assert_eq!(worker.call(Msg::Get).await, Ok(5));
}

#[tokio::test(start_paused = true)]
async fn forwarded_work_is_dropped_before_next_incarnation() {
    for mailbox in
        [Mailbox::default(), Mailbox::default().while_restarting(WhileRestarting::Stash(8))]
    {
        let (token, held) = (Arc::new(()), Arc::new(AtomicU64::new(u64::MAX)));
        let (weak, noted) = (Arc::downgrade(&token), Arc::clone(&held));
        let hook = move |_: &_| noted.store(weak.strong_count() as u64, Ordering::Relaxed);
        let (spec, worker) = counter().mailbox(mailbox).on_exit(hook).split();
        let _root = start(spec).await;
        let (actor, second) = (worker.actor_ref().unwrap(), Arc::clone(&token));
        actor.pipe(pending::<()>(), move |()| Msg::Add(Arc::strong_count(&token) as u64));
        actor.forward(stream::repeat(second), |_| Msg::Add(1));
        while worker.call(Msg::Get).await == Ok(0) {}
        worker.cast(Msg::Panic).unwrap();
        worker.wait_restarted(1).await;
        sleep(SECOND).await;
        assert_eq!((held.load(Ordering::Relaxed), worker.call(Msg::Get).await), (0, Ok(0)));
    }
}

/// Actor that takes a second for each item of an endless sequence, which it follows from its start.
struct Slow(Arc<AtomicU64>);

impl Actor for Slow {
    type Msg = u64;
    type State = u64;
    type Arguments = ();

    async fn pre_start(&self, myself: ActorRef<u64>, (): ()) -> Result<u64, ActorProcessingErr> {
        let read = Arc::clone(&self.0);
        myself.forward(stream::repeat_with(move || read.fetch_add(1, Ordering::Relaxed)), |item| {
            item
        });
        sleep(SECOND).await;
        Ok(0)
    }

    async fn handle(
        &self,
        _: ActorRef<u64>,
        item: u64,
        next: &mut u64,
    ) -> Result<(), ActorProcessingErr> {
        assert_eq!(std::mem::replace(next, item + 1), item, "items arrived out of order");
        sleep(SECOND).await;
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn slow_actor_slows_sequence_down_and_keeps_its_capacity() {
    let read = Arc::new(AtomicU64::new(0));
    let worker = Worker::temporary(Slow(Arc::clone(&read)), ()).id(ChildId::new("slow").unwrap());
    let (spec, worker) = worker.split();
    let _root = start(spec).await;
    sleep(SECOND * 9 + SECOND / 2).await;
    assert_eq!(read.load(Ordering::Relaxed), 10, "the actor handles the tenth item");
    assert_eq!((worker.stats().waiting, worker.presence()), (0, crate::Availability::Up));
}

#[tokio::test(start_paused = true)]
async fn endless_sequence_delays_held_call_by_few_items() {
    let mailbox = Mailbox::default().while_restarting(WhileRestarting::Stash(8));
    let (spec, worker) = counter().mailbox(mailbox).split();
    let _root = start(spec).await;
    worker.actor_ref().unwrap().forward(stream::repeat(1), Msg::Add);
    // A busy runtime polls the future of the test seldom.
    let calls = tokio::spawn(async move {
        let before = worker.call(Msg::Get).await.unwrap();
        worker.call(Msg::Get).await.unwrap() - before
    });
    let between = calls.await.unwrap();
    assert!((1..8).contains(&between), "{between}");
}

/// A subscription acknowledges a message when the next one is read.
#[tokio::test(start_paused = true)]
async fn sequence_is_not_read_after_item_at_which_actor_fails() {
    let read = Arc::new(AtomicU64::new(0));
    let (spec, worker) =
        Worker::temporary(Slow(Arc::clone(&read)), ()).id(ChildId::new("slow").unwrap()).split();
    let _root = start(spec).await;
    sleep(SECOND * 2 + SECOND / 2).await;
    worker.actor_ref().unwrap().kill();
    worker.wait_exit(1).await.unwrap();
    assert_eq!(read.load(Ordering::Relaxed), 3);
}

#[tokio::test(start_paused = true)]
async fn panic_of_piped_future_is_failure_of_actor() {
    let (spec, worker) = counter().split();
    let _root = start(spec).await;
    worker.actor_ref().unwrap().pipe(async { panic!("no route") }, Msg::Add);
    let reason = worker.wait_exit(1).await.unwrap();
    assert!(
        matches!(&reason, ExitReason::Panic { message, .. } if message == "no route"),
        "{reason}"
    );
    assert_eq!(worker.wait_restarted(1).await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn plain_actor_receives_forwarded_items() {
    let (actor, _task) = Actor::spawn(None, Counter, 0).await.unwrap();
    actor.forward(stream::iter(1..=4), Msg::Add);
    sleep(SECOND).await;
    assert_eq!(ractor::call!(actor, Msg::Get).ok(), Some(10));
}

#[tokio::test]
async fn receivers_become_streams_that_report_gaps_and_end() {
    let (sender, receiver) = broadcast::channel(2);
    (1..=3).for_each(|value| assert_eq!(sender.send(value).ok(), Some(1)));
    drop(sender);
    let items: Vec<_> = receiver.into_stream().collect().await;
    assert_eq!(items, [Err(RecvError::Lagged(1)), Ok(2), Ok(3)]);
    let (sender, receiver) = watch::channel(1);
    let mut values = receiver.into_stream();
    assert_eq!(values.next().await, Some(1));
    (2..=3).for_each(|value| assert_eq!(sender.send(value), Ok(())));
    drop(sender);
    assert_eq!(values.collect::<Vec<_>>().await, [3]);
}
