//! Admin operations on the supervision tree, and the drain.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use macula_workload::ErrorCode;
use macula_workload::prelude::*;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde_json::json;

use super::{NodeContext, ask, assert_fails, call, respond};
use crate::tests::{assert_contains, context_of, in_own_process, log_line, until};

struct Starter;

impl Actor for Starter {
    type Msg = ();
    type State = ();
    type Arguments = bool;

    async fn pre_start(&self, _: ActorRef<()>, fails: bool) -> Result<(), ActorProcessingErr> {
        if fails { Err("no database".into()) } else { Ok(()) }
    }
}

#[tokio::test(start_paused = true)]
async fn restart_names_why_the_actor_does_not_run_again() {
    let (node, has_run) = (Node::start().await.unwrap(), AtomicBool::new(false));
    let once = Worker::new("once", move || (Starter, has_run.swap(true, Ordering::Relaxed)));
    node.spawn(once.unwrap()).await.unwrap();
    let answer = ask(&node, "restart_actor", json!({ "path": "workload/once" })).await;
    assert_fails(answer, ErrorCode::Failed, "not running again after 10 s: error: no database");

    let job = Worker::task("job", pending::<Result<(), String>>).unwrap();
    node.spawn(job.restart(Restart::Temporary)).await.unwrap();
    let answer = ask(&node, "restart_actor", json!({ "path": "workload/job" })).await;
    assert_eq!(answer.unwrap_err().message, "child job is temporary and cannot be restarted");
}

#[tokio::test(start_paused = true)]
async fn kill_reports_what_the_supervisor_does() {
    let node = Node::start().await.unwrap();
    let job = |id| Worker::task(id, pending::<Result<(), String>>).unwrap();
    let minute = std::time::Duration::from_secs(60);
    node.spawn(job("once").restart(Restart::Temporary)).await.unwrap();
    node.spawn(job("limited").intensity(0, minute)).await.unwrap();
    node.spawn(job("delayed").backoff(Backoff::exponential(minute, minute))).await.unwrap();

    let outcomes = [
        ("platform/replicator/crdt", "restarted"),
        ("infrastructure/pool", "restarted"),
        ("workload/once", "ended"),
        ("workload/limited", "ended"),
        ("workload/delayed", "restarting"),
        ("infrastructure/telemetry", "scheduled"),
    ];
    for (path, outcome) in outcomes {
        let answer = ask(&node, "kill_actor", json!({ "path": path })).await.unwrap();
        assert_eq!((&answer["outcome"], &answer["killed"]), (&json!(outcome), &json!(1)), "{path}");
    }

    let answer = ask(&node, "kill_actor", json!({ "path": "workload/delayed" })).await;
    assert_fails(answer, ErrorCode::Invalid, "nothing was killed");
}

#[tokio::test(start_paused = true)]
async fn drain_fails_during_the_start_and_when_it_is_cancelled() {
    let node = Node::start().await.unwrap();
    let starting = NodeContext { tree: Arc::default(), ..context_of(&node) };
    let answer = respond(call(&starting, "drain"), json!({})).await;
    assert_fails(answer, ErrorCode::Unavailable, "the node is starting");

    let _job = node.drain_signal().hold("job");
    // Each context has its own drain, whose lock orders the beginning and the cancellation.
    let context = context_of(&node);
    let drain = respond(call(&context, "drain"), json!({ "force": true }));
    let (answer, ()) = tokio::join!(drain, async {
        until(async || node.mesh().is_draining()).await;
        assert!(context.drain.cancel().await.unwrap());
    });
    assert_fails(answer, ErrorCode::Failed, "the drain was cancelled");
}

#[tokio::test(start_paused = true)]
async fn tree_is_unavailable_during_the_start() {
    let node = Node::start().await.unwrap();
    let mut starting = context_of(&node);
    starting.health.tree = Arc::default();
    for command in ["tree", "actor_list"] {
        let answer = respond(call(&starting, command), json!({})).await;
        assert_fails(answer, ErrorCode::Unavailable, "the node is starting or stopping");
    }
}

#[tokio::test(start_paused = true)]
async fn actor_list_sorts_by_restarts_and_keeps_the_order_of_equal_actors() {
    let node = Node::start().await.unwrap();
    for id in ["calm", "killed"] {
        node.spawn(Worker::task(id, pending::<Result<(), String>>).unwrap()).await.unwrap();
    }
    ask(&node, "kill_actor", json!({ "path": "workload/killed" })).await.unwrap();

    for (sort, first) in [("restarts", "workload/killed"), ("busy", "workload/calm")] {
        let fields = json!({ "path": "workload", "sort": sort });
        assert_eq!(ask(&node, "actor_list", fields).await.unwrap()["actors"][0]["path"], first);
    }
}

#[tokio::test(start_paused = true)]
async fn kill_reports_a_restart_while_the_supervisor_waits_for_its_own() {
    let node = Node::start().await.unwrap();
    let minute = std::time::Duration::from_secs(60);
    let job = Worker::task("job", pending::<Result<(), String>>).unwrap();
    let team = Supervisor::new("team").unwrap().intensity(0, minute).child(job);
    node.spawn_supervisor(team.backoff(Backoff::exponential(minute, minute))).await.unwrap();

    let answer = ask(&node, "kill_actor", json!({ "path": "workload/team/job" })).await.unwrap();
    assert_eq!(answer["outcome"], "restarting");
}

#[tokio::test(start_paused = true)]
async fn scheduled_kill_follows_its_response() {
    let node = Node::start().await.unwrap();
    let tier = node.supervisor("infrastructure").unwrap();
    let has_restarted =
        async || tier.which_child("telemetry").await.is_ok_and(|child| child.incarnation > 1);

    ask(&node, "kill_actor", json!({ "path": "infrastructure/telemetry" })).await.unwrap();
    assert!(!has_restarted().await, "the kill has preceded the response");
    until(has_restarted).await;
}

#[test]
fn scheduled_kill_logs_its_failure() {
    in_own_process(&[], async || {
        let node = Node::start().await.unwrap();
        node.supervisor("infrastructure").unwrap().terminate_child("telemetry").await.unwrap();
        ask(&node, "kill_actor", json!({ "path": "infrastructure/telemetry" })).await.unwrap();
        assert_contains(log_line("failed to kill an actor").await, "nothing was killed");
    });
}
