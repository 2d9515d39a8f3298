//! Leases for a client of the socket.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_platform::kv::command::{KvRejection, LeaseId};
use macula_platform::kv::{Error, Kv, LeaseGrant, LeaseStatus};
use serde_json::{Value, json};

use super::super::super::request::{RequestFailure, with};

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

fn held(LeaseGrant { lease, ttl, .. }: LeaseGrant) -> Value {
    json!({ "lease": lease, "ttl_ms": millis(ttl) })
}

pub(super) async fn grant(kv: &Kv, ttl_ms: u64) -> Result<Value, RequestFailure> {
    Ok(held(kv.grant(Duration::from_millis(ttl_ms)).await?))
}

pub(super) async fn keep_alive(kv: &Kv, lease: LeaseId) -> Result<Value, RequestFailure> {
    let kept = kv.keep_alive(lease).await.map_err(|error| match error {
        // A retry would get the same response.
        Error::Refused(KvRejection::NoLease(_)) => RequestFailure::wrong(error),
        error => error.into(),
    });
    Ok(held(kept?))
}

pub(super) async fn revoke(kv: &Kv, lease: LeaseId) -> Result<Value, RequestFailure> {
    Ok(json!({ "lease": lease, "deleted": kv.revoke(lease).await? }))
}

/// Returns the leases after one, with their keys: a page of at most `max`, or all.
pub(super) async fn list(
    kv: &Kv,
    mut after: Option<LeaseId>,
    max: Option<usize>,
) -> Result<Value, RequestFailure> {
    if max == Some(0) {
        return Err(RequestFailure::wrong("max must be at least 1"));
    }
    let mut rows = Vec::new();
    loop {
        let page = match kv.leases(after).await {
            Err(Error::Unsupported(_)) if after.is_none() => return with_keys(kv).await,
            page => page?,
        };
        let len = max.unwrap_or(usize::MAX).min(page.leases.len());
        let has_more = page.has_more || len < page.leases.len();
        for lease in page.leases.iter().take(len) {
            rows.push(row(lease));
            after = Some(lease.lease);
        }
        if max.is_some() || !has_more {
            let found = json!({ "leases": rows, "has_more": has_more, "complete": true });
            return Ok(with(found, "next_after", after.filter(|_last| has_more)));
        }
    }
}

fn row(status: &LeaseStatus) -> Value {
    let keys: Vec<_> = status.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
    json!({
        "lease": status.lease,
        "ttl_ms": millis(status.ttl),
        "remaining_ms": millis(status.remaining),
        "node": status.owner.map(|owner| owner.to_string()),
        "keys": keys,
    })
}

/// Returns the leases that keys have. A leader of release 0.1.0 tells no more.
async fn with_keys(kv: &Kv) -> Result<Value, RequestFailure> {
    let (mut pages, mut leases) = (kv.prefix(""), BTreeMap::<LeaseId, Vec<String>>::new());
    while let Some(page) = pages.next().await? {
        for (key, item) in page.items {
            if let Some(lease) = item.lease {
                let key = String::from_utf8_lossy(&key).into_owned();
                leases.entry(lease).or_default().push(key);
            }
        }
    }
    let leases = leases.into_iter().map(|(lease, keys)| json!({ "lease": lease, "keys": keys }));
    Ok(json!({ "leases": leases.collect::<Vec<_>>(), "has_more": false, "complete": false }))
}
