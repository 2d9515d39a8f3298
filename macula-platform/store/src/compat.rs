//! Methods of release 0.1.0 that others have replaced.

mod typed;

pub use typed::TypedStore;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use macula_platform_raft::ClusterMembers;
use macula_platform_raft::types::MemberId;

use crate::election::{Leadership, LossReason};
use crate::kv::command::{KeyValue, LeaseId, Revision};
use crate::kv::{self, ClusterAdmin, ClusterMemberStatus, Consistency, Kv};

#[doc(hidden)]
impl Leadership {
    #[deprecated(note = "renamed to `lost`")]
    pub async fn over(&self) -> LossReason {
        self.lost().await
    }

    #[deprecated(note = "renamed to `wait_expiring`")]
    pub async fn ends_within(&self, left: Duration) {
        self.wait_expiring(left).await;
    }
}

impl LossReason {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `name`")]
    pub const fn word(self) -> &'static str {
        self.name()
    }
}

#[doc(hidden)]
impl Kv {
    #[deprecated(note = "use `get(..).consistency(..)`")]
    pub async fn get_at(
        &self,
        key: impl Into<Bytes>,
        level: Consistency,
    ) -> Result<Option<KeyValue>, kv::Error> {
        self.get(key).consistency(level).await
    }

    #[deprecated(note = "use `put(..).lease(..)`")]
    pub async fn put_with_lease(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: Option<LeaseId>,
    ) -> Result<Revision, kv::Error> {
        self.put(key, value).lease(lease).await
    }

    #[deprecated(note = "use `put(..).lease(..)`")]
    pub async fn put_on(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: Option<LeaseId>,
    ) -> Result<Revision, kv::Error> {
        self.put(key, value).lease(lease).await
    }

    #[deprecated(note = "renamed to `timeout`")]
    pub fn within(&self, within: Duration) -> Self {
        self.timeout(within)
    }

    #[deprecated(note = "renamed to `timeout`")]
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

impl kv::Error {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `may_have_run`")]
    pub const fn may_be_done(&self) -> bool {
        self.may_have_run()
    }
}

#[cfg(test)]
mod tests;
