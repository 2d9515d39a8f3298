//! Deletion of all keys with a prefix.
//!
//! The deletion is a series of ordinary transactions, which voters of all releases apply. So no revision has more
//! events than a transaction has operations.

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::Kv;
use super::error::Error;
use crate::kv::command::{KvRejection, Txn, TxnOp};
use crate::kv::limits::{CLAIMS, OPS_MAX};
use crate::kv::state::after_prefix;
use crate::kv::validate::size;
use crate::kv::wire::Consistency;

impl Kv {
    /// Deletes all keys with a prefix, and returns their number. The keys of elections stay: they end with their leases.
    ///
    /// Up to 128 keys with 1 MiB of values are deleted atomically. More keys are deleted in several steps, in the order
    /// of the keys. A key that is put meanwhile may stay.
    ///
    /// # Errors
    ///
    /// [`Error`]. If it [may have run](Error::may_have_run), some keys may be deleted. The call can be repeated.
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<u64, Error> {
        self.delete_selected(prefix.into(), |key| !key.starts_with(CLAIMS.as_bytes())).await
    }

    /// Deletes the selected keys with a prefix, and returns their number.
    pub(super) fn delete_selected(
        &self,
        prefix: Bytes,
        is_selected: fn(&[u8]) -> bool,
    ) -> BoxFuture<'_, Result<u64, Error>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(async move {
            let mut deleted = 0;
            match self.delete_pages(prefix, is_selected, &mut deleted).await {
                Ok(()) => Ok(deleted),
                Err(error) if deleted == 0 => Err(error),
                Err(error) => {
                    Err(error.after_changes(&format!("{deleted} keys were deleted before")))
                }
            }
        })
    }

    async fn delete_pages(
        &self,
        prefix: Bytes,
        is_selected: fn(&[u8]) -> bool,
        deleted: &mut u64,
    ) -> Result<(), Error> {
        let (to, mut next) = (after_prefix(&prefix), Some(prefix));
        while let Some(from) = next {
            let page = self.range(from, to.clone(), OPS_MAX, Consistency::Linearizable).await?;
            next = page.next_key();
            let keys = page.items.into_iter().map(|(key, _)| key).filter(|key| is_selected(key));
            let keys: Vec<Bytes> = keys.collect();
            if keys.is_empty() {
                continue;
            }
            let then = keys.iter().cloned().map(TxnOp::Delete).collect();
            match self.txn(Txn { then, ..Txn::default() }).await {
                // The values have grown since they were read, and do not fit into one result.
                Err(Error::Refused(KvRejection::TooLong { .. })) => {
                    for key in keys {
                        *deleted += u64::from(self.delete(key).await?.is_some());
                    }
                }
                done => *deleted += size(done?.found.iter().flatten().count()),
            }
        }
        Ok(())
    }
}
