//! List of all leases.

use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;

use super::Kv;
use super::error::{Error, expected};
use crate::kv::command::LeaseId;
use crate::kv::limits::{CLAIMS, PAGE_MAX};
use crate::kv::validate::size;
use crate::kv::wire::{Consistency, KvRequest, KvResponse, LeaseQuery, ListedLease};

/// A lease, as the leader knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseStatus {
    /// Id of the lease.
    pub lease: LeaseId,
    /// TTL, from each keep-alive on.
    pub ttl: Duration,
    /// Part of the TTL that is left.
    pub remaining: Duration,
    /// Node that was granted the lease, if that is recorded.
    pub owner: Option<NodeId>,
    /// Keys that are deleted when the lease ends.
    pub keys: Vec<Bytes>,
}

/// Page of leases, in the order of their ids.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeasePage {
    /// The leases.
    pub leases: Vec<LeaseStatus>,
    /// True if more leases follow the last one.
    pub has_more: bool,
}

impl Kv {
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
        let query = LeaseQuery { from, max: size(PAGE_MAX), with_keys: true, level };
        let (leases, has_more) = self.listed_leases(query).await?;

        let status = |listed: ListedLease| LeaseStatus {
            lease: listed.id,
            ttl: Duration::from_millis(listed.ttl_ms),
            remaining: Duration::from_millis(listed.left_ms),
            owner: listed.owner.and_then(|owner| owner.node().ok()),
            keys: listed.keys,
        };
        Ok(LeasePage { leases: leases.into_iter().map(status).collect(), has_more })
    }

    /// Returns a page of leases, and whether more follow.
    pub(super) async fn listed_leases(
        &self,
        query: LeaseQuery,
    ) -> Result<(Vec<ListedLease>, bool), Error> {
        let response = self.read(&KvRequest::Leases { query, group: None }, query.level).await?;
        expected!(response, KvResponse::Leases { leases, has_more } => (leases, has_more))
    }
}
