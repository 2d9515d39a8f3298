//! Passwords, rights and settings of a database.

use macula_platform_entity::{
    EntityStore as _, EntityStoreError, SharedEntityStore as _, StoreCommit,
};
use test_needs::needs;

use super::fixture::{TestFolder, assert_contains, findings, put, until_ok, until_says, url_of};
use crate::error::Error;
use crate::harness::PostgresServer;
use crate::rules::{SERVER_RULES, check_rule};
use crate::vacuum::vacuum_findings;

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn checks_name_missing_rights_and_settings_that_lose_commits() {
    let (server, folders) =
        (PostgresServer::start(None).unwrap(), [(); 2].map(|()| TestFolder::new()));
    server.sql("CREATE ROLE app LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC").unwrap();
    let url = url_of(&[server.port()]);
    let (owner, app) = (folders[0].open(&url), folders[1].open(&(url + "&user=app")));
    assert_eq!((findings(&owner).await.as_str(), owner.exists().await), ("", Ok(false)));
    assert_contains(findings(&app).await, "may not create them");
    assert_contains(app.id().await.unwrap_err(), "GRANT USAGE, CREATE ON SCHEMA");
    let id = owner.id().await.unwrap();
    // The statements in the error are all that the role needs.
    let refusal = app.id().await.unwrap_err().to_string();
    assert_contains(&refusal, "permission denied for macula_entity_epochs");
    server.sql(&refusal.split('`').skip(1).step_by(2).collect::<Vec<_>>().join(";")).unwrap();
    assert_eq!((app.id().await.as_ref(), app.is_used().await), (Ok(&id), Ok(false)));
    let fences = vec![("a".to_owned(), app.acquire(vec!["a".to_owned()]).await.unwrap())];
    assert_eq!((findings(&app).await.as_str(), app.is_used().await), ("", Ok(true)));
    assert_contains(app.renew().await.unwrap_err(), "permission denied");
    let commit = StoreCommit { fences, ..StoreCommit::default() };
    app.commit(commit.clone()).await.unwrap();
    assert_ne!(owner.renew().await.unwrap(), id);
    assert_eq!(app.commit(commit).await, Err(EntityStoreError::Fenced));

    server.sql("ALTER TABLE macula_entity_rows SET UNLOGGED").unwrap();
    assert_contains(findings(&app).await, "unlogged");
    for (setting, value, found) in [
        ("fsync", "off", "fsync = off"),
        ("full_page_writes", "off", "full_page_writes = off"),
        ("default_transaction_isolation", "serializable", "isolation"),
        ("synchronous_standby_names", "absent", "none is connected"),
        ("synchronous_commit", "local", "a failover can lose"),
        ("default_transaction_read_only", "on", "read-only"),
    ] {
        server.set(setting, value).unwrap();
        until_says(found, async || findings(&app).await).await;
    }
    until_says("read-only", async || owner.id().await).await;
}

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn check_of_a_host_passes_with_a_setting_that_loses_commits_and_names_it() {
    let server = PostgresServer::start(None).unwrap();
    let folder = TestFolder::new();
    let store = folder.open(&url_of(&[server.port()]));
    let hazard = async || store.id().await.map(|_| store.hazard());
    assert_eq!(until_ok(hazard).await, None);

    server.set("fsync", "off").unwrap();
    until_says("Ok(Some(\"with `fsync = off`", hazard).await;
    server.set("fsync", "on").unwrap();
    until_says("Ok(None)", hazard).await;

    server.sql("ALTER TABLE macula_entity_rows SET UNLOGGED").unwrap();
    assert_contains(until_ok(hazard).await.unwrap(), "unlogged");
}

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn changed_password_is_read_again_and_another_database_is_not() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    server
        .write("pg_hba.conf", "host all macula 127.0.0.1/32 trust\nhost all app 127.0.0.1/32 md5\n")
        .unwrap();
    server
        .sql("CREATE ROLE app LOGIN SUPERUSER PASSWORD 'hunter1'; SELECT pg_reload_conf()")
        .unwrap();
    let url = |password: &str| format!("{}&user=app&password={password}", url_of(&[server.port()]));
    let disconnect = || {
        server
            .sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'")
            .unwrap()
    };
    let store = folder.open(&url("hunter1"));
    let id = until_ok(async || store.id().await).await;
    server.sql("ALTER ROLE app PASSWORD 'hunter2'").unwrap();
    disconnect();
    until_says("password authentication failed", async || store.id().await).await;
    assert!(!format!("{store:?} {:?}", store.id().await).contains("hunter"));
    folder.write("url", &url("hunter2"));
    until_ok(async || put(&store, "a").await).await;
    for text in [String::new(), url("hunter2&dbname=template1")] {
        folder.write("url", &text);
        disconnect();
        assert_eq!(until_ok(async || store.id().await).await, id);
    }
}

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn settings_of_the_role_repair_a_store_and_never_change_its_tables() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    server.sql("ALTER ROLE macula SET synchronous_commit = off; CREATE SCHEMA other").unwrap();
    let store = folder.open(&url_of(&[server.port()]));
    assert_contains(store.id().await.unwrap_err(), "for this role");
    server.sql("ALTER ROLE macula SET synchronous_commit = on").unwrap();
    let id = store.id().await.unwrap();

    // The second operation gets no session of its own, and waits for the first one.
    server.sql("ALTER ROLE macula SET search_path = other").unwrap();
    let slow = store.pool.run(async |it| it.batch("SELECT pg_sleep(0.5)").await);
    assert_eq!(tokio::join!(slow, store.id()).1, Ok(id));
    server.crash().unwrap();
    server.resume().unwrap();
    until_says("a new session has postgres.other", async || store.id().await).await;
    server.sql("ALTER ROLE macula SET search_path = other, public").unwrap();
    until_ok(async || store.id().await).await;
}

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn refused_check_is_a_warning_and_a_lost_session_is_an_error() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    server.sql("CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app").unwrap();
    server.sql("REVOKE SELECT ON pg_stat_activity, pg_stat_replication FROM PUBLIC").unwrap();
    let url = format!("{}&user=app", url_of(&[server.port()]));
    let store = folder.open(&url);
    until_ok(async || store.id().await).await;

    let found = findings(&store).await;
    assert_contains(&found, "cannot check whether commits wait for no standby");
    assert_contains(&found, "cannot check whether vacuum works: permission denied");
    assert!(store.diagnose().await.iter().all(|finding| !finding.is_error), "{found}");

    // The first read of a range looks for old snapshots among the sessions.
    put(&store, "inbox/1").await.unwrap();
    let page = store.range("inbox/".to_owned(), "inbox0".to_owned(), 5).await.unwrap();
    assert_eq!(page.rows, [("inbox/1".to_owned(), "value".into())]);

    let lost = Box::pin(folder.dialer(&url).dial()).await.unwrap();
    lost.batch("SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(60)").await.unwrap_err();
    let of_rule = check_rule(&lost, &SERVER_RULES[0]).await;
    assert!(matches!(of_rule, Err(Error::Driver(_))), "{of_rule:?}");
    let of_vacuum = vacuum_findings(&lost, None).await;
    assert!(matches!(of_vacuum, Err(Error::Driver(_))), "{of_vacuum:?}");
}

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn tables_for_citus_are_refused_without_the_extension() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    server.sql("CREATE TABLE macula_entity_store (format integer, id text, token text)").unwrap();

    let store = folder.open(&url_of(&[server.port()]));
    until_says("restore the dump into Citus", async || store.id().await).await;
    assert_eq!(server.sql("SELECT to_regclass('macula_entity_rows') IS NULL").unwrap(), "t");
}

#[tokio::test]
async fn panic_of_the_server_for_a_full_disk_has_an_unknown_outcome() {
    use tokio::io::AsyncWriteExt as _;

    for (severity, is_full) in [("ERROR", true), ("PANIC", false)] {
        let (client, mut server) = tokio::io::duplex(1_024);
        let fields = format!("S{severity}\0V{severity}\0C53100\0Mno space\0\0");
        let header = [b'E', 0, 0, 0, u8::try_from(fields.len() + 4).unwrap()];
        server.write_all(&[&header, fields.as_bytes()].concat()).await.unwrap();
        let failed = tokio_postgres::Config::new()
            .user("app")
            .connect_raw(client, tokio_postgres::NoTls)
            .await;
        let error = EntityStoreError::from(Error::from(failed.err().unwrap()));
        assert_eq!(matches!(error, EntityStoreError::Full(_)), is_full, "{error}");
    }
}
