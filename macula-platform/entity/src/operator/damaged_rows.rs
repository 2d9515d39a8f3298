//! Deletion of the rows that an owner cannot decode, or cannot find any more.
//!
//! The operator's node deletes them under an epoch of its own. That is safe beside a running owner: the owner keeps no such row
//! in memory, and takes a new epoch when its next commit is refused.

use bytes::Bytes;

use super::repair::too_long;
use super::unhosted::is_unhosted;
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::limits::{COMMIT_ROWS_MAX, RECORD_LEN_MAX};
use crate::placement::table::PlacementTable;
use crate::rows;
use crate::rows::record::EntityRecord;
use crate::runtime::EntityRuntime;
use crate::store::scan::RowScan;
use crate::store::{EntityStore, StoreCommit};
use crate::turn::labels_of;
use crate::wire::repair::EntityRepair;

/// Deletes the damaged rows that a repair covers. Returns true if there were any.
pub(super) async fn delete_damaged_rows(
    runtime: &EntityRuntime,
    address: &EntityAddress,
    repair: &EntityRepair,
) -> Result<bool, Error> {
    let is_deletion = matches!(repair, EntityRepair::Delete | EntityRepair::Erase);
    if !repair.overwrites_state() || (address.is_keeper() && !is_deletion) {
        return Ok(false);
    }

    // A node that cannot reach the store can still ask the owner for the repair itself.
    let table = runtime.read_table().await?;
    let Some((marker, _)) = &table.marker else { return Ok(false) };
    let Ok(store) = runtime.0.parts.stores.open_marked(marker).await else { return Ok(false) };
    let found = damaged_keys(&*store, address, is_deletion).await;
    if !found.is_ok_and(|keys| !keys.is_empty()) {
        return Ok(false);
    }

    // The rows go before the replacement, which would no longer name them. So the replacement must not be refused afterwards.
    if let EntityRepair::ReplaceState(state) = repair {
        check_new_state(runtime, &table, address, state)?;
    }

    // A copy that begins after this check takes a later epoch.
    let fence = rows::fence(address.shard());
    let epoch = store.acquire(vec![fence.clone()]).await?;
    let later = runtime.read_table().await?;
    if later.is_copying || later.marker != table.marker {
        let reason = "the entities are being copied to another store: repeat the repair afterwards";
        return Err(Error::Conflict(reason.to_owned()));
    }

    // The owner may have written the rows before the new epoch.
    let keys = damaged_keys(&*store, address, is_deletion).await?;
    for chunk in keys.chunks(COMMIT_ROWS_MAX) {
        let commit = StoreCommit {
            fences: vec![(fence.clone(), epoch)],
            writes: chunk.iter().map(|key| (key.clone(), None)).collect(),
            is_deletion: true,
        };
        store.commit(commit).await.map_err(|error| {
            Error::Unknown(format!(
                "damaged rows of {address} may be left, so repeat the repair: {error}"
            ))
        })?;
    }
    Ok(!keys.is_empty())
}

/// Makes the checks that the replacement of a damaged record will have to pass.
fn check_new_state(
    runtime: &EntityRuntime,
    table: &PlacementTable,
    address: &EntityAddress,
    state: &Bytes,
) -> Result<(), Error> {
    if state.len() > RECORD_LEN_MAX {
        return Err(too_long(state.len()));
    }
    rows::reference::check_replacement(None, state)?;
    if is_unhosted(table, address) {
        return Ok(());
    }

    let Some(hosted) = runtime.0.kinds.read().get(address.kind()).cloned() else {
        return Err(Error::Conflict(format!(
            "the record of {address} is damaged, so a replacement deletes its stored replies and collections, and this node \
             cannot check the new state before that. Nothing was changed: repeat the repair on a host of the kind, or delete the \
             state first"
        )));
    };
    hosted.behavior.check_state(address, state.clone()).map_err(|error| {
        Error::Invalid(format!("the new state is refused; with it, calls would fail: {error}"))
    })?;
    labels_of(&*hosted.behavior, address, Some(state.clone())).map(drop)
}

/// Returns the keys to delete. A record comes last, so that a repair which is repeated finds the remaining rows.
async fn damaged_keys(
    store: &dyn EntityStore,
    address: &EntityAddress,
    is_deletion: bool,
) -> Result<Vec<String>, EntityStoreError> {
    let record = store.get(rows::state(address)).await?;
    let is_record_damaged = record.is_some_and(|row| EntityRecord::from_row(&row).is_err());
    let mut keys = Vec::new();

    // Only the record says that an entity has further rows. Without it, nothing would read or delete them.
    if is_record_damaged || is_deletion {
        let add_reply = |key: &str, row: &Bytes| {
            if is_record_damaged || EntityRecord::from_reply_row(row).is_none() {
                keys.push(key.to_owned());
            }
        };
        RowScan::of_prefix(store, &rows::replies(address)).for_each(add_reply).await?;
    }

    if is_record_damaged {
        RowScan::of_prefix(store, &rows::own_rows(address))
            .for_each(|key, _| keys.push(key.to_owned()))
            .await?;
    }
    if is_record_damaged && address.is_keeper() {
        keys.push(rows::state(address));
    }
    Ok(keys)
}
