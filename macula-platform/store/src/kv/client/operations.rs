//! Operations of [`Kv`]. An operation with state or with many steps has a module of its own, and begins here.

use std::time::Duration;

use bytes::Bytes;
use macula_core::features::{Feature, Rollout};
use macula_core::path::InvalidId;
use macula_core::supervision::ChildSpec;
use macula_platform_raft::timer;

use super::backup::{self, Backup, Restore};
use super::deletion::delete_below;
use super::discovery::KvRequestTarget;
use super::error::{Error, expected};
use super::key::{GetBuilder, PutBuilder};
use super::lease_list::{LeasePage, LeaseStatus};
use super::map::Map;
use super::operator::ClusterAdmin;
use super::presence::{self, Presence};
use super::watch::{Watch, WatchInternals as _};
use super::{Kv, LeaseGrant, Pages, TxnResponse};
use crate::kv::command::{
    Command, Compare, KeyValue, KvCommandResult, LeaseId, Revision, Txn, TxnCondition, TxnOp,
};
use crate::kv::limits::{CLAIMS, PAGE_MAX};
use crate::kv::state::{KeyPage, after_prefix};
use crate::kv::validate;
use crate::kv::wire::{Consistency, KvRequest, KvResponse, LeaseQuery, LeaseUse, ListedLease};

// Keys and their changes.
impl Kv {
    /// Returns the value of a key, or `None` if the key does not exist. Await the result to read.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub fn get(&self, key: impl Into<Bytes>) -> GetBuilder<'_> {
        GetBuilder::new(self, key.into())
    }

    /// Sets the value of a key, and returns the revision of the change. Await the result to write.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(kv: macula_platform_store::kv::Kv) -> Result<(), macula_platform_store::kv::Error> {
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
        PutBuilder::new(self, key.into(), value.into())
    }

    /// Returns a page of keys and values, as they are at one moment: the keys from `from` on, and before `to`.
    ///
    /// The page has at most `max` and [`PAGE_MAX`] keys. The next page begins after its last
    /// key.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn range(
        &self,
        from: impl Into<Bytes>,
        to: Option<Bytes>,
        max: usize,
        level: Consistency,
    ) -> Result<KeyPage, Error> {
        let from = from.into();
        let max = validate::size(max);
        validate::prefix(&from)?;
        if let Some(to) = &to {
            validate::prefix(to)?;
        }
        let request = KvRequest::Range { from, to, max, is_reverse: false, level, group: None };
        expected!(self.read(request, level).await?, KvResponse::Page(page) => page)
    }

    /// Returns the last keys of a [range](Self::range) in descending order, or `None` if the voter's release cannot.
    ///
    /// # Errors
    ///
    /// [`Error`].
    #[doc(hidden)]
    pub async fn range_rev(
        &self,
        from: Bytes,
        to: Bytes,
        max: usize,
    ) -> Result<Option<KeyPage>, Error> {
        validate::prefix(&from)?;
        validate::prefix(&to)?;
        let max = validate::size(max);
        let level = Consistency::Linearizable;
        let request =
            KvRequest::Range { from, to: Some(to), max, is_reverse: true, level, group: None };
        match self.read(request, level).await? {
            KvResponse::Page(_) => Ok(None),
            response => expected!(response, KvResponse::ReversePage(page) => Some(page)),
        }
    }

    /// Returns the keys with a prefix, page by page. Each page is a separate linearizable read. The
    /// keys include the prefix.
    #[must_use]
    #[doc(alias("WithPrefix", "scan"))]
    pub fn prefix(&self, prefix: impl Into<Bytes>) -> Pages {
        let from: Bytes = prefix.into();
        let to = after_prefix(&from);
        Pages { kv: self.clone(), next: Some(from), to }
    }

    /// Deletes a key. Returns its last value, or `None` if the key did not exist.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, Error> {
        let delete = TxnOp::Delete(key.into());
        let done = self.txn(Txn { then: vec![delete], ..Txn::default() }).await?;
        Ok(done.found.into_iter().next().flatten())
    }

    /// Deletes all keys with a prefix, and returns their number.
    ///
    /// Reserved keys stay, unless the prefix names them, as `macula/presence/` does. Those of elections always stay.
    ///
    /// Up to 128 keys with 1 MiB of values are deleted atomically. More keys are deleted in several steps, in the order
    /// of the keys. A key that is put meanwhile may stay.
    ///
    /// # Errors
    ///
    /// [`Error::HasEntities`] if the prefix covers stored entities: only [`ClusterAdmin::delete_prefix`] deletes those. After
    /// an error that [may have run](Error::may_have_run), some keys may be deleted. The call can be repeated.
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<u64, Error> {
        delete_below(self, prefix.into(), false).await
    }

    /// Sets the value of a key if a comparison holds. Returns the revision of the change, or the current value if the
    /// comparison does not hold.
    ///
    /// # Errors
    ///
    /// [`Error`].
    #[doc(alias("cas", "compare_and_swap"))]
    pub async fn compare_and_set(
        &self,
        key: impl Into<Bytes>,
        holds: Compare,
        value: impl Into<Bytes>,
    ) -> Result<Result<Revision, Option<KeyValue>>, Error> {
        let key = key.into();
        let put = TxnOp::Put { key: key.clone(), value: value.into(), lease: None };
        let conditions = vec![TxnCondition { key: key.clone(), holds }];
        let done = self.txn(Txn { conditions, then: vec![put], otherwise: vec![TxnOp::Get(key)] });
        let done = done.await?;
        Ok(if done.held { Ok(done.revision) } else { Err(done.found.into_iter().next().flatten()) })
    }

    /// Runs a transaction: compares keys, and then runs one of two lists of operations, atomically.
    ///
    /// # Errors
    ///
    /// [`Error`].
    #[doc(alias = "transaction")]
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse, Error> {
        let result = self.apply(Command::Txn(txn)).await?;
        expected!(result, KvCommandResult::Done { held, found, revision } => {
            TxnResponse { held, found, revision }
        })
    }

    /// Applies a transaction only if `key` still exists as it was created at the revision `token`.
    ///
    /// # Errors
    ///
    /// [`Error::Deposed`] if the key does not; otherwise as [`txn`](Self::txn).
    pub(crate) async fn guarded_txn(
        &self,
        mut txn: Txn,
        key: &Bytes,
        token: Revision,
    ) -> Result<TxnResponse, Error> {
        txn.conditions.push(TxnCondition { key: key.clone(), holds: Compare::CreatedAt(token) });
        txn.otherwise.push(TxnOp::Get(key.clone()));
        let mut done = self.txn(txn).await?;
        if done.held {
            return Ok(done);
        }

        // The added read tells whether the guard has failed, or one of the caller's conditions.
        let newest = done.found.pop().flatten().map(|item| item.created);
        if newest == Some(token) { Ok(done) } else { Err(Error::Deposed { token, newest }) }
    }

    /// Returns the keys with a prefix as a [`Map`] with values of one type. Sends nothing.
    #[must_use]
    pub fn map<T>(&self, prefix: impl Into<String>) -> Map<T> {
        Map::with_prefix(self.clone(), prefix.into())
    }

    /// Watches the keys with a prefix, after a revision: that of a [`KeyPage`] or a
    /// [`KeyValue`], or [that of another watch](Watch::revision). Without a revision, the
    /// watch reports all changes that are made after this method has returned.
    ///
    /// # Errors
    ///
    /// [`Error`] if the prefix is too long, or if the current revision cannot be read.
    pub async fn watch(
        &self,
        prefix: impl Into<Bytes>,
        after: Option<Revision>,
    ) -> Result<Watch, Error> {
        let prefix = prefix.into();
        validate::prefix(&prefix)?;
        if let Some(after) = after {
            return Ok(Watch::after(self, prefix, after));
        }
        let now = self.range(prefix.clone(), None, 0, Consistency::Linearizable).await?.revision;
        Ok(Watch::after_read(self, prefix, now))
    }

    /// Deletes the stored events up to a revision. Watches that still need one of them report a gap.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn compact(&self, revision: Revision) -> Result<(), Error> {
        let result = self.apply(Command::Compact { revision }).await?;
        expected!(result, KvCommandResult::Compacted(_) => ())
    }
}

// Leases, and the presence of nodes that builds on them.
impl Kv {
    /// Grants a lease with a TTL in milliseconds ([`LEASE_TTL_MS`](crate::kv::limits::LEASE_TTL_MS)).
    /// All keys that were put with the lease are deleted when it ends. For the TTL of one key, use
    /// [`PutBuilder::ttl`]: a lease that is granted here lasts for its TTL even without keys.
    ///
    /// # Errors
    ///
    /// [`Error`].
    #[doc(alias = "lease")]
    pub async fn grant(&self, ttl: Duration) -> Result<LeaseGrant, Error> {
        self.grant_lease(ttl, LeaseUse::Program).await
    }

    pub(in crate::kv) async fn grant_lease(
        &self,
        ttl: Duration,
        purpose: LeaseUse,
    ) -> Result<LeaseGrant, Error> {
        let requested_at = timer::now();
        let ttl_ms = validate::millis(ttl);
        let ttl = Duration::from_millis(ttl_ms);
        let result = self.apply_marked(Command::Grant { ttl_ms }, purpose).await?;
        expected!(result, KvCommandResult::Granted(lease) => LeaseGrant { lease, ttl, until: requested_at + ttl })
    }

    /// Renews a lease: it lasts at least for its TTL from the time of this call.
    ///
    /// # Errors
    ///
    /// [`NoLease`](crate::kv::command::KvRejection::NoLease) if the lease has ended, or is about to. After any other [`Error`] the
    /// lease may or may not be renewed.
    pub async fn keep_alive(&self, lease: LeaseId) -> Result<LeaseGrant, Error> {
        // The TTL counts from the first attempt, though maybe only the last one arrived.
        let requested_at = timer::now();
        let request = KvRequest::KeepAlive(lease);
        let answered = self.send(request, KvRequestTarget::Leader, self.until()).await?;
        let ttl_ms = expected!(answered.reply, KvResponse::Kept { ttl_ms, .. } => ttl_ms)?;
        let ttl = Duration::from_millis(ttl_ms);
        Ok(LeaseGrant { lease, ttl, until: requested_at + ttl })
    }

    /// Ends a lease, and deletes its keys. Returns their number.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn revoke(&self, lease: LeaseId) -> Result<u64, Error> {
        let result = self.apply(Command::Revoke { lease }).await?;
        expected!(result, KvCommandResult::Revoked(keys) => keys)
    }

    /// Returns a page of all leases, with or without keys. The page begins after the lease `after`.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Error::Unsupported`] while the leader runs release 0.1.0.
    pub async fn leases(&self, after: Option<LeaseId>) -> Result<LeasePage, Error> {
        // A voter of an earlier release names the leader only for a request that it knows.
        self.get(CLAIMS).await?;
        let from = after.map_or(0, |after| after.saturating_add(1));
        let level = Consistency::Linearizable;
        let query = LeaseQuery { from, max: validate::size(PAGE_MAX), with_keys: true, level };
        let (leases, has_more) = self.listed_leases(query).await?;

        Ok(LeasePage { leases: leases.into_iter().map(LeaseStatus::new).collect(), has_more })
    }

    /// Returns a page of leases, and whether more follow.
    pub(super) async fn listed_leases(
        &self,
        query: LeaseQuery,
    ) -> Result<(Vec<ListedLease>, bool), Error> {
        let response = self.read(KvRequest::Leases { query, group: None }, query.level).await?;
        expected!(response, KvResponse::Leases { leases, has_more } => (leases, has_more))
    }

    /// Reads which nodes are present under a name, and keeps the set up to date from then on.
    ///
    /// # Errors
    ///
    /// [`Error`].
    #[doc(hidden)]
    pub async fn presence(&self, name: &str) -> Result<Presence, Error> {
        Presence::read(self, name).await
    }

    /// Returns a worker that keeps this node present under a name while it runs and the node does not drain, on a lease
    /// with this TTL. The worker needs no contact to the cluster to start, and gets a new lease after the loss of the old one.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use macula_core::supervision::Supervisor;
    /// # fn example(kv: macula_platform_store::kv::Kv) -> Result<(), macula_core::path::InvalidId> {
    /// let presence = kv.presence_worker("render/workers", Duration::from_secs(2))?;
    /// let renderer = Supervisor::new("renderer")?.child(presence);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the name cannot be part of the worker's id, which is `presence:NAME` with a colon for each
    /// slash.
    #[doc(hidden)]
    pub fn presence_worker(&self, name: &str, ttl: Duration) -> Result<ChildSpec, InvalidId> {
        presence::worker(self, name, ttl)
    }
}

// The store as a whole.
impl Kv {
    /// Returns all keys and values as they are at one revision, while other clients continue to write.
    ///
    /// The backup has all writes that were acknowledged before this call. The keys of elections and of presence are
    /// left out. The node needs memory for all keys and values, for a moment up to twice.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Error::Restoring`] if the store has only a part of a backup. [`Error::Unsupported`] if keys have
    /// leases while the leader runs release 0.1.0.
    pub async fn backup(&self) -> Result<Backup, Error> {
        backup::save(self).await
    }

    /// Writes the keys of a backup to a store without keys, in any realm.
    ///
    /// The keys get new revisions. Keys with a lease get a new lease, with the full TTL. The restore takes many
    /// transactions, so start the programs that use the keys after its end.
    ///
    /// # Errors
    ///
    /// [`Error::NotEmpty`] and [`Error::Restoring`], unless the restore is [forced](Restore::force). [`Error::Refused`] if the
    /// backup exceeds the quota. After an error
    /// that [may have run](Error::may_have_run), the store may have a part of the backup: force the restore again.
    pub fn restore(&self, backup: &Backup) -> Restore {
        Restore::new(self.clone(), backup.clone())
    }

    /// Returns the client for cluster administration.
    #[must_use]
    pub fn operator(&self) -> ClusterAdmin {
        ClusterAdmin { kv: self.clone(), is_forced: false }
    }
}

/// Methods of [`Kv`] for the other parts of Macula.
#[doc(hidden)]
pub trait StoreClientInternals {
    /// Grants a lease for reserved keys, on which no other node can put any.
    ///
    /// # Errors
    ///
    /// [`Error`].
    fn grant_private(
        &self,
        ttl: Duration,
    ) -> impl Future<Output = Result<LeaseGrant, Error>> + Send;

    /// Applies a *blind* transaction, and returns whether its conditions held.
    ///
    /// If the transaction changes reserved keys, the voters neither return nor keep the values that it replaces. With the
    /// feature `kv-large-commits`, those values may have any size.
    ///
    /// # Errors
    ///
    /// As [`Kv::txn`].
    fn blind_txn(&self, txn: Txn) -> impl Future<Output = Result<bool, Error>> + Send;

    /// Returns true if the voters announce that they take [wide](crate::kv::limits::WIDE_OPS_MAX) transactions. The leader may
    /// still refuse one as too long, for example because of a value of 64 KiB.
    ///
    /// The conditions of such a transaction must exclude all other writers of its rows, as the fence of a shard does.
    fn takes_wide_txns(&self) -> bool;

    /// Returns the id of the cluster that requests go to, in a form that is stored. A recovery changes the id.
    #[must_use]
    fn cluster_id(&self) -> Option<String>;

    /// Returns whether this node uses a feature of the store, or which voters it waits for. Sends no request.
    fn rollout(&self, feature: Feature) -> Rollout;
}

impl StoreClientInternals for Kv {
    async fn grant_private(&self, ttl: Duration) -> Result<LeaseGrant, Error> {
        self.grant_lease(ttl, LeaseUse::Subsystem).await
    }

    async fn blind_txn(&self, txn: Txn) -> Result<bool, Error> {
        let result = self.apply_blind(Command::Txn(txn)).await?;
        expected!(result, KvCommandResult::Done { held, .. } => held)
    }

    fn takes_wide_txns(&self) -> bool {
        let is_active = |feature| self.inner.router.voters.rollout(feature) == Rollout::Active;
        is_active(Feature::KvLargeCommits) && is_active(Feature::KvSharedEntries)
    }

    fn cluster_id(&self) -> Option<String> {
        let cluster = self.inner.router.voters.cluster()?;
        Some(format!("{}/{:x}", cluster.node().ok()?, cluster.incarnation()))
    }

    fn rollout(&self, feature: Feature) -> Rollout {
        let voters = &self.inner.router.voters;

        // Only a member knows the learners, and whether voters that are down still count.
        if matches!(feature, Feature::KvSharedEntries | Feature::KvLargeCommits)
            && let Some(local) = &voters.parts.local
            && let Some(member) = local.0.slot.member()
            && member.is_in_group()
        {
            return local.rollout(&member, feature);
        }
        voters.rollout(feature)
    }
}
