//! Typed exit reasons in events, in crash reports and in the responses of a supervisor.

use std::time::Duration;

use macula_core::supervision::proto::ReportContext;
use macula_core::supervision::{
    CrashReport, ExitReason, Restart, StartError, Supervisor, TreeEventKind, TreeOptions, Worker,
};
use macula_tests::nodes::trees::{id, ms, start};
use parking_lot::Mutex;

use crate::supervision::probe::{
    Log, Probe, ProbeMessage, Script, Step, await_event, next_end, restart_with, scripted,
    start_alone, top, worker,
};

/// Returns the exit reason that the supervisor of a permanent worker reports in all three places.
/// They have to agree.
async fn reason_of(end: ProbeMessage) -> ExitReason {
    let (root, handle) = start_alone(worker("a", &Log::default())).await;
    let mut events = root.events();
    restart_with(&handle, end).await;
    let reason = next_end(&mut events).await;
    let report: CrashReport = await_event(&mut events, |event| match &event.what {
        TreeEventKind::Report(report) => Some(report.clone()),
        _ => None,
    })
    .await;
    assert_eq!(report.context, ReportContext::ChildTerminated);
    assert_eq!((&report.reason, report.offender.incarnation), (&reason, 1));
    let info = root.handle().which_child(id("a")).await.unwrap();
    assert_eq!(info.last_exit.as_deref(), Some(&reason));
    reason
}

#[tokio::test(start_paused = true)]
async fn exit_reason_is_normal_after_plain_stop() {
    assert_eq!(reason_of(ProbeMessage::Stop(None)).await, ExitReason::Normal);
    assert_eq!(reason_of(ProbeMessage::End(ExitReason::Normal)).await, ExitReason::Normal);
}

#[tokio::test(start_paused = true)]
async fn exit_reason_is_shutdown_after_requested_shutdown() {
    assert_eq!(reason_of(ProbeMessage::Stop(Some("shutdown"))).await, ExitReason::Shutdown);
    assert_eq!(reason_of(ProbeMessage::End(ExitReason::Shutdown)).await, ExitReason::Shutdown);
}

#[tokio::test(start_paused = true)]
async fn exit_reason_keeps_shutdown_info() {
    let lunch = ExitReason::shutdown_with("lunch");
    assert_eq!(reason_of(ProbeMessage::Stop(Some("shutdown: lunch"))).await, lunch);
    assert_eq!(reason_of(ProbeMessage::End(lunch.clone())).await, lunch);
}

#[tokio::test(start_paused = true)]
async fn exit_reason_is_error_for_other_stop_text() {
    let reason = reason_of(ProbeMessage::Stop(Some("boom"))).await;
    assert_eq!(reason.to_string(), "error: boom");
}

#[tokio::test(start_paused = true)]
async fn exit_reason_of_panic_has_message_and_location() {
    let reason = reason_of(ProbeMessage::Do(Step::Panic)).await;
    let ExitReason::Panic { message, location } = reason else { panic!("{reason}") };
    assert_eq!(message, "a scripted step");
    assert!(location.unwrap().contains("probe.rs:"));
}

#[tokio::test(start_paused = true)]
async fn exit_reason_of_error_has_all_causes() {
    let reason = reason_of(ProbeMessage::Do(Step::Fail)).await;
    assert_eq!(reason.to_string(), "error: could not save: the disk is full");
}

#[tokio::test(start_paused = true)]
async fn exit_reason_is_killed_after_kill() {
    let (root, handle) = start_alone(worker("a", &Log::default())).await;
    let mut events = root.events();
    handle.actor_ref().unwrap().kill();
    assert_eq!(next_end(&mut events).await, ExitReason::Killed);
}

#[tokio::test(start_paused = true)]
async fn exit_reason_is_killed_after_kill_during_stop() {
    let script = Script { post_stop: |_| Step::Hang, ..Script::default() };
    let (root, handle) = start_alone(scripted("a", &Log::default(), script)).await;
    let (mut events, cell) = (root.events(), handle.actor_ref().unwrap());
    handle.cast(ProbeMessage::Stop(Some("shutdown"))).unwrap();
    tokio::time::sleep(ms(10)).await;
    cell.kill();
    assert_eq!(next_end(&mut events).await, ExitReason::Killed);
}

#[tokio::test(start_paused = true)]
async fn transient_child_restarts_only_after_abnormal_exit() {
    for (end, back) in [
        (ProbeMessage::Stop(None), false),
        (ProbeMessage::Stop(Some("shutdown: lunch")), false),
        (ProbeMessage::End(ExitReason::Shutdown), false),
        (ProbeMessage::Do(Step::Fail), true),
        (ProbeMessage::Do(Step::Panic), true),
    ] {
        let transient = worker("a", &Log::default()).restart(Restart::Transient);
        let (_root, handle) = start_alone(transient).await;
        handle.cast(end).unwrap();
        assert_eq!(handle.wait_restarted(1).await.is_some(), back);
    }
}

#[tokio::test(start_paused = true)]
async fn start_error_names_nested_children_and_cause() {
    let script = Script { pre_start: |_| Step::Fail, ..Script::default() };
    let log = Log::default();
    let inner = Supervisor::new("inner").unwrap().child(scripted("leaf", &log, script));
    let error = top().child(worker("first", &log)).child(inner);
    let error = error.start(TreeOptions::default()).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "child inner failed to start: child leaf failed to start: error: could not save: the disk \
         is full"
    );
    let StartError::Failed(ExitReason::StartFailed { child, reason }) = error else {
        panic!("{error}")
    };
    assert_eq!(child.as_str(), "inner");
    assert!(matches!(*reason, ExitReason::StartFailed { child, .. } if child.as_str() == "leaf"));
    assert_eq!(log.count("exit leaf error"), 1);
    assert_eq!(log.count("exit first shutdown"), 1);
}

#[tokio::test(start_paused = true)]
async fn start_fails_when_actor_panics_in_pre_start() {
    let script = Script { pre_start: |_| Step::Panic, ..Script::default() };
    let failed = top().child(scripted("a", &Log::default(), script));
    let error = failed.start(TreeOptions::default()).await.unwrap_err();
    assert!(error.to_string().contains("panic: a scripted step at "), "{error}");
}

#[tokio::test(start_paused = true)]
async fn start_fails_when_start_function_panics_or_refuses() {
    let broken = Worker::<Probe>::with("a", |_| panic!("no such thing")).unwrap();
    let error = top().child(broken).start(TreeOptions::default()).await.unwrap_err();
    assert!(error.to_string().contains("panic: no such thing at "), "{error}");
    let refusing = Worker::<Probe>::with("a", |_| Err(ExitReason::shutdown_with("closed")));
    let refusing = top().child(refusing.unwrap());
    let error = refusing.start(TreeOptions::default()).await.unwrap_err();
    assert_eq!(error.to_string(), "child a failed to start: shutdown: closed");
}

#[tokio::test(start_paused = true)]
async fn exit_reason_is_meltdown_above_restart_intensity() {
    let (spec, handle) = worker("a", &Log::default()).split();
    let inner = Supervisor::new("inner").unwrap().intensity(1, Duration::from_secs(5)).child(spec);
    let root = start(top().child(inner)).await;
    let mut events = root.events();
    restart_with(&handle, ProbeMessage::Do(Step::Panic)).await;
    restart_with(&handle, ProbeMessage::Do(Step::Panic)).await;
    let reason = await_event(&mut events, |event| match &event.what {
        TreeEventKind::Report(report) if report.context == ReportContext::Meltdown => {
            Some(report.reason.clone())
        }
        _ => None,
    });
    let meltdown = ExitReason::Meltdown { intensity: 1, period: Duration::from_secs(5) };
    assert_eq!(reason.await, meltdown);
    let info = root.handle().which_child(id("inner")).await.unwrap();
    assert_eq!(info.last_exit.as_deref(), Some(&meltdown));
    assert_eq!(meltdown.to_string(), "meltdown: more than 1 restarts in 5s");
}

/// The end of a runtime cancels every task; hooks still run, with their reason.
#[test]
fn exit_reason_is_cancelled_when_runtime_ends() {
    static ENDS: Mutex<Vec<ExitReason>> = Mutex::new(Vec::new());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let root = runtime.block_on(async {
        let script = Script { post_stop: |_| Step::Hang, ..Script::default() };
        let log = Log::default();
        let keep = |reason: &ExitReason| ENDS.lock().push(reason.clone());
        let (stopping, handle) = scripted("b", &log, script).on_exit(keep).split();
        let root = start(top().child(worker("a", &log).on_exit(keep)).child(stopping)).await;
        handle.cast(ProbeMessage::Stop(None)).unwrap();
        tokio::task::yield_now().await;
        tokio::task::yield_now().await;
        root
    });
    drop(runtime);
    assert_eq!(*ENDS.lock(), [ExitReason::Cancelled, ExitReason::Cancelled]);
    drop(root);
}
