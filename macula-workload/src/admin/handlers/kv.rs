//! The keys and values of the realm's group, for a client of the socket.

pub(crate) mod backup;
mod leases;
mod pages;
mod txn;
pub(crate) mod watch;

use std::time::Duration;

use bytes::Bytes;
use macula_platform::kv::command::{
    Compare, KeyValue, KvRejection, LeaseId, Txn, TxnCondition, TxnOp,
};
use macula_platform::kv::{Consistency, Error, Kv, TtlPutResponse, TxnResponse};
use serde_json::{Map, Value, json};

use super::super::request::{ExtendedRequest, Request, RequestFailure, no_answer, waited, with};

impl From<Error> for RequestFailure {
    fn from(error: Error) -> Self {
        match error {
            // The request is invalid, or exceeds a fixed limit.
            Error::Refused(
                KvRejection::NoKey
                | KvRejection::TooLong { .. }
                | KvRejection::TooMany { .. }
                | KvRejection::NoTtl { .. }
                | KvRejection::Claim { .. },
            ) => Self::wrong(error),
            _ => Self::failed(error),
        }
    }
}

/// Bytes under a name of its own if they are no text.
fn text(name: &str, bytes: &[u8]) -> (String, Value) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), text.into()),
        Err(_no_text) => (format!("{name}_hex"), data_encoding::HEXLOWER.encode(bytes).into()),
    }
}

/// The bytes of a text in hexadecimal.
pub(super) fn bytes_of(hex: &str) -> Result<Bytes, RequestFailure> {
    let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(hex.as_bytes());
    bytes
        .map(Bytes::from)
        .map_err(|error| RequestFailure::wrong(format!("invalid hexadecimal: {error}")))
}

fn fields(key: &[u8], item: &KeyValue) -> Map<String, Value> {
    let fields = [
        text("key", key),
        text("value", &item.value),
        ("created".to_owned(), item.created.into()),
        ("modified".to_owned(), item.modified.into()),
        ("version".to_owned(), item.version.into()),
        ("lease".to_owned(), item.lease.into()),
    ];
    fields.into_iter().collect()
}

fn told(key: &[u8], item: &KeyValue) -> Value {
    Value::Object(fields(key, item))
}

fn level(name: &str) -> Result<Consistency, RequestFailure> {
    match name {
        "linearizable" => Ok(Consistency::Linearizable),
        "lease" => Ok(Consistency::Lease),
        "stale" => Ok(Consistency::Stale),
        _ => Err(RequestFailure::Wrong(
            "invalid read consistency: use linearizable, lease or stale".to_owned(),
        )),
    }
}

/// Answers a question about keys and values.
pub(super) async fn answer(kv: &Kv, request: Request) -> Result<Value, RequestFailure> {
    let waiting = |within_ms| {
        let within = waited(within_ms)?;
        Ok::<_, RequestFailure>(within.map_or_else(|| kv.clone(), |within| kv.with_timeout(within)))
    };
    match request {
        Request::KvGet { key, level, within_ms } => get(&waiting(within_ms)?, key, &level).await,
        Request::KvPut { key, value, value_hex, expected, lease, ttl_ms, within_ms } => {
            let value = match value_hex {
                None => value.into(),
                Some(hex) => bytes_of(&hex)?,
            };
            let ttl = ttl_ms.map(Duration::from_millis);
            put(&waiting(within_ms)?, key, value, (expected, lease, ttl)).await
        }
        Request::KvDelete { key, expected, within_ms } => {
            delete(&waiting(within_ms)?, key, expected).await
        }
        Request::KvRange { prefix, from, after, keys_only, max, level: of, within_ms } => {
            let wanted =
                pages::KeyRangeRequest { prefix, from, after, max, level: level(&of)?, keys_only };
            pages::range(&waiting(within_ms)?, wanted).await
        }
        Request::KvTxn { txn, within_ms } => txn::txn(&waiting(within_ms)?, txn).await,
        Request::KvGrant { ttl_ms } => leases::grant(kv, ttl_ms).await,
        Request::KvKeepAlive { lease } => leases::keep_alive(kv, lease).await,
        Request::KvRevoke { lease } => leases::revoke(kv, lease).await,
        Request::KvLeases {} => leases::list(kv, None, None).await,
        _ => Err(no_answer()),
    }
}

/// Answers an extended request that has a single response.
pub(super) async fn answer_extended(
    kv: &Kv,
    request: ExtendedRequest,
) -> Result<Value, RequestFailure> {
    match request {
        ExtendedRequest::KvDeletePrefix { prefix, force, within_ms } => {
            if prefix.is_empty() && !force {
                return Err(RequestFailure::wrong(
                    "the prefix is empty, and nothing was deleted: force the deletion (--force) to delete all keys",
                ));
            }
            let kv =
                waited(within_ms)?.map_or_else(|| kv.clone(), |within| kv.with_timeout(within));
            Ok(json!({ "deleted": kv.delete_prefix(prefix.clone()).await?, "prefix": prefix }))
        }
        ExtendedRequest::KvLeases { after, max } => leases::list(kv, after, max).await,
        _ => Err(no_answer()),
    }
}

/// Returns the value of a key.
async fn get(kv: &Kv, key: String, of: &str) -> Result<Value, RequestFailure> {
    let found = kv.get_at(key.clone(), level(of)?).await?;
    Ok(found.map_or(Value::Null, |item| told(key.as_bytes(), &item)))
}

/// Sets the value of a key. If `expected` is given, the key must have been modified last at that
/// revision; 0 means that it must not exist. With a TTL the key gets a lease of its own.
async fn put(
    kv: &Kv,
    key: String,
    value: Bytes,
    (expected, lease, ttl): (Option<u64>, Option<LeaseId>, Option<Duration>),
) -> Result<Value, RequestFailure> {
    let (done, lease) = if let Some(ttl) = ttl {
        let TtlPutResponse { done, lease, .. } =
            kv.put_with_ttl_if(key.into(), value, ttl, expected).await?;
        (done, lease)
    } else {
        let put = TxnOp::Put { key: key.clone().into(), value, lease };
        let otherwise = vec![TxnOp::Get(key.clone().into())];
        let txn = Txn { conditions: conditions(key, expected), then: vec![put], otherwise };
        (kv.txn(txn).await?, lease)
    };
    let told = json!({ "done": done.held, "revision": done.revision, "lease": lease });
    Ok(with(told, "modified", unexpected(&done)))
}

/// Deletes a key, on such a condition.
async fn delete(kv: &Kv, key: String, expected: Option<u64>) -> Result<Value, RequestFailure> {
    let key = Bytes::from(key);
    let (then, otherwise) = (vec![TxnOp::Delete(key.clone())], vec![TxnOp::Get(key.clone())]);
    let done = kv.txn(Txn { conditions: conditions(key, expected), then, otherwise }).await?;
    let was_there = done.found.iter().any(Option::is_some);
    let told = json!({ "done": done.held, "was_there": was_there, "revision": done.revision });
    Ok(with(told, "modified", unexpected(&done)))
}

/// Returns the last revision of a key that did not meet its condition; 0 if the key does not exist.
fn unexpected(done: &TxnResponse) -> Option<u64> {
    let modified = || done.found.first()?.as_ref().map(|item| item.modified);
    (!done.held).then(|| modified().unwrap_or(0))
}

fn conditions(key: impl Into<Bytes>, expected: Option<u64>) -> Vec<TxnCondition> {
    let holds = expected.map(|revision| match revision {
        0 => Compare::Absent,
        revision => Compare::ModifiedAt(revision),
    });
    let condition = |holds| TxnCondition { key: key.into(), holds };
    holds.map(condition).into_iter().collect()
}
