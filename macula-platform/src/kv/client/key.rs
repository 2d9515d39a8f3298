//! Reads and writes of one key, with the options as methods.
//!
//! `get` and `put` were released as async functions. So their builders are futures themselves.

use std::fmt::Debug;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::Kv;
use super::error::{Error, expected};
use crate::kv::command::{KeyValue, LeaseId, Revision, Txn, TxnOp};
use crate::kv::validate;
use crate::kv::wire::{Consistency, KvRequest, KvResponse};

impl Kv {
    /// Returns the value of a key, or `None` if the key does not exist. Await the result to read.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub fn get(&self, key: impl Into<Bytes>) -> GetBuilder<'_> {
        GetBuilder { kv: self, key: key.into(), level: Consistency::Linearizable, running: None }
    }

    /// Sets the value of a key, and returns the revision of the change. Await the result to write.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(kv: macula_platform::kv::Kv) -> Result<(), macula_platform::kv::Error> {
    /// kv.put("rooms/blue", "open").await?;
    /// kv.put("sessions/ada", "blue").ttl(Duration::from_secs(30)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutBuilder<'_> {
        PutBuilder { kv: self, key: key.into(), value: value.into(), running: None }
    }

    async fn read_key(&self, key: Bytes, level: Consistency) -> Result<Option<KeyValue>, Error> {
        validate::key(&key)?;
        let response = self.read(&KvRequest::Get { key, level, group: None }, level).await?;
        expected!(response, KvResponse::Got { item, .. } => item)
    }

    async fn write_key(
        &self,
        key: Bytes,
        value: Bytes,
        lease: Option<LeaseId>,
    ) -> Result<Revision, Error> {
        let put = TxnOp::Put { key, value, lease };
        Ok(self.txn(Txn { then: vec![put], ..Txn::default() }).await?.revision)
    }
}

/// Read of a key, which begins when this is awaited. See [`Kv::get`].
#[must_use = "a key is read when this is awaited"]
pub struct GetBuilder<'a> {
    kv: &'a Kv,
    key: Bytes,
    level: Consistency,
    running: Option<BoxFuture<'a, Result<Option<KeyValue>, Error>>>,
}

impl GetBuilder<'_> {
    /// Sets the read consistency. Default: linearizable.
    pub fn consistency(self, level: Consistency) -> Self {
        Self { level, ..self }
    }
}

impl Future for GetBuilder<'_> {
    type Output = Result<Option<KeyValue>, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { kv, key, level, running } = self.get_mut();
        let start = || Box::pin(kv.read_key(key.clone(), *level)) as _;
        running.get_or_insert_with(start).as_mut().poll(context)
    }
}

impl Debug for GetBuilder<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GetBuilder").field("key", &self.key).finish_non_exhaustive()
    }
}

/// Write of a key, which begins when this is awaited. See [`Kv::put`].
///
/// A key has at most one lease, so [`ttl`](Self::ttl) and [`lease`](Self::lease) exclude each other. A put without either
/// detaches the key from its lease.
#[must_use = "a key is written when this is awaited"]
pub struct PutBuilder<'a> {
    kv: &'a Kv,
    key: Bytes,
    value: Bytes,
    running: Option<BoxFuture<'a, Result<Revision, Error>>>,
}

impl PutBuilder<'_> {
    /// Writes a key that is deleted after `ttl`, unless it is put again.
    ///
    /// The key takes one lease, however often it is put. The lease ends when the key is deleted, or put without it.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn ttl(self, ttl: Duration) -> Result<Revision, Error> {
        Ok(self.kv.put_with_ttl_if(self.key, self.value, ttl, None).await?.done.revision)
    }

    /// Writes a key that is deleted when a [granted](Kv::grant) lease ends. `None` is no lease.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn lease(self, lease: impl Into<Option<LeaseId>>) -> Result<Revision, Error> {
        self.kv.write_key(self.key, self.value, lease.into()).await
    }
}

impl Future for PutBuilder<'_> {
    type Output = Result<Revision, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { kv, key, value, running } = self.get_mut();
        let start = || Box::pin(kv.write_key(key.clone(), value.clone(), None)) as _;
        running.get_or_insert_with(start).as_mut().poll(context)
    }
}

impl Debug for PutBuilder<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PutBuilder").field("key", &self.key).finish_non_exhaustive()
    }
}
