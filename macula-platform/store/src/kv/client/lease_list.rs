//! List of all leases.

use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;

use crate::kv::command::LeaseId;
use crate::kv::wire::ListedLease;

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

impl LeaseStatus {
    pub(super) fn new(listed: ListedLease) -> Self {
        Self {
            lease: listed.id,
            ttl: Duration::from_millis(listed.ttl_ms),
            remaining: Duration::from_millis(listed.left_ms),
            owner: listed.owner.and_then(|owner| owner.node().ok()),
            keys: listed.keys,
        }
    }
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
