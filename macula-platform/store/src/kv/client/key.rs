//! Reads and writes of one key, with the options as methods.
//!
//! `get` and `put` were released as async functions. So their builders are futures themselves.

use std::borrow::Cow;
use std::mem::take;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::Kv;
use super::batches::Batchable;
use super::error::{Error, expected};
use super::ttl::put_with_ttl_if;
use crate::kv::command::{KeyValue, LeaseId, Revision, Txn, TxnOp};
use crate::kv::validate;
use crate::kv::wire::{Consistency, KvRequest, KvResponse};

/// Read of a key, which begins when this is awaited. See [`Kv::get`].
#[derive(derive_more::Debug)]
#[debug("GetBuilder {{ key: {key:?}, .. }}")]
#[must_use = "a key is read when this is awaited"]
pub struct GetBuilder<'a> {
    kv: Cow<'a, Kv>,
    key: Bytes,
    level: Consistency,
    running: Option<BoxFuture<'a, Result<Option<KeyValue>, Error>>>,
}

impl<'a> GetBuilder<'a> {
    pub(super) const fn new(kv: &'a Kv, key: Bytes) -> Self {
        Self { kv: Cow::Borrowed(kv), key, level: Consistency::Linearizable, running: None }
    }

    /// Sets the read consistency. Default: linearizable.
    pub fn consistency(self, level: Consistency) -> Self {
        Self { level, ..self }
    }

    /// Sets the time limit of the read. Default: that of the [client](Kv::timeout).
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { kv: Cow::Owned(self.kv.timeout(timeout)), ..self }
    }
}

impl Future for GetBuilder<'_> {
    type Output = Result<Option<KeyValue>, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { kv, key, level, running } = self.get_mut();
        let start = || Box::pin(read_key(kv.clone(), take(key), *level)) as _;
        running.get_or_insert_with(start).as_mut().poll(context)
    }
}

/// Write of a key, which begins when this is awaited. See [`Kv::put`].
///
/// A key has at most one lease, so only one of [`ttl`](Self::ttl) and [`lease`](Self::lease) can be called. A put without
/// either detaches the key from its lease.
#[derive(derive_more::Debug)]
#[debug("PutBuilder {{ key: {key:?}, .. }}")]
#[must_use = "a key is written when this is awaited"]
pub struct PutBuilder<'a, const HAS_LEASE: bool = false> {
    kv: Cow<'a, Kv>,
    key: Bytes,
    value: Bytes,
    lease: KeyLease,
    running: Option<BoxFuture<'a, Result<Revision, Error>>>,
}

#[derive(Clone, Copy)]
enum KeyLease {
    Granted(Option<LeaseId>),
    Ttl(Duration),
}

impl<'a> PutBuilder<'a> {
    pub(super) const fn new(kv: &'a Kv, key: Bytes, value: Bytes) -> Self {
        Self { kv: Cow::Borrowed(kv), key, value, lease: KeyLease::Granted(None), running: None }
    }

    /// Deletes the key after `ttl`, unless it is put again.
    ///
    /// The key takes one lease, however often it is put. The lease ends when the key is deleted, or put without it.
    pub fn ttl(self, ttl: Duration) -> PutBuilder<'a, true> {
        self.with_lease(KeyLease::Ttl(ttl))
    }

    /// Deletes the key when a [granted](Kv::grant) lease ends. `None` is no lease.
    pub fn lease(self, lease: impl Into<Option<LeaseId>>) -> PutBuilder<'a, true> {
        self.with_lease(KeyLease::Granted(lease.into()))
    }

    fn with_lease(self, lease: KeyLease) -> PutBuilder<'a, true> {
        let Self { kv, key, value, running, .. } = self;
        PutBuilder { kv, key, value, lease, running }
    }
}

impl<const HAS_LEASE: bool> PutBuilder<'_, HAS_LEASE> {
    /// Sets the time limit of the write. Default: that of the [client](Kv::timeout).
    ///
    /// A write with a TTL consists of several requests, each with this limit.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { kv: Cow::Owned(self.kv.timeout(timeout)), ..self }
    }
}

impl<const HAS_LEASE: bool> Future for PutBuilder<'_, HAS_LEASE> {
    type Output = Result<Revision, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { kv, key, value, lease, running } = self.get_mut();
        let start = || Box::pin(write_key(kv.clone(), take(key), take(value), *lease)) as _;
        running.get_or_insert_with(start).as_mut().poll(context)
    }
}

async fn read_key(
    kv: Cow<'_, Kv>,
    key: Bytes,
    level: Consistency,
) -> Result<Option<KeyValue>, Error> {
    validate::key(&key)?;
    let mut request = Batchable::Request(KvRequest::Get { key, level, group: None });
    let answered =
        kv.send_batched(&mut request, Some(level), kv.until()).await.map_err(Error::of_read)?;
    expected!(answered.reply, KvResponse::Got { item, .. } => item)
}

async fn write_key(
    kv: Cow<'_, Kv>,
    key: Bytes,
    value: Bytes,
    lease: KeyLease,
) -> Result<Revision, Error> {
    let response = match lease {
        KeyLease::Granted(None) => return kv.put_blind(key, value).await,
        KeyLease::Ttl(ttl) => Box::pin(put_with_ttl_if(&kv, key, value, ttl, None)).await?.done,
        KeyLease::Granted(lease) => {
            kv.txn(Txn { then: vec![TxnOp::Put { key, value, lease }], ..Txn::default() }).await?
        }
    };
    Ok(response.revision)
}
