//! Bytes that count against the quota of a tenant: its records with their labels and failures, its stored replies, the
//! waiting messages that it has sent, and the rows of its collections and keepers.
//!
//! An expired reply stays in the store until its entity is in memory again. So a measurement either counts such a reply, or
//! names its entity, which the host then wakes.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire;

use super::record::{ENTRY_OVERHEAD, EXPIRED_LEN_MAX, EntityRecord};
use crate::address::EntityAddress;
use crate::error::EntityStoreError;
use crate::limits::millis;
use crate::rows::outbox::{self, OUTBOX};
use crate::rows::{self, journal};
use crate::store::EntityStore;
use crate::store::scan::RowScan;
use crate::wire::EntityMessage;

/// Maximum number of entities that one measurement wakes, so that the longest addresses fit into a notice.
const WOKEN_MAX: usize = 128;

/// Usage of a tenant in the store, in bytes.
#[derive(Debug, Default)]
pub(crate) struct TenantMeasurement {
    /// Usage that stays until a request of the tenant removes it.
    pub(crate) data_len: usize,
    /// Usage of the replies that have not expired.
    pub(crate) replies_len: usize,
    /// Entities whose expired replies are not counted, and have to be deleted.
    pub(crate) to_wake: BTreeSet<EntityAddress>,
}

impl TenantMeasurement {
    /// Counts a record or a row of replies. `name` is the part of its key from the id on.
    fn add_record(&mut self, kind: &str, name: &str, value: &Bytes, now_ms: u64) {
        let id = name.split_once('\t').map_or(name, |(id, _)| id);
        let Ok(mut record) = EntityRecord::from_row(value) else {
            self.data_len += name.len() + value.len();
            return;
        };
        self.data_len += of_record(id, &record) + record.failures.stored_len();

        let expired_len = record.expired_replies_len(now_ms);
        record.prune(now_ms);
        self.replies_len += of_replies(id, &record);

        let is_reply_row = id != name;
        let tolerated_len = if is_reply_row { 0 } else { EXPIRED_LEN_MAX };
        if expired_len > tolerated_len
            && self.to_wake.len() < WOKEN_MAX
            && let Ok(address) = EntityAddress::new(kind, id)
        {
            self.to_wake.insert(address);
        } else {
            self.data_len += expired_len;
        }
    }
}

/// Returns the usage of the keys of a record or a reply: each can need a row, and another one in the index of due times.
pub(crate) const fn of_keys(id: &str) -> usize {
    2 * id.len()
}

/// Returns the usage of the replies in a record.
pub(crate) fn of_replies(id: &str, record: &EntityRecord) -> usize {
    record.replies_len() + record.reply_count() * of_keys(id)
}

/// Returns the usage of a record without its replies and failures.
pub(crate) fn of_record(id: &str, record: &EntityRecord) -> usize {
    of_data(id, record.data_len(), record.labels.len(), record.expires_ms)
}

/// Returns the usage of an entity whose state, reminders and labels have `data_len` bytes. An expiry alone needs rows too.
pub(crate) const fn of_data(
    id: &str,
    data_len: usize,
    label_count: usize,
    expires_ms: Option<u64>,
) -> usize {
    if data_len == 0 && expires_ms.is_none() {
        return 0;
    }
    of_keys(id) + label_count * id.len() + data_len + ENTRY_OVERHEAD
}

/// Returns the usage of a message of `len` bytes, which is an upper bound of the length of its row.
pub(crate) fn of_message(from: &EntityAddress, to: &EntityAddress, len: usize) -> usize {
    from.kind().len() + from.id().len() + to.kind().len() + to.id().len() + len + ENTRY_OVERHEAD
}

/// Returns the usage of a row of an entity's own, without its value.
pub(crate) fn of_own_row(address: &EntityAddress, key: &str) -> usize {
    rows::own_rows(address).len() + key.len()
}

/// Converts a length into a growth.
pub(crate) fn signed(len: usize) -> i64 {
    i64::try_from(len).unwrap_or(i64::MAX)
}

/// Reads the usage of a tenant in some kinds. A server that is down is left out, so that the tenant can use the others.
pub(crate) async fn measure(
    store: &dyn EntityStore,
    kinds: Vec<Arc<str>>,
    tenant: &str,
) -> Result<TenantMeasurement, EntityStoreError> {
    let now_ms = millis(TokioClock.since_epoch());
    let mut found = TenantMeasurement::default();
    let scan = |prefix: &str| RowScan::of_prefix(store, prefix).available();

    if store.servers().is_some() {
        let add_message = |key: &str, value: &Bytes| {
            let usage = outbox::inbox_key(key).and_then(|key| of_message_row(tenant, key, value));
            found.data_len += usage.unwrap_or(0);
        };
        scan(OUTBOX).for_each(add_message).await?;
    }

    for kind in kinds {
        for table in [rows::states(&kind), rows::kind_replies(&kind)] {
            let add_record = |key: &str, value: &Bytes| {
                let name = key.strip_prefix(&table).unwrap_or(key);
                found.add_record(&kind, name, value, now_ms);
            };
            scan(&format!("{table}{tenant}/")).for_each(add_record).await?;
        }

        let add_message = |key: &str, value: &Bytes| {
            found.data_len += of_message_row(tenant, key, value).unwrap_or(0);
        };
        scan(&rows::kind_inboxes(&kind)).for_each(add_message).await?;

        // A journal lasts only moments, and its host counts its writes meanwhile.
        let add_row = |key: &str, value: &Bytes| {
            if !key.split_once('\t').is_some_and(|(_, own)| own.starts_with(journal::PREFIX)) {
                found.data_len += key.len() + value.len();
            }
        };
        scan(&format!("{}{tenant}/", rows::kind_own_rows(&kind))).for_each(add_row).await?;
    }
    Ok(found)
}

/// Returns the usage of a waiting message; `None` if another tenant has sent it.
fn of_message_row(tenant: &str, key: &str, value: &Bytes) -> Option<usize> {
    let from = rows::parse_sender(key).filter(|from| from.tenant() == tenant)?;
    let len = wire::decode::<EntityMessage>(value).map_or(value.len(), |message| message.len());
    Some(of_message(&from, &rows::parse_message(key)?, len))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn measurement_counts_entries_and_no_journal() {
        let prefix = rows::own_rows(&EntityAddress::new("cart", "acme/a").unwrap());
        let entry = format!("{prefix}entry");
        let store = MemoryStore::default();
        for key in [entry.clone(), format!("{prefix}{}0", journal::PREFIX)] {
            store.rows.lock().insert(key, "value".into());
        }

        let found = measure(&store, vec!["cart".into()], "acme").await.unwrap();
        assert_eq!(found.data_len, entry.len() + "value".len());
    }
}
