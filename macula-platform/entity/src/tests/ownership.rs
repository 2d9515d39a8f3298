//! Stores that several clusters reach, and hosts that cannot follow a copy.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::network::BoxedFuture;
use macula_platform_storage::harness::node;
use macula_platform_store::kv::Kv;

use super::cluster::{AccountCluster, ClusterSetup, MemoryStore};
use crate::wire::StoreMarker;
use crate::{
    EntityStore, EntityStores, OWNER_KEY, RowPage, SharedEntityStore, StoreCommit, StoreFinding,
    StoreFuture,
};

#[derive(Debug, Default)]
struct Database(MemoryStore);

impl EntityStore for Database {
    fn id(&self) -> StoreFuture<'_, String> {
        self.0.id()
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

    fn range_rev(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        self.0.range_rev(from, to, max)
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
        self.0.id()
    }

    fn diagnose(&self) -> BoxedFuture<'_, Vec<StoreFinding>> {
        Box::pin(async { Vec::new() })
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
