//! The part of a deletion that an owner does in the background, for a kind without a host.

use bytes::Bytes;

use crate::address::EntityAddress;
use crate::error::Error;
use crate::limits::COMMIT_ROWS_MAX;
use crate::operator::repair::is_unhosted;
use crate::rows;
use crate::rows::record::EntityRecord;
use crate::rows::record::inventory::RowInventory;
use crate::runtime::EntityRuntime;
use crate::store::{EntityStore, StoreCommit};
use crate::wire::repair::EntityRepair;

/// Takes the receipts of queues for a deleted entity, and removes its rows. Does nothing if a host can do that.
pub(super) async fn complete(
    runtime: &EntityRuntime,
    address: &EntityAddress,
) -> Result<(), Error> {
    let table = runtime.read_table().await?;
    let Some((marker, _)) = &table.marker else { return Ok(()) };
    if address.is_queue() || !is_unhosted(&table, address) {
        return Ok(());
    }
    let store = runtime.0.parts.stores.open_marked(marker).await?;

    let record = read_record(&*store, address).await?;
    if record.has_content() {
        return Ok(());
    }
    let inbox = rows::inbox(address);
    let messages = store.range(inbox.clone(), rows::end_of(&inbox), 1).await?;
    if record.is_closed() || !messages.rows.is_empty() {
        return Box::pin(runtime.repair(address, EntityRepair::Erase)).await.map(drop);
    }
    if !record.rows.has_work() {
        return Ok(());
    }

    let epoch = store.acquire(vec![rows::fence(address.shard())]).await?;
    // A host that comes after this check takes a later epoch.
    let later = runtime.read_table().await?;
    if later.marker == table.marker && is_unhosted(&later, address) {
        remove_rows(&*store, epoch, address).await?;
    }
    Ok(())
}

pub(super) async fn read_record(
    store: &dyn EntityStore,
    address: &EntityAddress,
) -> Result<EntityRecord, Error> {
    let row = store.get(rows::state(address)).await?;
    EntityRecord::decode(address, row.as_deref())
}

/// Deletes the collections and the content of the replies. The record comes last, so that a repetition finds the rest.
async fn remove_rows(
    store: &dyn EntityStore,
    epoch: u64,
    address: &EntityAddress,
) -> Result<(), Error> {
    // A host may have written the entity before the epoch.
    let mut record = read_record(store, address).await?;
    if record.has_content() {
        return Ok(());
    }

    let commit = |writes| {
        let fences = vec![(rows::fence(address.shard()), epoch)];
        store.commit(StoreCommit { fences, writes, is_deletion: true })
    };
    let replies = rows::replies(address);
    for prefix in [rows::own_rows(address), replies.clone()] {
        let mut next = Some(prefix.clone());
        while let Some(from) = next {
            let page = store.range(from, rows::end_of(&prefix), COMMIT_ROWS_MAX).await?;
            next = page.next_key();

            let mut writes = Vec::new();
            for (key, row) in page.rows {
                let rest = if prefix == replies { without_replies(&row) } else { None };
                writes.push((key, rest));
            }
            if !writes.is_empty() {
                commit(writes).await?;
            }
        }
    }

    record.rows = RowInventory::default();
    Ok(commit(vec![(rows::state(address), record.to_row())]).await?)
}

/// Returns the part of a row of replies that stops retries from running again.
fn without_replies(row: &[u8]) -> Option<Bytes> {
    let mut replies = EntityRecord::from_reply_row(row)?;
    replies.erase_replies();
    replies.to_row()
}
