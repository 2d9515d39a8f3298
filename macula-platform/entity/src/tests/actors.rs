//! Actors of entities: tasks, which become children of their supervisor when they crash or are slow.

use std::sync::Arc;

use macula_core::path::Path;
use macula_core::settings::{ms, secs};
use macula_core::supervision::proto::LifecycleChange;
use macula_core::supervision::{ExitReason, Supervisor, SupervisorHandle, TreeEventKind};
use macula_platform_raft::harness::until;
use tokio::time::sleep;

use super::account::{AccountOp, KIND, address, call};
use super::cluster::{AccountCluster, ClusterSetup};
use super::failures::{failing, slow};
use super::operators::assert_fails;
use crate::{EntityAddressInternals as _, Error, KindOptions, host_kind};

fn supervisor(cluster: &AccountCluster) -> SupervisorHandle {
    cluster.hosts[&11].tree.supervisor(&Path::parse(KIND).unwrap()).unwrap()
}

async fn children(cluster: &AccountCluster) -> Vec<String> {
    let children = supervisor(cluster).which_children().await.unwrap();
    children.iter().map(|child| child.id.to_string()).collect()
}

async fn handler_runs(cluster: &AccountCluster) {
    until(|| cluster.probe.lock().running.contains(&address("a"))).await;
}

#[tokio::test(start_paused = true)]
async fn entity_is_a_child_only_from_a_crash_or_a_slow_turn_until_it_leaves_memory() {
    let options = KindOptions { idle: secs(5), ..KindOptions::default() };
    let cluster =
        AccountCluster::start(1, ClusterSetup { options, ..ClusterSetup::default() }).await;
    let on = |id, op| call(&cluster.caller, id, op);

    on("quick", slow(400, AccountOp::Append(1))).await.unwrap();
    on("refusing", AccountOp::Fail(1)).await.unwrap_err();
    on("crashing", AccountOp::Panic(1)).await.unwrap_err();
    assert_eq!(on("slow", slow(600, AccountOp::Append(1))).await, Ok((1, Some(1))));
    assert_eq!(cluster.probe.lock().runs, 4, "the child has begun the slow turn again");
    // The real children come before the tasks.
    assert_eq!(children(&cluster).await, ["crashing", "slow", "quick", "refusing"]);

    for id in ["crashing", "slow"] {
        on(id, AccountOp::Append(2)).await.unwrap();
    }
    assert_eq!(cluster.instances(), 4);

    sleep(secs(6)).await;
    assert_eq!(cluster.instances(), 0);
    assert!(children(&cluster).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn healthy_entity_has_a_load_in_the_tree() {
    let cluster = AccountCluster::of(1).await;
    let path = Path::parse(&format!("{KIND}/a")).unwrap();
    let load = async || cluster.hosts[&11].tree.actor_loads(ms(0)).await[&path];

    call(&cluster.caller, "a", AccountOp::Read).await.unwrap();
    let idle = load().await;
    assert_eq!((idle.messages, idle.busy_ms), (1, None));

    let measure = async {
        handler_runs(&cluster).await;
        load().await
    };
    let (_, busy) = tokio::join!(call(&cluster.caller, "a", slow(400, AccountOp::Read)), measure);
    assert!(busy.messages == 2 && busy.busy_ms.is_some(), "{busy:?}");
}

#[tokio::test(start_paused = true)]
async fn first_crash_of_an_entity_is_an_event_of_the_tree_with_its_reason() {
    let options = KindOptions { handler_timeout: ms(100), ..KindOptions::default() };
    let cluster =
        AccountCluster::start(1, ClusterSetup { options, ..ClusterSetup::default() }).await;
    let mut events = cluster.hosts[&11].tree.events();
    let mut crash = async |id: &str, op| {
        call(&cluster.caller, id, op).await.unwrap_err();
        loop {
            let event = events.recv().await.unwrap();
            if let TreeEventKind::Life(LifecycleChange::Exited { reason }) = event.what {
                assert_eq!(event.path.as_str(), format!("{KIND}/{id}"));
                return reason;
            }
        }
    };

    let reason = crash("a", AccountOp::Panic(3)).await;
    assert!(matches!(&reason, ExitReason::Panic { message, .. } if message == "request 3"));
    let reason = crash("b", slow(200, AccountOp::Read)).await;
    assert_eq!(reason.to_string(), "error: the handler has not finished within 100ms");
}

#[tokio::test(start_paused = true)]
async fn operator_kills_a_handler_that_hangs() {
    let cluster = AccountCluster::of(1).await;
    let kill = async {
        handler_runs(&cluster).await;
        sleep(secs(1)).await;
        supervisor(&cluster).kill_child("a").await.unwrap();
    };

    let hanging = call(&cluster.caller, "a", slow(20_000, AccountOp::Append(1)));
    let (result, ()) = tokio::join!(hanging, kill);
    assert_eq!(result, Err(Error::Failed("the actor of account/a has ended: killed".to_owned())));
    assert_eq!(call(&cluster.caller, "a", AccountOp::Append(2)).await, Ok((1, Some(2))));
    assert_eq!(cluster.probe.lock().overlaps, 0);
}

#[tokio::test(start_paused = true)]
async fn operator_kills_or_restarts_a_healthy_entity_by_its_path() {
    let cluster = AccountCluster::of(1).await;
    for id in ["killed", "restarted"] {
        call(&cluster.caller, id, AccountOp::Append(1)).await.unwrap();
    }
    assert_eq!(children(&cluster).await, ["killed", "restarted"]);

    supervisor(&cluster).kill_child("killed").await.unwrap();
    supervisor(&cluster).restart_running("restarted").await.unwrap();
    sleep(secs(1)).await;
    assert_eq!(cluster.instances(), 0);
    for id in ["killed", "restarted"] {
        assert_eq!(call(&cluster.caller, id, AccountOp::Append(2)).await, Ok((2, Some(2))));
    }

    let kill = async {
        handler_runs(&cluster).await;
        supervisor(&cluster).kill_child("a").await.unwrap();
    };
    let running = call(&cluster.caller, "a", slow(400, AccountOp::Append(1)));
    let (result, ()) = tokio::join!(running, kill);
    assert_eq!(result, Err(Error::Failed("the actor of account/a has ended: killed".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn restart_of_a_kind_drops_all_its_handlers_first() {
    let cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "idle", AccountOp::Read).await.unwrap();
    let restart = async {
        handler_runs(&cluster).await;
        cluster.hosts[&11].tree.handle().restart_running(KIND).await.unwrap();
        assert_eq!(cluster.instances(), 0);
    };

    let running = call(&cluster.caller, "a", slow(400, AccountOp::Append(1)));
    let (result, ()) = tokio::join!(running, restart);
    assert_eq!(result, Err(Error::Failed("the actor of account/a has ended: shutdown".to_owned())));
    for id in ["a", "idle"] {
        assert_eq!(call(&cluster.caller, id, AccountOp::Append(2)).await, Ok((1, Some(2))));
    }
}

/// Returns a cluster whose accounts run below the supervisor `small`, of which the entity `b` is the only possible child.
async fn with_full_supervisor() -> AccountCluster {
    let cluster = AccountCluster::of(1).await;
    let host = &cluster.hosts[&11];
    let (child, small) = Supervisor::dynamic("small", 1).unwrap().split();
    host.tree.handle().start_child(child).await.unwrap();

    let behavior = Arc::clone(&host.runtime.0.kinds.read()[KIND].behavior);
    assert!(host_kind(&host.runtime, KIND, KindOptions::default(), behavior, small).is_none());
    call(&cluster.caller, "b", slow(600, AccountOp::Append(1))).await.unwrap();
    cluster
}

#[tokio::test(start_paused = true)]
async fn slow_turn_fails_if_the_supervisor_keeps_refusing_its_child() {
    let cluster = with_full_supervisor().await;
    let refused = call(&cluster.caller, "a", slow(600, AccountOp::Append(1))).await;
    let reason =
        "its supervisor has refused it: the supervisor has reached its limit of 1 children";
    assert_fails(refused, Error::Failed, reason);
    assert_eq!(call(&cluster.caller, "a", AccountOp::Append(2)).await, Ok((1, Some(2))));
}

#[tokio::test(start_paused = true)]
async fn slow_turn_whose_child_is_refused_ends_with_its_supervisor() {
    let cluster = with_full_supervisor().await;
    let restart = async {
        handler_runs(&cluster).await;
        // The turn is slow after half a second, and the task then asks for its child for more than a second.
        sleep(secs(1)).await;
        cluster.hosts[&11].tree.handle().restart_running("small").await.unwrap();
    };

    let running = call(&cluster.caller, "a", slow(5_000, AccountOp::Append(1)));
    let (result, ()) = tokio::join!(running, restart);
    assert_fails(result, Error::Failed, "the actor of account/a has ended: shutdown");
}

#[tokio::test(start_paused = true)]
async fn entity_whose_path_stays_reserved_is_named_and_starts_afterwards() {
    let cluster = AccountCluster::of(1).await;
    let reservation = supervisor(&cluster).reserve_path(address("a").child_id().unwrap()).unwrap();
    let release = async {
        until(|| failing(&cluster).concat().contains("account/a: its actor does not start")).await;
        drop(reservation);
    };

    let (result, ()) = tokio::join!(call(&cluster.caller, "a", AccountOp::Append(1)), release);
    assert_eq!(result, Ok((1, Some(1))));
}

#[tokio::test(start_paused = true)]
async fn removed_kind_lets_its_series_end_once_it_has_no_shards() {
    let cluster = AccountCluster::of(1).await;
    let host = &cluster.hosts[&11];
    let has_series = || host.runtime.0.kinds.read()[KIND].has_series;
    assert!(has_series());

    host.tree.handle().terminate_child(KIND).await.unwrap();
    host.tree.handle().delete_child(KIND).await.unwrap();
    until(|| !has_series()).await;
    assert_eq!(host.runtime.0.reports.lock()[KIND].shards, 0);

    // The last report of a host records no gauge of that kind.
    host.tree.stop().await;
    assert!(!has_series());
}
