//! Writers that repeat a refused commit, and give up in the end.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::cluster::AccountCluster;
use super::operators::assert_fails;
use crate::harness::MemoryStore;
use crate::rows::fenced_writer::FencedWriter;
use crate::store::ownership::OwningCluster;
use crate::{
    EntityStore, EntityStoreError, Error, PartitionServer, PartitionSet, RowPage, StoreCommit,
    StoreFuture, StoreServerId, StoreServers,
};

/// Store with a coordinator and one worker, whose first commits fail.
#[derive(Debug)]
struct RefusingStore {
    memory: MemoryStore,
    refusals: Mutex<Vec<EntityStoreError>>,
}

impl RefusingStore {
    fn new(error: EntityStoreError, count: usize) -> Self {
        Self { memory: MemoryStore::default(), refusals: Mutex::new(vec![error; count]) }
    }
}

impl EntityStore for RefusingStore {
    fn id(&self) -> StoreFuture<'_, String> {
        self.memory.id()
    }

    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        self.memory.acquire(fences)
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        self.memory.get(key)
    }

    fn range(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        self.memory.range(from, to, max)
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        let refusal = self.refusals.lock().pop();
        match refusal {
            Some(error) => Box::pin(async move { Err(error) }),
            None => self.memory.commit(commit),
        }
    }

    fn servers(&self) -> Option<Arc<StoreServers>> {
        let worker =
            PartitionServer { id: StoreServerId(1), partitions: PartitionSet::ALL, failure: None };
        Some(Arc::new(StoreServers { workers: vec![worker], coordinator_failure: None }))
    }
}

#[tokio::test(start_paused = true)]
async fn fenced_writer_makes_four_attempts_while_its_partition_moves() {
    for (refusals, expected) in [(3, Ok(())), (4, Err(EntityStoreError::Moved))] {
        let store = Arc::new(RefusingStore::new(EntityStoreError::Moved, refusals));
        let writer = FencedWriter::open(Arc::clone(&store) as _, "copy".to_owned()).await.unwrap();

        let writes = [("state/cart/a".to_owned(), Some(Bytes::from("record")))];
        assert_eq!(writer.write(&writes, false).await, expected);
        assert_eq!(store.memory.rows.lock().contains_key("state/cart/a"), expected.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn change_of_the_owner_fails_if_other_hosts_keep_fencing_it() {
    let cluster = AccountCluster::of(0).await;
    let kv = cluster.world.client_at(20, false);
    let owner = OwningCluster::local(&kv).await.unwrap();

    let store = RefusingStore::new(EntityStoreError::Fenced, 100);
    assert_fails(owner.seize(&store).await, Error::Unavailable, "keep changing the owner");
    assert!(store.memory.rows.lock().is_empty());
}
