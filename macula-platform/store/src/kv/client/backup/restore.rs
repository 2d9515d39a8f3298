//! Writes the keys of a backup to a running cluster.
//!
//! The key [`RESTORING`] exists until all keys are written. Each put has the condition that this key is unchanged, so a
//! later restore stops an earlier one. Only a node that may use all keys can write this key, so a restore that is refused
//! changes nothing.
//!
//! A restore does not roll the records of issuers back, because used and withdrawn tokens would work again. It adds only the
//! records of nodes that the store lacks.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use macula_core::network::ENROLMENT_KEYS;

use super::file::{Backup, KeyGroup};
use crate::kv::client::Kv;
use crate::kv::client::deletion::delete_selected;
use crate::kv::client::error::Error;
use crate::kv::command::{Compare, KvRejection, LeaseId, Revision, Txn, TxnCondition, TxnOp};
use crate::kv::hosted_rows;
use crate::kv::limits::{OPS_MAX, PAGE_LEN_MAX, RESTORING};
use crate::kv::reserved_keys::is_data;
use crate::kv::validate::size;
use crate::kv::wire::LeaseUse;
use crate::kv::wire::report::report_of;

/// Maximum number of leases that are restored concurrently, so that their entries share syncs of the disk.
const LEASES_IN_FLIGHT_MAX: usize = 16;

/// Time limit for the leader's report of its quota.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Restore of a backup, which runs when it is awaited.
///
/// If the future is dropped, the store may have a part of the backup. The key
/// [`RESTORING`](crate::kv::limits::RESTORING) then exists.
#[derive(Debug)]
#[must_use = "nothing is restored until this is awaited"]
pub struct Restore {
    kv: Kv,
    backup: Backup,
    is_forced: bool,
}

/// Result of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// Revision of the store at the end of the restore. If it is below the [backup's](Backup::revision), the fencing
    /// tokens of this cluster are lower than those of the backup's cluster.
    pub revision: Revision,
    /// Number of keys that a forced restore has deleted first.
    pub deleted: u64,
}

impl IntoFuture for Restore {
    type Output = Result<RestoreReport, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            self.check_quota().await?;
            let began = self.begin().await?;
            let state =
                "the store may have only a part of the backup: force the restore again (--force)";
            self.write(began).await.map_err(|error| error.after_changes(state))
        })
    }
}

/// Returns true if a restore gives a key the state that it has in the backup.
fn is_replaced(key: &[u8]) -> bool {
    is_data(key) && !key.starts_with(ENROLMENT_KEYS.as_bytes())
}

impl Restore {
    pub(in crate::kv::client) const fn new(kv: Kv, backup: Backup) -> Self {
        Self { kv, backup, is_forced: false }
    }

    /// Deletes all keys of the store first, apart from those of elections, of presence and of issuers.
    pub const fn force(mut self) -> Self {
        self.is_forced = true;
        self
    }

    /// Checks that the backup fits into the store, before any key is deleted. A leader of release 0.1.0 has no quota.
    async fn check_quota(&self) -> Result<(), Error> {
        let call = &*self.kv.inner.router.voters.parts.call;
        let leader = self.kv.operator().status(None).await?.member.node();
        let Ok(leader) = leader else { return Ok(()) };
        let report = report_of(call, leader, REPORT_TIMEOUT).await;
        let Some(max) = report.ok().and_then(|report| report.quota) else {
            return Ok(());
        };

        let items = self.backup.groups().flatten().flat_map(|group| group.items);
        let len = items.map(|(key, value)| size(key.len() + value.len())).sum();
        if len > max {
            let what =
                "bytes in the backup (raise consensus.quota_kib, or enlarge the disks of the voters; no key was changed)".to_owned();
            return Err(Error::Refused(KvRejection::Full { what, len, max }));
        }
        Ok(())
    }

    /// Marks the store as being restored, and returns the revision of the mark.
    async fn begin(&self) -> Result<Revision, Error> {
        let kv = &self.kv;
        let checksum = self.backup.checksum();
        if self.is_forced {
            return kv.put(RESTORING, checksum).await;
        }

        if kv.get(RESTORING).await?.is_some() {
            return Err(Error::Restoring);
        }

        let mut pages = kv.prefix(Bytes::new());
        while let Some(page) = pages.next().await? {
            let is_in_use = |key: &[u8]| is_replaced(key) && !hosted_rows::precedes_data(key);
            if let Some((key, _)) = page.items.iter().find(|(key, _)| is_in_use(key)) {
                return Err(Error::NotEmpty { key: String::from_utf8_lossy(key).into_owned() });
            }
        }

        kv.compare_and_set(RESTORING, Compare::Absent, checksum).await?.or(Err(Error::Restoring))
    }

    async fn write(&self, began: Revision) -> Result<RestoreReport, Error> {
        let deleted = match self.is_forced {
            true => delete_selected(&self.kv, Bytes::new(), &is_replaced, Vec::new()).await?,
            false => 0,
        };

        let nodes = format!("{ENROLMENT_KEYS}nodes/");
        let known = self.keys_with_prefix(nodes.clone()).await?;
        let is_missing_node =
            |key: &Bytes| key.starts_with(nodes.as_bytes()) && !known.contains(key);

        let mut leases = FuturesUnordered::new();
        for group in self.backup.groups() {
            let KeyGroup { ttl_ms, mut items } = group.map_err(Error::encode)?;
            items.retain(|(key, _)| is_replaced(key) || is_missing_node(key));
            match ttl_ms {
                None => self.put_all(began, items, None).await?,
                Some(ttl_ms) => leases.push(self.put_leased(began, items, ttl_ms)),
            }
            if leases.len() >= LEASES_IN_FLIGHT_MAX {
                leases.next().await.transpose()?;
            }
        }
        while leases.next().await.transpose()?.is_some() {}

        let revision = self.apply(began, vec![TxnOp::Delete(RESTORING.into())]).await?;
        Ok(RestoreReport { revision, deleted })
    }

    async fn keys_with_prefix(&self, prefix: String) -> Result<BTreeSet<Bytes>, Error> {
        let mut keys = BTreeSet::new();
        let mut pages = self.kv.prefix(prefix);
        while let Some(page) = pages.next().await? {
            keys.extend(page.items.into_iter().map(|(key, _)| key));
        }
        Ok(keys)
    }

    async fn put_leased(
        &self,
        began: Revision,
        items: Vec<(Bytes, Bytes)>,
        ttl_ms: u64,
    ) -> Result<(), Error> {
        // No program knows the new lease, so it ends with its last key.
        let lease = self.kv.grant_lease(Duration::from_millis(ttl_ms), LeaseUse::Key).await?.lease;
        match self.put_all(began, items, Some(lease)).await {
            // The TTL is over already, and the keys have ended with it.
            Err(Error::Refused(KvRejection::NoLease(_))) => Ok(()),
            done => done,
        }
    }

    /// Puts keys, in as few transactions as their limits allow.
    async fn put_all(
        &self,
        began: Revision,
        items: Vec<(Bytes, Bytes)>,
        lease: Option<LeaseId>,
    ) -> Result<(), Error> {
        let mut puts = Vec::new();
        let mut len = 0;
        for (key, value) in items {
            let put_len = key.len() + value.len();
            if puts.len() >= OPS_MAX || (len + put_len > PAGE_LEN_MAX && !puts.is_empty()) {
                self.apply(began, std::mem::take(&mut puts)).await?;
                len = 0;
            }
            len += put_len;
            puts.push(TxnOp::Put { key, value, lease });
        }
        self.apply(began, puts).await.map(drop)
    }

    /// Applies operations, unless another restore has begun. Returns their revision.
    async fn apply(&self, began: Revision, then: Vec<TxnOp>) -> Result<Revision, Error> {
        let mark = TxnCondition { key: RESTORING.into(), holds: Compare::ModifiedAt(began) };
        let done = self.kv.txn(Txn { conditions: vec![mark], then, otherwise: Vec::new() }).await?;
        if !done.held {
            let reason = format!("another restore has begun, or the key {RESTORING} was changed");
            return Err(Error::Unknown(reason));
        }
        Ok(done.revision)
    }
}
