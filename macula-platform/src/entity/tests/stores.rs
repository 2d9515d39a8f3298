//! Choice of the store, copies between stores, and entities in backups.

use std::time::Duration;

use tokio::time::sleep;

use super::account::{AccountOp, call};
use super::cluster::{AccountCluster, ClusterSetup};
use super::moves::SteadyLoad;
use crate::entity::Error;

const SECOND: Duration = Duration::from_secs(1);

async fn embedded(hosts: usize) -> AccountCluster {
    AccountCluster::start(hosts, ClusterSetup { is_embedded: true, ..ClusterSetup::default() })
        .await
}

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
    assert_eq!((copied.from.as_str(), copied.entities, copied.messages), ("kv", 33, 1));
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
