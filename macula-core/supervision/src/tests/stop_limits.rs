//! The order and the time limits of stops, with actors whose `post_stop` takes time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::{sleep, timeout};

use super::{start, yield_until};
use crate::clock::{Clock as _, TokioClock};
use crate::proto::ChildState;
use crate::test_log::TestLog;
use crate::{
    Availability, ExitReason, Restart, Shutdown, Supervisor, SupervisorInternals as _, Worker,
};

const SECOND: Duration = Duration::from_secs(1);

/// Numbers of the actors whose `post_stop` has completed.
type StopLog = Arc<Mutex<Vec<u32>>>;

/// Actor that stops itself at its first message.
struct SlowStopper {
    number: u32,
    time: Duration,
    log: StopLog,
}

impl Actor for SlowStopper {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<()>,
        (): (),
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        myself.stop(None);
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<()>, (): &mut ()) -> Result<(), ActorProcessingErr> {
        sleep(self.time).await;
        self.log.lock().push(self.number);
        Ok(())
    }
}

fn stopper(number: u32, time: Duration, log: &StopLog) -> Worker<SlowStopper> {
    let log = Arc::clone(log);
    let make = move || (SlowStopper { number, time, log: Arc::clone(&log) }, ());
    Worker::new(format!("w{number}"), make).unwrap()
}

fn dynamic() -> Supervisor {
    Supervisor::dynamic("many", 100).unwrap().restart_dynamic_children()
}

#[tokio::test(start_paused = true)]
async fn ordered_stop_reverses_first_starts_also_after_restarts() {
    let log = StopLog::default();
    let (spec, many) = dynamic().stop_in_order(SECOND * 20).split();
    let root = start(spec).await;
    for number in 1..=3 {
        many.start_child(stopper(number, SECOND * number, &log)).await.unwrap();
    }
    many.restart_running("w1").await.unwrap();
    root.handle().restart_running("many").await.unwrap();
    while root.handle().which_child("many").await.unwrap().state != ChildState::Running {}

    root.stop().await;
    assert_eq!(*log.lock(), [1, 3, 2, 1, 3, 2, 1]);
}

#[tokio::test(start_paused = true)]
async fn slow_children_all_finish_and_delay_stop_by_order_and_short_turns_at_most() {
    for (supervisor, seconds) in
        [(dynamic().stop_in_order(SECOND * 10), 10 + 2 + 4), (dynamic(), 4)]
    {
        let log = StopLog::default();
        let workers = (0..20).map(|number| stopper(number, SECOND * 4, &log));
        let root = start(workers.fold(supervisor, Supervisor::child)).await;

        let began = TokioClock.now();
        root.stop().await;
        assert_eq!((TokioClock.now() - began).as_secs(), seconds);
        assert_eq!(log.lock().len(), 20);
    }
}

#[tokio::test(start_paused = true)]
async fn ordered_stop_warns_once_when_it_gives_up_the_order() {
    let log = TestLog::install();
    let workers = (0..20).map(|number| stopper(number, SECOND * 4, &StopLog::default()));
    start(workers.fold(dynamic().stop_in_order(SECOND * 10), Supervisor::child)).await.stop().await;

    let text = log.take();
    assert_eq!(text.matches("stopping the remaining children together").count(), 1, "{text}");
    assert!(text.contains("many"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn quick_children_keep_their_order_behind_slow_ones() {
    let log = StopLog::default();
    let quick = [(0, Duration::ZERO), (1, SECOND / 5)];
    let workers = quick.into_iter().chain((2..7).map(|number| (number, SECOND * 4)));
    let workers = workers.map(|(number, time)| stopper(number, time, &log));
    start(workers.fold(dynamic().stop_in_order(SECOND * 10), Supervisor::child)).await.stop().await;

    log.lock().retain(|number| *number < 2);
    assert_eq!(*log.lock(), [1, 0]);
}

#[tokio::test(start_paused = true)]
async fn endless_own_stop_is_shown_and_killed_at_limit() {
    for (shutdown, seconds) in [(Shutdown::Timeout(SECOND * 2), 2), (Shutdown::Brutal, 5)] {
        let worker = stopper(0, Duration::MAX, &StopLog::default());
        let (spec, handle) = worker.restart(Restart::Transient).shutdown(shutdown).split();
        let root = start(spec).await;

        let began = TokioClock.now();
        handle.cast(()).unwrap();
        yield_until(|| handle.presence() != Availability::Up).await;
        assert_eq!(root.handle().which_child("w0").await.unwrap().state, ChildState::Stopping);
        assert_eq!(timeout(SECOND * 60, handle.wait_restarted(1)).await, Ok(Some(2)));
        assert_eq!((TokioClock.now() - began).as_secs(), seconds);
        assert_eq!(handle.wait_exit(1).await, Some(ExitReason::Killed));
        root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn own_stop_within_limit_keeps_its_reason() {
    for (shutdown, seconds) in
        [(Shutdown::Brutal, 4), (Shutdown::Timeout(Duration::ZERO), 4), (Shutdown::Infinity, 600)]
    {
        let worker = stopper(0, SECOND * seconds, &StopLog::default());
        let (spec, handle) = worker.shutdown(shutdown).split();
        let root = start(spec).await;

        handle.cast(()).unwrap();
        assert_eq!(handle.wait_exit(1).await, Some(ExitReason::Normal), "{shutdown:?}");
        let next_exit = timeout(SECOND * 60, handle.wait_exit(2)).await;
        assert!(next_exit.is_err(), "the limit has hit the next incarnation");
        root.stop().await;
    }
}
