//! Graceful stops and restarts, with all that an actor owns.

use std::future::pending;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use crate::actor::ActorContext;
use crate::clock::{Clock as _, TokioClock};
use crate::test_log::TestLog;
use crate::{
    ActorCallError, Availability, Backoff, ExitReason, Mailbox, Restart, Strategy, Supervisor,
    WhileRestarting, actor,
};

use super::{
    Journal, JournalNote, JournalRun, JournalWait, JournalWrite, MINUTE, SECOND, STEP, STOPPED,
    Setup, Written, start,
};

const BEGUN: u32 = 1;
const FINISHED: u32 = 2;

/// Returns the request that pipes a write of one second.
fn begin_write(written: &Written) -> JournalRun {
    let written = written.clone();
    let script = move |cx: &ActorContext<Journal>| {
        written.push(BEGUN);
        cx.pipe(sleep(SECOND), |()| JournalNote { number: FINISHED });
    };
    JournalRun { script: Box::new(script) }
}

/// Sends the actor steps without end, each of which begins a write.
fn step_for_ever(cx: &ActorContext<Journal>, written: Written) {
    (begin_write(&written).script)(cx);
    cx.tell(JournalWrite { number: 0 });
    cx.tell(JournalRun { script: Box::new(|cx| step_for_ever(cx, written)) });
}

fn count(written: &Written, number: u32) -> usize {
    written.get().into_iter().filter(|entry| *entry == number).count()
}

async fn timed_stop(setup: &Setup) -> Duration {
    let began = TokioClock.now();
    assert_eq!(setup.tree.stop().await, ExitReason::Shutdown);
    TokioClock.now() - began
}

#[tokio::test(start_paused = true)]
async fn stop_closes_each_kind_of_source_and_finishes_all_writes() {
    let sources: [fn(&ActorContext<Journal>, Written); 4] = [
        |cx, written| {
            drop(cx.forward(stream::repeat(STEP).then(sleep), move |()| begin_write(&written)));
        },
        |cx, written| {
            drop(cx.forward_and_drain(stream::repeat(STEP).then(sleep), move |()| {
                begin_write(&written)
            }));
        },
        |cx, written| cx.remind_every("poll", STEP, move || begin_write(&written)),
        step_for_ever,
    ];
    for (index, source) in sources.into_iter().enumerate() {
        let setup = Setup::new().await;
        let written = setup.written.clone();
        setup.run(move |cx| source(cx, written)).await;
        sleep(SECOND / 2).await;
        timed_stop(&setup).await;

        let written = &setup.written;
        assert!(count(written, BEGUN) >= 40, "source {index}");
        assert_eq!(count(written, FINISHED), count(written, BEGUN), "source {index}");
        assert_eq!(written.get().last(), Some(&STOPPED), "source {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn stop_reads_ready_items_up_to_limit_and_all_items_of_draining_source() {
    for (drains, expected) in [(false, 128), (true, 5_000)] {
        let setup = Setup::new().await;
        let forward = move |cx: &ActorContext<Journal>| {
            let stop = cx.stop_signal();
            let after_stop = stream::once(async move { stop.requested().await });
            let items = after_stop.flat_map(|()| stream::iter(0..5_000)).chain(stream::pending());
            let note = |_| JournalNote { number: 7 };
            if drains {
                cx.forward_and_drain(items, note)
            } else {
                cx.forward(items, note)
            };
        };
        setup.run(forward).await;

        assert!(timed_stop(&setup).await < SECOND / 2);
        assert_eq!(count(&setup.written, 7), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn stop_warns_if_and_only_if_it_cuts_draining_source() {
    let log = TestLog::install();
    for (items, handler_time, is_cut) in
        [(3, STEP, false), (99, STEP * 7, true), (99, SECOND * 3, true)]
    {
        let setup = Setup::new().await;
        let work = move |_| JournalWait { future: Box::pin(sleep(handler_time)) };
        setup.run(move |cx| drop(cx.forward_and_drain(stream::iter(0..items), work))).await;
        sleep(STEP / 2).await;
        timed_stop(&setup).await;
        assert_eq!(log.take().contains("before it was empty"), is_cut, "{handler_time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn stop_waits_for_nothing_that_only_waits() {
    let setup = Setup::new().await;
    setup
        .run(|cx| {
            cx.pipe_until_stop(pending(), |number| JournalNote { number });
            cx.forward(stream::pending(), |number| JournalNote { number });
            cx.remind("later", SECOND, JournalNote { number: 1 });
            let stop = cx.stop_signal();
            cx.spawn(async move { stop.requested().await });
        })
        .await;
    assert_eq!(timed_stop(&setup).await, STEP);
}

#[tokio::test(start_paused = true)]
async fn stop_gives_up_at_half_of_its_limit_and_still_runs_stop_function() {
    let setup = Setup::new().await;
    setup.run(|cx| drop(cx.spawn(pending()))).await;
    for number in 0..1_000 {
        setup.journal.write(number).cast().unwrap();
    }

    assert_eq!(timed_stop(&setup).await, Duration::from_millis(2_500) + STEP);
    assert_eq!((setup.written.get().len(), setup.journal.mailbox_stats().dead_letters), (251, 750));
}

#[tokio::test(start_paused = true)]
async fn final_stop_accepts_nothing_whatever_the_mailbox() {
    for policy in
        [WhileRestarting::FailFast, WhileRestarting::Wait(MINUTE), WhileRestarting::Stash(8)]
    {
        let written = Written::default();
        let slow = Journal::worker("slow", Written::default()).unwrap();
        let worker = Journal::worker("journal", written.clone()).unwrap();
        let (spec, journal) = worker.mailbox(Mailbox::default().while_restarting(policy)).split();
        let tree = start(Supervisor::new("inner").unwrap().child(slow).child(spec)).await;

        // The sender sees the stop function, and then the stop of the sibling.
        let send = async {
            for _ in 0..4 {
                sleep(STEP / 2 - STEP / 10).await;
                assert_eq!(
                    journal.note(1).await,
                    Err(ActorCallError::Unavailable(Availability::Down)),
                    "{policy:?}"
                );
            }
        };
        tokio::join!(tree.stop(), send);
        assert_eq!(written.get(), [STOPPED]);
    }
}

#[tokio::test(start_paused = true)]
async fn requested_restart_finishes_work_and_stash_keeps_new_requests() {
    let mailbox = Mailbox::default().while_restarting(WhileRestarting::Stash(8));
    let setup = Setup::with(|worker| worker.mailbox(mailbox)).await;
    setup.journal.call(begin_write(&setup.written)).cast().unwrap();

    let late = async {
        sleep(STEP).await;
        setup.journal.note(3).await
    };
    let (restarted, late) = tokio::join!(setup.tree.handle().restart_running("journal"), late);
    assert_eq!((restarted, late), (Ok(()), Ok(1)));
    assert_eq!(setup.written.get(), [BEGUN, FINISHED, STOPPED, 3]);
}

#[tokio::test(start_paused = true)]
async fn requested_restart_of_group_stops_later_siblings_first() {
    let written = Written::default();
    let (writer_spec, writer) = Journal::worker("writer", written.clone()).unwrap().split();
    let (batcher_spec, batcher) = Journal::worker("batcher", Written::default()).unwrap().split();
    let (spec, pipeline) = Supervisor::new("pipeline")
        .unwrap()
        .strategy(Strategy::RestForOne)
        .child(writer_spec)
        .child(batcher_spec)
        .split();
    let _tree = start(spec).await;

    for number in 0..3 {
        let writer = writer.clone();
        batcher
            .wait(Box::pin(async move {
                writer.write(number).await.unwrap();
            }))
            .cast()
            .unwrap();
    }
    pipeline.restart_running("writer").await.unwrap();
    assert_eq!(written.get(), [0, 1, 2, STOPPED]);
    assert_eq!(batcher.wait_restarted(1).await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn failure_of_sibling_lets_only_running_handler_finish() {
    let written = Written::default();
    let (first_spec, first) = Journal::worker("first", Written::default()).unwrap().split();
    let (second_spec, second) = Journal::worker("second", written.clone()).unwrap().split();
    let _tree = start(
        Supervisor::new("all")
            .unwrap()
            .strategy(Strategy::OneForAll)
            .child(first_spec)
            .child(second_spec),
    )
    .await;

    for number in 0..3 {
        second.write(number).cast().unwrap();
    }
    first.fail().cast().unwrap();
    second.wait_restarted(1).await;
    assert_eq!((written.get(), second.mailbox_stats().dead_letters), (vec![0, STOPPED], 2));
}

#[tokio::test(start_paused = true)]
async fn own_stop_finishes_queued_requests_and_is_normal() {
    for (restart, next) in [(Restart::Transient, None), (Restart::Permanent, Some(2))] {
        let Setup { journal, written, tree: _tree } =
            Setup::with(|worker| worker.restart(restart)).await;
        journal.run(Box::new(ActorContext::stop)).cast().unwrap();
        journal.write(1).cast().unwrap();

        assert_eq!(journal.wait_exit(1).await, Some(ExitReason::Normal));
        assert_eq!((written.get(), journal.wait_restarted(1).await), (vec![1, STOPPED], next));
    }
}

#[tokio::test(start_paused = true)]
async fn actor_that_terminates_itself_stops_gracefully() {
    let Setup { journal, written, tree } = Setup::new().await;
    let supervisor = tree.handle().clone();
    journal
        .wait(Box::pin(async move { supervisor.terminate_child("journal").await.unwrap() }))
        .cast()
        .unwrap();

    assert_eq!(journal.wait_exit(1).await, Some(ExitReason::Shutdown));
    assert_eq!(written.get(), [STOPPED]);
}

#[tokio::test(start_paused = true)]
async fn owned_work_ends_with_incarnation_and_its_panic_fails_actor() {
    let setup = Setup::new().await;
    setup
        .run(|cx| {
            cx.pipe(sleep(SECOND), |()| JournalNote { number: 1 });
            cx.forward(stream::repeat(SECOND).then(sleep), |()| JournalNote { number: 2 });
            cx.spawn(async { panic!("out of paper") });
        })
        .await;

    assert!(setup.journal.wait_exit(1).await.unwrap().to_string().contains("out of paper"));
    sleep(MINUTE).await;
    assert_eq!(setup.written.get(), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn actor_that_requests_restart_of_its_own_group_stops_gracefully() {
    for target in ["database", "client"] {
        let written = Written::default();
        let (client_spec, client) = Journal::worker("client", written.clone()).unwrap().split();
        let group = Supervisor::new("group").unwrap().strategy(Strategy::RestForOne);
        let database = Journal::worker("database", Written::default()).unwrap();
        let (spec, group) = group.child(database).child(client_spec).split();
        let _tree = start(spec).await;

        let restart = async move { group.restart_running(target).await.unwrap() };
        assert_eq!(client.wait(Box::pin(restart)).await, Ok(()), "{target}");
        assert_eq!(client.wait_exit(1).await, Some(ExitReason::Shutdown), "{target}");
        assert_eq!(written.get(), [STOPPED], "{target}");
    }
}

#[tokio::test(start_paused = true)]
async fn requested_restart_is_graceful_while_later_sibling_backs_off() {
    let written = Written::default();
    let (middle_spec, middle) = Journal::worker("middle", written.clone()).unwrap().split();
    let last = Journal::worker("last", Written::default()).unwrap();
    let (last_spec, last) = last.backoff(Backoff::exponential(MINUTE, MINUTE)).split();
    let first = Journal::worker("first", Written::default()).unwrap();
    let group = Supervisor::new("group").unwrap().strategy(Strategy::RestForOne);
    let (spec, group) = group.child(first).child(middle_spec).child(last_spec).split();
    let _tree = start(spec).await;
    last.fail().cast().unwrap();
    sleep(SECOND).await;

    for number in 0..5 {
        middle.write(number).cast().unwrap();
    }
    group.restart_running("first").await.unwrap();
    assert_eq!(middle.wait_restarted(1).await, Some(2));
    assert_eq!(written.get(), [0, 1, 2, 3, 4, STOPPED]);
    assert_eq!(last.wait_restarted(1).await, Some(2));
}

/// Actor whose stop method only begins its work.
struct Batcher(Written);

#[actor(crate = crate)]
impl Batcher {
    #[start]
    const fn new(written: Written) -> Self {
        Self(written)
    }

    async fn flush(&self, cx: &ActorContext<Self>) {
        self.0.push(BEGUN);
        cx.pipe(sleep(SECOND), |()| BatcherFlushed);
    }

    async fn flushed(&self) {
        self.0.push(FINISHED);
    }

    #[stop]
    async fn close(&self, cx: &ActorContext<Self>) {
        self.flush(cx).await;
        cx.tell(BatcherFlush);
    }
}

#[tokio::test(start_paused = true)]
async fn stop_finishes_work_that_stop_method_begins() {
    let written = Written::default();
    let tree = start(Batcher::worker("batcher", written.clone()).unwrap()).await;
    assert_eq!(tree.stop().await, ExitReason::Shutdown);
    assert_eq!((count(&written, BEGUN), count(&written, FINISHED)), (2, 2));
}
