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

impl Leadership {
    macula_core::renamed! {
        async fn over(&self) -> LossReason = lost;
        async fn ends_within(&self, left: Duration) = wait_expiring;
    }
}

impl LossReason {
    macula_core::renamed! { const fn word(self) -> &'static str = name; }
}

#[doc(hidden)]
impl Kv {
    macula_core::renamed! {
        fn within(&self, within: Duration) -> Self = timeout;
        fn with_timeout(&self, within: Duration) -> Self = timeout;
    }

    #[deprecated(note = "use `map`")]
    pub fn typed<T>(&self) -> TypedStore<T> {
        TypedStore::new(self.clone())
    }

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
}

impl ClusterAdmin {
    macula_core::renamed! {
        async fn survey(&self, members: &ClusterMembers) -> BTreeMap<MemberId, Option<ClusterMemberStatus>> = status_all;
    }
}

impl kv::Error {
    macula_core::renamed! { const fn may_be_done(&self) -> bool = may_have_run; }
}

#[cfg(test)]
mod tests;
