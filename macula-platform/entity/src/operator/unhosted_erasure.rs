//! Final deletion of an entity that has no owner.
//!
//! Each commit leaves a record with which an owner can go on. The receipts of keepers wait for that owner, or for [`continue_erasure`].

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire;

use super::stored::read_record;
use super::unhosted::commit_unhosted;
use crate::address::EntityAddress;
use crate::draft::EntityDraft;
use crate::draft::space::{EntityRemoval, RowBalance};
use crate::error::{EntityStoreError, Error};
use crate::forwarding::{SettledMessages, settle};
use crate::limits::{MESSAGES_MAX, PAGE_ROWS, millis};
use crate::placement::table::PlacementTable;
use crate::rows;
use crate::rows::own::RowWrite;
use crate::rows::record::EntityRecord;
use crate::rows::upkeep::{SMALL_COMMIT_ROWS, UpkeepPass, UpkeepTask};
use crate::runtime::EntityRuntime;
use crate::store::{EntityStore, RowPage, StoreCommit};
use crate::wire::EntityMessage;
use crate::wire::erasure::ErasureReceipt;

/// Number of messages that one commit drops, and that it sends.
pub(super) const STEP_ROWS: usize = MESSAGES_MAX / 2;

/// Deletes an entity under an epoch of its shard. Returns 1 if anything was there.
pub(super) async fn erase_rows(
    runtime: &EntityRuntime,
    store: &dyn EntityStore,
    epoch: u64,
    address: &EntityAddress,
    table: &PlacementTable,
) -> Result<usize, Error> {
    table.check_hosts("a final deletion")?;

    let row = store.get(rows::state(address)).await?;
    let decoded = EntityRecord::decode(address, row.as_deref()).ok();
    let had_content = decoded.as_ref().is_none_or(EntityRecord::has_content);
    let mut record = decoded.unwrap_or_default();

    // An earlier record of the entity may have named these keepers.
    Box::pin(runtime.list_keepers(table)).await?;
    for keeper in runtime.further_keepers(address, &table.keeper_notes) {
        record.note_keeper(keeper.id());
    }

    Box::pin(settle(store, SettledMessages::To(address))).await?;
    let page = read_inbox(store, address, rows::inbox(address)).await?;
    if row.is_none() && page.rows.is_empty() && !record.has_keepers() {
        return Ok(0);
    }

    let now_ms = millis(TokioClock.since_epoch());
    let mut draft = EntityDraft::new(Some(record));
    draft.prune_replies(now_ms);
    draft.begin_final_deletion(address, now_ms);

    let had_messages = advance(store, epoch, address, draft, page).await?;
    Ok((had_content || had_messages).into())
}

/// Does the steps of a deletion that has begun, as far as the keepers have answered. A new entity with that id keeps all it has.
pub(super) async fn continue_erasure(
    store: &dyn EntityStore,
    epoch: u64,
    address: &EntityAddress,
) -> Result<(), Error> {
    let record = read_record(store, address).await?;
    let page = read_inbox(store, address, rows::inbox(address)).await?;
    advance(store, epoch, address, EntityDraft::new(Some(record)), page).await.map(drop)
}

/// Passes over the inbox from its first page on, asks the keepers, and removes rows. Returns true if a message was dropped.
async fn advance(
    store: &dyn EntityStore,
    epoch: u64,
    address: &EntityAddress,
    mut draft: EntityDraft,
    mut page: RowPage,
) -> Result<bool, Error> {
    let now_ms = millis(TokioClock.since_epoch());
    let unfinished = |error: EntityStoreError| {
        Error::Unknown(format!("the deletion of {address} is not complete: {error}"))
    };

    let mut has_dropped = false;
    loop {
        let next = page.next_key();
        for (key, value) in page.rows {
            let message = wire::decode::<EntityMessage>(&value).ok();
            if let Some(receipt) = message.as_ref().and_then(ErasureReceipt::in_message) {
                draft.record_mut().apply_receipt(&key, receipt);
            } else if draft.record().is_closed() || draft.record().is_stale_report(&key) {
                has_dropped = true;
            } else {
                continue;
            }
            draft.pending_mut().add_row(key, None);
        }

        let asked = std::iter::from_fn(|| draft.ask_next_keeper(address, now_ms));
        let has_asked_all = asked.take(STEP_ROWS).count() < STEP_ROWS;
        let is_last = next.is_none() && has_asked_all;
        if is_last {
            let record = draft.record_mut();
            record.reopen();
            if record.deletion_due_ms().is_some_and(|due_ms| due_ms <= now_ms) {
                record.abandon_receipts();
            }
        }

        draft.pending_mut().note_removal(EntityRemoval::Final);
        commit_unhosted(store, draft.take_commit(address, epoch, now_ms))
            .await
            .map_err(unfinished)?;
        if is_last {
            Box::pin(run_upkeep(store, epoch, address, draft)).await.map_err(unfinished)?;
            return Ok(has_dropped);
        }

        // A closed entity has dropped all that it has read, and must also drop what has arrived before those keys since.
        let from = match next {
            Some(next) if !draft.record().is_closed() => next,
            _ => rows::inbox(address),
        };
        page = read_inbox(store, address, from).await.map_err(unfinished)?;
    }
}

async fn read_inbox(
    store: &dyn EntityStore,
    address: &EntityAddress,
    from: String,
) -> Result<RowPage, EntityStoreError> {
    store.range(from, rows::end_of(&rows::inbox(address)), STEP_ROWS).await
}

/// Does the work on rows that a record asks for. The record follows each pass, so that a repetition finds the rest.
async fn run_upkeep(
    store: &dyn EntityStore,
    epoch: u64,
    address: &EntityAddress,
    mut draft: EntityDraft,
) -> Result<(), EntityStoreError> {
    let now_ms = millis(TokioClock.since_epoch());
    while let Some(task) = UpkeepTask::next(draft.record(), None, now_ms) {
        run_pass(store, epoch, address, task).await?;

        task.finish(draft.record_mut(), now_ms);
        draft.pending_mut().note_balance(RowBalance::Frees);
        commit_unhosted(store, draft.take_commit(address, epoch, now_ms)).await?;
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{
        EntityAddress, EntityStore, EntityStoreError, RowPage, SMALL_COMMIT_ROWS, StoreCommit,
        UpkeepTask, rows, run_pass,
    };
    use crate::harness::MemoryStore;
    use crate::rows::journal;
    use crate::rows::record::inventory::JournalPhase;
    use crate::store::StoreFuture;

    /// Store that is too full for all but small commits.
    #[derive(Debug, Default)]
    struct NearlyFullStore(MemoryStore);

    impl EntityStore for NearlyFullStore {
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

        fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
            if commit.writes.len() > SMALL_COMMIT_ROWS {
                return Box::pin(async { Err(EntityStoreError::Full("as planned".to_owned())) });
            }
            self.0.commit(commit)
        }
    }

    /// Returns a store with a journal of ten rows that cannot be decoded, their entity, and the epoch of its shard.
    async fn store_with_journal() -> (NearlyFullStore, EntityAddress, u64) {
        let store = NearlyFullStore::default();
        let address = EntityAddress::new("cart", "a").unwrap();
        let prefix = rows::own_rows(&address) + journal::PREFIX;
        store
            .0
            .rows
            .lock()
            .extend((0..10).map(|row| (format!("{prefix}{row}"), Bytes::from("junk"))));
        let epoch = store.acquire(vec![rows::fence(address.shard())]).await.unwrap();
        (store, address, epoch)
    }

    #[tokio::test(start_paused = true)]
    async fn pass_goes_on_with_small_commits_in_a_full_store() {
        let (store, address, epoch) = store_with_journal().await;
        let task = UpkeepTask::Journal(JournalPhase::Incomplete);
        assert_eq!(run_pass(&store, epoch, &address, task).await, Ok(()));
        assert!(store.0.rows.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn pass_deletes_nothing_with_an_earlier_epoch_or_a_damaged_journal() {
        let (store, address, epoch) = store_with_journal().await;
        let task = UpkeepTask::Journal(JournalPhase::Incomplete);
        assert_eq!(
            run_pass(&store, epoch - 1, &address, task).await,
            Err(EntityStoreError::Fenced)
        );

        let task = UpkeepTask::Journal(JournalPhase::Valid);
        let error = run_pass(&store, epoch, &address, task).await.unwrap_err().to_string();
        assert!(error.contains("a journal is damaged"), "{error}");
        assert_eq!(store.0.rows.lock().len(), 10);
    }
}
