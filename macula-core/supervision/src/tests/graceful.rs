//! Graceful stops of hand-written actors and of tasks, and references that keep their messages.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};
use tokio::time::sleep;

use crate::clock::{Clock as _, TokioClock};
use crate::{
    ActorRefExt as _, Availability, Backoff, ExitReason, Mailbox, Overflow, Overrides, Shutdown,
    StopSignal, Supervisor, TreeOptions, WhileRestarting, Worker, WorkerPool, with_state,
};

use super::ledger::{Entry, Ledger, STEP};
use super::start;

const SECOND: Duration = Duration::from_secs(1);

/// Actor that pipes a write of one second for each item. Clones share the counts.
#[derive(Clone, Default)]
struct Consumer {
    begun: Arc<AtomicU32>,
    finished: Arc<AtomicU32>,
}

enum Work {
    Item,
    /// An item, after which the actor sends itself the next one.
    Step,
    Written,
    /// Follows each result, as a message of the actor to itself.
    Acknowledge,
}

impl Actor for Consumer {
    type Msg = Work;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Work>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<Work>,
        work: Work,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        match work {
            Work::Written => myself.cast(Work::Acknowledge)?,
            Work::Acknowledge => drop(self.finished.fetch_add(1, Relaxed)),
            Work::Item | Work::Step => {
                self.begun.fetch_add(1, Relaxed);
                myself.pipe(sleep(SECOND), |()| Work::Written);
                sleep(STEP / 10).await;
                if matches!(work, Work::Step) {
                    myself.cast(Work::Step)?;
                }
            }
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn stop_closes_each_kind_of_source_and_finishes_all_writes() {
    let sources: [fn(&ActorRef<Work>); 4] = [
        |actor| drop(actor.forward(stream::repeat(STEP).then(sleep), |()| Work::Item)),
        |actor| drop(actor.forward(stream::repeat(()), |()| Work::Item)),
        |actor| drop(actor.every(STEP, || Work::Item)),
        |actor| actor.cast(Work::Step).unwrap(),
    ];
    for (index, source) in sources.into_iter().enumerate() {
        let consumer = Consumer::default();
        let (spec, worker) =
            Worker::new("consumer", with_state(&consumer, |it: Consumer| (it, ())))
                .unwrap()
                .split();
        let root = start(spec).await;
        source(&worker.actor_ref().unwrap());
        sleep(SECOND / 2).await;
        root.stop().await;

        let begun = consumer.begun.load(Relaxed);
        assert!(begun >= 40, "source {index}");
        assert_eq!(consumer.finished.load(Relaxed), begun, "source {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn waits_and_timers_hold_up_no_stop_and_leave_no_task() {
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let root =
        Supervisor::dynamic("rooms", 1).unwrap().start(TreeOptions::default()).await.unwrap();
    let before = tasks();

    let (spec, worker) = Ledger::default().worker().split();
    root.handle().start_child(spec).await.unwrap();
    let actor = worker.actor_ref().unwrap();
    actor.pipe_until_stop(pending(), Entry::Write);
    actor.after(SECOND * 600, Entry::Fail);
    actor.every(SECOND * 600, || Entry::Fail);

    let began = TokioClock.now();
    root.handle().terminate_child("ledger").await.unwrap();
    assert_eq!(TokioClock.now(), began);
    // The supervisor's own timer for the stop ends by itself.
    sleep(SECOND * 10).await;
    assert_eq!(tasks(), before);
}

#[tokio::test(start_paused = true)]
async fn stash_accepts_nothing_during_final_stop() {
    let mailbox = Mailbox::default().while_restarting(WhileRestarting::Stash(8));
    let ledger = Ledger::default();
    let (spec, worker) = ledger.worker().mailbox(mailbox).split();
    let root = start(spec).await;

    // The linked actor drains after `post_stop`, when the queue of the worker is closed.
    let linked = ledger.link(&worker.actor_ref().unwrap(), 1).await;
    (0..10).for_each(|number| linked.cast(Entry::Write(number)).unwrap());
    let late = async {
        sleep(STEP * 5).await;
        worker.cast(Entry::Write(10)).unwrap_err().to_string()
    };
    let (_, refusal) = tokio::join!(root.stop(), late);
    assert!(refusal.contains("has ended"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn requested_restart_finishes_accepted_work_also_below_supervisor() {
    let ledger = Ledger::default();
    let (spec, worker) = ledger.worker().split();
    let (spec, inner) = Supervisor::new("inner").unwrap().child(spec).split();
    let root = start(spec).await;

    for (round, (supervisor, id)) in (1..).zip([(&inner, "ledger"), (root.handle(), "inner")]) {
        worker.ready().await;
        (0..100).for_each(|number| worker.cast(Entry::Write(number)).unwrap());
        supervisor.restart_running(id).await.unwrap();
        assert_eq!(ledger.written().len(), 100 * round);
    }
}

#[tokio::test(start_paused = true)]
async fn name_of_reference_is_free_when_stop_returns() {
    let name = "name_of_reference_is_free_when_stop_returns";
    let root =
        Supervisor::dynamic("rooms", 1).unwrap().start(TreeOptions::default()).await.unwrap();
    let register = async || {
        let (spec, worker) = Ledger::default().worker().shutdown(Shutdown::Brutal).split();
        let reference = worker.register(name).unwrap();
        root.handle().start_child(spec).await.unwrap();
        // A reference with a backlog needs many polls for its end.
        (0..5_000).for_each(|number| reference.cast(Entry::Write(number)).unwrap());
    };

    register().await;
    root.handle().terminate_child("ledger").await.unwrap();
    register().await;
    root.stop().await;
    Ledger::default().worker().split().1.register(name).unwrap();
}

#[tokio::test(start_paused = true)]
async fn stable_reference_keeps_burst_and_shows_it_in_length() {
    for overflow in [Overflow::Refuse, Overflow::Wait] {
        let ledger = Ledger::default();
        let (spec, worker) =
            ledger.worker().mailbox(Mailbox::default().capacity(4).overflow(overflow)).split();
        let _root = start(spec).await;
        let reference = worker.stable_ref();
        (0..1_000).for_each(|number| reference.cast(Entry::Write(number)).unwrap());

        sleep(STEP / 2).await;
        assert_eq!(worker.stats().waiting, 999, "{overflow:?}");
        sleep(SECOND * 20).await;
        assert_eq!(ledger.written(), Vec::from_iter(0..1_000), "{overflow:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn stable_reference_keeps_messages_during_restart_and_counts_them_when_down() {
    let ledger = Ledger::default();
    let (spec, worker) = ledger.worker().backoff(Backoff::exponential(SECOND, SECOND)).split();
    let root = start(spec).await;
    let reference = worker.stable_ref();
    reference.cast(Entry::Fail).unwrap();
    worker.wait_exit(1).await;

    reference.cast(Entry::Write(1)).unwrap();
    sleep(STEP).await;
    assert_eq!((worker.presence(), worker.stats().waiting), (Availability::Restarting, 1));
    sleep(SECOND * 2).await;
    assert_eq!(ledger.written(), [1]);

    root.handle().terminate_child("ledger").await.unwrap();
    reference.cast(Entry::Write(2)).unwrap();
    sleep(STEP).await;
    assert_eq!(worker.stats().dead_letters, 1);
}

#[tokio::test(start_paused = true)]
async fn drop_oldest_bounds_messages_of_stable_reference_during_restart() {
    let ledger = Ledger::default();
    let mailbox = Mailbox::default().capacity(2).overflow(Overflow::DropOldest);
    let worker = ledger.worker().mailbox(mailbox).backoff(Backoff::exponential(SECOND, SECOND));
    let (spec, worker) = worker.split();
    let _root = start(spec).await;
    worker.cast(Entry::Fail).unwrap();
    worker.wait_exit(1).await;

    (0..10).for_each(|number| worker.stable_ref().cast(Entry::Write(number)).unwrap());
    sleep(SECOND * 2).await;
    assert_eq!((ledger.written(), worker.stats().dead_letters), (vec![8, 9], 8));
}

/// Actor that stops after the exits of three linked actors.
struct Batch;

impl Actor for Batch {
    type Msg = Entry;
    type State = u32;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Entry>, (): ()) -> Result<u32, ActorProcessingErr> {
        Ok(0)
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Entry>,
        event: SupervisionEvent,
        exits: &mut u32,
    ) -> Result<(), ActorProcessingErr> {
        *exits += u32::from(!matches!(event, SupervisionEvent::ActorStarted(_)));
        if *exits == 3 {
            myself.stop(None);
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn stop_of_actor_that_handles_exits_is_normal_whichever_part_fails() {
    for failing in 0..3 {
        let (spec, worker) = Worker::new("batch", || (Batch, ())).unwrap().split();
        let _root = start(spec).await;
        let batch = worker.actor_ref().unwrap();
        for number in 0..3 {
            let part = Ledger::default().link(&batch, 1).await;
            part.cast(if number == failing { Entry::Fail } else { Entry::Stop(None) }).unwrap();
        }
        assert_eq!(worker.wait_exit(1).await, Some(ExitReason::Normal), "part {failing}");
    }
}

#[tokio::test(start_paused = true)]
async fn stoppable_task_finishes_its_batch_at_restart_and_at_stop() {
    let batches = Arc::new(AtomicU32::new(0));
    let export = async |batches: Arc<AtomicU32>, stop: StopSignal| {
        while !stop.is_requested() {
            sleep(SECOND).await;
            batches.fetch_add(1, Relaxed);
        }
        Ok::<_, Infallible>(())
    };
    let (spec, task) =
        Worker::stoppable_task("export", with_state(&batches, export)).unwrap().split();
    let root = start(spec).await;

    sleep(SECOND / 2).await;
    root.handle().restart_running("export").await.unwrap();
    assert_eq!(batches.load(Relaxed), 1);

    sleep(SECOND + SECOND / 2).await;
    root.stop().await;
    assert_eq!((batches.load(Relaxed), task.wait_exit(2).await), (3, Some(ExitReason::Shutdown)));
}

#[tokio::test(start_paused = true)]
async fn shutdown_of_pattern_makes_no_task_or_pool_hold_up_stop() {
    let text =
        "'*' = { shutdown = '30s' }\n'pool/*' = { shutdown = '30s' }\nown = { shutdown = '2s' }";
    let overrides: Overrides = toml::from_str(text).unwrap();
    let wait = pending::<Result<(), Infallible>>;
    let root = Supervisor::new("top")
        .unwrap()
        .child(Worker::task("task", wait).unwrap())
        .child(Worker::task("own", wait).unwrap().shutdown(Shutdown::Brutal))
        .child(WorkerPool::new("pool", 2, async |(): ()| ()).unwrap().split().0);
    let root = root.start(TreeOptions { overrides, ..TreeOptions::default() }).await.unwrap();
    sleep(STEP).await;

    let began = TokioClock.now();
    root.stop().await;
    assert_eq!(TokioClock.now() - began, SECOND * 2);
}
