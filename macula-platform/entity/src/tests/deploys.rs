//! Hosts that cannot work, and rollbacks, in virtual time.

use std::sync::Arc;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::settings::{ms, secs};
use macula_core::wire;
use macula_platform_raft::harness::until;
use macula_platform_storage::harness::node;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::account::{Account, AccountOp, address, call};
use super::cluster::AccountCluster;
use super::host_faults::{ALL_OPERATIONS, HostFaults};
use crate::rows::record::EntityRecord;
use crate::{EntityRuntimeInternals as _, HostObstacle, rows};

/// Starts a host of a new version, and returns its obstacles after its first checks.
async fn deploy(cluster: &mut AccountCluster, faults: HostFaults) -> Vec<HostObstacle> {
    cluster.setup.faults = Arc::new(Mutex::new(faults));
    cluster.setup.version.push('+');
    let number = cluster.add_host().await;
    let host = &cluster.hosts[&number].runtime;
    let waits = || matches!(host.obstacles()[..], [HostObstacle::Waiting(_)]);
    assert!(waits(), "a host is ready before it has reached its store");
    until(|| !waits()).await;
    host.obstacles()
}

fn store_states(cluster: &AccountCluster, tenant: &str, count: usize) {
    let mut record = EntityRecord::default();
    record.state = Some(wire::encode(&Account::default()).unwrap());
    let row =
        |id| (rows::state(&address(&format!("{tenant}/{id}"))), wire::encode(&record).unwrap());
    cluster.memory.rows.lock().extend((0..count).map(row));
}

fn bad_release() -> HostFaults {
    HostFaults { undecodable: Some("z"), ..HostFaults::default() }
}

#[tokio::test(start_paused = true)]
async fn host_is_unready_until_it_reaches_its_store_and_not_in_a_later_outage() {
    let mut cluster = AccountCluster::of(1).await;
    let faults = HostFaults { failing: ALL_OPERATIONS, ..HostFaults::default() };
    let cause = "the entity store has failed: id is refused";
    assert_eq!(deploy(&mut cluster, faults).await, [HostObstacle::Store(cause.to_owned())]);
    cluster.stop(11).await;
    let error = call(&cluster.caller, "a", AccountOp::Read).await.unwrap_err().to_string();
    assert!(error.ends_with(cause), "{error}");
    let host = &cluster.hosts[&12].runtime;
    cluster.setup.faults.lock().failing = "";
    until(|| host.obstacles().is_empty() && host.store_problem().is_none()).await;
    cluster.setup.faults.lock().failing = ALL_OPERATIONS;
    until(|| host.store_problem().is_some_and(|problem| problem.contains(cause))).await;
    assert_eq!(host.obstacles(), []);
}

#[tokio::test(start_paused = true)]
async fn host_with_undecodable_states_serves_only_alone_and_recovers_after_their_repair() {
    let mut cluster = AccountCluster::of(1).await;
    store_states(&cluster, "z", 20);
    let summary = r#"the program cannot decode 20 of 20 sampled states of "account""#;
    let details = format!("{summary}: account/z/0 lacks a field");
    assert_eq!(deploy(&mut cluster, bad_release()).await, [HostObstacle::States(details)]);
    sleep(secs(2)).await;
    assert_eq!(cluster.shards().await, [128, 0]);
    let hosts = cluster.caller.placement().await.unwrap().kinds.remove(0).hosts;
    let leaving = hosts.iter().find(|host| host.is_leaving).unwrap();
    assert_eq!(leaving.problem.as_deref(), Some(summary));

    cluster.stop(11).await;
    call(&cluster.caller, "a", AccountOp::Read).await.unwrap();
    assert_eq!(deploy(&mut cluster, HostFaults::default()).await, []);
    sleep(secs(2)).await;
    assert_eq!(cluster.shards().await, [0, 128]);

    cluster.memory.rows.lock().clear();
    until(|| cluster.hosts[&12].runtime.obstacles().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn sample_is_bounded_and_tolerates_few_undecodable_states() {
    let mut cluster = AccountCluster::of(0).await;
    for (good, (tenant, bad), is_volatile, is_ready) in [
        (0, ("z", 1), false, true),
        (6, ("z", 2), false, true),
        (5, ("z", 2), false, false),
        (500, ("z", 500), false, false),
        (0, ("panic", 2), false, false),
        (0, ("z", 9), true, true),
    ] {
        cluster.memory.rows.lock().clear();
        store_states(&cluster, "a", good);
        store_states(&cluster, tenant, bad);
        (cluster.rates.lock().rows_read, cluster.setup.options.is_volatile) = (0, is_volatile);
        let obstacles = deploy(&mut cluster, bad_release()).await;
        assert_eq!(obstacles.is_empty(), is_ready, "{good} and {bad}: {obstacles:?}");
        assert!(cluster.rates.lock().rows_read <= 128);
        cluster.stop(*cluster.hosts.keys().next().unwrap()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn sample_spreads_over_ids_with_one_prefix_and_can_be_overruled() {
    let mut cluster = AccountCluster::of(0).await;
    for year in 2020..2028 {
        store_states(&cluster, &format!("order-{year}"), 200);
    }
    for (prefix, percent_max, is_ready) in
        [("order-2020", 25, true), ("order-2027", 0, false), ("order", 100, true)]
    {
        cluster.setup.config.undecodable_percent_max = percent_max;
        let faults = HostFaults { undecodable: Some(prefix), ..HostFaults::default() };
        assert_eq!(deploy(&mut cluster, faults).await.is_empty(), is_ready, "{prefix}");
    }
}

#[tokio::test(start_paused = true)]
async fn sample_spreads_over_ids_with_a_long_prefix() {
    let mut cluster = AccountCluster::of(0).await;
    store_states(&cluster, &"z".repeat(250), 1_000);
    let obstacles = format!("{:?}", deploy(&mut cluster, bad_release()).await);
    assert!(obstacles.contains("128 of 128"), "{obstacles}");
}

/// akka-core#29667.
#[tokio::test(start_paused = true)]
async fn rollback_moves_shards_only_to_the_version_that_is_being_started() {
    let mut cluster = AccountCluster::of(0).await;
    for version in ["good", "bad", "bad", "good"] {
        version.clone_into(&mut cluster.setup.version);
        cluster.add_host().await;
        sleep(secs(1)).await;
    }
    assert_eq!(cluster.shards().await, [32; 4]);
    cluster.stop(12).await;
    sleep(secs(1)).await;
    assert_eq!(cluster.shards().await, [48, 32, 48]);
}

#[tokio::test(start_paused = true)]
async fn host_hands_shards_over_if_its_database_is_silent_and_not_if_it_is_slow() {
    let mut cluster = AccountCluster::of(1).await;
    deploy(&mut cluster, HostFaults::default()).await;
    // The stall follows a time in which the quiet host has asked nothing.
    for delay_ms in [0, 2_300, 1_000].into_iter().flat_map(|delay_ms| [delay_ms; 70]) {
        cluster.setup.faults.lock().delay = ms(delay_ms);
        sleep(ms(100)).await;
        assert_eq!(cluster.hosts[&12].runtime.store_problem(), None);
    }
    assert_eq!(cluster.shards().await, [64, 64]);
    *cluster.setup.faults.lock() =
        HostFaults { failing: ALL_OPERATIONS, delay: secs(5), undecodable: None };
    // An operation may still succeed in the first second.
    sleep(ms(4_400)).await;
    assert_eq!(cluster.shards().await, [128, 0]);
}

/// The voters receive renewals whose responses the host does not see in time, as in a short pause.
#[tokio::test(start_paused = true)]
async fn lease_that_lapses_at_its_host_costs_no_more_than_a_crash() {
    let cluster = AccountCluster::of(2).await;
    let owner = cluster.owner("a").await;
    let table = cluster.hosts[&owner].runtime.0.directory.view().unwrap();
    let lease = table.assignment(address("a").shard()).unwrap().lease;
    let kv = cluster.world.client_at(owner, false);

    let began = TokioClock.now();
    let cuts = (1..=3).map(|voter| (node(voter), node(owner)));
    cluster.world.group.wires.one_way_cuts.lock().extend(cuts);
    until(|| cluster.hosts[&owner].drain.holds().is_empty()).await;
    cluster.mend();
    drop(kv.keep_alive(lease).await);
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    let took = TokioClock.now() - began;
    assert!(took < ms(3_300), "the entity was unavailable for {took:?}");
}
