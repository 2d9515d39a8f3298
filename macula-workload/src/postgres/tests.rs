//! Failures of the entity store in PostgreSQL.

use test_needs::needs;

use super::*;
use crate::test::PostgresServer;
use crate::tests::{TestFolder, assert_contains};

const FULL_DISK: &str = "
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
CREATE TRIGGER refuse BEFORE INSERT ON macula_entity_fences EXECUTE FUNCTION refuse();";

fn open(url: &str) -> Result<PostgresStore, String> {
    PostgresStore::open(&TestFolder::new().write("url", url), None)
}

#[test]
fn postgres_store_names_the_file_of_an_invalid_url() {
    assert_contains(open("postgresql:///shop").unwrap_err(), "url names no host");
    assert_contains(
        open("colour=red").unwrap_err(),
        "url: invalid connection string: unknown option",
    );
}

#[tokio::test(start_paused = true)]
async fn postgres_store_times_out_on_a_silent_server() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("postgresql://macula@{}/shop?sslmode=disable", silent.local_addr().unwrap());
    assert_contains(open(&url).unwrap().id().await.unwrap_err(), "has not responded within 5 s");
}

#[needs(MACULA_SLOW, postgres)]
#[tokio::test]
async fn postgres_store_reports_servers_that_cannot_keep_commits() {
    let server = PostgresServer::start(None).unwrap();
    let url = format!("{}?sslmode=disable", server.url());
    let store = open(&url).unwrap();
    let early = store.get("a".to_owned()).await;
    assert!(
        matches!(&early, Err(EntityStoreError::Failed(why)) if why.contains("does not exist")),
        "{early:?}"
    );
    crate::tests::until(async || store.id().await.is_ok()).await;
    let unsynced = open(&format!("{url}&options=-csynchronous_commit%3Doff")).unwrap();
    assert_contains(unsynced.id().await.unwrap_err(), "can lose commits");

    store.0.get().await.unwrap().batch_execute(FULL_DISK).await.unwrap();
    let full = store.acquire(vec!["a".to_owned()]).await;
    assert!(matches!(full, Err(EntityStoreError::Full(_))), "{full:?}");

    server.crash().unwrap();
    assert_contains(server.crash().unwrap_err(), "pg_ctl: PID file");
    let data = server.url_file().unwrap().with_file_name("data");
    std::fs::write(data.join("standby.signal"), "").unwrap();
    server.resume().unwrap();
    assert_contains(open(&url).unwrap().id().await.unwrap_err(), "is a standby");
}
