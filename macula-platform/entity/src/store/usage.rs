//! Bytes that count against the quota of a tenant: its states, its reminders, and the waiting messages that it has sent.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::wire;

use super::{EntityStore, rows};
use crate::address::EntityAddress;
use crate::error::EntityStoreError;
use crate::limits::PAGE_ROWS;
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
    let mut len = 0;
    for kind in kinds {
        let states = rows::states(&kind);
        let record = |key: &str, value: &Bytes| {
            let len = wire::decode::<EntityRecord>(value).map_or(value.len(), |it| it.data_len());
            Some(of_record(key.strip_prefix(&states)?, len))
        };
        len += sum(store, format!("{states}{tenant}/"), record).await?;
        len += sum(store, rows::kind_inboxes(&kind), message).await?;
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
        next = page.rows.last().filter(|_| page.has_more).map(|(key, _)| rows::after(key));
    }
    Ok(len)
}
