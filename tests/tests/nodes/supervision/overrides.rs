//! Configuration by path applies to static children and to dynamic ones.

use std::time::Duration;

use macula_core::supervision::proto::ReportContext;
use macula_core::supervision::{
    Backoff, BackoffOverride, Override, Overrides, Restart, RunningTree, Supervisor,
    SupervisorHandle, TreeEventKind, TreeOptions,
};
use macula_tests::nodes::trees::{id, ms, path, timed};

use crate::supervision::probe::{
    Log, ProbeMessage, Step, await_event, restart_with, settle, top, worker,
};

async fn with(at: &str, setting: Override, supervisor: Supervisor) -> RunningTree {
    let mut overrides = Overrides::default();
    overrides.set(path(at), setting);
    start(overrides, supervisor).await
}

async fn start(overrides: Overrides, supervisor: Supervisor) -> RunningTree {
    let options = TreeOptions { overrides, ..TreeOptions::default() };
    supervisor.start(options).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn override_sets_restart_type_of_static_child() {
    let (spec, handle) = worker("a", &Log::default()).split();
    let setting = Override { restart: Some(Restart::Transient), ..Override::default() };
    let root = with("a", setting, top().child(spec)).await;
    handle.cast(ProbeMessage::Stop(None)).unwrap();
    assert_eq!(handle.wait_restarted(1).await, None);
    assert_eq!(root.snapshot().await.find(&path("a")).unwrap().restart, Restart::Transient);
}

#[tokio::test(start_paused = true)]
async fn override_sets_restart_type_and_backoff_of_dynamic_child() {
    let (pool, supervisor) = Supervisor::dynamic("pool", 9).unwrap().split();
    let backoff = Backoff { jitter: 0.0, ..Backoff::exponential(ms(700), ms(700)) };
    let restart = Some(Restart::Permanent);
    let setting = Override { restart, backoff: Some(backoff), ..Override::default() };
    let _root = with("pool/a", setting, top().child(pool)).await;
    let (spec, handle) = worker("a", &Log::default()).restart(Restart::Temporary).split();
    supervisor.start_child(spec).await.unwrap();
    let (_, took) = timed(restart_with(&handle, ProbeMessage::Stop(None))).await;
    assert_eq!(took, ms(700));
}

#[tokio::test(start_paused = true)]
async fn override_of_backoff_value_keeps_other_values_of_dynamic_child() {
    let (pool, supervisor) = Supervisor::dynamic("pool", 9).unwrap().split();
    let mut overrides = Overrides::default();
    let max = BackoffOverride { max: Some(ms(300)), ..BackoffOverride::default() };
    overrides.set_backoff(path("pool/a"), max);
    let _root = start(overrides, top().child(pool)).await;
    let coded = Backoff { jitter: 0.0, ..Backoff::exponential(ms(200), ms(700)) };
    let (spec, handle) = worker("a", &Log::default()).backoff(coded).split();
    supervisor.start_child(spec).await.unwrap();
    for expected in [200, 300] {
        let (_, took) = timed(restart_with(&handle, ProbeMessage::Do(Step::Panic))).await;
        assert_eq!(took, ms(expected));
    }
}

/// Programs for release 546fc10 compile: a further public field would break this literal.
#[test]
fn override_has_the_fields_of_the_release() {
    let all = Override {
        restart: None,
        shutdown: None,
        significant: None,
        backoff: None,
        liveness: None,
        strategy: None,
        intensity: None,
        period: None,
        auto_shutdown: None,
    };
    assert_eq!(all, Override::default());
}

#[tokio::test(start_paused = true)]
async fn override_sets_and_removes_liveness_timeout() {
    for (coded, setting, incarnation) in [(None, Some(ms(50)), 2), (Some(ms(50)), None, 1)] {
        let worker = worker("a", &Log::default());
        let worker = match coded {
            Some(bound) => worker.liveness(bound),
            None => worker,
        };
        let (spec, handle) = worker.split();
        let setting = Override { liveness: Some(setting), ..Override::default() };
        let _root = with("a", setting, top().child(spec)).await;
        handle.cast(ProbeMessage::Do(Step::Hang)).unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(handle.incarnation(), incarnation);
    }
}

fn pair() -> (Supervisor, SupervisorHandle, macula_core::supervision::Handle<ProbeMessage>) {
    let (spec, handle) = worker("a", &Log::default()).split();
    let (inner, supervisor) = Supervisor::new("inner")
        .unwrap()
        .intensity(100, Duration::from_secs(1))
        .child(spec)
        .split();
    (top().child(inner), supervisor, handle)
}

#[tokio::test(start_paused = true)]
async fn override_sets_intensity_of_nested_supervisor() {
    let (top, supervisor, handle) = pair();
    let setting = Override { intensity: Some(0), ..Override::default() };
    let root = with("inner", setting, top).await;
    let mut events = root.events();
    assert_eq!(supervisor.flags().intensity, 0);
    handle.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    await_event(&mut events, |event| {
        matches!(&event.what, TreeEventKind::Report(report) if report.context == ReportContext::Meltdown)
            .then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn override_survives_restart_and_reconfiguration() {
    let (top, supervisor, handle) = pair();
    let setting = Override { intensity: Some(7), ..Override::default() };
    let root = with("inner", setting, top).await;
    supervisor.cell().unwrap().kill();
    handle.wait_restarted(1).await.unwrap();
    assert_eq!(supervisor.flags().intensity, 7);
    let other = Supervisor::new("inner").unwrap().intensity(3, Duration::from_secs(9));
    supervisor.reconfigure(other).await.unwrap();
    let flags = supervisor.flags();
    assert_eq!((flags.intensity, flags.period), (7, Duration::from_secs(9)));
    settle().await;
    assert!(root.handle().which_child(id("inner")).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn override_applies_to_root() {
    let setting = Override { intensity: Some(5), ..Override::default() };
    let root = with("", setting, top()).await;
    assert_eq!(root.handle().flags().intensity, 5);
}
