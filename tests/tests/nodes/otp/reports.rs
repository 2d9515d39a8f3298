//! Crash reports: contents and maximum length.

use macula_core::supervision::event::TreeEventKind;
use macula_core::supervision::exit::REASON_LEN_MAX;
use macula_core::supervision::proto::ReportContext;
use macula_core::supervision::{ChildKind, CrashReport, ExitReason, Restart, Supervisor};
use macula_tests::nodes::trees::start;

use crate::otp::puppet::{
    Command, Log, StartOutcome, boom, permanent, puppet, settle, stop, top, with_restart,
};

fn reported(
    events: &mut tokio::sync::broadcast::Receiver<macula_core::supervision::Event>,
) -> Vec<CrashReport> {
    std::iter::from_fn(|| events.try_recv().ok())
        .filter_map(|event| match event.what {
            TreeEventKind::Report(report) => Some(report),
            _ => None,
        })
        .collect()
}

#[tokio::test(start_paused = true)]
async fn format_log_1() {
    let log = Log::default();
    let (spec, a) = with_restart(Restart::Transient, "a", &log);
    let root = start(top().child(Supervisor::new("inner").unwrap().child(spec))).await;
    let mut events = root.events();
    a.execute(Command::fail()).await;
    let reports = reported(&mut events);
    assert_eq!(reports.len(), 1);
    let report = &reports[0];
    assert_eq!(report.supervisor.as_str(), "inner");
    assert_eq!((report.context, &report.reason), (ReportContext::ChildTerminated, &boom()));
    assert_eq!(report.offender.path.as_str(), "inner/a");
    assert_eq!(
        (report.offender.kind, report.offender.restart),
        (ChildKind::Worker, Restart::Transient)
    );
    assert_eq!((report.offender.incarnation, report.offender.restarts), (1, 0));
    assert_eq!(
        report.to_string(),
        "supervisor inner: child_terminated: inner/a (incarnation 1, restarted 0 times): error: \
         boom"
    );

    a.script([StartOutcome::Fail]);
    a.execute(Command::Panic).await;
    let contexts: Vec<_> = reported(&mut events).into_iter().map(|report| report.context).collect();
    let melted = [ReportContext::ChildTerminated, ReportContext::Meltdown];
    assert_eq!(contexts[..2], melted, "inner allows itself one restart in five seconds");
    settle().await;
    stop(&root).await;
}

#[tokio::test(start_paused = true)]
async fn format_log_2() {
    let log = Log::default();
    let ((a_spec, a), (b_spec, b)) = (permanent("a", &log), puppet("b", &log, |worker| worker));
    let root = start(top().child(a_spec).child(b_spec)).await;
    let mut events = root.events();
    let long = "x".repeat(REASON_LEN_MAX * 4);
    a.execute(Command::End(ExitReason::from_error(&std::io::Error::other(long.clone())))).await;
    b.execute(Command::End(ExitReason::panic(long, None))).await;
    let reports = reported(&mut events);
    assert_eq!(reports.len(), 2);
    for report in reports {
        let text = report.to_string();
        assert!(text.len() < REASON_LEN_MAX + 256, "{} bytes", text.len());
        assert!(text.contains("xxxx") && text.ends_with('…'));
    }
    stop(&root).await;
}
