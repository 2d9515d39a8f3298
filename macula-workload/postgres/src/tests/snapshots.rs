//! Reads beside a long snapshot, and vacuum.

use std::path::Path;

use macula_platform_entity::{EntityStore as _, SharedEntityStore as _};
use test_needs::needs;
use tokio_postgres::{Client, NoTls};

use super::fixture::{TestFolder, assert_contains, findings, put, until_ok, until_says, url_of};
use crate::PostgresStore;
use crate::harness::{PostgresPooler, PostgresServer};

const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM macula_entity_rows";

const DEAD_ROWS: &str = "
    INSERT INTO macula_entity_rows SELECT ('inbox/' || n)::bytea, repeat('x', 500)::bytea FROM generate_series(1000, 9999) AS n;
    DELETE FROM macula_entity_rows WHERE key NOT IN ('inbox/3000', 'inbox/7000');
    INSERT INTO macula_entity_rows VALUES ('state/hot', repeat('x', 1000)::bytea);
    DO 'BEGIN FOR n IN 1..1500 LOOP UPDATE macula_entity_rows SET value = value WHERE key = ''state/hot''; END LOOP; END'";

/// Returns a session that has run some statements.
async fn session(server: &PostgresServer, sql: &str) -> Client {
    let (client, driver) = tokio_postgres::connect(&url_of(&[server.port()]), NoTls).await.unwrap();
    tokio::spawn(driver);
    client.batch_execute(sql).await.unwrap();
    client
}

/// Returns a store with one session, which has noticed a snapshot and many dead rows, and the session with that snapshot.
async fn beside_snapshot(server: &PostgresServer, url_file: &Path) -> (PostgresStore, Client) {
    let store = PostgresStore::open(url_file, None, 1).unwrap();
    until_ok(async || store.id().await).await;
    let holder = session(server, SNAPSHOT).await;
    server.sql(DEAD_ROWS).unwrap();
    for _ in 0..2 {
        store.pool.run(async |it| store.plain.ranges.check(it).await).await.unwrap();
    }
    (store, holder)
}

/// Returns the number of the table's pages that some reads touch.
async fn pages_of(store: &PostgresStore, reads: impl Future<Output = ()>) -> i64 {
    let sql = "SELECT pg_stat_get_xact_blocks_fetched('macula_entity_rows'::regclass)";
    let run = async |sql| store.pool.run(async |it| it.query(sql, &[]).await).await.unwrap();
    run("BEGIN").await;
    let before: i64 = run(sql).await[0].get(0);
    reads.await;
    let after: i64 = run(sql).await[0].get(0);
    run("COMMIT").await;
    after - before
}

/// Checks the first and the last page of a range against a scan.
async fn compare(store: &PostgresStore, scanner: &Client, from: &str, to: &str, max: usize) {
    let sql = "SELECT encode(key, 'escape') FROM macula_entity_rows WHERE key >= $1 AND key < $2 ORDER BY key";
    let all = scanner.query(sql, &[&from.as_bytes(), &to.as_bytes()]).await.unwrap();
    let mut all: Vec<String> = all.iter().map(|row| row.get(0)).collect();
    for read in [PostgresStore::range, PostgresStore::range_rev] {
        let page = read(store, from.to_owned(), to.to_owned(), max).await.unwrap();
        let keys: Vec<_> = page.rows.into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, all[..max.min(all.len())], "{from}..{to}");
        assert_eq!(page.has_more, all.len() > max, "{from}..{to}");
        all.reverse();
    }
}

/// Runs the statements in the advice of a finding, and waits until the finding is gone.
async fn follow_advice(store: &PostgresStore, found: &str, server: &PostgresServer) {
    until_says(found, async || findings(store).await).await;
    for finding in store.diagnose().await.iter().filter(|it| it.found.contains(found)) {
        assert!(!finding.is_error, "{finding:?}");
        for statement in finding.advice.split('`').skip(1).step_by(2) {
            server.sql(statement).unwrap();
        }
    }
    until_ok(async || {
        let left = findings(store).await;
        if left.contains(found) { Err(left) } else { Ok(()) }
    })
    .await;
}

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn repeated_reads_skip_dead_rows_and_miss_no_late_commit() {
    let server = PostgresServer::start(None).unwrap();
    let (store, _holder) = beside_snapshot(&server, &server.url_file().unwrap()).await;
    let other = session(&server, "").await;
    let whole = |max| compare(&store, &other, "inbox/", "inbox0", max);

    // As in earlier releases, the insert names no columns. A later transaction commits first.
    let late = session(&server, "BEGIN; INSERT INTO macula_entity_rows SELECT 'inbox/0', ''").await;
    put(&store, "inbox/5000").await.unwrap();
    assert!(pages_of(&store, whole(10)).await > 1_000);
    let reads = async {
        whole(1).await;
        late.batch_execute("COMMIT").await.unwrap();
        whole(10).await;
    };
    assert!(pages_of(&store, reads).await < 50);
    let hot = async { assert!(store.get("state/hot".to_owned()).await.unwrap().is_some()) };
    assert!(pages_of(&store, hot).await < 10);

    // A range without dead rows is scanned each time.
    compare(&store, &other, "due/", "due0", 10).await;
    put(&store, "due/1").await.unwrap();
    compare(&store, &other, "due/", "due0", 10).await;

    // Writes of all sizes alternate with reads whose bounds and limits change.
    for step in 0..60_usize {
        let first = 1_000 + step * 3_571 % 7_000;
        let last = first + [0, 3, 1_500, 1, 40][step % 5];
        let change = format!(
            "DELETE FROM macula_entity_rows WHERE key < 'inbox0' AND (hashtext(key::text) # {step}) & 3 <> 0;
            INSERT INTO macula_entity_rows SELECT ('inbox/' || n)::bytea, '' FROM generate_series({first}, {last}) AS n
            ON CONFLICT DO NOTHING"
        );
        other.batch_execute(&change).await.unwrap();
        whole([1, 2_000, 7][step % 3]).await;
        let middle = format!("inbox/{first}");
        match step % 4 {
            0 => compare(&store, &other, &middle, "inbox0", 5).await,
            1 => compare(&store, &other, "inbox/", &middle, 5).await,
            _ => whole(2_000).await,
        }
    }

    // After a crash, a transaction can have an id that an earlier snapshot has seen as finished.
    server.crash().unwrap();
    server.resume().unwrap();
    let other = session(&server, "INSERT INTO macula_entity_rows VALUES ('inbox/00', '', 3)").await;
    until_ok(async || store.id().await).await;
    compare(&store, &other, "inbox/", "inbox0", 10).await;
}

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn earlier_tables_are_tuned_as_far_as_rights_locks_and_the_operator_allow() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    let url = url_of(&[server.port()]);
    folder.open(&url).id().await.unwrap();
    let earlier = "ALTER TABLE macula_entity_rows DROP inserted_by, RESET (vacuum_index_cleanup),
        SET (autovacuum_vacuum_scale_factor = 0.5)";
    server.sql(earlier).unwrap();

    let dump = session(&server, SNAPSHOT).await;
    folder.open(&url).id().await.unwrap();
    let options =
        server.sql("SELECT reloptions FROM pg_class WHERE relname = 'macula_entity_rows'");
    assert_contains(options.unwrap(), "vacuum_scale_factor=0.5,vacuum_index_cleanup=on");
    dump.batch_execute("COMMIT").await.unwrap();
    let owner = folder.open(&url);
    assert_contains(findings(&owner).await, "index of insertions");
    owner.id().await.unwrap();
    assert_eq!(findings(&owner).await, "");

    let role = "CREATE ROLE app LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO app;
        GRANT USAGE ON macula_entity_epochs TO app";
    server.sql(&format!("{role}; {earlier}, SET (autovacuum_enabled = off)")).unwrap();
    server.set("autovacuum", "off").unwrap();
    let app = folder.open(&format!("{url}&user=app"));
    app.id().await.unwrap();
    put(&app, "inbox/1").await.unwrap();
    compare(&app, &dump, "inbox/", "inbox0", 1).await;
    for found in ["lacks its settings", "index of insertions", "is off for", "is off, so"] {
        follow_advice(&app, found, &server).await;
    }
}

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn doctor_names_what_holds_back_vacuum_and_its_advice_works() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    server.sql("CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app").unwrap();
    let store = folder.open(&format!("{}&user=app", url_of(&[server.port()])));
    store.id().await.unwrap();

    // The standby leaves a slot behind, and goes on without one.
    server.sql("SELECT pg_create_physical_replication_slot('left')").unwrap();
    let standby = server.standby().unwrap();
    let _report = session(&standby, SNAPSHOT).await;
    standby.set("wal_retrieve_retry_interval", "100ms").unwrap();
    standby.set("hot_standby_feedback", "on").unwrap();
    standby.set("primary_slot_name", "left").unwrap();
    let slots = "SELECT slot_name FROM pg_replication_slots WHERE xmin IS NOT NULL";
    until_says("left", async || server.sql(slots).unwrap()).await;
    standby.set("primary_slot_name", "").unwrap();

    let _dump = session(&server, SNAPSHOT).await;
    server.sql("BEGIN; SELECT txid_current(); PREPARE TRANSACTION 'it''s'").unwrap();
    assert!(!findings(&store).await.contains("vacuum"));
    server
        .sql("DO 'BEGIN FOR n IN 1..100000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END'")
        .unwrap();

    // The snapshot of a new statement is as old as the prepared transaction, which is not its fault.
    let bystander =
        session(&server, &format!("SET application_name = bystander; {SNAPSHOT}")).await;
    until_says("a prepared transaction (", async || findings(&store).await).await;
    let found = findings(&store).await;
    assert!(!found.contains("bystander"), "{found}");
    drop(bystander);

    for found in ["a prepared transaction (", "a session (", "a replication slot ("] {
        follow_advice(&store, found, &server).await;
    }
    follow_advice(&store, "a standby (", &standby).await;
}

#[needs(slow_tier, postgres, pgbouncer)]
#[tokio::test]
async fn repeated_reads_skip_dead_rows_behind_a_pooler() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    let pooler = PostgresPooler::start(&server).unwrap();
    let url_file = folder.write("url", &url_of(&[pooler.port]));
    let (store, _holder) = beside_snapshot(&server, &url_file).await;
    let other = session(&server, "").await;

    compare(&store, &other, "inbox/", "inbox0", 10).await;
    put(&store, "inbox/0").await.unwrap();
    assert!(pages_of(&store, compare(&store, &other, "inbox/", "inbox0", 10)).await < 50);
    assert!(store.get("state/hot".to_owned()).await.unwrap().is_some());
}
