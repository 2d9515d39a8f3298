//! The steps of the manual for backups of Citus, and tables that a restore has left unusable.

use std::time::Duration;

use macula_platform_entity::EntityStore as _;
use test_needs::needs;
use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place};

use super::citus::{FencedRow, manual_block, open, rows_at_workers};
use super::fixture::{TestFolder, assert_contains, findings, until_ok, until_says, url_of};
use crate::PostgresStore;
use crate::harness::CitusCluster;

/// Writes of growing numbers to one worker and then to another, as a message leaves its sender and reaches its receiver.
struct AlternatingWrites {
    rows: [FencedRow; 2],
    written: watch::Receiver<u32>,
    _writer: JoinSet<()>,
}

impl AlternatingWrites {
    async fn start(folder: &TestFolder, cluster: &CitusCluster) -> Self {
        let store = open(folder, cluster).await;
        let rows = rows_at_workers(&store, cluster).await;
        let (counter, written) = watch::channel(0);

        let mut writer = JoinSet::new();
        let targets = rows.clone();
        writer.spawn(async move {
            for number in 1..u32::MAX {
                for row in &targets {
                    // A commit fails while a backup has the lock for long.
                    while row.write(&store, &number.to_string()).await.is_err() {
                        tokio::time::sleep(Duration::from_millis(50)).await;
                    }
                }
                counter.send_replace(number);
            }
        });
        Self { rows, written, _writer: writer }
    }

    /// Waits for some more writes, and returns the last number that both workers have.
    async fn progress(&mut self) -> u32 {
        let before = *self.written.borrow();
        *self.written.wait_for(|number| *number > before + 5).await.unwrap()
    }

    fn stop(self) -> [FencedRow; 2] {
        self.rows
    }
}

/// Checks that a store has the writes up to one moment between two numbers, and takes further ones.
async fn check_one_moment(store: &PostgresStore, rows: &[FencedRow; 2], between: [u32; 2]) {
    let mut numbers = Vec::new();
    for row in rows {
        let value = until_ok(async || row.read(store).await).await.unwrap();
        numbers.push(String::from_utf8_lossy(&value).parse::<u32>().unwrap());
        row.write(store, "later").await.unwrap();
    }

    let [first, second] = numbers.try_into().unwrap();
    assert!(first == second || first == second + 1, "the workers have {first} and {second}");
    assert!((between[0]..between[1]).contains(&second), "{second} is not within {between:?}");
}

#[needs(citus)]
#[tokio::test(flavor = "multi_thread")]
async fn citus_restore_point_of_the_manual_is_of_one_moment() {
    let cluster = CitusCluster::start(2).unwrap();
    let servers = || cluster.workers.iter().chain([&cluster.coordinator]);
    let folder = TestFolder::new();
    let mut writes = AlternatingWrites::start(&folder, &cluster).await;

    for server in servers() {
        // A slot keeps the log in its folder, which then stands for the archive.
        server.sql("SELECT pg_create_physical_replication_slot('archive', true)").unwrap();
        block_in_place(|| server.shell("pg_basebackup --pgdata=base --checkpoint=fast --no-sync"))
            .unwrap();
    }
    let before = writes.progress().await;
    block_in_place(|| cluster.coordinator.sql(manual_block("citus_create_restore_point"))).unwrap();
    let after = writes.progress().await;
    let rows = writes.stop();

    for server in servers() {
        server.sql("SELECT pg_switch_wal()").unwrap();
        server.crash().unwrap();
        server.shell("mv data/pg_wal archive && rm -r data && mv base data && touch data/recovery.signal").unwrap();
        let settings =
            manual_block("recovery_target_name").replace("/archive/worker-1", "../archive");
        server.write("postgresql.conf", &settings).unwrap();
        server.resume().unwrap();
        until_says("Ok(\"f\")", async || server.sql("SELECT pg_is_in_recovery()")).await;
    }
    check_one_moment(&open(&folder, &cluster).await, &rows, [before, after]).await;
}

#[needs(citus)]
#[tokio::test(flavor = "multi_thread")]
async fn citus_dump_of_the_manual_is_of_one_moment_and_works_after_the_repair_that_a_host_names() {
    let cluster = CitusCluster::start(2).unwrap();
    let coordinator = &cluster.coordinator;
    let folder = TestFolder::new();
    let mut writes = AlternatingWrites::start(&folder, &cluster).await;

    let before = writes.progress().await;
    block_in_place(|| coordinator.shell(manual_block("pg_dump"))).unwrap();
    let after = writes.progress().await;
    let rows = writes.stop();

    coordinator
        .sql("DROP TABLE macula_entity_rows, macula_entity_fences, macula_entity_central_rows, macula_entity_central_fences, macula_entity_store")
        .unwrap();
    coordinator
        .sql("DROP FUNCTION macula_entity_guard; DROP FUNCTION macula_entity_relay")
        .unwrap();
    coordinator.shell("psql --set ON_ERROR_STOP=1 --file entities.sql").unwrap();

    let store = folder.open(&url_of(&[coordinator.port()]));
    let refusal = store.id().await.unwrap_err().to_string();
    assert_contains(findings(&store).await, "as after the restore of a dump");
    let repair = refusal.split('`').nth(1).unwrap();
    let words = |sql: &'static str| sql.split_whitespace();
    assert!(
        repair.split_whitespace().eq(words(manual_block("create_distributed_table"))),
        "{repair}"
    );

    coordinator.sql(repair).unwrap();
    until_ok(async || store.id().await).await;
    check_one_moment(&store, &rows, [before, after]).await;
}

#[needs(citus)]
#[tokio::test]
async fn citus_tables_that_are_not_colocated_are_refused_with_their_repair() {
    let cluster = CitusCluster::start(1).unwrap();
    let folder = TestFolder::new();
    let store = open(&folder, &cluster).await;

    for damage in [
        "SELECT update_distributed_table_colocation('macula_entity_fences', 'none')",
        "SELECT undistribute_table('macula_entity_fences')",
    ] {
        cluster.coordinator.sql(damage).unwrap();
        let refusal = store.id().await.unwrap_err().to_string();
        cluster.coordinator.sql(refusal.split('`').nth(1).unwrap()).unwrap();
        store.id().await.unwrap();
        FencedRow::acquire(&store, "001".to_owned()).await.write(&store, "x").await.unwrap();
    }

    cluster.coordinator.sql("DROP FUNCTION macula_entity_relay").unwrap();
    assert_contains(store.id().await.unwrap_err(), "macula_entity_relay");
}
