//! Resources of an incarnation are released before the next one starts, however it ended.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use macula_core::supervision::{Availability, ExitReason, Strategy, Supervisor};
use macula_tests::nodes::trees::{id, ms, start};

use crate::supervision::probe::{
    Log, ProbeMessage, Script, Step, restart_with, scripted, settle, start_alone, top, worker,
};

/// The hook ran once, after the state was dropped and before the next start.
async fn replaced(end: ProbeMessage, kind: &str) {
    let log = Log::default();
    let (_root, handle) = start_alone(worker("a", &log).liveness(ms(50))).await;
    restart_with(&handle, end).await;
    assert_eq!(log.take(), ["open a 1", "close a 1", &format!("exit a {kind}"), "open a 2"]);
}

#[tokio::test(start_paused = true)]
async fn state_is_released_before_restart_after_normal_stop() {
    replaced(ProbeMessage::Stop(None), "normal").await;
}

#[tokio::test(start_paused = true)]
async fn state_is_released_before_restart_after_panic() {
    replaced(ProbeMessage::Do(Step::Panic), "panic").await;
}

#[tokio::test(start_paused = true)]
async fn state_is_released_before_restart_after_error() {
    replaced(ProbeMessage::Do(Step::Fail), "error").await;
}

#[tokio::test(start_paused = true)]
async fn state_is_released_before_restart_after_hang() {
    replaced(ProbeMessage::Do(Step::Hang), "hung").await;
}

#[tokio::test(start_paused = true)]
async fn state_is_released_before_restart_after_kill() {
    let log = Log::default();
    let (_root, handle) = start_alone(worker("a", &log)).await;
    handle.actor_ref().unwrap().kill();
    handle.wait_restarted(1).await.unwrap();
    assert_eq!(log.take(), ["open a 1", "close a 1", "exit a killed", "open a 2"]);
}

#[tokio::test(start_paused = true)]
async fn children_are_released_in_reverse_order_after_tree_stop() {
    let log = Log::default();
    let root = start(top().child(worker("a", &log)).child(worker("b", &log))).await;
    root.stop().await;
    let ends = ["close b 1", "exit b shutdown", "close a 1", "exit a shutdown"];
    assert_eq!(log.take().get(2..).unwrap(), ends);
}

#[tokio::test(start_paused = true)]
async fn state_is_released_before_restart_after_failed_start() {
    let log = Log::default();
    let pre_start = |incarnation| if incarnation == 2 { Step::Fail } else { Step::Go };
    let (_root, handle) =
        start_alone(scripted("a", &log, Script { pre_start, ..Script::default() })).await;
    handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    assert_eq!(handle.wait_restarted(1).await, Some(3));
    let second = ["open a 2", "close a 2", "exit a error", "open a 3"];
    assert_eq!(log.take().get(3..).unwrap(), second);
}

#[tokio::test(start_paused = true)]
async fn exit_hook_panic_does_not_affect_supervision() {
    let log = Log::default();
    let bad = worker("a", &log).on_exit(|_| panic!("in a hook"));
    let (spec, handle) = bad.split();
    let root = start(top().child(spec).child(worker("b", &log))).await;
    assert_eq!(restart_with(&handle, ProbeMessage::Do(Step::Panic)).await, 2);
    assert_eq!(root.stop().await, ExitReason::Shutdown);
    assert_eq!(log.count("exit b shutdown"), 1);
}

/// Checks that all sockets are closed before a new one is opened: no member of a group restarts
/// while an old incarnation of another one runs.
fn all_closed_before_any_open(lines: &[String]) {
    let first_open = lines.iter().position(|line| line.starts_with("open")).unwrap();
    let last_close = lines.iter().rposition(|line| line.starts_with("close")).unwrap();
    assert!(last_close < first_open, "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn group_restarts_after_all_members_have_ended() {
    let slow = Script { post_stop: |_| Step::Sleep(ms(300)), ..Script::default() };
    for strategy in [Strategy::OneForAll, Strategy::RestForOne] {
        for kill in [true, false] {
            let log = Log::default();
            let (first, handle) = worker("a", &log).split();
            let (last, other) = scripted("c", &log, slow).split();
            let list = top().strategy(strategy).child(first).child(worker("b", &log)).child(last);
            let root = start(list).await;
            log.take();
            if kill {
                handle.actor_ref().unwrap().kill();
            } else {
                handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
            }
            other.wait_restarted(1).await.unwrap();
            let lines = log.take();
            all_closed_before_any_open(&lines);
            assert_eq!(lines.iter().filter(|line| line.starts_with("open")).count(), 3);
            root.stop().await;
        }
    }
}

/// Three levels; the leaf is killed with the rest, and its socket is the last to go.
fn deep(log: &Log) -> (Supervisor, macula_core::supervision::Handle<ProbeMessage>) {
    let (leaf, handle) = worker("leaf", log).split();
    let low = Supervisor::new("low").unwrap().child(leaf).child(worker("leaf2", log));
    let hook = log.clone();
    let inner = Supervisor::new("inner")
        .unwrap()
        .on_exit(move |reason| hook.add(format!("exit inner {}", reason.kind())))
        .child(low)
        .child(worker("b", log));
    (inner, handle)
}

#[tokio::test(start_paused = true)]
async fn killed_supervisor_restarts_after_its_subtree_has_ended() {
    let log = Log::default();
    let (inner, leaf) = deep(&log);
    let (spec, supervisor) = inner.split();
    let _root = start(top().child(spec)).await;
    log.take();
    supervisor.cell().unwrap().kill();
    assert_eq!(leaf.wait_restarted(1).await, Some(2));
    settle().await;
    let lines = log.take();
    all_closed_before_any_open(&lines);
    let end = lines.iter().position(|line| line == "exit inner killed").unwrap();
    let closes = lines.iter().rposition(|line| line.starts_with("exit leaf")).unwrap();
    assert!(closes < end, "{lines:?}");
    assert_eq!(log.count("exit inner killed"), 0);
}

/// A leaf that cannot be killed delays the restart of its supervisor. Runs in real time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_supervisor_waits_for_blocking_descendant() {
    let log = Log::default();
    let (inner, leaf) = deep(&log);
    let (spec, supervisor) = inner.split();
    let root = start(top().child(spec)).await;
    // The exit hook blocks the sibling's thread, and no kill can end that.
    let (release, wall) = std::sync::mpsc::sync_channel::<()>(1);
    let wall = parking_lot::Mutex::new(wall);
    let walled = worker("walled", &log).on_exit(move |_| wall.lock().recv().unwrap());
    supervisor.start_child(walled).await.unwrap();
    supervisor.cell().unwrap().kill();
    while log.count("exit leaf killed") == 0 || log.count("exit leaf2 killed") == 0 {
        tokio::task::yield_now().await;
    }
    assert_eq!((supervisor.incarnation(), leaf.presence()), (1, Availability::Restarting));
    assert_eq!(log.count("exit inner killed"), 0);
    release.send(()).unwrap();
    assert_eq!(leaf.wait_restarted(1).await, Some(2));
    assert_eq!(log.count("exit inner killed"), 1);
    root.stop().await;
}

/// Killed before it was up: it has failed to start, and the next try waits for what it had started.
#[tokio::test(start_paused = true)]
async fn supervisor_killed_during_start_cleans_up_before_retry() {
    static STARTS: AtomicUsize = AtomicUsize::new(0);
    let log = Log::default();
    let second_hangs = |_| match STARTS.fetch_add(1, Ordering::Relaxed) {
        1 => Step::Hang,
        _ => Step::Go,
    };
    let script = Script { pre_start: second_hangs, ..Script::default() };
    let (last, handle) = scripted("z", &log, script).split();
    let list = Supervisor::new("inner").unwrap().child(worker("a", &log)).child(last);
    let (spec, supervisor) = list.split();
    let root = start(top().child(spec)).await;
    supervisor.cell().unwrap().kill();
    settle().await;
    assert_eq!(log.count("open z 2"), 1);
    log.take();
    supervisor.cell().unwrap().kill();
    handle.wait_restarted(1).await.unwrap();
    all_closed_before_any_open(&log.take());
    assert_eq!(root.handle().which_child(id("inner")).await.unwrap().incarnation, 3);
}

#[tokio::test(start_paused = true)]
async fn supervisor_stopped_by_its_cell_stops_children_in_reverse_order() {
    let log = Log::default();
    let slow = Script { post_stop: |_| Step::Sleep(ms(100)), ..Script::default() };
    let list =
        Supervisor::new("inner").unwrap().restart(macula_core::supervision::Restart::Transient);
    let list = list.child(worker("a", &log)).child(scripted("b", &log, slow));
    let (spec, supervisor) = list.child(scripted("c", &log, slow)).split();
    let _root = start(top().child(spec)).await;
    log.take();
    supervisor.cell().unwrap().stop(None);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let exits: Vec<String> =
        log.take().into_iter().filter(|line| line.starts_with("exit")).collect();
    assert_eq!(exits, ["exit c shutdown", "exit b shutdown", "exit a shutdown"]);
    assert_eq!(supervisor.presence(), Availability::Down);
}

#[tokio::test(start_paused = true)]
async fn killed_root_kills_whole_tree() {
    let log = Log::default();
    let (inner, leaf) = deep(&log);
    let root = start(top().child(inner).child(worker("c", &log))).await;
    root.kill();
    assert_eq!(root.wait().await, ExitReason::Killed);
    let lines = log.take();
    for name in ["leaf", "leaf2", "b", "c"] {
        assert!(lines.contains(&format!("exit {name} killed")), "{lines:?}");
    }
    assert_eq!(leaf.presence(), Availability::Down);
}
