//! Operations on single keys of the key-value store, and the parts that its other operations share.

pub mod backup;
pub mod leases;
pub mod ranges;
pub mod txn;
pub mod watch;

use std::time::Duration;

use bytes::Bytes;
use macula_platform::kv::command::{Compare, KeyValue, Txn, TxnCondition, TxnOp};
use macula_platform::kv::{Consistency, Kv, TtlPutResponse, TxnResponse, put_with_ttl_if};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ValueText, timeout, value_bytes};
use crate::admin::context::NodeContext;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::Handler;
use crate::admin::scope::DataResource;

/// Key with its value. A deleted key, and a key of a list without values, has only its name.
#[derive(Debug, Serialize, JsonSchema)]
pub struct KeyFields {
    /// The key, if it is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The key in hexadecimal, if it is no text.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    #[serde(flatten)]
    stored: Option<StoredFields>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct StoredFields {
    #[serde(flatten)]
    value: ValueText,
    /// Revision at which the key was created.
    created: u64,
    /// Revision of the last change.
    modified: u64,
    /// Number of writes since the creation.
    version: u64,
    lease: Option<u64>,
}

impl KeyFields {
    fn new(key: &[u8], item: Option<&KeyValue>) -> Self {
        let ValueText { value: key, value_hex: key_hex } = ValueText::of(key);
        let stored = item.map(|item| StoredFields {
            value: ValueText::of(&item.value),
            created: item.created,
            modified: item.modified,
            version: item.version,
            lease: item.lease,
        });
        Self { key, key_hex, stored }
    }
}

/// Returns a client of the store for one request.
fn client(node: &NodeContext, within_ms: Option<u64>) -> Result<Kv, RequestFailure> {
    let kv = node.consensus.kv.for_new_user();
    match within_ms {
        Some(within_ms) => Ok(kv.timeout(timeout(within_ms)?)),
        None => Ok(kv),
    }
}

fn linearizable() -> String {
    "linearizable".to_owned()
}

fn parse_consistency(name: &str) -> Result<Consistency, RequestFailure> {
    match name {
        "linearizable" => Ok(Consistency::Linearizable),
        "lease" => Ok(Consistency::Lease),
        "stale" => Ok(Consistency::Stale),
        _ => Err(RequestFailure::invalid(
            "invalid read consistency: use linearizable, lease or stale",
        )),
    }
}

/// Read a key. The response is `null` if the key does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvGet {
    /// The key.
    pub key: String,
    /// Read consistency: `linearizable`, `lease` or `stale`.
    #[serde(default = "linearizable")]
    pub level: String,
    /// Timeout in milliseconds, at most 50000; by default the setting `consensus.kv.within`.
    pub within_ms: Option<u64>,
}

impl Handler for KvGet {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let found = client(call.node, self.within_ms)?
            .get(self.key.clone())
            .consistency(parse_consistency(&self.level)?)
            .await?;
        Ok(found.map(|item| KeyFields::new(self.key.as_bytes(), Some(&item))))
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Key(&self.key)]
    }
}

/// Write a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvPut {
    /// The key.
    pub key: String,
    /// The value. Without it and without `value_hex`, the key gets an empty value.
    #[serde(default)]
    pub value: String,
    /// The value in hexadecimal, in place of `value`; by default `value` counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_hex: Option<String>,
    /// Required revision of the key's last change; 0 if the key must not exist; by default any.
    pub expected: Option<u64>,
    /// The lease that the key is attached to; by default none, even if the key has had one.
    pub lease: Option<u64>,
    /// Time to live in milliseconds, by a lease of the key's own, in place of `lease`; by default unlimited.
    pub ttl_ms: Option<u64>,
    /// Timeout in milliseconds, at most 50000; by default the setting `consensus.kv.within`.
    pub within_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct KvPutResult {
    /// False if the key is not at the expected revision.
    pub done: bool,
    pub revision: u64,
    pub lease: Option<u64>,
    /// Revision of a key that is not at the expected one; 0 if the key does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub modified: Option<u64>,
}

impl Handler for KvPut {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let Self { key, value, value_hex, expected, lease, ttl_ms, within_ms } = self;
        if lease.is_some() && ttl_ms.is_some() {
            return Err(RequestFailure::invalid(
                "a key has one lease: give either `lease` or a TTL (`ttl_ms`)",
            ));
        }

        let kv = client(call.node, within_ms)?;
        let key = Bytes::from(key);
        let value = value_bytes(value, value_hex.as_deref())?;

        let (done, lease) = if let Some(ttl) = ttl_ms.map(Duration::from_millis) {
            let TtlPutResponse { done, lease, .. } =
                put_with_ttl_if(&kv, key, value, ttl, expected).await?;
            if let Some(lease) = lease {
                call.grant.lease_granted(lease, ttl);
            }
            (done, lease)
        } else {
            (kv.txn(conditional(TxnOp::Put { key, value, lease }, expected)).await?, lease)
        };

        Ok(KvPutResult {
            done: done.held,
            revision: done.revision,
            lease,
            modified: conflicting_revision(&done),
        })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        [DataResource::Key(&self.key)]
            .into_iter()
            .chain(self.lease.map(DataResource::Lease))
            .collect()
    }
}

/// Delete a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KvDelete {
    /// The key.
    pub key: String,
    /// Required revision of the key's last change; by default any.
    pub expected: Option<u64>,
    /// Timeout in milliseconds, at most 50000; by default the setting `consensus.kv.within`.
    pub within_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct KvDeleteResult {
    /// False if the key is not at the expected revision.
    pub done: bool,
    #[serde(rename = "was_there")]
    #[schemars(with = "bool")]
    pub existed: Option<bool>,
    pub revision: u64,
    /// Revision of a key that is not at the expected one; 0 if the key does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub modified: Option<u64>,
}

impl Handler for KvDelete {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let done = client(call.node, self.within_ms)?
            .txn(conditional(TxnOp::Delete(self.key.into()), self.expected))
            .await?;
        let existed = Some(done.found.iter().any(Option::is_some));
        Ok(KvDeleteResult {
            done: done.held,
            existed,
            revision: done.revision,
            modified: conflicting_revision(&done),
        })
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Key(&self.key)]
    }
}

/// Returns a transaction that changes a key if it is at the expected revision, and reads it otherwise.
fn conditional(change: TxnOp, expected: Option<u64>) -> Txn {
    let key = change.key().clone();
    let holds =
        expected.map(
            |revision| if revision == 0 { Compare::Absent } else { Compare::ModifiedAt(revision) },
        );
    let conditions =
        holds.map(|holds| TxnCondition { key: key.clone(), holds }).into_iter().collect();
    Txn { conditions, then: vec![change], otherwise: vec![TxnOp::Get(key)] }
}

/// Returns the last revision of a key that did not meet its condition; 0 if the key does not exist.
fn conflicting_revision(done: &TxnResponse) -> Option<u64> {
    let modified = || done.found.first()?.as_ref().map(|item| item.modified);
    (!done.held).then(|| modified().unwrap_or(0))
}
