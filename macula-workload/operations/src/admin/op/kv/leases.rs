//! Operations on leases.

use std::time::Duration;

use macula_platform::kv::command::{KvRejection, LeaseId};
use macula_platform::kv::{Error, Kv, LeaseGrant, LeaseStatus};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::client;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::legacy;
use crate::admin::op::millis;
use crate::admin::operation::Handler;
use crate::admin::scope::DataResource;

/// Grant a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvGrant {
    /// Time to live in milliseconds.
    pub ttl_ms: u64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct GrantedLease {
    pub lease: LeaseId,
    pub ttl_ms: u64,
}

impl From<LeaseGrant> for GrantedLease {
    fn from(grant: LeaseGrant) -> Self {
        Self { lease: grant.lease, ttl_ms: millis(grant.ttl) }
    }
}

impl Handler for KvGrant {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let granted = client(call.node, None)?.grant(Duration::from_millis(self.ttl_ms)).await?;
        call.grant.lease_granted(granted.lease, granted.ttl);
        Ok(granted.into())
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Store]
    }
}

/// Renew a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvKeepAlive {
    /// The lease.
    pub lease: LeaseId,
}

impl Handler for KvKeepAlive {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        match client(call.node, None)?.keep_alive(self.lease).await {
            // A retry would get the same response.
            Err(error @ Error::Refused(KvRejection::NoLease(_))) => {
                Err(RequestFailure::invalid(error))
            }
            Err(error) => Err(error.into()),
            Ok(renewed) => {
                call.grant.lease_granted(renewed.lease, renewed.ttl);
                Ok(renewed.into())
            }
        }
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Lease(self.lease)]
    }
}

/// Revoke a lease and delete its keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvRevoke {
    /// The lease.
    pub lease: LeaseId,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RevokedLease {
    pub lease: LeaseId,
    /// Number of deleted keys.
    pub deleted: u64,
}

impl Handler for KvRevoke {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let deleted = client(call.node, None)?.revoke(self.lease).await?;
        call.grant.lease_revoked(self.lease);
        Ok(RevokedLease { lease: self.lease, deleted })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Lease(self.lease)]
    }
}

/// Leases and their keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvLeases {
    /// Last lease of the previous page; by default the first page is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<LeaseId>,
    /// Maximum number of leases on a page; by default all are sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max: Option<usize>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct LeaseListPage {
    leases: Vec<LeaseListEntry>,
    has_more: bool,
    /// False if the leader runs release 0.1.0, which shows only the leases that have keys.
    complete: bool,
    /// Value of `after` for the next page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_after: Option<LeaseId>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct LeaseListEntry {
    lease: LeaseId,
    keys: Vec<String>,
    #[serde(flatten)]
    details: Option<LeaseDetails>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct LeaseDetails {
    ttl_ms: u64,
    remaining_ms: u64,
    /// Node that was granted the lease.
    node: Option<String>,
}

impl From<&LeaseStatus> for LeaseListEntry {
    fn from(status: &LeaseStatus) -> Self {
        let node = status.owner.map(|owner| owner.to_string());
        Self {
            lease: status.lease,
            keys: status.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect(),
            details: Some(LeaseDetails {
                ttl_ms: millis(status.ttl),
                remaining_ms: millis(status.remaining),
                node,
            }),
        }
    }
}

impl Handler for KvLeases {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let Self { mut after, max } = self;
        if max == Some(0) {
            return Err(RequestFailure::invalid("max must be at least 1"));
        }

        let kv = client(call.node, None)?;
        let mut leases = Vec::new();
        loop {
            let page = match kv.leases(after).await {
                Err(Error::Unsupported(_)) if after.is_none() => return leases_of_keys(&kv).await,
                page => page?,
            };

            let len = max.unwrap_or(usize::MAX).min(page.leases.len());
            let has_more = page.has_more || len < page.leases.len();
            for lease in page.leases.iter().take(len) {
                leases.push(lease.into());
                after = Some(lease.lease);
            }

            if max.is_some() || !has_more {
                return Ok(LeaseListPage {
                    leases,
                    has_more,
                    complete: true,
                    next_after: if has_more { after } else { None },
                });
            }
        }
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Prefix("")]
    }
}

/// Returns the leases that keys have.
async fn leases_of_keys(kv: &Kv) -> Result<LeaseListPage, RequestFailure> {
    let leases = legacy::keys_by_lease(kv).await?.into_iter();
    let leases =
        leases.map(|(lease, keys)| LeaseListEntry { lease, keys, details: None }).collect();
    Ok(LeaseListPage { leases, has_more: false, complete: false, next_after: None })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_platform::kv::limits::PAGE_MAX;
    use macula_platform::kv::put_with_ttl_if;
    use serde_json::json;

    #[tokio::test]
    async fn lease_list_for_earlier_voters_has_only_leases_with_keys() {
        let node = macula_workload::Node::start().await.unwrap();
        let (kv, ttl) = (node.kv(), Duration::from_secs(600));
        kv.put("plain", "1").await.unwrap();
        kv.grant(ttl).await.unwrap();
        let lease =
            put_with_ttl_if(kv, "leased".into(), "1".into(), ttl, None).await.unwrap().lease;
        let leases = json!([{ "lease": lease, "keys": ["leased"] }]);
        let expected = json!({ "leases": leases, "has_more": false, "complete": false });
        assert_eq!(json!(super::leases_of_keys(kv).await.unwrap()), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn lease_list_without_a_maximum_joins_all_pages() {
        let node = macula_workload::Node::start().await.unwrap();
        for _ in 0..=PAGE_MAX {
            node.kv().grant(Duration::from_secs(600)).await.unwrap();
        }

        let list = crate::admin::tests::ask(&node, "kv_leases", json!({})).await.unwrap();
        let leases = list["leases"].as_array().unwrap();
        assert_eq!(leases.iter().filter(|lease| lease["ttl_ms"] == 600_000).count(), PAGE_MAX + 1);
        assert_eq!(list["has_more"], false);
    }
}
