//! Methods of release 0.1.0 that others have replaced.

mod typed;

pub use typed::TypedStore;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::crdt::proto::UpdateOutcome;
use crate::crdt::types::{GSet, LwwElementSet, OrSet, PnCounter};
use crate::crdt::{self, ConsistencyLevel, Crdt, Crdts, ReplicatedKey};
use crate::election::{Leadership, LossReason};
use crate::kv::command::{KeyValue, LeaseId, Revision};
use crate::kv::{self, ClusterAdmin, ClusterMemberStatus, Consistency, Kv};
use crate::raft::actor::{RaftNodeStatus, RaftSlot};
use crate::raft::bootstrap::RaftCounters;
use crate::raft::types::MemberId;
use crate::raft::{ClusterMembers, ConsensusNode, ProposeError, ReplicatedState};

impl Crdts {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `open`")]
    pub async fn hold(&self, bucket: &str) -> Result<(), crdt::Error> {
        self.open(bucket).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `leave_bucket`")]
    pub async fn release(
        &self,
        bucket: &str,
        level: ConsistencyLevel,
        within: Duration,
    ) -> Result<(), crdt::Error> {
        self.leave_bucket(bucket, level, within).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `evict_member`")]
    pub async fn retire(&self, bucket: &str, member: u64) -> Result<(), crdt::Error> {
        self.evict_member(bucket, member).await
    }
}

impl<C: Crdt, T> ReplicatedKey<C, T> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `with_level`")]
    pub fn at(self, level: ConsistencyLevel) -> Self {
        self.with_level(level)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `timeout`")]
    #[must_use]
    pub fn within(self, within: Duration) -> Self {
        self.timeout(within)
    }
}

impl Leadership {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `lost`")]
    pub async fn over(&self) -> LossReason {
        self.lost().await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `wait_expiring`")]
    pub async fn ends_within(&self, left: Duration) {
        self.wait_expiring(left).await;
    }
}

impl LossReason {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `name`")]
    #[must_use]
    pub const fn word(self) -> &'static str {
        self.name()
    }
}

impl Kv {
    #[doc(hidden)]
    #[deprecated(note = "use `get(..).consistency(..)`")]
    pub async fn get_at(
        &self,
        key: impl Into<Bytes>,
        level: Consistency,
    ) -> Result<Option<KeyValue>, kv::Error> {
        self.get(key).consistency(level).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `put(..).lease(..)`")]
    pub async fn put_with_lease(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: Option<LeaseId>,
    ) -> Result<Revision, kv::Error> {
        self.put(key, value).lease(lease).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `put(..).lease(..)`")]
    pub async fn put_on(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: Option<LeaseId>,
    ) -> Result<Revision, kv::Error> {
        self.put(key, value).lease(lease).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `timeout`")]
    #[must_use]
    pub fn within(&self, within: Duration) -> Self {
        self.timeout(within)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `timeout`")]
    #[must_use]
    pub fn with_timeout(&self, within: Duration) -> Self {
        self.timeout(within)
    }
}

impl ClusterAdmin {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `status_all`")]
    pub async fn survey(
        &self,
        members: &ClusterMembers,
    ) -> BTreeMap<MemberId, Option<ClusterMemberStatus>> {
        self.status_all(members).await
    }
}

impl<T: Serialize + DeserializeOwned> ReplicatedKey<OrSet, T> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `insert`")]
    pub async fn add(&self, element: &T) -> Result<UpdateOutcome, crdt::Error> {
        self.insert(element).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `remove_element`")]
    pub async fn take(&self, element: &T) -> Result<UpdateOutcome, crdt::Error> {
        self.remove_element(element).await
    }
}

impl<T: Serialize + DeserializeOwned> ReplicatedKey<LwwElementSet, T> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `insert`")]
    pub async fn add(&self, element: &T) -> Result<UpdateOutcome, crdt::Error> {
        self.insert(element).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `remove_element`")]
    pub async fn take(&self, element: &T) -> Result<UpdateOutcome, crdt::Error> {
        self.remove_element(element).await
    }
}

impl<T: Serialize + DeserializeOwned> ReplicatedKey<GSet, T> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `insert`")]
    pub async fn add(&self, element: &T) -> Result<UpdateOutcome, crdt::Error> {
        self.insert(element).await
    }
}

impl ReplicatedKey<PnCounter, ()> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `increment`")]
    pub async fn count(&self, by: i64) -> Result<UpdateOutcome, crdt::Error> {
        self.increment(by).await
    }
}

impl<R: ReplicatedState> ConsensusNode<R> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_healthy`")]
    #[must_use]
    pub fn is_in_touch(&self) -> bool {
        self.is_healthy()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `read_index`")]
    pub async fn read_point(&self) -> Result<(), ProposeError> {
        self.read_index().await
    }
}

impl kv::Error {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `may_have_run`")]
    #[must_use]
    pub const fn may_be_done(&self) -> bool {
        self.may_have_run()
    }
}

impl<R> RaftSlot<R> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `status`")]
    #[must_use]
    pub fn standing(&self) -> Arc<RaftNodeStatus<R>> {
        self.status()
    }
}

impl MemberId {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `incarnation`")]
    #[must_use]
    pub const fn life(&self) -> u64 {
        self.incarnation()
    }
}

impl RaftCounters {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `next_incarnation`")]
    #[must_use]
    pub fn life(&self) -> u64 {
        self.next_incarnation()
    }
}

#[cfg(test)]
mod tests;
