//! Snapshots of the supervision tree, and its events.

use macula_core::path::Path;
use macula_core::supervision::policy::ChildKind;
use macula_core::supervision::proto::LifecycleChange;
use macula_core::supervision::{
    Backoff, ChildState, ExitReason, Restart, Strategy, Supervisor, TreeEventKind,
};
use macula_tests::nodes::trees::{ms, path, start};
use tokio::sync::broadcast::error::TryRecvError;

use crate::supervision::probe::{
    Log, ProbeMessage, Step, restart_with, settle, start_alone, top, worker,
};

#[tokio::test(start_paused = true)]
async fn snapshot_shows_all_children() {
    let log = Log::default();
    let backoff = Backoff { jitter: 0.0, ..Backoff::exponential(ms(500), ms(500)) };
    let (waits, handle) = worker("waits", &log).backoff(backoff).split();
    let (pool, supervisor) = Supervisor::dynamic("pool", 9).unwrap().split();
    let inner = Supervisor::new("inner").unwrap().strategy(Strategy::RestForOne);
    let inner = inner.child(worker("a", &log).restart(Restart::Transient));
    let root = start(top().child(inner).child(pool).child(waits)).await;
    supervisor.start_child(worker("guest", &log)).await.unwrap();
    tokio::time::sleep(ms(200)).await;
    let healthy = root.snapshot().await;
    assert!(healthy.is_healthy());
    handle.cast(ProbeMessage::Do(Step::Fail)).unwrap();
    settle().await;

    let picture = root.snapshot().await;
    assert!(!picture.is_healthy());
    assert_eq!((picture.path.clone(), picture.len()), (Path::root(), 6));
    let names: Vec<&str> = picture.children.iter().map(|child| child.path.as_str()).collect();
    assert_eq!(names, ["inner", "pool", "waits"]);
    let inner = picture.find(&path("inner")).unwrap();
    assert_eq!((inner.kind, inner.strategy), (ChildKind::Supervisor, Some(Strategy::RestForOne)));
    let leaf = picture.find(&path("inner/a")).unwrap();
    assert_eq!((leaf.kind, leaf.state), (ChildKind::Worker, ChildState::Running));
    assert_eq!((leaf.restart, leaf.incarnation), (Restart::Transient, 1));
    assert_eq!(leaf.up_ms, Some(201));
    let pool = picture.find(&path("pool")).unwrap();
    assert_eq!((pool.dynamic, pool.strategy), (true, None));
    assert!(picture.find(&path("pool/guest")).is_some());
    let waits = picture.find(&path("waits")).unwrap();
    assert_eq!((waits.state, waits.up_ms), (ChildState::Restarting, None));
    assert_eq!(waits.last_exit.as_ref().unwrap().kind(), "error");
    handle.ready().await.unwrap();
    let picture = root.snapshot().await;
    let back = picture.find(&path("waits")).unwrap();
    assert_eq!((back.incarnation, back.restarts, back.up_ms), (2, 1, Some(0)));
}

#[tokio::test(start_paused = true)]
async fn events_cover_whole_incarnation() {
    let (root, handle) = start_alone(worker("a", &Log::default())).await;
    let mut events = root.events();
    restart_with(&handle, ProbeMessage::End(ExitReason::shutdown_with("lunch"))).await;
    root.stop().await;
    let mut incarnations = Vec::new();
    while let Ok(event) = events.try_recv() {
        if let TreeEventKind::Life(change) = event.what {
            assert_eq!(event.path, path("a"));
            incarnations.push((event.incarnation, change));
        }
    }
    let lunch = ExitReason::shutdown_with("lunch");
    assert_eq!(
        incarnations,
        [
            (1, LifecycleChange::Exited { reason: lunch }),
            (1, LifecycleChange::Restarting { delay_ms: 0 }),
            (2, LifecycleChange::Started),
            (2, LifecycleChange::Stopped { reason: ExitReason::Shutdown }),
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn slow_event_receiver_learns_number_of_lost_events() {
    let (root, handle) = start_alone(worker("a", &Log::default())).await;
    let mut slow = root.events();
    let mut quick = root.events();
    let mut heard = 0;
    for _ in 0..2000 {
        restart_with(&handle, ProbeMessage::Do(Step::Fail)).await;
        while quick.try_recv().is_ok() {
            heard += 1;
        }
        tokio::time::sleep(ms(10)).await;
    }
    let Err(TryRecvError::Lagged(lost)) = slow.try_recv() else { panic!("it lost nothing") };
    let mut rest = 0;
    while slow.try_recv().is_ok() {
        rest += 1;
    }
    while quick.try_recv().is_ok() {
        heard += 1;
    }
    assert_eq!(lost + rest, heard);
}

#[tokio::test(start_paused = true)]
async fn stopped_tree_still_answers_requests() {
    let (root, handle) = start_alone(worker("a", &Log::default())).await;
    root.stop().await;
    let picture = root.snapshot().await;
    assert_eq!((picture.state, picture.children.len()), (ChildState::Down, 0));
    assert_eq!(root.wait().await, ExitReason::Shutdown);
    assert_eq!(handle.ready().await, None);
}
