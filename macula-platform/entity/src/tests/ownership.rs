//! Stores that several clusters reach, and hosts that cannot follow a copy.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::network::BoxedFuture;
use macula_platform_storage::harness::node;
use macula_platform_store::kv::Kv;

use super::cluster::{AccountCluster, ClusterSetup, MemoryStore};
use super::operators::assert_fails;
use crate::wire::StoreMarker;
use crate::{
    EntityRuntime, EntityRuntimeInternals as _, EntityRuntimeParts, EntityStore, EntityStores,
    Error, OWNER_KEY, RowPage, SharedEntityStore, StoreCommit, StoreFinding, StoreFuture,
    adopt_store, diagnose_store,
};

/// Shared store. One with an id of its own has a finding that names the id.
#[derive(Debug, Default)]
struct Database(MemoryStore, Option<&'static str>);

impl EntityStore for Database {
    fn id(&self) -> StoreFuture<'_, String> {
        Box::pin(async { Ok(self.1.unwrap_or("memory").to_owned()) })
    }

    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        self.0.acquire(fences)
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        self.0.get(key)
    }

    fn range(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        self.0.range(from, to, max)
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        self.0.commit(commit)
    }

    fn shared(&self) -> Option<&dyn SharedEntityStore> {
        Some(self)
    }
}

impl SharedEntityStore for Database {
    fn exists(&self) -> StoreFuture<'_, bool> {
        Box::pin(async { Ok(true) })
    }

    fn is_used(&self) -> StoreFuture<'_, bool> {
        Box::pin(async { Ok(self.0.rows.lock().keys().any(|key| key != OWNER_KEY)) })
    }

    fn renew(&self) -> StoreFuture<'_, String> {
        self.id()
    }

    fn diagnose(&self) -> BoxedFuture<'_, Vec<StoreFinding>> {
        let finding = self.1.map(|id| StoreFinding::new(false, &format!("{id} is slow"), "wait"));
        Box::pin(async { Vec::from_iter(finding) })
    }
}

fn stores(kv: &Kv, database: &Arc<Database>) -> EntityStores {
    EntityStores::new(kv).with("database", Arc::clone(database) as _)
}

#[tokio::test(start_paused = true)]
async fn racing_first_hosts_agree_and_get_no_epoch_once_the_owner_has_changed() {
    let (cluster, database) = (AccountCluster::of(0).await, Arc::default());
    let clients = [20, 21, 22, 23].map(|number| cluster.world.client_at(number, false));
    let choices = clients.iter().map(async |kv| stores(kv, &database).choose(kv, None).await);
    futures_util::future::try_join_all(choices).await.unwrap();
    let (stores, marker) = (
        stores(&clients[0], &database),
        StoreMarker { name: "database".to_owned(), id: "memory".to_owned() },
    );
    let store = stores.open_marked(&marker).await.unwrap();
    store.acquire(vec!["a".to_owned()]).await.unwrap();
    // The check needs no voter.
    cluster.world.cut(20);
    stores.open_marked(&marker).await.unwrap();

    database.0.rows.lock().insert(OWNER_KEY.to_owned(), "another".into());
    let error = store.acquire(vec!["a".to_owned()]).await.unwrap_err();
    assert!(error.to_string().contains("belongs to another cluster"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn copy_refuses_silent_hosts() {
    let setup = ClusterSetup { is_embedded: true, ..ClusterSetup::default() };
    let cluster = AccountCluster::start(2, setup).await;
    cluster.rates.lock().calls = 1.0;
    let error = cluster.caller.copy_to("memory", true).await.unwrap_err();
    assert!(
        error.to_string().contains(&format!("{} has not responded", node(12).short())),
        "{error}"
    );
    cluster.rates.lock().calls = 0.0;
    assert_eq!(cluster.caller.copy_to("memory", false).await.unwrap().unchecked_hosts, []);
}

fn database(id: &'static str) -> Arc<Database> {
    Arc::new(Database(MemoryStore::default(), Some(id)))
}

/// Returns a further node that reaches a database, and perhaps the next one.
fn node_with(
    cluster: &AccountCluster,
    first: &Arc<Database>,
    next: Option<&Arc<Database>>,
) -> EntityRuntime {
    let parts = cluster.further_node();
    let mut stores = stores(&parts.kv, first);
    if let Some(next) = next {
        stores = stores.with_next("database", Arc::clone(next) as _);
    }

    EntityRuntime::new(EntityRuntimeParts { stores, ..parts })
}

async fn findings(runtime: &EntityRuntime) -> Vec<String> {
    let findings = Box::pin(diagnose_store(runtime, "database")).await.unwrap();
    findings.into_iter().map(|finding| finding.found).collect()
}

#[tokio::test(start_paused = true)]
async fn diagnosis_follows_the_entities_into_the_next_database() {
    let cluster = AccountCluster::of(0).await;
    let runtime = node_with(&cluster, &database("first"), Some(&database("second")));
    let before_copy = ["first is slow", "in the database `database-next`: second is slow"];
    assert_eq!(findings(&runtime).await, before_copy);
    runtime.0.parts.stores.choose(&runtime.0.parts.kv, None).await.unwrap();
    assert_eq!(findings(&runtime).await, before_copy);

    Box::pin(runtime.copy_to("database-next", false)).await.unwrap();
    let moved = "the entities are in the database of `entities.postgres_next_url_file`";
    assert_eq!(findings(&runtime).await, ["second is slow", moved]);
}

#[tokio::test(start_paused = true)]
async fn diagnosis_names_an_earlier_release_and_voters_that_are_silent() {
    let (cluster, used) = (AccountCluster::of(0).await, database("first"));
    used.0.rows.lock().insert("state/account/a".to_owned(), Bytes::new());
    let runtime = node_with(&cluster, &used, None);
    let found = findings(&runtime).await;
    assert!(found[1].contains("another cluster (of an earlier release)"), "{found:?}");

    cluster.world.cut(20);
    let found = findings(&runtime).await;
    assert!(found[1].starts_with("the cluster of the database is unknown"), "{found:?}");
}

#[tokio::test(start_paused = true)]
async fn adoption_says_why_it_is_refused_or_has_failed() {
    let (cluster, first) = (AccountCluster::of(0).await, database("first"));
    let with_one = node_with(&cluster, &first, None);
    let with_two = node_with(&cluster, &first, Some(&database("second")));
    let adopt = async |runtime, name, force| Box::pin(adopt_store(runtime, name, force)).await;

    assert_fails(adopt(&with_one, "embedded", true).await, Error::Invalid, "no other cluster");
    assert_fails(adopt(&with_two, "database", true).await, Error::Conflict, "two databases");
    assert_fails(adopt(&with_one, "database", false).await, Error::Conflict, "names no cluster");

    *first.0.quota.lock() = Some(0);
    assert_fails(adopt(&with_one, "database", true).await, Error::Unknown, "so repeat it");
    assert!(first.0.rows.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn database_without_its_owner_gives_epochs_only_for_forwarding() {
    let (cluster, first) = (AccountCluster::of(0).await, database("first"));
    let runtime = node_with(&cluster, &first, None);
    runtime.0.parts.stores.choose(&runtime.0.parts.kv, None).await.unwrap();
    let store = runtime.current_store().await.unwrap().unwrap();
    assert_eq!(store.id().await.unwrap(), "first");
    assert!(!store.takes_wide_commits());

    first.0.rows.lock().remove(OWNER_KEY).unwrap();
    let error = store.acquire(vec!["account/000".to_owned()]).await.unwrap_err();
    assert!(error.to_string().ends_with("no longer names its cluster"), "{error}");
    store.acquire(vec!["outbox:/000".to_owned()]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn store_that_reads_only_forwards_returns_the_last_rows() {
    let store = Database::default();
    store.0.rows.lock().extend(["a", "b", "c"].map(|key| (key.to_owned(), Bytes::new())));
    let page = store.range_rev("a".to_owned(), "c".to_owned(), 1).await.unwrap();
    assert_eq!(page, RowPage { rows: vec![("b".to_owned(), Bytes::new())], has_more: true });
}

#[tokio::test(start_paused = true)]
async fn marker_that_names_neither_database_opens_none() {
    let cluster = AccountCluster::of(0).await;
    let runtime = node_with(&cluster, &database("first"), Some(&database("second")));
    let marker = StoreMarker { name: "database".to_owned(), id: "third".to_owned() };

    let opened = runtime.0.parts.stores.open_marked(&marker).await;
    assert_fails(
        opened,
        Error::Conflict,
        "the id third, and this node reaches the one with the id second",
    );
}

#[tokio::test]
#[expect(deprecated, reason = "programs for earlier releases may call the method")]
async fn shared_store_has_no_earlier_hosts_by_default() {
    let store = Database::default();
    assert_eq!(store.has_earlier_hosts().await, Ok(false));
}
