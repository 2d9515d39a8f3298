//! Hosts and callers of releases before the previous one.

use std::collections::BTreeSet;

use macula_core::settings::secs;
use macula_core::wire;
use macula_platform_raft::harness::until;
use macula_platform_storage::harness::node;
use serde::Deserialize;
use tokio::time::sleep;

use super::account::{AccountOp, KIND, address, call};
use super::cluster::{AccountCluster, CALLER};
use super::shelf::{ShelfOp, run_ops};
use crate::harness::outdated::{OFFER_OF_0_2, OFFER_OF_0_3, OUTDATED};
use crate::placement::table::{VersionStart, host_key, shard_key};
use crate::{
    EntityRepair, EntityRuntimeInternals as _, Error, HostObstacle, SYSTEM_KIND, SystemAccess,
};

#[track_caller]
fn assert_names_host(text: &impl ToString) {
    let text = text.to_string();
    let names_both = text.contains(&node(OUTDATED).short().to_string()) && text.contains("0.4.0");
    assert!(names_both, "{text}");
}

#[tokio::test(start_paused = true)]
async fn host_takes_no_shards_until_the_lease_of_an_outdated_host_has_ended() {
    for (kind, offer) in [(KIND, OFFER_OF_0_2), (KIND, OFFER_OF_0_3), (SYSTEM_KIND, OFFER_OF_0_3)] {
        let mut cluster = AccountCluster::of(0).await;
        cluster.add_offer(kind, &offer).await;
        let number = cluster.add_host().await;
        let host = &cluster.hosts[&number].runtime;

        // The call fails only at its time limit, which is long after the delay of free shards.
        assert_names_host(&call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap_err());
        let obstacles = host.obstacles();
        let [HostObstacle::Outdated(obstacle)] = &obstacles[..] else { panic!("{obstacles:?}") };
        assert_names_host(obstacle);
        let table = host.read_table().await.unwrap();
        assert!(table.kinds[KIND].assignments.is_empty());
        assert!(table.kinds[KIND].hosts[&node(number)].offer.is_leaving);

        sleep(secs(50)).await;
        until(|| host.obstacles().is_empty()).await;
        assert_eq!(call(&cluster.caller, "a", AccountOp::Append(2)).await, Ok((1, Some(2))));
    }
}

#[tokio::test(start_paused = true)]
async fn call_is_not_sent_to_an_outdated_owner() {
    let cluster = AccountCluster::of(0).await;
    let lease = cluster.add_outdated_host(KIND).await;
    let key = shard_key(address("a").shard());
    cluster.caller.0.parts.kv.put(key, node(OUTDATED).to_string()).lease(lease).await.unwrap();

    let error = call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
    assert_names_host(&error);

    let error = cluster.caller.repair(&address("a"), EntityRepair::Erase).await.unwrap_err();
    assert!(matches!(error, Error::Conflict(_)), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn working_hosts_leave_no_shard_to_an_outdated_host_that_joins_later() {
    let mut cluster = AccountCluster::of(2).await;
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    sleep(secs(5)).await;
    let assignments = async |cluster: &AccountCluster| {
        cluster.caller.read_table().await.unwrap().kinds.remove(KIND).unwrap().assignments
    };
    let before = assignments(&cluster).await;

    cluster.add_outdated_host(KIND).await;
    sleep(secs(5)).await;
    assert_eq!(assignments(&cluster).await, before);
    let survivor = cluster.hosts[&11].runtime.clone();
    assert_eq!(survivor.obstacles(), []);
    assert_names_host(&survivor.outdated_host().unwrap());

    cluster.kill(12);
    sleep(secs(10)).await;
    let after = assignments(&cluster).await;
    let owners: BTreeSet<_> = after.values().map(|assignment| assignment.node).collect();
    assert_eq!((after.len(), owners), (128, [node(11)].into()));
    assert_eq!(call(&cluster.caller, "a", AccountOp::Append(2)).await, Ok((2, Some(2))));
}

#[tokio::test(start_paused = true)]
async fn deletions_copies_and_system_leases_are_refused_beside_an_outdated_host() {
    let mut cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    cluster.add_outdated_host(SYSTEM_KIND).await;

    let caller = cluster.caller.clone();
    let erase = async || caller.repair(&address("a"), EntityRepair::Erase).await.unwrap_err();
    let mut errors = vec![
        run_ops(&caller, address("shelf"), 0, &[ShelfOp::Delete]).await.unwrap_err(),
        caller.copy_to("kv", true).await.unwrap_err(),
        erase().await,
        SystemAccess(&caller).check_hosts("a lease").unwrap_err(),
    ];
    cluster.stop(11).await;
    errors.push(erase().await);

    for error in errors {
        assert!(matches!(error, Error::Conflict(_)), "{error:?}");
        assert_names_host(&error);
    }
    assert_eq!(cluster.stored("a").await.log, [1]);
}

#[tokio::test(start_paused = true)]
async fn owner_serves_only_callers_from_the_previous_release_on() {
    let cluster = AccountCluster::of(1).await;
    let append_as = async |release: &str| {
        cluster.rates.lock().releases.insert(node(CALLER), release.into());
        call(&cluster.caller, "a", AccountOp::Append(1)).await
    };

    for release in ["0.1.0", "0.3.9"] {
        let Err(Error::Unavailable(text)) = append_as(release).await else { panic!("{release}") };
        assert!(text.contains(release) && text.contains("upgrade it to 0.4.0"), "{text}");
    }
    let served = ["0.4.0", "0.5.0-rc.1", "0.10.0", "1.0.0"];
    for release in served {
        append_as(release).await.unwrap();
    }
    assert_eq!(cluster.stored("a").await.log.len(), served.len());
}

#[tokio::test(start_paused = true)]
async fn offer_has_all_that_the_previous_release_looks_for() {
    #[derive(Deserialize)]
    struct PreviousOffer {
        start: Option<VersionStart>,
        process: Option<u64>,
        takes_batches: bool,
        reads_extended: bool,
        keeps_notices: bool,
    }

    let cluster = AccountCluster::of(1).await;
    let item = cluster.caller.0.parts.kv.get(host_key(KIND, node(11))).await.unwrap().unwrap();
    let offer: PreviousOffer = wire::decode(&item.value).unwrap();
    assert!(offer.start.is_some() && offer.process.is_some());
    assert!(offer.takes_batches && offer.reads_extended && offer.keeps_notices);
}
