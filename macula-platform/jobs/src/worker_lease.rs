//! Leases of workers: keys at the voters by which workers show that they live, while they cannot reach their queue.
//!
//! A lease needs neither the store of the entities nor an owner. [`crate::proto`] has the rules for its use.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use macula_platform_entity::{EntityRuntime, EntityRuntimeInternals as _, Error, SystemAccess};
use macula_platform_store::kv::command::{KvRejection, LeaseId, Txn, TxnOp};
use macula_platform_store::kv::{self, Kv, StoreClientInternals as _};
use tokio::time::sleep;

use crate::queue_kind::QUEUE_KIND;

/// Time for which a lease outlasts its last renewal.
const TTL: Duration = Duration::from_secs(10);

/// Time limit of one request to the voters.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Number of leases that one queue reads at the same time.
const READS_MAX: usize = 16;

/// Lease of one worker at the voters, with a key that names the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WorkerLease(LeaseId);

impl WorkerLease {
    /// Takes a lease for a worker.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`] without the right to all queues, or another [`Error`] if the voters do not respond.
    pub(crate) async fn take(runtime: &EntityRuntime, worker: u64) -> Result<Self, Error> {
        runtime.check_kind_access(QUEUE_KIND)?;
        let kv = client(runtime);

        // Each lease has its own key, so that the late write for an earlier one cannot replace this one.
        let lease = kv.grant_private(TTL).await?.lease;
        let key = format!("{}{worker}/{lease}", SystemAccess::key_prefix()).into();
        let put = TxnOp::Put { key, value: Bytes::new(), lease: Some(lease) };
        kv.txn(Txn { then: vec![put], ..Txn::default() }).await?;
        Ok(Self(lease))
    }

    /// Renews the lease. After `Ok`, its key has existed without a gap until the time of this call.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] if the lease is of no further use, or another [`Error`] if the voters do not respond.
    pub(crate) async fn renew(self, runtime: &EntityRuntime) -> Result<Self, Error> {
        let kv = client(runtime);
        kv.keep_alive(self.0).await.map_err(|error| match error {
            kv::Error::Refused(KvRejection::NoLease(_)) | kv::Error::ClusterReplaced { .. } => {
                Error::Conflict("the lease at the voters has expired".to_owned())
            }
            error => error.into(),
        })?;

        // An outdated owner would ignore the lease, and give the jobs to another worker.
        SystemAccess(runtime).check_hosts("a lease at the voters")?;
        Ok(self)
    }

    /// Revokes the lease. If that fails, the lease expires.
    pub(crate) async fn release(self, runtime: &EntityRuntime) {
        drop(client(runtime).revoke(self.0).await);
    }

    /// Returns those of the workers for which a linearizable read finds no lease. A read that fails or is late finds nothing out.
    pub(crate) async fn missing(runtime: &EntityRuntime, workers: Vec<u64>) -> BTreeSet<u64> {
        let kv = client(runtime);
        let reads = stream::iter(workers).map(move |worker| {
            let mut pages = kv.prefix(format!("{}{worker}/", SystemAccess::key_prefix()));
            async move {
                let page = pages.next().await.ok()?;
                page.is_none_or(|page| page.items.is_empty()).then_some(worker)
            }
        });
        let results = reads.buffer_unordered(READS_MAX).take_until(sleep(TIMEOUT));
        results.filter_map(std::future::ready).collect().await
    }
}

fn client(runtime: &EntityRuntime) -> Kv {
    SystemAccess(runtime).kv().timeout(TIMEOUT)
}
