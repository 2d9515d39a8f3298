//! Holds: keys at the voters by which workers of jobs show that they live, while they cannot reach their queue.
//!
//! A hold needs neither the store of the entities nor an owner. The crate of jobs has the rules for its use.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use macula_platform_store::kv::command::{KvRejection, LeaseId, Txn, TxnOp};
use macula_platform_store::kv::limits::PLACEMENT;
use macula_platform_store::kv::{self, Kv, StoreClientInternals as _};
use tokio::time::sleep;

use crate::address::SYSTEM_KIND;
use crate::error::Error;
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};

/// Time for which a hold outlasts its last renewal.
const TTL: Duration = Duration::from_secs(10);

/// Time limit of one request to the voters.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Number of holds that one queue reads at the same time.
const READS_MAX: usize = 16;

/// Key of one worker, on a lease of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkerHold(LeaseId);

impl WorkerHold {
    /// Writes a hold for a worker.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`] without the right to all queues, or another [`Error`] if the voters do not respond.
    pub async fn take(runtime: &EntityRuntime, worker: u64) -> Result<Self, Error> {
        runtime.check_kind_access(SYSTEM_KIND)?;
        let kv = client(runtime);

        // Each lease has its own key, so that the late write of an earlier hold cannot replace this one.
        let lease = kv.grant_private(TTL).await?.lease;
        let key = format!("{}{worker}/{lease}", prefix()).into();
        let put = TxnOp::Put { key, value: Bytes::new(), lease: Some(lease) };
        kv.txn(Txn { then: vec![put], ..Txn::default() }).await?;
        Ok(Self(lease))
    }

    /// Renews the hold. After `Ok`, its key has existed without a gap until the time of this call.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] if the hold is of no further use, or another [`Error`] if the voters do not respond.
    pub async fn renew(self, runtime: &EntityRuntime) -> Result<Self, Error> {
        let kv = client(runtime);
        kv.keep_alive(self.0).await.map_err(|error| match error {
            kv::Error::Refused(KvRejection::NoLease(_)) | kv::Error::ClusterReplaced { .. } => {
                Error::Conflict("the hold at the voters has expired".to_owned())
            }
            error => error.into(),
        })?;

        // An outdated owner would ignore the hold, and give the jobs to another worker.
        runtime.0.directory.view()?.check_hosts("a hold at the voters")?;
        Ok(self)
    }

    /// Deletes the hold. If that fails, the hold expires.
    pub async fn release(self, runtime: &EntityRuntime) {
        drop(client(runtime).revoke(self.0).await);
    }

    /// Returns those of the workers for which a linearizable read finds no hold. A read that fails or is late finds nothing out.
    pub async fn missing(runtime: &EntityRuntime, workers: Vec<u64>) -> BTreeSet<u64> {
        let kv = client(runtime);
        let reads = stream::iter(workers).map(move |worker| {
            let mut pages = kv.prefix(format!("{}{worker}/", prefix()));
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
    runtime.0.parts.kv.for_new_user().timeout(TIMEOUT)
}

/// Returns the prefix of the keys of all holds.
pub(crate) fn prefix() -> String {
    format!("{PLACEMENT}kinds/{SYSTEM_KIND}/hold/")
}
