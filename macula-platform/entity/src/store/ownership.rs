//! Ownership of a store that several clusters can reach: the store remembers its cluster, and refuses all others.
//!
//! The owner is an ordinary row, so it needs no further table or right. The row has two marks, and either identifies the cluster:
//!
//! | event | id of the cluster | revision that created its marker |
//! |---|---|---|
//! | recovery from one voter | new | kept |
//! | restore into the same cluster | kept | new |
//! | restore into another cluster | new | new |

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::wire;
use macula_platform_store::kv::command::Revision;
use macula_platform_store::kv::limits::ROW_STORE;
use macula_platform_store::kv::{Kv, StoreClientInternals as _};
use serde::{Deserialize, Serialize};

use super::servers::{PartitionSet, StoreServers};
use super::{EntityStore, RowPage, RowRange, StoreCommit, StoreFuture};
use crate::error::{EntityStoreError, Error};

/// Key of the row with the owner, and name of its fence. A copy leaves the row out.
pub const OWNER_KEY: &str = "cluster";

/// Beginning of the fences for the forwarding of messages. Forwarding is right whichever cluster does it, so their epochs need no
/// read of the owner, and no coordinator.
pub(crate) const LINK_FENCE_PREFIX: &str = "outbox:";

/// Maximum number of attempts to write the row while other hosts write it.
const ATTEMPTS_MAX: usize = 8;

/// Maximum number of ids from before recoveries that a store remembers.
const FORMER_MAX: usize = 8;

/// Time limit for reading the marker if the store is known to belong to the cluster.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwningCluster {
    pub(crate) id: String,
    marker: Option<Revision>,
    /// Ids before recoveries, the latest first. Voters that were believed lost still have them, and the same marker.
    former: Vec<String>,
}

fn refusal(owner: &str) -> Error {
    Error::Conflict(format!(
        "the database belongs to another cluster ({owner}): give this cluster a database or schema of its own, or take the \
         database over with `macula entity adopt`"
    ))
}

impl OwningCluster {
    /// Returns the marks of this node's cluster.
    pub(crate) async fn local(kv: &Kv) -> Result<Self, Error> {
        let marker = kv.for_new_user().get(ROW_STORE).await?.map(|item| item.created);
        let id = kv
            .cluster_id()
            .ok_or_else(|| Error::Unavailable("this node knows no cluster".to_owned()))?;
        Ok(Self { id, marker, former: Vec::new() })
    }

    pub(crate) async fn read(store: &dyn EntityStore) -> Result<Option<Self>, EntityStoreError> {
        let row = store.get(OWNER_KEY.to_owned()).await?;
        // A row that cannot be decoded names no cluster, so only an adoption replaces it.
        let unknown = |_| Self { id: "unknown".to_owned(), marker: None, former: Vec::new() };
        Ok(row.map(|row| wire::decode(&row).unwrap_or_else(unknown)))
    }

    /// Returns the row with which this cluster continues after the stored one, unless that is of another cluster.
    fn succeed(&self, stored: Option<&Self>) -> Result<Self, Error> {
        let Some(stored) = stored else { return Ok(self.clone()) };
        if stored.id == self.id {
            return Ok(Self { marker: self.marker.max(stored.marker), ..stored.clone() });
        }

        // A recovery gives the cluster a new id, and keeps its marker.
        let has_same_marker = self.marker.is_some() && self.marker == stored.marker;
        if !has_same_marker || stored.former.contains(&self.id) {
            return Err(refusal(&stored.id));
        }
        let former = [&stored.id].into_iter().chain(&stored.former).take(FORMER_MAX);
        Ok(Self { former: former.cloned().collect(), ..self.clone() })
    }

    /// Makes this cluster the owner, whichever one it is now.
    pub(crate) async fn seize(&self, store: &dyn EntityStore) -> Result<(), Error> {
        update(store, &|stored| {
            let former = stored
                .into_iter()
                .flat_map(|stored| [&stored.id].into_iter().chain(&stored.former));
            let former = former.filter(|id| **id != self.id).take(FORMER_MAX).cloned().collect();
            Ok(Self { former, ..self.clone() })
        })
        .await
    }
}

/// Function from the stored row to the next one.
type OwnerChange<'a> = dyn Fn(Option<&OwningCluster>) -> Result<OwningCluster, Error> + Sync + 'a;

/// Changes the row atomically: the fence refuses the commit if another host has begun a change since the read.
async fn update(store: &dyn EntityStore, change: &OwnerChange<'_>) -> Result<(), Error> {
    for attempt in 1..=ATTEMPTS_MAX {
        let epoch = store.acquire(vec![OWNER_KEY.to_owned()]).await?;
        let stored = OwningCluster::read(store).await?;
        let next = change(stored.as_ref())?;
        if stored.as_ref() == Some(&next) {
            return Ok(());
        }

        let row = wire::encode(&next).map_err(|error| Error::Invalid(error.to_string()))?;
        let fences = vec![(OWNER_KEY.to_owned(), epoch)];
        let writes = vec![(OWNER_KEY.to_owned(), Some(row))];
        match store.commit(StoreCommit { fences, writes, is_deletion: false }).await {
            // The other host needs time to finish, or the two would keep fencing each other.
            Err(EntityStoreError::Fenced) => {
                tokio::time::sleep(Duration::from_millis(4 << attempt)).await;
            }
            done => return Ok(done?),
        }
    }
    Err(Error::Unavailable("other hosts keep changing the owner of the database".to_owned()))
}

/// Checks that the store names no other cluster.
pub(crate) async fn check_owner(store: &dyn EntityStore, kv: &Kv) -> Result<(), Error> {
    if store.shared().is_none() {
        return Ok(());
    }

    let local = OwningCluster::local(kv).await?;
    let stored = OwningCluster::read(store).await?;
    local.succeed(stored.as_ref()).map(drop)
}

/// Checks, before a cluster begins to use a store, that no release without owners has used it.
pub(crate) async fn check_earlier_use(store: &dyn EntityStore) -> Result<(), Error> {
    let Some(shared) = store.shared() else { return Ok(()) };
    // Hosts write the owner before they use the store, so the reads have the opposite order.
    if shared.is_used().await? && OwningCluster::read(store).await?.is_none() {
        return Err(refusal("of an earlier release"));
    }
    Ok(())
}

/// Returns the store for use by this cluster, which becomes its owner if it has none.
pub(crate) async fn take_ownership(
    store: Arc<dyn EntityStore>,
    kv: &Kv,
) -> Result<Arc<dyn EntityStore>, Error> {
    if store.shared().is_none() {
        return Ok(store);
    }

    let stored = OwningCluster::read(&*store).await?;
    let local = match &stored {
        // An election among the voters is no failure of this store.
        Some(stored) if kv.cluster_id().as_ref() == Some(&stored.id) => {
            let kv = kv.for_new_user().timeout(REFRESH_TIMEOUT);
            OwningCluster::local(&kv).await.unwrap_or_else(|_| stored.clone())
        }
        _ => OwningCluster::local(kv).await?,
    };

    if Some(local.succeed(stored.as_ref())?) != stored {
        update(&*store, &|stored| local.succeed(stored)).await?;
    }
    Ok(Arc::new(OwnedStore { store, cluster: local.id }))
}

/// Store that gives out epochs only while it belongs to a cluster.
#[derive(Debug)]
struct OwnedStore {
    store: Arc<dyn EntityStore>,
    cluster: String,
}

impl EntityStore for OwnedStore {
    fn id(&self) -> StoreFuture<'_, String> {
        self.store.id()
    }

    /// An adoption writes the owner, and then renews all fences. So it ends each epoch that has passed this check.
    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        if fences.iter().all(|fence| fence.starts_with(LINK_FENCE_PREFIX)) {
            return self.store.acquire(fences);
        }

        Box::pin(async move {
            let epoch = self.store.acquire(fences).await?;
            match OwningCluster::read(&*self.store).await? {
                Some(owner) if owner.id == self.cluster => Ok(epoch),
                Some(owner) => Err(EntityStoreError::Failed(refusal(&owner.id).to_string())),
                None => Err(EntityStoreError::Failed(
                    "the database no longer names its cluster".to_owned(),
                )),
            }
        })
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        self.store.get(key)
    }

    fn get_many(&self, keys: Vec<String>) -> StoreFuture<'_, Vec<Option<Bytes>>> {
        self.store.get_many(keys)
    }

    fn range(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        self.store.range(from, to, max)
    }

    fn range_rev(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        self.store.range_rev(from, to, max)
    }

    fn range_within(&self, partitions: PartitionSet, range: RowRange) -> StoreFuture<'_, RowPage> {
        self.store.range_within(partitions, range)
    }

    fn servers(&self) -> Option<Arc<StoreServers>> {
        self.store.servers()
    }

    fn takes_wide_commits(&self) -> bool {
        self.store.takes_wide_commits()
    }

    fn is_partitioned(&self) -> bool {
        self.store.is_partitioned()
    }

    fn hazard(&self) -> Option<String> {
        self.store.hazard()
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        self.store.commit(commit)
    }
}

#[cfg(test)]
mod tests {
    use super::OwningCluster;

    fn cluster(id: &str, marker: Option<u64>) -> OwningCluster {
        OwningCluster { id: id.to_owned(), marker, former: Vec::new() }
    }

    #[test]
    fn owner_survives_restores_and_recoveries_and_refuses_its_former_voters() {
        let mut stored = cluster("a", None).succeed(None).unwrap();
        assert!(cluster("x", None).succeed(Some(&stored)).is_err());
        for (id, marker) in
            [("a", Some(1)), ("a", Some(2)), ("a", None), ("b", Some(2)), ("c", Some(2))]
        {
            stored = cluster(id, marker).succeed(Some(&stored)).unwrap();
        }
        for (id, marker) in [("a", Some(2)), ("b", Some(2)), ("x", Some(3)), ("x", None)] {
            assert!(cluster(id, marker).succeed(Some(&stored)).is_err(), "{id} {marker:?}");
        }
    }
}
