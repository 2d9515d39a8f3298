//! Standbys, and the search for the primary.

use macula_platform_entity::EntityStore as _;
use test_needs::needs;

use super::fixture::{
    MovingAddress, TestFolder, assert_contains, findings, put, sessions, until_ok, until_says,
    url_of,
};
use crate::harness::PostgresServer;

#[needs(slow_tier, postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn store_follows_a_failover_with_several_hosts_and_with_a_moving_address() {
    let primary = PostgresServer::start(None).unwrap();
    let (standby, address) = (primary.standby().unwrap(), MovingAddress::new(primary.port()).await);
    let off = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let ports = [off.local_addr().unwrap().port(), standby.port(), primary.port()];
    let folders = [(); 2].map(|()| TestFolder::new());
    // The silent host takes longer than an operation may.
    let listed = folders[0].open_impatient(&url_of(&ports));
    let moving = folders[1].open_impatient(&url_of(&[address.port]));
    let id = until_ok(async || listed.id().await).await;
    until_says("a failover can lose", async || findings(&moving).await).await;
    primary.set("synchronous_standby_names", "*").unwrap();
    until_says("true", async || findings(&moving).await.is_empty()).await;
    until_ok(async || put(&listed, "a").await).await;
    assert_eq!(sessions(&standby, "true"), 0);

    address.target.send_replace(standby.port());
    primary.crash().unwrap();
    until_says("is a standby", async || {
        let (moved, listed) = tokio::join!(moving.get("a".to_owned()), listed.get("a".to_owned()));
        listed.unwrap_err();
        moved.unwrap_err()
    })
    .await;
    standby.sql("SELECT pg_promote()").unwrap();
    for store in [&listed, &moving] {
        assert_eq!(until_ok(async || store.id().await).await, id);
        assert!(until_ok(async || store.get("a".to_owned()).await).await.is_some());
        until_ok(async || put(store, "b").await).await;
    }
}

#[needs(slow_tier, postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn commit_without_its_synchronous_standby_fails_and_ends_at_the_server() {
    let (server, folder) = (PostgresServer::start(None).unwrap(), TestFolder::new());
    let url = url_of(&[server.port()]) + "&options=-cclient_min_messages%3Derror";
    let (store, patient) = (folder.open_impatient(&url), folder.open(&url));
    until_ok(async || store.id().await).await;
    server.set("synchronous_standby_names", "absent").unwrap();
    until_says("canceling wait for synchronous replication", async || put(&store, "a").await).await;
    let (one, two, three) =
        tokio::join!(put(&store, "a"), store.acquire(vec!["a".to_owned()]), put(&store, "b"));
    assert!(one.is_err() && two.is_err() && three.is_err(), "{one:?} {two:?} {three:?}");
    until_says("true", async || sessions(&server, "state = 'active'") == 0).await;

    // An operator cancels the wait.
    let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let (cancelled, ()) =
        tokio::join!(put(&patient, "c"), until_says("\"t\"", async || server.sql(cancel)));
    assert_contains(cancelled.unwrap_err(), "no synchronous standby has confirmed");
    assert_contains(findings(&patient).await, "none is connected");
}
