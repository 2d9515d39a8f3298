//! Choice of the store, copies between stores, and entities in backups.

use std::time::Duration;

use macula_platform_raft::harness::until;
use macula_platform_store::kv::limits::{HOSTED_ROWS, PLACEMENT};
use test_needs::needs;
use tokio::time::sleep;

use super::account::{AccountOp, call};
use super::cluster::{AccountCluster, ClusterSetup};
use super::moves::SteadyLoad;
use crate::Error;
use crate::placement::directory;
use crate::placement::table::COPY_KEY;
use crate::wire::StoreMarker;

const SECOND: Duration = Duration::from_secs(1);

async fn embedded(hosts: usize) -> AccountCluster {
    AccountCluster::start(hosts, ClusterSetup { is_embedded: true, ..ClusterSetup::default() })
        .await
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn copy_moves_state_reminders_and_messages_and_fails_no_call() {
    let cluster = embedded(2).await;
    let load = SteadyLoad::start(&cluster.caller);
    cluster.probe.lock().is_poisoned = true;
    call(&cluster.caller, "a", AccountOp::Remind { token: 1, delay_ms: 1_000 }).await.unwrap();
    call(&cluster.caller, "a", AccountOp::Transfer { token: 2, to: "b".to_owned(), amount: 5 })
        .await
        .unwrap();
    let copied = cluster.caller.copy_to("memory", false).await.unwrap();
    // The record of the receiver has the failure of its message.
    assert_eq!((copied.from.as_str(), copied.entities, copied.messages), ("kv", 34, 1));
    cluster.probe.lock().is_poisoned = false;
    sleep(3 * SECOND).await;
    assert_eq!((cluster.stored("a").await.fired, cluster.stored("b").await.balance), (1, 5));
    for store in ["memory", "kv", "unknown"] {
        assert!(
            matches!(cluster.caller.copy_to(store, false).await, Err(Error::Conflict(_))),
            "{store}"
        );
    }
    // The old rows of the first store, with the message, are replaced.
    assert_eq!(cluster.caller.copy_to("kv", true).await.unwrap().messages, 0);
    load.stop().await;
    assert_eq!((cluster.stored("a").await.fired, cluster.stored("b").await.balance), (1, 5));
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn interrupted_copy_leaves_cluster_on_its_old_store() {
    let cluster = embedded(2).await;
    let load = SteadyLoad::start(&cluster.caller);
    sleep(SECOND).await;
    assert!(
        tokio::time::timeout(Duration::from_millis(60), cluster.caller.copy_to("memory", false))
            .await
            .is_err()
    );
    assert!(cluster.caller.placement().await.unwrap().is_copying);
    sleep(7 * SECOND).await;
    load.stop().await;
    assert_eq!(cluster.caller.placement().await.unwrap().store.unwrap(), "kv");
}

#[tokio::test(start_paused = true)]
async fn host_that_prefers_another_store_uses_that_of_the_cluster() {
    let mut cluster = embedded(1).await;
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    cluster.setup.is_embedded = false;
    cluster.add_host().await;
    cluster.stop(11).await;
    assert_eq!(call(&cluster.caller, "a", AccountOp::Append(2)).await, Ok((2, Some(2))));
    assert!(cluster.memory.rows.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn forced_restore_replaces_entities_in_memory() {
    let mut cluster = embedded(2).await;
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    let kv = cluster.world.client();
    let backup = kv.backup().await.unwrap();
    call(&cluster.caller, "a", AccountOp::Append(2)).await.unwrap();
    kv.restore(&backup).force().await.unwrap();
    sleep(SECOND).await;
    assert_eq!(call(&cluster.caller, "a", AccountOp::Read).await, Ok((1, Some(1))));
    assert_eq!(cluster.shards().await, [64, 64]);
}

#[tokio::test(start_paused = true)]
async fn list_pages_through_ids_with_a_prefix() {
    let cluster = embedded(1).await;
    for id in ["a/1", "a/2", "a/3", "ab/1", "b/1"] {
        call(&cluster.caller, id, AccountOp::Append(1)).await.unwrap();
    }
    let first = cluster.caller.list("account", "a/", None, 2).await.unwrap();
    let second = cluster.caller.list("account", "a/", first.next.as_deref(), 2).await.unwrap();
    assert_eq!(
        (first.ids, second.ids, second.next),
        (vec!["a/1".to_owned(), "a/2".to_owned()], vec!["a/3".to_owned()], None)
    );
    assert!(cluster.caller.list("account", "a/", Some("z"), 2).await.unwrap().ids.is_empty());
}

#[tokio::test(start_paused = true)]
async fn backup_is_restored_into_a_new_cluster_whose_hosts_run() {
    let mut old = embedded(1).await;
    call(&old.caller, "a", AccountOp::Remind { token: 1, delay_ms: 5_000 }).await.unwrap();
    let backup = old.world.client().backup().await.unwrap();
    drop(old);
    let mut new = embedded(2).await;
    assert_eq!(call(&new.caller, "a", AccountOp::Read).await, Ok((0, None)));
    new.world.client().restore(&backup).await.unwrap();
    sleep(10 * SECOND).await;
    assert_eq!(new.stored("a").await.fired, 1);
    assert_eq!(call(&new.caller, "a", AccountOp::Read).await, Ok((1, Some(1))));
}

#[tokio::test(start_paused = true)]
async fn copy_splits_pages_that_exceed_a_transaction() {
    let cluster = AccountCluster::of(1).await;
    let rows = (0..3).map(|id| (format!("state/account/{id}"), vec![0; 750_000].into()));
    cluster.memory.rows.lock().extend(rows);
    assert_eq!(cluster.caller.copy_to("kv", false).await.unwrap().entities, 3);
    let kv = cluster.world.client_at(99, false);
    for id in 0..3 {
        assert!(kv.get(format!("{HOSTED_ROWS}state/account/{id}")).await.unwrap().is_some());
    }
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn copy_that_loses_its_lease_keeps_the_old_store() {
    for has_written in [false, true] {
        let mut cluster = embedded(1).await;
        let kv = cluster.world.client();
        for id in 0..300 {
            kv.put(format!("{HOSTED_ROWS}state/account/{id}"), "").await.unwrap();
        }
        let mut copy = Box::pin(cluster.caller.copy_to("memory", false));
        let reached = async {
            while kv.get(COPY_KEY).await.unwrap().is_none() {}
            until(|| !has_written || !cluster.memory.rows.lock().is_empty()).await;
        };
        // The copy is suspended from here until its lease has ended.
        tokio::select! {
            copied = &mut copy => panic!("{copied:?}"),
            () = reached => {}
        }
        let lease = kv.get(COPY_KEY).await.unwrap().unwrap().lease.unwrap();
        kv.revoke(lease).await.unwrap();
        let error = copy.await.unwrap_err();
        assert!(error.to_string().starts_with("the copy has lost its lease"), "{error}");
        assert_eq!(cluster.caller.placement().await.unwrap().store.unwrap(), "kv");
    }
}

#[tokio::test(start_paused = true)]
async fn store_with_another_id_is_refused() {
    let cluster = AccountCluster::of(0).await;
    let marker = StoreMarker { name: "memory".to_owned(), id: "other".to_owned() };
    let error = cluster.caller.0.parts.stores.open_marked(&marker).await.unwrap_err();
    let expected = "the id other, and this node reaches the one with the id memory";
    assert!(matches!(&error, Error::Conflict(why) if why.contains(expected)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn placement_of_several_pages_includes_changes_during_the_read() {
    let mut cluster = AccountCluster::of(0).await;
    let (writer, reader) = (cluster.world.client(), cluster.world.client_at(99, false));
    for key in 0..3 {
        writer.put(format!("{PLACEMENT}unknown/{key}"), vec![0; 600_000]).await.unwrap();
    }
    // The transfer of the first page outlasts the write.
    for voter in 1..=3 {
        cluster.world.group.wires.slow_pair(99, voter, Duration::ZERO, 2_000_000);
    }
    let write = async {
        sleep(SECOND / 5).await;
        writer.put(COPY_KEY, "").await.unwrap()
    };
    let (read, revision) = tokio::join!(directory::read(&reader), write);
    let (table, _) = read.unwrap();
    assert!(table.is_copying && table.revision >= revision);
}
