//! Sessions at the server: their number, their end, and poolers.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use macula_platform_entity::EntityStore as _;
use test_needs::needs;

use super::fixture::{
    MovingAddress, TestFolder, assert_contains, findings, put, sessions, until_ok, until_says,
    url_of,
};
use crate::PostgresStore;
use crate::harness::{PostgresPooler, PostgresServer};

/// Checks that statements end at the server while a lock blocks them, whether they time out or are dropped.
async fn check_lock(server: &PostgresServer, store: &PostgresStore) {
    // Only the store may end the statements.
    server.set("lock_timeout", "1h").unwrap();
    until_ok(async || store.id().await).await;
    server.sql("BEGIN; LOCK macula_entity_rows; PREPARE TRANSACTION 'lock'").unwrap();
    let waiting = || sessions(server, "wait_event_type = 'Lock'");
    for _ in 0..2 {
        assert!(join_all([(); 6].map(|()| put(store, "a"))).await.iter().all(Result::is_err));
        assert!(waiting() <= 2);
    }
    until_says("true", async || waiting() == 0).await;
    tokio::select! {
        () = until_ok(async || put(store, "a").await) => panic!("the lock has no effect"),
        () = until_says("true", async || waiting() > 0) => {}
    }
    until_says("true", async || waiting() == 0).await;
    until_says("another session locks", async || findings(store).await).await;
    server.sql("ROLLBACK PREPARED 'lock'").unwrap();
    assert_eq!(until_ok(async || store.get("a".to_owned()).await).await, None);
}

#[needs(slow_tier, postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn locked_table_leaves_no_statement_at_the_server() {
    let (own, folder) =
        (rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap(), TestFolder::new());
    let server =
        PostgresServer::start(Some((&own.cert.pem(), &own.signing_key.serialize_pem()))).unwrap();
    folder.write("own.pem", &own.cert.pem());
    let store = folder.open_impatient(&(server.url() + "?sslrootcert=own.pem"));
    check_lock(&server, &store).await;
    let prepared = async || {
        store.pool.run(async |it| it.query("TABLE pg_prepared_statements", &[]).await).await
    };
    assert!(!until_ok(prepared).await.is_empty(), "a direct connection prepares no statements");
}

#[needs(slow_tier, postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn sessions_of_lost_connections_are_ended() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    let address = MovingAddress::new(server.port()).await;
    let store = folder.open_impatient(&url_of(&[address.port]));
    until_ok(async || try_join_all([store.id(), store.id()]).await).await;
    let lost = format!("backend_start < '{}'", server.sql("SELECT now()").unwrap());
    address.target.send_replace(server.port());
    until_says("true", async || {
        let sleep =
            || store.pool.run(async |connection| connection.batch("SELECT pg_sleep(0.1)").await);
        join_all([sleep(), sleep()]).await.iter().all(Result::is_ok)
            && sessions(&server, &lost) == 0
    })
    .await;
}

#[needs(slow_tier, postgres)]
#[test]
fn session_of_an_operation_that_is_dropped_outside_of_a_runtime_is_ended() {
    let server = PostgresServer::start(None).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let store = PostgresStore::open(&server.url_file().unwrap(), None, 1).unwrap();
    let sleeping = || sessions(&server, "wait_event = 'PgSleep'");

    let limit = Duration::from_mins(10);
    let mut operation =
        Box::pin(store.pool.run_within(limit, async |it| it.batch("SELECT pg_sleep(600)").await));
    runtime.block_on(async {
        tokio::select! {
            result = &mut operation => panic!("the statement has ended: {result:?}"),
            () = until_says("true", async || sleeping() == 1) => {}
        }
    });
    drop(operation);

    // The store may have only one session, so it has to end the first one.
    runtime.block_on(until_ok(async || store.id().await));
    assert_eq!(sleeping(), 0);
}

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn session_ignores_notices_and_limits_its_prepared_statements() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    let mut dialer = folder.dialer(&url_of(&[server.port()]));
    let connection = Box::pin(dialer.dial()).await.unwrap();

    connection.query_unwarned("DO $$ BEGIN RAISE NOTICE 'a'; END $$", &[]).await.unwrap();
    let warned = connection.query_unwarned("DO $$ BEGIN RAISE WARNING 'b'; END $$", &[]).await;
    assert_contains(warned.unwrap_err(), "may not have the commit yet: b");

    let count = "SELECT count(*) FROM pg_prepared_statements WHERE length(statement) > 500000";
    let long_statements = async || connection.query(count, &[]).await.unwrap()[0].get::<_, i64>(0);
    assert_eq!(long_statements().await, 0);
    let long = format!("SELECT length('{}')", "x".repeat(600_000));
    connection.query(&long, &[]).await.unwrap();
    assert_eq!(long_statements().await, 1);

    // Only a new statement makes the session drop the others.
    connection.query("SELECT 1", &[]).await.unwrap();
    assert_eq!(long_statements().await, 0);
}

#[needs(slow_tier, postgres, pgbouncer)]
#[tokio::test(flavor = "multi_thread")]
async fn store_works_behind_a_pooler_in_transaction_mode() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    let pooler = PostgresPooler::start(&server).unwrap();
    check_lock(&server, &folder.open_impatient(&url_of(&[pooler.port]))).await;
    let stores = [(); 2].map(|()| folder.open(&url_of(&[pooler.port])));
    join_all(stores.iter().cycle().zip(10..30).map(async |(store, number)| {
        let key = number.to_string();
        store.id().await.unwrap();
        store.acquire(vec![key.clone()]).await.unwrap();
        put(store, &key).await.unwrap();
        assert!(store.get(key.clone()).await.unwrap().is_some());
        let values = store.get_many(vec!["absent".to_owned(), key.clone()]).await.unwrap();
        assert!(matches!(*values, [None, Some(_)]), "{values:?}");
        assert_eq!(store.range(key.clone(), key + "0", 9).await.unwrap().rows.len(), 1);
    }))
    .await;
    let all = stores[0].range(String::new(), "~".to_owned(), 1_000).await.unwrap();
    let last = stores[0].range_rev(String::new(), "~".to_owned(), 2).await.unwrap();
    assert_eq!(last.has_more, all.rows.len() > 2);
    assert_eq!(last.rows, Vec::from_iter(all.rows.into_iter().rev().take(2)));
    assert_eq!(findings(&stores[0]).await, "");
    let id = "SELECT txid_current_if_assigned()";
    let rows = stores[0].pool.run(async |it| it.read(id, &[]).await).await.unwrap();
    assert_eq!(rows[0].get::<_, Option<i64>>(0), None, "a read uses up a transaction id");

    // The connections to the pooler outlast the primary.
    server.crash().unwrap();
    server.write("standby.signal", "").unwrap();
    server.resume().unwrap();
    until_says("is a standby", async || folder.open(&url_of(&[pooler.port])).id().await).await;
    assert_contains(stores[0].get("absent".to_owned()).await.unwrap_err(), "during recovery");
    assert_contains(
        stores[1].range("x".to_owned(), "y".to_owned(), 1).await.unwrap_err(),
        "during recovery",
    );
}
