//! Tables on Citus: commits that go straight to a worker or are relayed, moves, and servers that fail.

use std::time::Duration;

use bytes::Bytes;
use macula_platform_entity::{
    EntityStore as _, EntityStoreError, SharedEntityStore as _, StoreCommit,
};
use test_needs::needs;

use super::fixture::{TestFolder, assert_contains, findings, put, until_ok, until_says, url_of};
use crate::PostgresStore;
use crate::harness::{CitusCluster, PostgresPooler, PostgresServer};

pub(super) async fn open(folder: &TestFolder, cluster: &CitusCluster) -> PostgresStore {
    let store = folder.open(&url_of(&[cluster.coordinator.port()]));
    until_ok(async || store.id().await).await;
    store
}

/// Returns the number of a partition that a worker has, as keys write it.
pub(super) fn partition_at(cluster: &CitusCluster, worker: &PostgresServer) -> String {
    let first = format!(
        "SELECT to_char(min(part), 'FM000') FROM generate_series(0, 127) AS part JOIN pg_dist_shard_placement
        ON shardid = get_shard_id_for_distribution_column('macula_entity_rows', part) WHERE nodeport = {}",
        worker.port()
    );
    cluster.coordinator.sql(&first).unwrap()
}

/// Row and fence in one partition.
#[derive(Clone)]
pub(super) struct FencedRow {
    partition: String,
    epoch: u64,
}

impl FencedRow {
    pub(super) async fn acquire(store: &PostgresStore, partition: String) -> Self {
        let epoch = store.acquire(vec![format!("cart/{partition}")]).await.unwrap();
        Self { partition, epoch }
    }

    fn key(&self) -> String {
        format!("due/cart/{}/1", self.partition)
    }

    fn commit(&self, text: &str) -> StoreCommit {
        StoreCommit {
            fences: vec![(format!("cart/{}", self.partition), self.epoch)],
            writes: vec![(self.key(), Some(text.to_owned().into()))],
            is_deletion: false,
        }
    }

    pub(super) async fn write(
        &self,
        store: &PostgresStore,
        text: &str,
    ) -> Result<(), EntityStoreError> {
        store.commit(self.commit(text)).await
    }

    pub(super) async fn read(
        &self,
        store: &PostgresStore,
    ) -> Result<Option<Bytes>, EntityStoreError> {
        store.get(self.key()).await
    }

    /// Moves the shard tables of the row from one worker to another.
    fn relocate(&self, cluster: &CitusCluster, from: usize, to: usize) {
        let [from, to] = [from, to].map(|index| cluster.workers[index].port());
        let shard = format!(
            "get_shard_id_for_distribution_column('macula_entity_rows', {})",
            self.partition
        );
        let sql = format!(
            "SELECT citus_move_shard_placement({shard}, '127.0.0.1', {from}, '127.0.0.1', {to})"
        );
        cluster.coordinator.sql(&sql).unwrap();
    }
}

/// Returns a row on each of two workers.
pub(super) async fn rows_at_workers(
    store: &PostgresStore,
    cluster: &CitusCluster,
) -> [FencedRow; 2] {
    [
        FencedRow::acquire(store, partition_at(cluster, &cluster.workers[0])).await,
        FencedRow::acquire(store, partition_at(cluster, &cluster.workers[1])).await,
    ]
}

#[needs(citus)]
#[tokio::test]
async fn citus_worker_serves_without_any_other_server() {
    let cluster = CitusCluster::start(2).unwrap();
    let folder = TestFolder::new();
    let store = open(&folder, &cluster).await;
    let [own, other] = rows_at_workers(&store, &cluster).await;

    let mut spanning = own.commit("x");
    spanning.writes.extend(other.commit("x").writes);
    assert_eq!(store.commit(spanning).await, Err(EntityStoreError::Moved));

    cluster.workers[1].crash().unwrap();
    let dead = format!("the worker 127.0.0.1:{} fails", cluster.workers[1].port());
    assert_contains(other.write(&store, "x").await.unwrap_err(), &dead);
    assert_contains(findings(&store).await, &dead);
    let restarted = open(&folder, &cluster).await;

    cluster.coordinator.crash().unwrap();
    assert_contains(store.id().await.unwrap_err(), "the coordinator fails");
    let later = FencedRow::acquire(&restarted, own.partition.clone()).await;
    later.write(&restarted, "later").await.unwrap();
    assert_eq!(own.write(&store, "fenced").await, Err(EntityStoreError::Fenced));
    assert_eq!(own.read(&store).await, Ok(Some("later".into())));
    assert_eq!(store.commit(StoreCommit::default()).await, Ok(()));

    let servers = store.servers().unwrap();
    let failures: Vec<_> = servers.workers.iter().map(|it| it.failure.is_some()).collect();
    assert_eq!((failures, servers.coordinator_failure.is_some()), (vec![false, true], true));

    cluster.workers[1].resume().unwrap();
    until_ok(async || other.write(&store, "back").await).await;
}

#[needs(citus)]
#[tokio::test]
async fn citus_worker_at_a_new_address_is_soon_reached_without_the_coordinator() {
    let cluster = CitusCluster::start(2).unwrap();
    let folder = TestFolder::new();
    let store = open(&folder, &cluster).await;
    let [row, _] = rows_at_workers(&store, &cluster).await;

    let worker = &cluster.workers[0];
    let standby = worker.standby().unwrap();
    worker.crash().unwrap();
    standby.sql("SELECT pg_promote()").unwrap();
    let [old, new] = [worker.port(), standby.port()];
    let update = format!(
        "SELECT citus_update_node(nodeid, '127.0.0.1', {new}) FROM pg_dist_node WHERE nodeport = {old}"
    );
    cluster.coordinator.sql(&update).unwrap();

    // The coordinator relays to the new address, so the node does not see the worker as down. A host checks its store every 2 s.
    until_ok(async || row.write(&store, "relayed").await).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    store.id().await.unwrap();

    cluster.coordinator.crash().unwrap();
    row.write(&store, "direct").await.unwrap();
}

#[needs(citus)]
#[tokio::test]
async fn citus_statement_for_a_former_place_goes_to_the_new_one() {
    let cluster = CitusCluster::start(2).unwrap();
    // The former place then keeps its copy of the rows.
    cluster.coordinator.set("citus.defer_shard_delete_interval", "-1").unwrap();
    let folder = TestFolder::new();
    let mut stores = Vec::new();
    for _ in 0..5 {
        stores.push(open(&folder, &cluster).await);
    }
    let [writer, reader, scanner, taker, late] = stores.as_slice() else { panic!("{stores:?}") };
    let [row, _] = rows_at_workers(writer, &cluster).await;

    row.relocate(&cluster, 0, 1);
    row.write(writer, "moved").await.unwrap();
    let stored = "SELECT convert_from(value, 'UTF8') FROM macula_entity_rows";
    assert_eq!(cluster.coordinator.sql(stored).unwrap(), "moved");
    assert_eq!(row.read(reader).await, Ok(Some("moved".into())));
    let page = scanner.range("due/".to_owned(), "due0".to_owned(), 5).await.unwrap();
    assert_eq!(page.rows, [(row.key(), "moved".into())]);

    FencedRow::acquire(taker, row.partition.clone()).await;
    assert_eq!(row.write(writer, "fenced").await, Err(EntityStoreError::Fenced));

    cluster.coordinator.sql("CALL citus_cleanup_orphaned_resources()").unwrap();
    assert_eq!(row.read(late).await, Ok(Some("moved".into())));
}

#[needs(citus)]
#[tokio::test(flavor = "multi_thread")]
async fn citus_move_loses_no_commit_that_runs_beside_it() {
    let cluster = CitusCluster::start(2).unwrap();
    let folder = TestFolder::new();
    let store = std::sync::Arc::new(open(&folder, &cluster).await);
    let [row, _] = rows_at_workers(&store, &cluster).await;

    let (stop, is_stopped) = tokio::sync::watch::channel(false);
    let writer = std::sync::Arc::clone(&store);
    let mut commit = row.commit("");
    let key = row.key();
    let writes = tokio::spawn(async move {
        let mut count = 0;
        while !*is_stopped.borrow() {
            commit.writes[0].0 = format!("{key}/{count}");
            writer.commit(commit.clone()).await.unwrap();
            count += 1;
        }
        count
    });

    for (from, to) in [(0, 1), (1, 0), (0, 1)] {
        tokio::task::block_in_place(|| row.relocate(&cluster, from, to));
    }
    stop.send_replace(true);
    let count: u32 = writes.await.unwrap();
    assert!(count > 0);
    let stored = cluster.coordinator.sql("SELECT count(*) FROM macula_entity_rows").unwrap();
    assert_eq!(stored, count.to_string());
}

#[needs(citus)]
#[tokio::test]
async fn citus_relays_for_a_node_that_reaches_no_worker_and_logs_no_state() {
    let cluster = CitusCluster::start(2).unwrap();
    let folder = TestFolder::new();
    let direct = open(&folder, &cluster).await;
    let coordinator = &cluster.coordinator;
    coordinator.sql("CREATE ROLE app LOGIN PASSWORD 'secret'").unwrap();
    coordinator.sql("INSERT INTO pg_dist_authinfo VALUES (0, 'app', 'password=secret')").unwrap();
    coordinator.sql(manual_block("GRANT SELECT")).unwrap();
    for worker in &cluster.workers {
        let rules = "host all app 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\n";
        worker.write("pg_hba.conf", rules).unwrap();
        worker.sql("SELECT pg_reload_conf()").unwrap();
    }

    let store = folder.open(&url_of(&[coordinator.port()]).replace("macula@", "app@"));
    until_ok(async || store.id().await).await;
    until_says("go through the coordinator", async || findings(&store).await).await;
    check_pages(&store).await;
    let [row, other] = rows_at_workers(&store, &cluster).await;
    row.relocate(&cluster, 0, 1);
    row.write(&store, "relayed").await.unwrap();
    assert_eq!(row.read(&direct).await, Ok(Some("relayed".into())));

    // A server logs each statement that fails.
    let worker = &cluster.workers[1];
    let refuse = "CREATE OR REPLACE FUNCTION macula_entity_guard(token text, server integer, shards bigint[], seen bigint,
        is_write boolean) RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN IF is_write THEN RAISE 'as planned'; END IF; RETURN true; END $$";
    coordinator.sql(refuse).unwrap();
    for store in [&store, &direct] {
        assert_contains(other.write(store, "zzzz").await.unwrap_err(), "as planned");
    }
    assert_contains(worker.log(), "STATEMENT");
    for log in [worker.log(), coordinator.log()] {
        assert!(!log.contains("zzzz") && !log.contains("7a7a7a7a"), "{log}");
    }
}

/// Returns the block of code in the manual's page that has a text.
pub(super) fn manual_block(text: &str) -> &'static str {
    let blocks =
        include_str!("../../../../docs/operation/citus.md").split("```").skip(1).step_by(2);
    let mut bodies = blocks.filter_map(|block| Some(block.split_once('\n')?.1));
    bodies.find(|body| body.contains(text)).unwrap()
}

#[needs(citus)]
#[tokio::test]
async fn citus_worker_of_another_store_is_refused() {
    let cluster = CitusCluster::start(1).unwrap();
    let folder = TestFolder::new();
    open(&folder, &cluster).await;

    cluster.coordinator.sql("UPDATE macula_entity_store SET token = 'other'").unwrap();
    let store = open(&folder, &cluster).await;
    assert_contains(put(&store, "state/cart/ada").await.unwrap_err(), "belongs to another store");
}

#[needs(citus)]
#[tokio::test]
async fn citus_checks_name_what_can_lose_commits_before_and_after_the_tables_exist() {
    let cluster = CitusCluster::start(1).unwrap();
    let folder = TestFolder::new();
    let url = url_of(&[cluster.coordinator.port()]);
    let unwarned = folder.open(&format!("{url}&options=-cclient_min_messages%3Derror"));
    until_says("only a warning says", async || unwarned.id().await).await;

    let worker = &cluster.workers[0];
    worker.set("fsync", "off").unwrap();
    let store = folder.open(&url);
    let found = format!("at the worker 127.0.0.1:{}: with `fsync = off`", worker.port());
    until_says(&found, async || findings(&store).await).await;
    assert_eq!(store.exists().await, Ok(false));

    until_ok(async || store.id().await).await;
    let second_placement =
        "INSERT INTO pg_dist_placement (shardid, shardstate, shardlength, groupid)
        SELECT get_shard_id_for_distribution_column('macula_entity_rows', 0), 1, 0, 0";
    cluster.coordinator.sql(second_placement).unwrap();
    let restarted = folder.open(&url);
    until_says("needs exactly one placement", async || restarted.id().await).await;
}

#[needs(citus)]
#[tokio::test]
async fn citus_renewal_fences_all_servers_also_a_coordinator_with_partitions() {
    for workers in [0, 2] {
        let cluster = CitusCluster::start(workers).unwrap();
        let port = cluster.coordinator.port();
        let takes_shards = format!(
            "SELECT citus_set_node_property('127.0.0.1', {port}, 'shouldhaveshards', true)"
        );
        cluster.coordinator.sql(&takes_shards).unwrap();
        let folder = TestFolder::new();
        let store = open(&folder, &cluster).await;
        let id = store.id().await.unwrap();

        let mut commits = Vec::new();
        for fence in ["cart/000", "cart/001", "cart/002", "cart/003", "cluster"].map(str::to_owned)
        {
            let epoch = store.acquire(vec![fence.clone()]).await.unwrap();
            let commit = StoreCommit { fences: vec![(fence, epoch)], ..StoreCommit::default() };
            store.commit(commit.clone()).await.unwrap();
            commits.push(commit);
        }

        assert_ne!(store.renew().await.unwrap(), id);
        for commit in commits {
            assert_eq!(store.commit(commit).await, Err(EntityStoreError::Fenced));
        }
    }
}

#[needs(citus)]
#[tokio::test]
async fn citus_pages_of_all_partitions_are_ordered_and_limited() {
    let cluster = CitusCluster::start(2).unwrap();
    check_pages(&open(&TestFolder::new(), &cluster).await).await;
}

pub(super) async fn check_pages(store: &PostgresStore) {
    let rows: Vec<_> = (0..40)
        .map(|id| {
            (format!("state/cart/{id:02}"), Bytes::from(vec![id; usize::from(id % 2) * 200_000]))
        })
        .collect();
    for (key, value) in &rows {
        let writes = vec![(key.clone(), Some(value.clone()))];
        store.commit(StoreCommit { writes, ..StoreCommit::default() }).await.unwrap();
    }

    let first = store.range("state/".to_owned(), "state0".to_owned(), 100).await.unwrap();
    assert!(first.rows == rows[..12] && first.has_more, "{} rows", first.rows.len());
    let last = store.range_rev("state/".to_owned(), "state/cart/03".to_owned(), 3).await.unwrap();
    assert!(last.rows.iter().rev().eq(&rows[..3]) && !last.has_more);
}

#[needs(citus, pgbouncer)]
#[tokio::test]
async fn citus_works_in_the_schema_of_a_plain_role_and_behind_a_pooler() {
    let cluster = CitusCluster::start(2).unwrap();
    let folder = TestFolder::new();
    cluster.coordinator.sql("CREATE ROLE app LOGIN; CREATE SCHEMA app AUTHORIZATION app").unwrap();
    cluster.coordinator.sql("ALTER ROLE macula SET search_path = app").unwrap();
    let pooler = PostgresPooler::start(&cluster.coordinator).unwrap();
    let of_role = url_of(&[cluster.coordinator.port()]).replace("macula@", "app@");

    for (url, kind) in [(of_role, "cart"), (url_of(&[pooler.port]), "order")] {
        let store = folder.open(&url);
        until_ok(async || store.id().await).await;
        assert_eq!(store.is_used().await.unwrap(), kind == "order");

        let fence = format!("{kind}/001");
        let epoch = store.acquire(vec![fence.clone()]).await.unwrap();
        let writes = (0..9).map(|id| (format!("due/{kind}/001/{id}"), Some("x".into()))).collect();
        store
            .commit(StoreCommit { fences: vec![(fence, epoch)], writes, is_deletion: false })
            .await
            .unwrap();

        let page = store.range(format!("due/{kind}/"), format!("due/{kind}0"), 20).await;
        assert_eq!(page.unwrap().rows.len(), 9);
        assert_eq!(findings(&store).await, "");
    }
    assert_eq!(
        cluster.coordinator.sql("SELECT count(*) FROM app.macula_entity_rows").unwrap(),
        "18"
    );
}

#[needs(citus)]
#[tokio::test]
async fn doctor_names_the_workers_of_citus_that_need_attention() {
    let mut cluster = CitusCluster::start(1).unwrap();
    let folder = TestFolder::new();
    let store = open(&folder, &cluster).await;
    assert_eq!(findings(&store).await, "");
    let at_worker = folder.open(&url_of(&[cluster.workers[0].port()]));
    assert_contains(at_worker.id().await.unwrap_err(), "name the coordinator");

    cluster.add_worker().unwrap();
    assert_eq!(findings(&store).await, "a worker has no entities\n");

    let worker = &cluster.workers[0];
    let name = format!("the worker 127.0.0.1:{}", worker.port());
    for (setting, found) in [("fsync", "with `fsync = off`"), ("autovacuum", "autovacuum is off")] {
        worker.set(setting, "off").unwrap();
        until_says(&format!("at {name}: {found}"), async || findings(&store).await).await;
    }
}

#[needs(citus)]
#[tokio::test]
async fn tables_that_are_older_than_citus_keep_working() {
    let cluster = CitusCluster::start(0).unwrap();
    let folder = TestFolder::new();
    cluster.coordinator.sql("DROP EXTENSION citus").unwrap();
    let store = open(&folder, &cluster).await;
    put(&store, "state/cart/ada").await.unwrap();

    cluster.coordinator.sql("CREATE EXTENSION citus").unwrap();
    let store = open(&folder, &cluster).await;
    put(&store, "state/cart/ben").await.unwrap();
    assert!(!store.is_partitioned() && store.servers().is_none());
    assert_eq!(
        store.range("state/".to_owned(), "state0".to_owned(), 5).await.unwrap().rows.len(),
        2
    );
    assert_contains(findings(&store).await, "the coordinator has all entities");
}
