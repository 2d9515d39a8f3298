//! Failures of the entity store in PostgreSQL.

mod citus;
mod citus_backups;
mod earlier_citus;
mod failover;
pub(crate) mod fixture;
mod handshakes;
mod rights;
mod sessions;
mod snapshots;
mod urls;

use std::path::Path;

use macula_platform_entity::{EntityStore as _, EntityStoreError};
use test_needs::needs;

use self::fixture::{TestFolder, assert_contains, until_ok};
use crate::PostgresStore;
use crate::harness::PostgresServer;

const FULL_DISK: &str = "
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
CREATE TRIGGER refuse BEFORE INSERT ON macula_entity_fences EXECUTE FUNCTION refuse();";

fn open(url: &str) -> Result<PostgresStore, String> {
    PostgresStore::open(&TestFolder::new().write("url", url), None, 1)
        .map_err(|error| error.to_string())
}

#[test]
fn postgres_store_names_the_file_of_an_invalid_url() {
    assert_contains(open("postgresql:///shop").unwrap_err(), "url names no host");
    assert_contains(
        open("colour=red").unwrap_err(),
        "url: invalid connection string: unknown option",
    );
}

#[test]
fn postgres_store_hides_the_password_of_an_invalid_url() {
    for (url, reason) in [
        ("postgresql+asyncpg://shop:hunter2@127.0.0.1/shop?sslmode=require", "wrong syntax"),
        ("\"postgresql://shop:hunter2@127.0.0.1/shop?sslmode=require\"", "wrong syntax"),
        ("postgresql://shop:a@hunter2@127.0.0.1/shop", "more than one `@`"),
        ("postgresql://shop:a@b/hunter2@127.0.0.1/shop", "more than one `@`"),
        ("postgresql://shop:a@b?hunter2@127.0.0.1/shop?sslmode=require", "wrong syntax"),
        ("postgresql://shop:hunter2@127.0.0.1/shop?sslmode=on", "option `sslmode`"),
        ("postgresql://shop:hunter2@127.0.0.1/shop?sslcrl=a.pem", "option `sslcrl`"),
    ] {
        let error = open(url).unwrap_err();
        assert!(error.contains(reason) && !error.contains("hunter2"), "{url}: {error}");
        assert!(
            !PostgresStore::open(Path::new(url), None, 1)
                .unwrap_err()
                .to_string()
                .contains("hunter2")
        );
    }
}

#[test]
fn postgres_store_quotes_nothing_of_a_malformed_authorities_file() {
    let folder = TestFolder::new();
    let url = folder.write("url", "postgresql://shop@127.0.0.1/shop");
    let key = folder.write("key", "-----BEGIN PRIVATE KEY----- hunter2 -----END PRIVATE KEY-----");
    let error = PostgresStore::open(&url, Some(&key), 1).unwrap_err().to_string();
    assert!(error.ends_with("check its line breaks and its END line"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn postgres_store_times_out_on_a_silent_server() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("postgresql://macula@{}/shop?sslmode=disable", silent.local_addr().unwrap());
    assert_contains(open(&url).unwrap().id().await.unwrap_err(), "has not responded within 5 s");
}

#[needs(slow_tier, postgres)]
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
    until_ok(async || store.id().await).await;
    let unsynced = open(&format!("{url}&options=-csynchronous_commit%3Doff")).unwrap();
    assert_contains(unsynced.id().await.unwrap_err(), "can lose commits");

    server.sql(FULL_DISK).unwrap();
    let full = store.acquire(vec!["a".to_owned()]).await;
    assert!(matches!(full, Err(EntityStoreError::Full(_))), "{full:?}");

    server.crash().unwrap();
    assert_contains(server.crash().unwrap_err(), "pg_ctl: PID file");
    let data = server.url_file().unwrap().with_file_name("data");
    std::fs::write(data.join("standby.signal"), "").unwrap();
    server.resume().unwrap();
    assert_contains(open(&url).unwrap().id().await.unwrap_err(), "is a standby");
}
