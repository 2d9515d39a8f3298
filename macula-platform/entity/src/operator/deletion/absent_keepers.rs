//! Answers to a deletion for keepers that have neither items nor a host, as after a program has stopped using them.
//!
//! Records and notes still name such a keeper, so deletions ask it. The host of the deleted entity answers in its place, and so
//! do the node that waits for a deletion and the node that removes the keeper.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::address::{EntityAddress, SYSTEM_KIND};
use crate::draft::EntityDraft;
use crate::error::{EntityStoreError, Error};
use crate::forwarding::{SettledMessages, settle};
use crate::limits::millis;
use crate::operator::stored::read_record;
use crate::operator::unhosted::{commit_unhosted, is_unhosted, take_epoch};
use crate::operator::unhosted_erasure::STEP_ROWS;
use crate::placement::table::PlacementTable;
use crate::rows;
use crate::rows::record::{EntityRecord, encode};
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::store::EntityStore;
use crate::store::scan::RowScan;
use crate::system_kind::KeeperContent;
use crate::wire::EntityMessage;
use crate::wire::erasure::{ERASE_ITEMS_REQUEST, ERASURE_RECEIPT, ErasureReceipt};

/// Time for which a host collects the requests to a keeper, so that they share an epoch and a commit.
const ANSWER_DELAY: Duration = Duration::from_secs(1);

/// Keepers without a host for which this host will answer soon.
#[derive(Debug, Clone, Default)]
pub(crate) struct PlannedAnswers(Arc<Mutex<BTreeSet<EntityAddress>>>);

impl PlannedAnswers {
    /// Returns the task that answers for a keeper which has got a message; `None` if such a task already waits.
    pub(crate) fn plan(
        &self,
        runtime: &EntityRuntime,
        keeper: EntityAddress,
    ) -> Option<impl Future<Output = ()> + use<>> {
        if !self.0.lock().insert(keeper.clone()) {
            return None;
        }

        let planned = self.clone();
        let runtime = runtime.clone();
        Some(async move {
            sleep(ANSWER_DELAY).await;
            planned.0.lock().remove(&keeper);
            if let Ok(table) = runtime.0.directory.view() {
                // After a failure, the answer to the next deletion takes these requests too.
                drop(Box::pin(answer_all(&runtime, &table, &keeper)).await);
            }
        })
    }
}

/// Answers the deletions that wait for a keeper, if that has neither items nor a host.
pub(crate) async fn answer_all(
    runtime: &EntityRuntime,
    table: &PlacementTable,
    keeper: &EntityAddress,
) -> Result<(), Error> {
    let Some((marker, _)) = &table.marker else { return Ok(()) };
    if !is_unhosted(table, keeper) || runtime.check_kind_access(SYSTEM_KIND).is_err() {
        return Ok(());
    }
    let store = runtime.0.parts.stores.open_marked(marker).await?;

    // If a round leaves the same requests, a host or another node has taken over.
    let mut earlier = Vec::new();
    while let Some((_, requests)) = read_requests(runtime, &*store, keeper).await?
        && !requests.is_empty()
        && requests != earlier
    {
        Box::pin(send_receipts(runtime, table, &*store, keeper)).await?;
        earlier = requests;
    }
    Ok(())
}

/// Answers for the absent keepers that a deleted entity awaits, or for one keeper. Returns a keeper that needs a host.
pub(super) async fn answer(
    runtime: &EntityRuntime,
    table: &PlacementTable,
    address: &EntityAddress,
) -> Result<Option<EntityAddress>, Error> {
    let Some((marker, _)) = &table.marker else { return Ok(None) };
    if table.is_copying || table.hosted_kinds().any(|kind| kind == SYSTEM_KIND) {
        return Ok(None);
    }
    let store = runtime.0.parts.stores.open_marked(marker).await?;

    let keepers: Vec<_> = if address.is_keeper() {
        vec![address.clone()]
    } else {
        let record = read_record(&*store, address).await?;
        let names = record.awaited_keepers();
        names.filter_map(|name| EntityAddress::new(SYSTEM_KIND, name).ok()).collect()
    };
    if runtime.check_kind_access(SYSTEM_KIND).is_err() {
        return Ok(keepers.into_iter().next());
    }

    let mut needs_host = None;
    let mut has_answered = false;
    for keeper in keepers {
        // This read takes no epoch, so that a wait fails no change of an operator.
        match read_requests(runtime, &*store, &keeper).await? {
            None => needs_host = Some(keeper),
            Some((_, requests)) if requests.is_empty() => {}
            Some(_) => {
                Box::pin(send_receipts(runtime, table, &*store, &keeper)).await?;
                has_answered = true;
            }
        }
    }

    if has_answered {
        Box::pin(remove_notes(runtime, table, &*store, address.kind())).await?;
    }
    Ok(needs_host)
}

/// Returns the record of a keeper without items, and the keys of the first requests of deletions. `None` if only a host can go on.
async fn read_requests(
    runtime: &EntityRuntime,
    store: &dyn EntityStore,
    keeper: &EntityAddress,
) -> Result<Option<(EntityRecord, Vec<String>)>, Error> {
    Box::pin(settle(store, SettledMessages::To(keeper))).await?;
    let inbox = RowScan::of_prefix(store, &rows::inbox(keeper));
    let page = inbox.page_rows(STEP_ROWS).first_page().await?;
    let record = read_record(store, keeper).await?;

    // A request behind another message may be meant for the item in that message.
    let leading = page.rows.iter().take_while(|(_, row)| is_erasure(row));
    let may_answer = |key: &String| {
        rows::parse_sender(key).is_some_and(|sender| runtime.check_access(&sender).is_ok())
    };
    let requests: Vec<_> = leading.map(|(key, _)| key.clone()).filter(may_answer).collect();

    let is_stuck = requests.is_empty() && !page.rows.is_empty();
    let content = KeeperContent::of(runtime.system(), record.state.as_deref());
    let is_empty = matches!(content, KeeperContent::Empty);
    Ok((is_empty && !is_stuck).then_some((record, requests)))
}

/// Replaces the first requests by their receipts, which the hosts of the entities find by their sweeps.
async fn send_receipts(
    runtime: &EntityRuntime,
    table: &PlacementTable,
    store: &dyn EntityStore,
    keeper: &EntityAddress,
) -> Result<(), Error> {
    if !is_unhosted(table, keeper) {
        return Ok(());
    }
    let _lock = runtime.0.unhosted_changes.lock().await;
    let Some(taken) = take_epoch(runtime, table, store, keeper).await? else { return Ok(()) };
    let Some((record, requests)) = read_requests(runtime, store, keeper).await? else {
        return Ok(());
    };

    let now_ms = millis(TokioClock.since_epoch());
    let mut draft = EntityDraft::new(Some(record));
    for key in requests {
        let Some((sender, stamp)) = rows::parse_sender(&key).zip(rows::parse_stamp(&key)) else {
            continue;
        };
        let body = encode(&ErasureReceipt { stamp, is_complete: true });
        let receipt = EntityMessage { name: ERASURE_RECEIPT.to_owned(), body };
        draft.send(keeper, sender, receipt, now_ms);
        draft.pending_mut().add_row(key, None);
    }

    // The record keeps its stamp, so that later reports of a keeper with that name are behind these receipts.
    match commit_unhosted(store, draft.take_commit(keeper, taken.epoch, now_ms)).await {
        // A host or another deletion has come, and answers.
        Ok(()) | Err(EntityStoreError::Fenced) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Removes the notes of a kind that stand for no keeper and no item on its way, so that further deletions ask nothing.
///
/// The record of its entity names the keeper of a later item for ten minutes, and then has the note written again.
async fn remove_notes(
    runtime: &EntityRuntime,
    table: &PlacementTable,
    store: &dyn EntityStore,
    kind: &str,
) -> Result<(), Error> {
    let mut unused: BTreeSet<_> = table.keeper_notes.notes(kind).collect();
    if unused.is_empty() {
        return Ok(());
    }

    // A message may become an item meanwhile, so the messages are read first.
    Box::pin(settle(store, SettledMessages::All)).await?;
    let visit_message = |key: &str, row: &Bytes| {
        if let Some(keeper) = rows::parse_message(key)
            && !is_erasure(row)
        {
            unused.retain(|note| !note.matches(keeper.id()));
        }
    };
    RowScan::of_prefix(store, &rows::kind_inboxes(SYSTEM_KIND)).for_each(visit_message).await?;

    let states = rows::states(SYSTEM_KIND);
    let visit_record = |key: &str, row: &Bytes| {
        if !EntityRecord::from_row(row).is_ok_and(|record| record.state.is_none()) {
            unused.retain(|note| !note.matches(key.strip_prefix(&states).unwrap_or(key)));
        }
    };
    RowScan::of_prefix(store, &states).for_each(visit_record).await?;

    let kv = runtime.0.parts.kv.for_new_user();
    for note in unused {
        // A note that stays only costs messages, and the next answer removes it.
        drop(kv.delete(note.key(kind)).await);
    }
    Ok(())
}

fn is_erasure(row: &Bytes) -> bool {
    wire::decode::<EntityMessage>(row).is_ok_and(|message| message.name == ERASE_ITEMS_REQUEST)
}
