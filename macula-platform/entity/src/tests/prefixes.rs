//! Deletion of all entities with a prefix.

use std::sync::Arc;

use macula_core::settings::{ms, secs};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::account::{AccountOp, KIND, address, call, request, send};
use super::cluster::{AccountCluster, ClusterSetup};
use crate::limits::PAGE_ROWS;
use crate::rows::record::EntityRecord;
use crate::rows::record::inventory::ALL_ENTRIES;
use crate::{EntityRepair, EntityRequest, Error, KindOptions, StoreCommit, rows};

async fn create(cluster: &AccountCluster, prefix: &str, count: usize) {
    for number in 0..count {
        call(&cluster.caller, &format!("{prefix}{number}"), AccountOp::Append(1)).await.unwrap();
    }
}

/// Returns the keys of all states and messages.
async fn keys(cluster: &AccountCluster) -> Vec<String> {
    let all = cluster.rows().await.unwrap().into_keys();
    all.filter(|key| key.starts_with("state/") || key.starts_with("inbox/")).collect()
}

fn transfer(to: &str) -> AccountOp {
    AccountOp::Transfer { token: 1, to: to.to_owned(), amount: 1 }
}

#[tokio::test(start_paused = true)]
async fn tenant_is_deleted_with_its_waiting_messages_also_without_a_host() {
    for has_host in [true, false] {
        let mut cluster = AccountCluster::of(1).await;
        let operator = cluster.caller.clone();
        create(&cluster, "acme/", PAGE_ROWS + 1).await;
        cluster.probe.lock().is_poisoned = true;
        call(&operator, "acme2/0", transfer("acme/new")).await.unwrap();
        if !has_host {
            cluster.stop(11).await;
            sleep(secs(5)).await;
        }

        let expected = PAGE_ROWS as u64 + 2;
        assert_eq!(operator.count_prefix("acme/", None).await.unwrap()[KIND], expected);
        let seen = Arc::new(Mutex::new(Vec::new()));
        let reports = Arc::clone(&seen);
        let deletion =
            operator.delete_tenant("acme").on_progress(move |now| reports.lock().push(now.deleted));
        assert_eq!(deletion.await, Ok(expected));
        assert_eq!(keys(&cluster).await, ["state/account/acme2/0"]);
        assert_eq!(operator.delete_tenant("acme").await, Ok(0));

        let seen = seen.lock().clone();
        assert_eq!(seen.last(), Some(&expected));
        assert!(seen[0] <= 64 && seen.windows(2).all(|pair| pair[1] - pair[0] <= 64), "{seen:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn volatile_entities_are_found_in_the_memory_of_their_hosts() {
    let options = KindOptions { is_volatile: true, ..KindOptions::default() };
    let cluster =
        AccountCluster::start(2, ClusterSetup { options, ..ClusterSetup::default() }).await;
    sleep(secs(5)).await;
    create(&cluster, "acme/", 10).await;
    create(&cluster, "zeta/", 1).await;

    assert_eq!(cluster.caller.delete_prefix("acme/").kind(KIND).await, Ok(10));
    assert_eq!(call(&cluster.caller, "acme/3", AccountOp::Read).await, Ok((0, None)));
    assert_eq!(call(&cluster.caller, "zeta/0", AccountOp::Read).await, Ok((1, Some(1))));
}

#[tokio::test(start_paused = true)]
async fn message_during_a_deletion_brings_no_entity_back() {
    let cluster = AccountCluster::of(1).await;
    create(&cluster, "acme/", 2).await;

    let late = call(&cluster.caller, "acme/1", AccountOp::Slow(2_000, transfer("acme/0").into()));
    let deletion = async {
        sleep(ms(500)).await;
        cluster.caller.delete_tenant("acme").await
    };
    let (sent, deleted) = tokio::join!(late, deletion);
    assert!(sent.is_ok() && deleted.is_ok(), "{sent:?}, {deleted:?}");
    assert_eq!(keys(&cluster).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn interrupted_deletion_fails_and_is_continued_on_another_node() {
    let mut cluster = AccountCluster::of(2).await;
    create(&cluster, "acme/", 10).await;
    cluster.kill(11);

    let cut = cluster.caller.delete_tenant("acme").timeout(secs(1)).await;
    assert!(matches!(&cut, Err(Error::Unknown(text)) if text.contains("repeat")), "{cut:?}");
    cluster.hosts[&12].runtime.delete_tenant("acme").await.unwrap();
    assert_eq!(keys(&cluster).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn replies_of_an_expired_entity_are_deleted() {
    let cluster = AccountCluster::of(1).await;
    let keyed = EntityRequest {
        once: Some("secret".to_owned()),
        ..request("acme/0", &AccountOp::Append(1))
    };
    send(&cluster.caller, keyed).await.unwrap();
    call(&cluster.caller, "acme/0", AccountOp::Expire { delay_ms: 0 }).await.unwrap();
    sleep(secs(1)).await;

    let store = cluster.caller.current_store().await.unwrap().unwrap();
    let has_key = async || {
        let row = store.get(rows::state(&address("acme/0"))).await.unwrap();
        String::from_utf8_lossy(&row.unwrap_or_default()).contains("secret")
    };
    assert!(has_key().await);
    cluster.caller.delete_tenant("acme").await.unwrap();
    assert!(!has_key().await);
}

#[tokio::test(start_paused = true)]
async fn mistaken_selections_delete_nothing_and_an_id_is_no_prefix() {
    let cluster = AccountCluster::of(1).await;
    let operator = &cluster.caller;
    create(&cluster, "acme/", 11).await;

    for deletion in [
        operator.delete_prefix(""),
        operator.delete_prefix("").kind(KIND),
        operator.delete_tenant(""),
        operator.delete_tenant("acme/"),
        operator.delete(KIND, ""),
    ] {
        assert!(matches!(deletion.await, Err(Error::Invalid(_))));
    }
    let misspelled = operator.delete_tenant("acme").kind("acount").await.unwrap_err();
    assert!(misspelled.to_string().contains("Did you mean"), "{misspelled}");

    assert_eq!(operator.delete(KIND, "acme/1").await, Ok(1));
    assert_eq!(keys(&cluster).await.len(), 10);
}

#[tokio::test(start_paused = true)]
async fn deletion_without_a_host_removes_rows_and_gives_up_overdue_receipts() {
    let mut cluster = AccountCluster::of(1).await;
    create(&cluster, "zeta/", 1).await;
    cluster.stop(11).await;
    sleep(secs(5)).await;

    let [with_rows, waiting] = ["zeta/rows", "acme/waiting"].map(address);
    let entry = rows::own_rows(&with_rows) + &rows::reference::entry_key(1, "a");
    let mut garbage = EntityRecord::default();
    garbage.rows.garbage.insert(1, ALL_ENTRIES);
    let mut overdue = EntityRecord::default();
    overdue.note_keeper("mail");
    overdue.begin_deletion(5);
    overdue.next_erasure(&waiting, 5).unwrap();
    overdue.reopen();

    let writes = vec![
        (entry.clone(), Some("secret".into())),
        (rows::state(&with_rows), garbage.to_row(&with_rows)),
        (rows::state(&waiting), overdue.to_row(&waiting)),
    ];
    let store = cluster.caller.current_store().await.unwrap().unwrap();
    store.commit(StoreCommit { writes, ..StoreCommit::default() }).await.unwrap();

    cluster.caller.repair(&with_rows, EntityRepair::Erase).await.unwrap();
    assert_eq!(store.get(entry).await.unwrap(), None);
    assert_eq!(cluster.caller.delete_tenant("acme").timeout(secs(10)).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn deletion_is_incomplete_while_the_voters_have_an_earlier_copy() {
    let setup = ClusterSetup { is_embedded: true, has_one_voter: true, ..ClusterSetup::default() };
    let cluster = AccountCluster::start(1, setup).await;
    create(&cluster, "acme/", 2).await;
    cluster.caller.copy_to("memory", false).await.unwrap();
    create(&cluster, "later/", 1).await;

    for deletion in [cluster.caller.delete(KIND, "acme/0"), cluster.caller.delete_tenant("acme")] {
        let error = deletion.await.unwrap_err().to_string();
        assert!(error.contains("from before `macula entity copy`"), "{error}");
    }
    assert_eq!(cluster.caller.delete_tenant("later").await, Ok(1));
    assert_eq!(keys(&cluster).await, [""; 0]);
}
