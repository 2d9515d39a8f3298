//! Workers that fail again and again on a whole node, and their neighbours. A node has sockets, so
//! its time is real.

use std::time::Duration;

use macula_core::supervision::proto::LifecycleChange;
use macula_core::supervision::{Availability, Backoff, Restart, Supervisor, TreeEventKind};
use macula_tests::nodes::trees::ms;
use macula_workload::Node;
use macula_workload::health::FindingKind;

use crate::supervision::probe::{Log, ProbeMessage, Script, Step, await_event, scripted, worker};

/// Ends as soon as it has started.
const FAILING: Script =
    Script { pre_start: |_| Step::Go, post_start: |_| Step::Panic, post_stop: |_| Step::Go };

/// More restarts than the supervisors of a node allow before it ends.
const MANY: u64 = 200;

/// Longer than any wait of these tests on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn node_survives_failing_worker_with_backoff() {
    let node = Node::start().await.unwrap();
    let log = Log::default();
    let neighbour = node.spawn(worker("neighbour", &log)).await.unwrap();
    let backoff = Backoff::exponential(ms(1), ms(2));
    let failing = node.spawn(scripted("failing", &log, FAILING).backoff(backoff)).await.unwrap();
    tokio::time::timeout(TIMEOUT, failing.wait_exit(MANY)).await.unwrap();
    assert!(failing.incarnation() >= MANY, "the worker is restarted no more");
    assert_eq!((neighbour.presence(), neighbour.incarnation()), (Availability::Up, 1));
    assert_eq!(node.workload().incarnation(), 1);
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn node_delays_worker_without_backoff_that_fails_immediately() {
    let node = Node::start().await.unwrap();
    let log = Log::default();
    let neighbour = node.spawn(worker("neighbour", &log)).await.unwrap();
    let mut events = node.events();
    let failing = node.spawn(scripted("failing", &log, FAILING)).await.unwrap();
    let mut delays = Vec::new();
    while delays.len() < 7 {
        let delay = await_event(&mut events, |event| match event.what {
            TreeEventKind::Life(LifecycleChange::Restarting { delay_ms }) => Some(delay_ms),
            _ => None,
        });
        delays.push(tokio::time::timeout(TIMEOUT, delay).await.unwrap());
    }
    assert_eq!(delays[..5], [0; 5]);
    assert!(delays[5] >= 800 && delays[6] >= 1600, "{delays:?}");
    assert!(failing.incarnation() >= 6);
    assert_eq!((neighbour.presence(), neighbour.incarnation()), (Availability::Up, 1));
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn worker_id_is_free_when_exit_is_reported() {
    let node = Node::start().await.unwrap();
    for restart in [Restart::Temporary, Restart::Transient] {
        for _ in 0..300 {
            let job = worker("job", &Log::default()).restart(restart);
            let job = node.spawn(job).await.unwrap();
            job.cast(ProbeMessage::Stop(None)).unwrap();
            job.wait_exit(1).await;
        }
    }
    node.shutdown().await.unwrap();
}

/// Waits until the node has a finding of a kind, and returns its reason.
async fn finding(node: &Node, kind: FindingKind) -> String {
    let found = async {
        loop {
            let health = node.health().await;
            if let Some(finding) = health.findings().iter().find(|finding| finding.kind == kind) {
                return finding.reason.clone();
            }
            tokio::time::sleep(ms(100)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, found).await.unwrap()
}

#[tokio::test]
async fn worker_that_is_given_up_is_finding_until_its_restart() {
    let (node, log) = (Node::start().await.unwrap(), Log::default());
    let limited = node.spawn(worker("limited", &log).intensity(0, TIMEOUT)).await.unwrap();
    limited.cast(ProbeMessage::Do(Step::Panic)).unwrap();
    let reason = finding(&node, FindingKind::WorkloadGivenUp).await;
    assert!(reason.starts_with("workload/limited is down"), "{reason}");
    node.workload().restart_running("limited").await.unwrap();
    let health = node.health().await;
    assert!(health.findings().iter().all(|it| it.kind != FindingKind::WorkloadGivenUp));
    node.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn start_that_does_not_end_is_finding_that_names_innermost_child() {
    let (node, log) = (Node::start().await.unwrap(), Log::default());
    let script = Script { pre_start: |_| Step::Sleep(TIMEOUT * 100), ..FAILING };
    let group = Supervisor::new("group").unwrap().child(scripted("database", &log, script));
    let reason = tokio::select! {
        started = node.spawn_supervisor(group) => panic!("the start has ended: {started:?}"),
        reason = finding(&node, FindingKind::WorkloadStarting) => reason,
    };
    assert!(reason.starts_with("workload/group/database has been starting for 1"), "{reason}");
    node.shutdown().await.unwrap();
}
