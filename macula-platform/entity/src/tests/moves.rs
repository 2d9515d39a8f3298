//! Moves of shards. The comments name reports of the same failure in other systems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::machine::Machine as _;
use macula_core::path::{ChildId, Path};
use macula_core::stopping::DrainSignalInternals as _;
use macula_platform_storage::harness::node;
use macula_platform_store::kv::command::KeyValue;
use parking_lot::Mutex;
use test_needs::needs;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::account::{AccountOp, address, call};
use super::cluster::AccountCluster;
use crate::address::ShardId;
use crate::placement::table::{PlacementTable, ShardAssignment, shard_key};
use crate::proto::host::{self, CallResponder, ShardHost};
use crate::proto::placement::{self, ShardPlacement};
use crate::proto::{EntityNode, Input, Output};
use crate::wire::{CallAttempt, EntityCallId, Response, StoreMarker};
use crate::{Config, EntityRuntime, Error, HOST_ID};

const SECOND: Duration = Duration::from_secs(1);

/// Callers that append to 32 accounts without a pause, and fail the test at the first error or wrong reply.
pub(super) struct SteadyLoad {
    callers: JoinSet<()>,
    longest: Arc<Mutex<Duration>>,
}

impl SteadyLoad {
    pub(super) fn start(runtime: &EntityRuntime) -> Self {
        let mut load = Self { callers: JoinSet::new(), longest: Arc::default() };
        for id in 0..32 {
            let (runtime, longest) = (runtime.clone(), Arc::clone(&load.longest));
            load.callers.spawn(async move {
                for (token, len) in (0..).zip(1..) {
                    let began = TokioClock.now();
                    assert_eq!(
                        call(&runtime, &id.to_string(), AccountOp::Append(token)).await,
                        Ok((len, Some(token)))
                    );
                    let took = (TokioClock.now() - began).max(*longest.lock());
                    *longest.lock() = took;
                    sleep(Duration::from_millis(30)).await;
                }
            });
        }
        load
    }

    /// Returns the longest duration of a call.
    pub(super) async fn stop(mut self) -> Duration {
        sleep(SECOND).await;
        assert!(self.callers.try_join_next().is_none(), "a caller has failed");
        *self.longest.lock()
    }
}

/// dapr#7110, protoactor-go#799, akka-core#24191.
#[tokio::test(start_paused = true)]
async fn join_drain_and_stop_fail_no_call_and_delay_none_for_long() {
    let mut cluster = AccountCluster::of(2).await;
    let load = SteadyLoad::start(&cluster.caller);
    let new = cluster.add_host().await;
    sleep(SECOND).await;
    assert_eq!(cluster.shards().await, [43, 43, 42]);
    cluster.drain(new - 1).await;
    sleep(SECOND / 10).await;
    assert_eq!(cluster.shards().await, [64, 0, 64]);
    cluster.stop(new).await;
    let longest = load.stop().await;
    assert_eq!(cluster.shards().await, [128, 0]);
    assert!(longest < Duration::from_millis(100), "a call took {longest:?}");
}

#[tokio::test(start_paused = true)]
async fn placement_lists_each_move_once_although_table_is_read_again() {
    let mut cluster = AccountCluster::of(2).await;
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    let new = cluster.add_host().await;
    sleep(SECOND).await;
    cluster.caller.0.directory.refresh();
    sleep(SECOND).await;
    let moves = cluster.caller.placement().await.unwrap().moves;
    assert_eq!(moves.iter().map(|moved| moved.to).collect::<Vec<_>>(), [node(new); 42]);
}

#[test]
fn table_that_is_read_again_has_moves_that_the_watch_has_missed() {
    let set_owner = |table: &mut PlacementTable, number, owner: Option<u8>| {
        let item = owner.map(|owner| KeyValue {
            value: node(owner).to_string().into(),
            created: 1,
            modified: 1,
            version: 1,
            lease: Some(1),
        });
        table.apply(&shard_key(&ShardId { kind: "account".into(), number }), item.as_ref(), 0);
    };
    let (mut earlier, mut later) = (PlacementTable::default(), PlacementTable::default());
    (0..5).for_each(|shard| set_owner(&mut earlier, shard, Some(1)));
    // Shard 0 moves before both tables, 1 between them, 2 is free in the earlier one, and 3 in the later one.
    set_owner(&mut earlier, 0, Some(2));
    set_owner(&mut earlier, 2, None);
    (0..3).for_each(|shard| set_owner(&mut later, shard, Some(2)));
    set_owner(&mut later, 4, Some(1));
    later.inherit_moves(&earlier, 0);
    set_owner(&mut later, 3, Some(2));
    let moves: Vec<_> =
        later.moves.iter().map(|moved| (moved.shard, moved.from, moved.to)).collect();
    assert_eq!(moves, [0, 1, 2, 3].map(|shard| (shard, node(1), node(2))));
}

#[tokio::test(start_paused = true)]
async fn cancelled_drain_takes_shards_back_and_last_host_keeps_them() {
    let cluster = AccountCluster::of(2).await;
    cluster.drain(11).await;
    cluster.drain(12).await;
    assert_eq!(call(&cluster.caller, "a", AccountOp::Append(1)).await, Ok((1, Some(1))));
    cluster.hosts[&11].drain.set_draining(false);
    sleep(2 * SECOND).await;
    assert_eq!(cluster.shards().await, [128, 0]);
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn rolling_deploy_moves_shards_only_to_new_hosts() {
    let mut cluster = AccountCluster::of(3).await;
    cluster.setup.version = "new".to_owned();
    for old in 11..=13 {
        cluster.add_host().await;
        sleep(SECOND).await;
        let before: BTreeMap<_, _> =
            cluster.hosts.keys().copied().zip(cluster.shards().await).collect();
        cluster.drain(old).await;
        cluster.stop(old).await;
        sleep(SECOND).await;
        for (number, shards) in cluster.hosts.keys().zip(cluster.shards().await) {
            assert!(
                *number > 13 || shards <= before[number],
                "the old host {number} has received shards"
            );
        }
    }
    assert_eq!(cluster.shards().await, [43, 43, 42]);
}

/// akka-core#29034.
#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn crash_during_rebalance_blocks_no_other_host() {
    let mut cluster = AccountCluster::of(3).await;
    let load = SteadyLoad::start(&cluster.caller);
    cluster.add_host().await;
    sleep(Duration::from_millis(40)).await;
    cluster.kill(11);
    sleep(4 * SECOND).await;
    let longest = load.stop().await;
    assert_eq!(cluster.shards().await.iter().map(|shards| shards / 2).collect::<Vec<_>>(), [21; 3]);
    assert!(longest < Duration::from_millis(3_300), "a call took {longest:?}");
}

/// dapr#9514, akka.net#8501, akka.net#7090.
#[tokio::test(start_paused = true)]
async fn move_finishes_running_request_and_reroutes_queued_ones() {
    let cluster = AccountCluster::of(2).await;
    let (owner, mut calls) = (cluster.owner("a").await, JoinSet::new());
    for token in 0..5 {
        let caller = cluster.caller.clone();
        calls.spawn(async move {
            call(&caller, "a", AccountOp::Slow(1_000, Box::new(AccountOp::Append(token)))).await
        });
    }
    sleep(SECOND / 10).await;
    cluster.drain(owner).await;
    assert!(calls.join_all().await.iter().all(Result::is_ok));
    assert_ne!(cluster.owner("a").await, owner);
    assert_eq!(cluster.stored("a").await.log.len(), 5);
    let probe = cluster.probe.lock();
    assert_eq!((probe.runs, probe.overlaps), (5, 0));
}

#[tokio::test(start_paused = true)]
async fn move_cancels_handler_after_two_seconds_and_new_owner_repeats_it() {
    let cluster = AccountCluster::of(2).await;
    let owner = cluster.owner("a").await;
    let slow = call(&cluster.caller, "a", AccountOp::Slow(5_000, Box::new(AccountOp::Append(1))));
    let drain = async {
        sleep(SECOND / 10).await;
        cluster.drain(owner).await;
    };
    assert_eq!(tokio::join!(slow, drain).0, Ok((1, Some(1))));
    let probe = cluster.probe.lock();
    assert_eq!((probe.runs, probe.overlaps), (2, 0));
}

/// akka.net#8572.
#[tokio::test(start_paused = true)]
async fn restart_of_host_loses_no_queued_call() {
    let cluster = AccountCluster::of(1).await;
    let load = SteadyLoad::start(&cluster.caller);
    for _ in 0..3 {
        sleep(Duration::from_millis(333)).await;
        let root = cluster.hosts[&11].tree.supervisor(&Path::root()).unwrap();
        root.restart_running(ChildId::new(HOST_ID).unwrap()).await.unwrap();
    }
    load.stop().await;
}

/// horde#186.
#[tokio::test(start_paused = true)]
async fn isolated_host_stops_its_entities_first_and_rejoins_without_restart() {
    let cluster = AccountCluster::of(2).await;
    let (owner, append) = (cluster.owner("a").await, AccountOp::Append);
    call(&cluster.caller, "a", append(1)).await.unwrap();
    cluster.world.cut(owner);
    assert_eq!(call(&cluster.caller, "a", append(2)).await, Ok((2, Some(2))));
    let stale = call(&cluster.hosts[&owner].runtime, "a", AccountOp::Read).await;
    assert!(matches!(stale, Err(Error::Unavailable(_))), "{stale:?}");
    cluster.mend();
    sleep(5 * SECOND).await;
    assert_eq!(cluster.shards().await, [64, 64]);
    assert_eq!(call(&cluster.hosts[&owner].runtime, "a", AccountOp::Read).await, Ok((2, Some(2))));
    assert!(
        cluster.hosts[&owner]
            .tree
            .snapshot()
            .await
            .children
            .iter()
            .all(|child| child.restarts == 0)
    );
}

/// akka.net#7500: no step waits for the acknowledgement of an earlier one.
#[tokio::test(start_paused = true)]
async fn hand_over_completes_although_responses_of_the_voters_are_lost() {
    let cluster = AccountCluster::of(2).await;
    cluster.hosts[&11].drain.set_draining(true);
    for _ in 0..4 {
        sleep(Duration::from_millis(25)).await;
        cluster
            .world
            .group
            .wires
            .one_way_cuts
            .lock()
            .extend((1..=3).flat_map(|voter| [(node(voter), node(11)), (node(voter), node(12))]));
        sleep(Duration::from_millis(300)).await;
        cluster.mend();
    }
    sleep(8 * SECOND).await;
    assert_eq!(cluster.shards().await, [0, 128]);
}

/// Coerce-rs#41.
#[tokio::test(start_paused = true)]
async fn call_waits_for_first_host_and_names_missing_kind() {
    let mut cluster = AccountCluster::of(0).await;
    let missing = call(&cluster.caller, "a", AccountOp::Read).await.unwrap_err();
    assert_eq!(
        missing,
        Error::Unavailable(
            "no reply from account/a within 10s: no node hosts the kind \"account\"".to_owned()
        )
    );
    let caller = cluster.caller.clone();
    let start = async {
        sleep(3 * SECOND).await;
        cluster.add_host().await;
    };
    assert_eq!(tokio::join!(call(&caller, "a", AccountOp::Append(1)), start).0, Ok((1, Some(1))));
}

/// A process that was paused gets its queued calls before its timers.
#[test]
fn owner_refuses_call_after_pause_before_its_timers_have_run() {
    let (now, config, to) = (TokioClock.now(), Config::default(), address("a"));
    let admits_after = |pause| {
        let placement = ShardPlacement::new(node(1), String::new(), config);
        let mut machine =
            EntityNode { placement, host: ShardHost::new(config, (now, Duration::ZERO), 1) };
        let mut table = PlacementTable {
            marker: Some((StoreMarker::default(), 1)),
            ..PlacementTable::default()
        };
        let ShardId { number, kind } = to.shard().clone();
        let assignments = &mut table.kinds.entry(Arc::clone(&kind)).or_default().assignments;
        assignments.insert(number, ShardAssignment { node: node(1), lease: 7, created: 2 });
        for input in [
            placement::Input::Kind { kind: Arc::clone(&kind), is_hosted: true },
            placement::Input::Table(Arc::new(table)),
            placement::Input::StoreChecked { marker: Some(1), result: Ok([(kind, None)].into()) },
            placement::Input::Granted(Some((7, now + config.lease_ttl))),
        ] {
            machine.handle(now, Input::Placement(input));
        }
        let message = super::account::request("a", &AccountOp::Read).message;
        let id = EntityCallId { client: 1, serial: 1 };
        let attempt = CallAttempt {
            user: None,
            digest: None,
            follower: None,
            follow_s: None,
            has_released_state: false,
            arrived: None,
            labels: crate::StateLabels::default(),
            to: to.clone(),
            message,
            id,
            done_below: 1,
            once: None,
            is_retry: false,
            chain: Vec::new(),
            timeout_ms: 9_000,
        };
        machine.handle(
            now + pause,
            Input::Host(host::Input::Call(Box::new(attempt), CallResponder(Box::new(drop)))),
        );
        !std::iter::from_fn(|| machine.poll_output()).any(|output| {
            matches!(output, Output::Host(host::Output::Respond(_, Response::NotOwner)))
        })
    };
    assert_eq!(
        [config.lease_ttl - Duration::from_millis(1), config.lease_ttl].map(admits_after),
        [true, false]
    );
}

#[tokio::test(start_paused = true)]
async fn old_host_that_restarts_during_a_deploy_receives_no_shards() {
    let mut cluster = AccountCluster::of(2).await;
    cluster.setup.version = "new".to_owned();
    cluster.add_host().await;
    cluster.setup.version = String::new();
    cluster.stop(12).await;
    cluster.add_host().await;
    sleep(3 * SECOND).await;
    assert_eq!(cluster.shards().await, [64, 64, 0]);
}

#[tokio::test(start_paused = true)]
async fn slow_handler_delays_only_its_own_shard_at_a_stop() {
    let mut cluster = AccountCluster::of(2).await;
    let (caller, owner) = (cluster.caller.clone(), cluster.owner("slow").await);
    let load = SteadyLoad::start(&caller);
    let slow = tokio::spawn(async move {
        call(&caller, "slow", AccountOp::Slow(1_500, Box::new(AccountOp::Read))).await
    });
    sleep(SECOND / 10).await;
    cluster.stop(owner).await;
    assert!(slow.await.unwrap().is_ok() && load.stop().await < SECOND / 4);
}
