//! Bytes that count against the quota of a tenant: its states, reminders and replies with a key, the waiting messages
//! that it has sent, and the jobs in its queues.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire;

use super::{EntityStore, rows};
use crate::address::{EntityAddress, QUEUE_KIND};
use crate::error::EntityStoreError;
use crate::limits::{PAGE_ROWS, millis};
use crate::record::{ENTRY_OVERHEAD, EntityRecord};
use crate::wire::EntityMessage;

/// Returns the usage of an entity whose state and reminders have `data_len` bytes.
pub(crate) const fn of_record(id: &str, data_len: usize) -> usize {
    if data_len == 0 { 0 } else { id.len() + data_len + ENTRY_OVERHEAD }
}

/// Returns the usage of a message of `len` bytes, which is an upper bound of the length of its row.
pub(crate) fn of_message(from: &EntityAddress, to: &EntityAddress, len: usize) -> usize {
    from.kind().len() + from.id().len() + to.kind().len() + to.id().len() + len + ENTRY_OVERHEAD
}

/// Reads the usage of a tenant in some kinds.
pub(crate) async fn measure(
    store: &dyn EntityStore,
    kinds: Vec<Arc<str>>,
    tenant: &str,
) -> Result<u64, EntityStoreError> {
    let message = |key: &str, value: &Bytes| {
        let from = rows::parse_sender(key).filter(|from| from.tenant() == tenant)?;
        let len = wire::decode::<EntityMessage>(value).map_or(value.len(), |it| it.len());
        Some(of_message(&from, &rows::parse_message(key)?, len))
    };
    let (mut len, now_ms) = (0, millis(TokioClock.since_epoch()));
    for kind in kinds {
        let states = rows::states(&kind);
        let record = |key: &str, value: &Bytes| {
            let id = key.strip_prefix(&states).unwrap_or_default();
            let len =
                |it: EntityRecord| of_record(id, it.data_len()) + it.keyed_replies_len(now_ms);
            Some(wire::decode(value).map_or(value.len(), len))
        };
        len += sum(store, format!("{states}{tenant}/"), record).await?;
        len += sum(store, format!("{}{tenant}/", rows::kind_replies(&kind)), record).await?;
        len += sum(store, rows::kind_inboxes(&kind), message).await?;
        if &*kind == QUEUE_KIND {
            let jobs = format!("{}{tenant}/", rows::kind_own_rows(&kind));
            len += sum(store, jobs, |key, value| Some(key.len() + value.len())).await?;
        }
    }
    Ok(len)
}

async fn sum(
    store: &dyn EntityStore,
    prefix: String,
    usage: impl Fn(&str, &Bytes) -> Option<usize>,
) -> Result<u64, EntityStoreError> {
    let (end, mut next, mut len) = (rows::end_of(&prefix), Some(prefix), 0);
    while let Some(from) = next {
        let page = store.range(from, end.clone(), PAGE_ROWS).await?;
        len += page.rows.iter().filter_map(|(key, value)| usage(key, value)).sum::<usize>() as u64;
        next = page.next_key();
    }
    Ok(len)
}
