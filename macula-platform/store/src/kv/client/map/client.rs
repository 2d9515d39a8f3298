//! Reads and writes of the keys with a prefix, without the type of their values.

use std::sync::Arc;

use bytes::Bytes;

use crate::kv::client::error::Error;
use crate::kv::client::{Kv, TxnResponse};
use crate::kv::command::{Compare, Revision, Txn, TxnCondition, TxnOp};

/// Client of the keys with a prefix.
#[derive(Debug, Clone)]
pub(super) struct MapClient {
    pub(super) kv: Kv,
    pub(super) prefix: Arc<str>,
    guard: Option<WriteGuard>,
}

/// Condition of all writes: a key exists, and was created at this revision.
#[derive(Debug, Clone)]
struct WriteGuard {
    key: Bytes,
    created: Revision,
}

impl MapClient {
    pub(super) const fn new(kv: Kv, prefix: Arc<str>) -> Self {
        Self { kv, prefix, guard: None }
    }

    /// Returns a client whose writes are made only while a key exists that was created at this revision.
    pub(super) fn guarded(&self, key: Bytes, created: Revision) -> Self {
        Self { guard: Some(WriteGuard { key, created }), ..self.clone() }
    }

    /// Returns a client that relies on nothing that was read or written before.
    pub(super) fn for_new_user(&self) -> Self {
        Self { kv: self.kv.for_new_user(), ..self.clone() }
    }

    /// Returns the key of the store for a key of the map.
    pub(super) fn key(&self, key: &str) -> Bytes {
        Bytes::from([self.prefix.as_bytes(), key.as_bytes()].concat())
    }

    /// Returns the prefix as a key of the store.
    pub(super) fn prefix_key(&self) -> Bytes {
        self.key("")
    }

    /// Runs an operation. Returns its result and the revision, or `None` if the comparison with the current value does
    /// not hold.
    ///
    /// # Errors
    ///
    /// [`Error::Deposed`] if the guard's key is gone, and as [`Kv::txn`].
    pub(super) async fn change_if(
        &self,
        holds: Option<Compare>,
        op: TxnOp,
    ) -> Result<Option<TxnResponse>, Error> {
        let own = holds.map(|holds| TxnCondition { key: op.key().clone(), holds });
        let txn =
            Txn { conditions: own.into_iter().collect(), then: vec![op], otherwise: Vec::new() };
        let done = match &self.guard {
            Some(WriteGuard { key, created }) => self.kv.guarded_txn(txn, key, *created).await?,
            None => self.kv.txn(txn).await?,
        };
        Ok(done.held.then_some(done))
    }

    /// Runs an operation, whatever the current value is.
    ///
    /// # Errors
    ///
    /// As [`change_if`](Self::change_if).
    pub(super) async fn change(&self, op: TxnOp) -> Result<TxnResponse, Error> {
        let done = self.change_if(None, op).await?;
        done.ok_or_else(|| {
            Error::NotDone("a transaction without conditions was refused".to_owned())
        })
    }
}
