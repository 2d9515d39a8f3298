//! Keys with a TTL: each has one lease, however often it is refreshed.
//!
//! A refresh renews the key's lease if it can. Otherwise the key gets a new lease, and the
//! [leader](crate::kv::server::leases) revokes the previous one.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::error::Error;
use super::{Kv, TxnResponse};
use crate::kv::command::{
    Compare, KeyValue, KvRejection, LeaseId, Revision, Txn, TxnCondition, TxnOp,
};
use crate::kv::validate::{self, millis};
use crate::kv::wire::{Consistency, LeaseQuery, LeaseUse};

/// Maximum number of attempts to put a key with its present lease, while other clients change the key.
const REFRESHES_MAX: usize = 4;

/// Result of a conditional put with a TTL.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TtlPutResponse {
    /// Result of the put. If the condition does not hold, it has the current value.
    pub done: TxnResponse,
    /// Lease of the key, if the key was put.
    pub lease: Option<LeaseId>,
}

/// Puts a key with a TTL, if its last change was at the revision `expected`. Revision 0 is a key that does not exist.
///
/// # Errors
///
/// [`Error`].
pub fn put_with_ttl_if(
    kv: &Kv,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
    expected: Option<Revision>,
) -> BoxFuture<'_, Result<TtlPutResponse, Error>> {
    // Boxed, so that programs do not compile it again.
    Box::pin(TtlPut { kv, key, value, ttl, expected }.run())
}

/// Put with a TTL.
struct TtlPut<'a> {
    kv: &'a Kv,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
    /// Required revision of the key's last change; 0 if the key must not exist.
    expected: Option<Revision>,
}

impl TtlPut<'_> {
    async fn run(self) -> Result<TtlPutResponse, Error> {
        validate::ttl(millis(self.ttl))?;
        validate::txn(&self.txn(0, None))?;

        if let Some(item) = self.kv.get(self.key.clone()).await?
            && let Some(response) = self.refresh(item).await?
        {
            return Ok(response);
        }

        let lease =
            self.kv.grant_lease(self.ttl, LeaseUse::Key).await.map_err(Error::of_read)?.lease;
        let done = self.kv.txn(self.txn(lease, self.expected)).await;
        let may_have_key = match &done {
            Ok(done) => done.held,
            Err(error) => error.may_have_run(),
        };
        if !may_have_key {
            // The lease never had a key. If the revocation fails, the lease expires.
            drop(self.kv.revoke(lease).await);
        }

        let done = done?;
        Ok(TtlPutResponse { lease: done.held.then_some(lease), done })
    }

    fn txn(&self, lease: LeaseId, expected: Option<Revision>) -> Txn {
        let key = || self.key.clone();
        let holds = |revision| match revision {
            0 => Compare::Absent,
            revision => Compare::ModifiedAt(revision),
        };
        let condition =
            expected.map(|revision| TxnCondition { key: key(), holds: holds(revision) });
        Txn {
            conditions: condition.into_iter().collect(),
            then: vec![TxnOp::Put { key: key(), value: self.value.clone(), lease: Some(lease) }],
            otherwise: vec![TxnOp::Get(key())],
        }
    }

    /// Puts the key with the lease that it has. Returns `None` if the key needs another lease.
    async fn refresh(&self, item: KeyValue) -> Result<Option<TtlPutResponse>, Error> {
        // A put whose condition does not hold must not extend the TTL.
        let is_expected = self.expected.is_none_or(|expected| expected == item.modified);
        let Some(lease) = item.lease else { return Ok(None) };
        if !is_expected || !self.renew(lease).await? {
            return Ok(None);
        }

        let mut modified = item.modified;
        for _ in 0..REFRESHES_MAX {
            // If the key has left the lease meanwhile, the leader is about to revoke that. So the put has a condition.
            let done = match self.kv.txn(self.txn(lease, Some(modified))).await {
                Err(Error::Refused(KvRejection::NoLease(_))) => break,
                done => done?,
            };
            if done.held || self.expected.is_some() {
                return Ok(Some(TtlPutResponse { lease: done.held.then_some(lease), done }));
            }
            match done.found.into_iter().next().flatten() {
                Some(item) if item.lease == Some(lease) => modified = item.modified,
                Some(_) | None => break,
            }
        }
        Ok(None)
    }

    /// Renews a lease if this node has granted it for this key alone, with the same TTL. Returns whether it did.
    async fn renew(&self, lease: LeaseId) -> Result<bool, Error> {
        let query = LeaseQuery { from: lease, max: 1, with_keys: false, level: Consistency::Lease };
        let (listed, _has_more) = match self.kv.listed_leases(query).await {
            Err(Error::Unsupported(_)) => return Ok(false),
            page => page?,
        };

        let own = Some(self.kv.inner.router.voters.parts.node.into());
        let fits = listed.first().is_some_and(|listed| {
            let is_alone = listed.is_for_key && listed.key_count == 1;
            is_alone
                && listed.id == lease
                && listed.ttl_ms == millis(self.ttl)
                && listed.owner == own
        });
        if !fits {
            return Ok(false);
        }

        match self.kv.keep_alive(lease).await {
            Ok(_) => Ok(true),
            Err(Error::Refused(KvRejection::NoLease(_))) => Ok(false),
            Err(error) => Err(error.of_read()),
        }
    }
}
