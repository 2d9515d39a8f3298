//! Right of an operator's node to write the rows of an entity that no node hosts.

use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::forwarding::forward_all;
use crate::placement::table::PlacementTable;
use crate::rows::{self, outbox};
use crate::runtime::EntityRuntime;
use crate::store::{EntityStore, StoreCommit};

/// Epoch of a shard without a host. A commit under it fails if a host or another operator has come since.
pub(super) struct UnhostedEpoch {
    pub(super) epoch: u64,
    /// The placement after the epoch was taken.
    pub(super) table: PlacementTable,
}

/// Returns true if no node owns an entity, or is about to.
pub(super) fn is_unhosted(table: &PlacementTable, address: &EntityAddress) -> bool {
    let mut hosts =
        table.kinds.get(address.kind()).into_iter().flat_map(|kind| kind.hosts.values());
    !table.is_copying
        && table.assignment(address.shard()).is_none()
        && hosts.all(|host| host.offer.is_leaving)
}

/// Takes an epoch of the shard of an entity that is unhosted in a table. Returns `None` if a host or another store has come since.
pub(super) async fn take_epoch(
    runtime: &EntityRuntime,
    table: &PlacementTable,
    store: &dyn EntityStore,
    address: &EntityAddress,
) -> Result<Option<UnhostedEpoch>, Error> {
    let epoch = store.acquire(vec![rows::fence(address.shard())]).await?;

    // A host that comes after this check takes a later epoch.
    let later = runtime.read_table().await?;
    if later.marker != table.marker || !is_unhosted(&later, address) {
        return Ok(None);
    }
    Ok(Some(UnhostedEpoch { epoch, table: later }))
}

/// Writes a commit of an entity without a host, and forwards its messages, because no host may be there to do that.
pub(super) async fn commit_unhosted(
    store: &dyn EntityStore,
    commit: StoreCommit,
) -> Result<(), EntityStoreError> {
    let commit = outbox::divert(store, commit);
    let keys = commit.writes.iter().map(|(key, _)| key);
    let diverted = keys.filter(|key| key.starts_with(outbox::OUTBOX)).cloned().collect();
    store.commit(commit).await?;

    // The commit has succeeded in any case. Hosts, deletions and copies forward the messages that stay.
    drop(Box::pin(forward_all(store, diverted)).await);
    Ok(())
}
