//! Tables that release 0.4.0 has created on Citus: commits that span workers, and the checks of workers.

use macula_platform_entity::{
    EntityStore as _, EntityStoreError, SharedEntityStore as _, StoreCommit,
};
use test_needs::needs;

use super::citus::{check_pages, partition_at};
use super::fixture::{TestFolder, assert_contains, findings, put, until_ok, until_says, url_of};
use crate::PostgresStore;
use crate::harness::CitusCluster;

async fn open(folder: &TestFolder, cluster: &CitusCluster) -> PostgresStore {
    cluster.create_earlier_tables().unwrap();
    let store = folder.open(&url_of(&[cluster.coordinator.port()]));
    until_ok(async || store.id().await).await;
    store
}

/// Commit of a host on the first worker, with a message for the second one.
struct SpanningCommit {
    fence: String,
    own_key: String,
    message_key: String,
}

impl SpanningCommit {
    fn new(cluster: &CitusCluster) -> Self {
        let sender = partition_at(cluster, &cluster.workers[0]);
        let receiver = partition_at(cluster, &cluster.workers[1]);
        Self {
            fence: format!("cart/{sender}"),
            own_key: format!("due/cart/{sender}/1"),
            message_key: format!("inbox/cart/{receiver}/1"),
        }
    }

    async fn acquire(&self, store: &PostgresStore) -> Result<u64, EntityStoreError> {
        store.acquire(vec![self.fence.clone()]).await
    }

    fn with_epoch(&self, epoch: u64) -> StoreCommit {
        let writes = [&self.own_key, &self.message_key].map(|key| (key.clone(), Some("x".into())));
        StoreCommit {
            fences: vec![(self.fence.clone(), epoch)],
            writes: writes.into(),
            is_deletion: false,
        }
    }

    async fn visible(&self, store: &PostgresStore) -> Vec<bool> {
        let keys = vec![self.own_key.clone(), self.message_key.clone()];
        let values = until_ok(async || store.get_many(keys.clone()).await).await;
        values.iter().map(Option::is_some).collect()
    }
}

#[needs(citus)]
#[tokio::test(flavor = "multi_thread")]
async fn earlier_citus_gives_no_epoch_while_a_decided_commit_is_invisible_on_a_worker() {
    let cluster = CitusCluster::start(2).unwrap();
    let folder = TestFolder::new();
    let [sender, receiver] = cluster.workers.as_slice() else { panic!("{cluster:?}") };
    let store = std::sync::Arc::new(open(&folder, &cluster).await);
    let spanning = SpanningCommit::new(&cluster);
    let epoch = spanning.acquire(&store).await.unwrap();

    // The sender decides, and waits for a standby before it tells the receiver.
    sender.set("citus.recover_2pc_interval", "-1").unwrap();
    sender.set("synchronous_standby_names", "missing").unwrap();
    until_says("missing", async || sender.sql("SHOW synchronous_standby_names")).await;
    let writer = std::sync::Arc::clone(&store);
    let commit = spanning.with_epoch(epoch);
    let committing = tokio::spawn(async move { writer.commit(commit).await });
    until_says("SyncRep", async || sender.sql("SELECT wait_event FROM pg_stat_activity")).await;
    receiver.crash().unwrap();
    sender.set("synchronous_standby_names", "").unwrap();
    assert_contains(committing.await.unwrap().unwrap_err(), "may not have the commit yet");

    let dead_worker = format!("127.0.0.1:{}", receiver.port());
    assert_contains(spanning.acquire(&store).await.unwrap_err(), &dead_worker);
    receiver.resume().unwrap();
    assert_eq!(spanning.visible(&store).await, [true, false]);
    assert_contains(
        spanning.acquire(&store).await.unwrap_err(),
        "has not finished the prepared transaction",
    );

    sender.set("citus.recover_2pc_interval", "1s").unwrap();
    until_ok(async || spanning.acquire(&store).await).await;
    assert_eq!(spanning.visible(&store).await, [true, true]);
}

#[needs(citus)]
#[tokio::test]
async fn earlier_citus_writes_nothing_of_a_commit_that_one_worker_refuses() {
    let cluster = CitusCluster::start(2).unwrap();
    let folder = TestFolder::new();
    let store = open(&folder, &cluster).await;
    let spanning = SpanningCommit::new(&cluster);
    let old = spanning.acquire(&store).await.unwrap();
    let epoch = spanning.acquire(&store).await.unwrap();
    assert_eq!(store.commit(spanning.with_epoch(old)).await, Err(EntityStoreError::Fenced));

    cluster.workers[1].crash().unwrap();
    assert!(matches!(
        store.commit(spanning.with_epoch(epoch)).await,
        Err(EntityStoreError::Failed(_))
    ));
    // The other worker still takes writes.
    put(&store, &(spanning.own_key.clone() + "0")).await.unwrap();
    cluster.workers[1].resume().unwrap();
    assert_eq!(spanning.visible(&store).await, [false, false]);

    store.renew().await.unwrap();
    assert_eq!(store.commit(spanning.with_epoch(epoch)).await, Err(EntityStoreError::Fenced));
}

#[needs(citus)]
#[tokio::test]
async fn earlier_citus_commit_within_a_partition_uses_one_worker_and_one_phase() {
    let cluster = CitusCluster::start(2).unwrap();
    let folder = TestFolder::new();
    let store = open(&folder, &cluster).await;
    let spanning = SpanningCommit::new(&cluster);
    let mut commit = spanning.with_epoch(spanning.acquire(&store).await.unwrap());
    commit.writes.truncate(1);

    // A prepared transaction, or any use of the second worker, would now fail.
    cluster.workers[1].crash().unwrap();
    cluster.workers[0].set("max_prepared_transactions", "1").unwrap();
    // Otherwise the recovery would replay more prepared transactions than that.
    cluster.workers[0].sql("CHECKPOINT").unwrap();
    cluster.workers[0].crash().unwrap();
    cluster.workers[0].resume().unwrap();
    cluster.workers[0].sql("BEGIN; SELECT txid_current(); PREPARE TRANSACTION 'only'").unwrap();
    until_ok(async || store.commit(commit.clone()).await).await;

    let prefix = spanning.own_key.trim_end_matches('1');
    let page = store.range_rev(prefix.to_owned(), format!("{prefix}9"), 5).await.unwrap();
    assert_eq!(page.rows, [(spanning.own_key.clone(), "x".into())]);
}

#[needs(citus)]
#[tokio::test]
async fn earlier_citus_pages_of_all_partitions_are_ordered_and_limited() {
    let cluster = CitusCluster::start(2).unwrap();
    check_pages(&open(&TestFolder::new(), &cluster).await).await;
}

#[needs(citus)]
#[tokio::test]
async fn doctor_names_the_workers_of_earlier_citus_that_need_attention() {
    let mut cluster = CitusCluster::start(1).unwrap();
    let folder = TestFolder::new();
    let store = open(&folder, &cluster).await;
    let outdated = findings(&store).await;
    assert!(
        outdated.starts_with("the tables are those of release 0.4.0")
            && outdated.lines().count() == 1,
        "{outdated}"
    );
    let at_worker = folder.open(&url_of(&[cluster.workers[0].port()]));
    assert_contains(at_worker.id().await.unwrap_err(), "name the coordinator");

    cluster.add_worker().unwrap();
    assert_eq!(findings(&store).await, format!("a worker has no entities\n{outdated}"));
    let worker = &cluster.workers[1];
    let name = format!("the worker 127.0.0.1:{}", worker.port());
    // No server of the test has TLS.
    worker.set("citus.node_conninfo", "sslmode=require").unwrap();
    until_says("cannot connect to another", async || findings(&store).await).await;
    worker.set("citus.node_conninfo", "sslmode=disable").unwrap();

    for (setting, value, found) in [
        ("fsync", "off", "with `fsync = off`"),
        ("autovacuum", "off", "autovacuum is off"),
        ("citus.recover_2pc_interval", "1min", "after the crash of a server"),
        ("synchronous_commit", "off", "with `synchronous_commit = off`"),
    ] {
        worker.set(setting, value).unwrap();
        until_says(&format!("at {name}: {found}"), async || findings(&store).await).await;
    }
    let epoch = store.acquire(vec!["a".to_owned()]).await;
    assert_contains(epoch.unwrap_err(), &format!("{name} can lose commits"));

    worker.crash().unwrap();
    assert_contains(findings(&store).await, &format!("{name} fails"));
    let epoch = store.acquire(vec!["a".to_owned()]).await;
    assert_contains(epoch.unwrap_err(), &format!("127.0.0.1:{}", worker.port()));
}
