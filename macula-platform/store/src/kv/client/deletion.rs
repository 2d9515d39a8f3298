//! Deletion of all keys with a prefix.
//!
//! The deletion is a series of ordinary transactions, which voters of all releases apply. So no revision has more
//! events than a transaction has operations.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::network::PartPath;

use super::Kv;
use super::error::Error;
use crate::kv::command::{KvRejection, Txn, TxnCondition, TxnOp};
use crate::kv::hosted_rows::{self, HOSTED_ROWS, ROW_DELETION, ROW_STORE};
use crate::kv::limits::OPS_MAX;
use crate::kv::reserved_keys::{KeyUsers, row_of};
use crate::kv::state::after_prefix;
use crate::kv::validate::size;
use crate::kv::wire::Consistency;

/// Selection of the keys that are deleted.
type KeySelection<'a> = &'a (dyn Fn(&[u8]) -> bool + Sync);

/// Deletes the keys with a prefix, except for the reserved ones that have to stay. Returns their number.
pub(super) fn delete_below(
    kv: &Kv,
    prefix: Bytes,
    is_forced: bool,
) -> BoxFuture<'_, Result<u64, Error>> {
    Box::pin(async move {
        let path = PartPath::Prefix(&prefix);
        let deletes_rows =
            path.meets(HOSTED_ROWS) && (is_forced || check_unused_rows(kv, &prefix).await?);
        let guard = if deletes_rows { vec![hosted_rows::deletion_mark()] } else { Vec::new() };

        let is_selected = |key: &[u8]| {
            row_of(key).is_none_or(|row| match row.writers {
                KeyUsers::LeaseOwner => false,
                KeyUsers::Hosts if hosted_rows::is_row(key) => deletes_rows,
                KeyUsers::Hosts => is_forced || path.is_within(row.name),
                _ => path.is_within(row.name),
            })
        };
        delete_selected(kv, prefix.clone(), &is_selected, guard).await
    })
}

/// Returns true if a prefix covers rows that their hosts have left when they moved to another store.
///
/// Returns false if it covers no rows, and an error if it covers rows that are in use.
async fn check_unused_rows(kv: &Kv, prefix: &Bytes) -> Result<bool, Error> {
    let first = prefix.clone().max(HOSTED_ROWS.into());
    let end = after_prefix(&first);
    if kv.range(first, end, 1, Consistency::Linearizable).await?.items.is_empty() {
        return Ok(false);
    }

    match kv.get(ROW_STORE).await? {
        Some(store) if hosted_rows::names_other_store(&store) => Ok(true),
        _ => Err(Error::HasEntities),
    }
}

/// Deletes the selected keys with a prefix, and returns their number. Each transaction has the conditions `guard`.
pub(super) fn delete_selected<'a>(
    kv: &'a Kv,
    prefix: Bytes,
    is_selected: KeySelection<'a>,
    guard: Vec<TxnCondition>,
) -> BoxFuture<'a, Result<u64, Error>> {
    // Boxed, so that programs do not compile it again.
    Box::pin(async move {
        let mut deleted = 0;
        match delete_pages(kv, prefix, is_selected, &guard, &mut deleted).await {
            Ok(()) => Ok(deleted),
            Err(error) if deleted == 0 => Err(error),
            Err(error) => Err(error.after_changes(&format!("{deleted} keys were deleted before"))),
        }
    })
}

async fn delete_pages(
    kv: &Kv,
    prefix: Bytes,
    is_selected: KeySelection<'_>,
    guard: &[TxnCondition],
    deleted: &mut u64,
) -> Result<(), Error> {
    let to = after_prefix(&prefix);
    let mut next = Some(prefix);
    let delete = |keys: Vec<Bytes>| async move {
        let then = keys.into_iter().map(TxnOp::Delete).collect();
        let done = kv.txn(Txn { conditions: guard.to_vec(), then, otherwise: Vec::new() }).await?;
        if !done.held {
            return Err(Error::NotDone(format!("the key {ROW_DELETION} exists: delete it first")));
        }
        Ok(size(done.found.iter().flatten().count()))
    };

    while let Some(from) = next {
        let page = kv.range(from, to.clone(), OPS_MAX, Consistency::Linearizable).await?;
        next = page.next_key();
        let keys = page.items.into_iter().map(|(key, _)| key).filter(|key| is_selected(key));
        let keys: Vec<Bytes> = keys.collect();
        if keys.is_empty() {
            continue;
        }

        match delete(keys.clone()).await {
            // The values have grown since they were read, and do not fit into one result.
            Err(Error::Refused(KvRejection::TooLong { .. })) => {
                for key in keys {
                    *deleted += delete(vec![key]).await?;
                }
            }
            done => *deleted += done?,
        }
    }
    Ok(())
}
