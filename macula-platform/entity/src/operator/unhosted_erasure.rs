//! Final deletion of an entity that has no owner.
//!
//! Each commit leaves a record with which an owner can go on. The receipts of queues wait for that owner, or for a repetition.

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire;

use crate::address::EntityAddress;
use crate::compat::MixedKinds;
use crate::error::{EntityStoreError, Error};
use crate::limits::{MESSAGES_MAX, PAGE_ROWS, millis};
use crate::rows;
use crate::rows::own::RowWrite;
use crate::rows::record::EntityRecord;
use crate::rows::upkeep::{SMALL_COMMIT_ROWS, UpkeepPass, UpkeepTask};
use crate::store::{EntityStore, StoreCommit};
use crate::wire::EntityMessage;
use crate::wire::erasure::ErasureReceipt;

/// Number of messages that one commit drops, and that it sends.
const STEP_ROWS: usize = MESSAGES_MAX / 2;

/// Deletes an entity under an epoch of its shard. Returns 1 if anything was there.
pub(super) async fn erase_rows(
    store: &dyn EntityStore,
    epoch: u64,
    address: &EntityAddress,
    mixed_kinds: &MixedKinds,
) -> Result<usize, Error> {
    let row = store.get(rows::state(address)).await?;
    let decoded = EntityRecord::decode(address, row.as_deref()).ok();
    let mut was_there = decoded.as_ref().is_none_or(EntityRecord::has_content);
    let mut record = decoded.unwrap_or_default();
    mixed_kinds.check_deletion(address, record.has_used_queues())?;

    let inbox = rows::inbox(address);
    let read_inbox = || store.range(inbox.clone(), rows::end_of(&inbox), STEP_ROWS);
    let mut page = read_inbox().await?;
    if row.is_none() && page.rows.is_empty() {
        return Ok(0);
    }

    let now_ms = millis(TokioClock.since_epoch());
    let mut writes = record.without_due_rows(address);
    writes.extend(record.clear_labels(address));
    record.prune(now_ms);
    record.begin_deletion(now_ms);

    let unfinished = |error: EntityStoreError| {
        Error::Unknown(format!("the deletion of {address} is not complete, so repeat it: {error}"))
    };
    loop {
        for (key, value) in page.rows {
            let message = wire::decode::<EntityMessage>(&value).ok();
            if let Some(receipt) = message.as_ref().and_then(ErasureReceipt::in_message) {
                record.apply_receipt(&key, receipt);
            } else {
                was_there = true;
            }
            writes.insert(key, None);
        }

        let requests: Vec<_> =
            std::iter::from_fn(|| record.next_erasure(address, now_ms)).take(STEP_ROWS).collect();
        let is_last = !page.has_more && requests.len() < STEP_ROWS;
        writes.extend(requests.into_iter().map(|request| (request.key, Some(request.value))));
        if is_last {
            record.reopen();
            if record.deletion_due_ms().is_some_and(|due_ms| due_ms <= now_ms) {
                record.abandon_receipts();
            }
        }

        record.plan_cleanup(now_ms);
        writes.extend(record.due_rows(address));
        writes.insert(rows::state(address), record.to_row());
        store
            .commit(commit_of(epoch, address, Vec::from_iter(writes)))
            .await
            .map_err(unfinished)?;
        if is_last {
            Box::pin(run_upkeep(store, epoch, address, record)).await.map_err(unfinished)?;
            return Ok(was_there.into());
        }

        writes = record.without_due_rows(address);
        page = read_inbox().await.map_err(unfinished)?;
    }
}

/// Does the work on rows that a record asks for. The record follows each pass, so that a repetition finds the rest.
async fn run_upkeep(
    store: &dyn EntityStore,
    epoch: u64,
    address: &EntityAddress,
    mut record: EntityRecord,
) -> Result<(), EntityStoreError> {
    let now_ms = millis(TokioClock.since_epoch());
    while let Some(task) = UpkeepTask::next(&record, None, now_ms) {
        run_pass(store, epoch, address, task).await?;

        let mut writes = record.without_due_rows(address);
        task.finish(&mut record, now_ms);
        record.plan_cleanup(now_ms);
        writes.extend(record.due_rows(address));
        writes.insert(rows::state(address), record.to_row());
        store.commit(commit_of(epoch, address, Vec::from_iter(writes))).await?;
    }
    Ok(())
}

async fn run_pass(
    store: &dyn EntityStore,
    epoch: u64,
    address: &EntityAddress,
    task: UpkeepTask,
) -> Result<(), EntityStoreError> {
    let mut pass = UpkeepPass::new(task, address, 0);
    while let Some(keys) = pass.poll_read(TokioClock.now(), std::iter::empty()) {
        let page = store.range(keys.start, keys.end, PAGE_ROWS).await?;
        pass.finish_read(address, page)
            .map_err(|error| EntityStoreError::Failed(format!("a journal is damaged: {error}")))?;

        let mut writes: Vec<_> = std::iter::from_fn(|| pass.poll_write()).collect();
        while !writes.is_empty() {
            let count = writes.len().min(pass.rows_max);
            let commit = commit_of(epoch, address, writes.iter().take(count).cloned().collect());
            match store.commit(commit).await {
                Ok(()) => writes = writes.split_off(count),
                Err(EntityStoreError::Full(_)) if count > SMALL_COMMIT_ROWS => {
                    pass.rows_max = SMALL_COMMIT_ROWS;
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

fn commit_of(epoch: u64, address: &EntityAddress, writes: Vec<RowWrite>) -> StoreCommit {
    StoreCommit { fences: vec![(rows::fence(address.shard()), epoch)], writes, is_deletion: true }
}
