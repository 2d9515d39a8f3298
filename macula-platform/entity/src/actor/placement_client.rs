//! Requests of the placement to the voters. Each returns the input with its result, and records a failure.

use std::time::Duration;

use macula_platform_store::kv::command::{KvRejection, LeaseId, Txn};
use macula_platform_store::kv::{self, Kv, StoreClientInternals as _};

use crate::proto::placement::{Input, LeaseRenewal};
use crate::runtime::EntityRuntime;
use crate::runtime::condition::HostOperation;

#[derive(Clone)]
pub(super) struct PlacementClient {
    runtime: EntityRuntime,
    kv: Kv,
}

impl PlacementClient {
    pub(super) fn new(runtime: EntityRuntime) -> Self {
        let parts = &runtime.0.parts;
        Self { kv: parts.kv.for_new_user().timeout(parts.config.lease_ttl), runtime }
    }

    pub(super) async fn grant(self, ttl: Duration) -> Input {
        let granted = self.kv.grant_private(ttl).await;
        self.runtime.record(HostOperation::Lease, granted.as_ref().err());
        Input::Granted(granted.ok().map(|grant| (grant.lease, grant.until)))
    }

    pub(super) async fn renew(self, lease: LeaseId) -> Input {
        // A voter that has died must not use up the lease.
        let kv = self.kv.timeout(self.runtime.0.parts.config.lease_ttl / 3);
        let renewed = kv.keep_alive(lease).await;
        self.runtime.record(HostOperation::Lease, renewed.as_ref().err());
        let renewal = match renewed {
            Ok(grant) => LeaseRenewal::Until(grant.until),
            Err(
                kv::Error::Refused(KvRejection::NoLease(_)) | kv::Error::ClusterReplaced { .. },
            ) => LeaseRenewal::Ended,
            Err(_) => LeaseRenewal::Failed,
        };
        Input::Renewed { lease, renewal }
    }

    pub(super) async fn revoke(self, lease: LeaseId) -> Input {
        // If this fails, the lease expires.
        drop(self.kv.revoke(lease).await);
        Input::Revoked
    }

    pub(super) async fn txn(self, txn: Txn) -> Input {
        // At a stop, the revocation may overtake a transaction. Otherwise the renewal reports that the lease has ended.
        let has_ended = |error: &_| matches!(error, kv::Error::Refused(KvRejection::NoLease(_)));
        let failure = self.kv.txn(txn).await.err().filter(|error| !has_ended(error));
        self.runtime.record(HostOperation::Placement, failure);
        Input::TxnDone
    }
}
