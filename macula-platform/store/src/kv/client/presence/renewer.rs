//! Keeps a node present: a key on a lease, which is renewed, and granted again when it is lost.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::backoff::exponential_delay;
use macula_core::supervision::background::stopped;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::PresenceRecord;
use crate::kv::client::Kv;
use crate::kv::client::error::Error;
use crate::kv::client::value::encode_value;
use crate::kv::command::{KvRejection, LeaseId};
use crate::kv::wire::{Consistency, LeaseUse};

/// Number of renewals in the TTL of a lease.
const RENEWALS: u32 = 3;

/// Delay after the first failed request. The longest is the time between two renewals.
const RETRY: Duration = Duration::from_millis(50);

/// Maximum time of a drain or an orderly stop for the cluster to delete the key.
pub(super) const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Client that keeps a key on a lease.
#[derive(Debug)]
pub(super) struct PresenceRenewer {
    kv: Kv,
    key: Bytes,
    ttl: Duration,
    /// Lease of the key, also of an earlier incarnation of the worker.
    lease: Mutex<Option<LeaseId>>,
}

impl PresenceRenewer {
    pub(super) fn new(kv: &Kv, key: String, ttl: Duration) -> Self {
        Self { kv: kv.for_new_user(), key: key.into(), ttl, lease: Mutex::default() }
    }

    /// Keeps the node present while it does not drain, until the worker is stopped gracefully.
    pub(super) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            biased;
            () = stopped(&mut stop) => {}
            () = self.follow_drains() => {}
        }
        self.leave().await;
    }

    async fn follow_drains(&self) {
        let drain = self.kv.drain_signal();
        loop {
            drain.cancelled().await;
            // A drain waits for this hold, and so for the deletion of the key.
            let hold = drain.hold("presence");
            tokio::select! {
                biased;
                () = drain.begun() => {}
                () = self.keep_present() => {}
            }
            self.leave().await;
            drop(hold);
        }
    }

    /// Deletes the key with its lease.
    async fn leave(&self) {
        let lease = *self.lease.lock();
        if let Some(lease) = lease {
            // A lease that is not revoked expires by itself.
            drop(self.kv.timeout(LEAVE_TIMEOUT).revoke(lease).await);
            *self.lease.lock() = None;
        }
    }

    async fn keep_present(&self) {
        let interval = self.ttl / RENEWALS;
        let mut failures = 0;
        let mut degraded = None;
        loop {
            let pause = match self.renew().await {
                Ok(()) => {
                    failures = 0;
                    drop(degraded.take());
                    interval
                }
                Err(error) => {
                    if failures == 0 {
                        tracing::warn!(
                            key = %String::from_utf8_lossy(&self.key), %error,
                            "other nodes may not see that this node is present, retrying"
                        );
                    }
                    let key = String::from_utf8_lossy(&self.key);
                    degraded =
                        self.kv.degrade("presence", format!("cannot renew {key:?}: {error}"));
                    failures += 1;
                    exponential_delay(RETRY, interval, failures)
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Renews the lease, and requests another one at the next call if it is lost.
    async fn renew(&self) -> Result<(), Error> {
        let renewed = self.renew_or_grant().await;
        let is_lost = matches!(
            renewed,
            Err(Error::Refused(KvRejection::NoLease(_)) | Error::ClusterReplaced { .. })
        );
        if is_lost {
            *self.lease.lock() = None;
        }
        renewed
    }

    async fn renew_or_grant(&self) -> Result<(), Error> {
        let known = *self.lease.lock();
        let lease = if let Some(lease) = known {
            self.kv.keep_alive(lease).await?;
            if self.has_key(lease).await? {
                return Ok(());
            }
            lease
        } else {
            let lease = self.kv.grant_lease(self.ttl, LeaseUse::Subsystem).await?.lease;
            *self.lease.lock() = Some(lease);
            lease
        };

        let value = encode_value(&PresenceRecord {}, None)?;
        self.kv.put(self.key.clone(), value).lease(lease).await?;
        Ok(())
    }

    /// Returns whether the key is there, on this lease. An operator may have deleted it.
    async fn has_key(&self, lease: LeaseId) -> Result<bool, Error> {
        let item = self.kv.get(self.key.clone()).consistency(Consistency::Stale).await?;
        Ok(item.is_some_and(|item| item.lease == Some(lease)))
    }
}
