//! The run of a tree until a signal. These tests use neither the signals nor the watchdog of their process.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use futures_util::stream;
use tokio::sync::{broadcast, mpsc};
use tokio::time::timeout;

use super::{RunningTree, SIGNAL_REPEAT_INTERVAL, for_each_stuck_child};
use crate::load::LoadMeter;
use crate::path::Path;
use crate::proto::LifecycleChange;
use crate::tests::linked::HangsInStop;
use crate::{
    Event, ExitReason, Shutdown, Supervisor, TreeEventKind, TreeOptions, TreeRunError, Worker,
};

const SECOND: Duration = Duration::from_secs(1);

/// Starts a tree that only a kill can end.
async fn start() -> RunningTree {
    let worker = Worker::new("endless", || (HangsInStop, ())).unwrap();
    let root = Supervisor::new("top").unwrap().child(worker.shutdown(Shutdown::Infinity));
    root.start(TreeOptions::default()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn run_fails_and_watches_threads_after_kill_of_root() {
    let tree = start().await;
    tree.kill();

    let watches = Cell::new(0_u32);
    let signals = Box::pin(stream::pending::<()>());
    let result = tree.run_until(signals, || watches.set(watches.get() + 1)).await;
    assert!(matches!(result, Err(TreeRunError::Ended(ExitReason::Killed))), "{result:?}");
    assert_eq!(watches.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn second_signal_kills_tree_unless_it_repeats_the_first() {
    let tree = start().await;
    let (sender, mut receiver) = mpsc::channel::<()>(1);
    let signals = Box::pin(stream::poll_fn(move |context| receiver.poll_recv(context)));
    let mut run = pin!(tree.run_until(signals, || {}));

    for wait in [SIGNAL_REPEAT_INTERVAL / 2, SECOND] {
        sender.try_send(()).unwrap();
        assert!(timeout(wait, &mut run).await.is_err(), "the stop has ended within {wait:?}");
    }

    sender.try_send(()).unwrap();
    let result = timeout(SECOND, run).await;
    assert!(matches!(result, Ok(Err(TreeRunError::Aborted))), "{result:?}");
    assert_eq!(timeout(SECOND, tree.wait()).await, Ok(ExitReason::Killed));
}

#[tokio::test]
async fn stuck_child_is_noticed_after_lost_events() {
    let (sender, events) = broadcast::channel(2);
    for change in [LifecycleChange::Started, LifecycleChange::Started, LifecycleChange::Stuck] {
        let what = TreeEventKind::Life(change);
        sender.send(Event { at_ms: 0, path: Path::root(), incarnation: 1, what }).unwrap();
    }
    drop(sender);

    let stuck = Cell::new(0_u32);
    for_each_stuck_child(events, &|| stuck.set(stuck.get() + 1)).await;
    assert_eq!(stuck.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn observer_keeps_last_sample_after_end_of_tree() {
    let tree = start().await;
    let observer = tree.observer();
    let mut meter = LoadMeter::default();
    observer.sample(&mut meter).await;
    assert_eq!(meter.series().len(), 1);
    let last = format!("{meter:?}");

    tree.kill();
    tree.wait().await;
    drop(tree);
    observer.sample(&mut meter).await;
    assert_eq!(format!("{meter:?}"), last);
}
