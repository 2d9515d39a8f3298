//! The keys and values of the realm's group, for a client of the socket.

mod leases;
mod pages;
mod txn;

use std::time::Duration;

use bytes::Bytes;
use macula_platform::kv::command::{
    Compare, Event, KeyValue, KvRejection, LeaseId, Txn, TxnCondition, TxnOp,
};
use macula_platform::kv::{Consistency, Error, Kv, TxnResponse, Watch, WatchError};
use serde_json::{Map, Value, json};

use super::super::request::{Request, RequestFailure, no_answer, waited, with};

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
fn bytes_of(hex: &str) -> Result<Bytes, RequestFailure> {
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
        Request::KvLeases {} => leases::list(kv).await,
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
    let lease = match ttl {
        Some(ttl) => Some(kv.grant(ttl).await?.lease),
        None => lease,
    };
    let put = TxnOp::Put { key: key.clone().into(), value, lease };
    let otherwise = vec![TxnOp::Get(key.clone().into())];
    let txn = Txn { conditions: conditions(key, expected), then: vec![put], otherwise };
    let done = kv.txn(txn).await;
    let is_put = done.as_ref().is_ok_and(|done| done.held);
    if let (Some(_own), Some(lease), false) = (ttl, lease, is_put) {
        // The lease has no keys. If the revocation fails, the lease expires.
        drop(kv.revoke(lease).await);
    }
    let done = done?;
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

/// Watches the keys with a prefix. Returns the revision at which the watch begins.
pub(crate) async fn watch(
    kv: &Kv,
    prefix: String,
    after: Option<u64>,
) -> Result<(Value, Watch), RequestFailure> {
    let watch = kv.watch(prefix, after).await?;
    Ok((json!({ "after": watch.revision() }), watch))
}

/// Returns the next event as JSON for the client. Retries while no voter responds, but not if the
/// voters have too many watches.
///
/// # Errors
///
/// If events may have been missed, or the keys cannot be watched.
pub(crate) async fn next(watch: &mut Watch) -> Result<Value, RequestFailure> {
    loop {
        match watch.next().await {
            Ok(Event { revision, key, item }) => {
                let mut event = match &item {
                    Some(item) => fields(&key, item),
                    None => [text("key", &key)].into_iter().collect(),
                };
                event.insert("revision".to_owned(), revision.into());
                event.insert("deleted".to_owned(), item.is_none().into());
                return Ok(Value::Object(event));
            }
            Err(error @ WatchError::NoAnswer(_)) if watch.is_overloaded() => {
                return Err(RequestFailure::failed(error));
            }
            Err(WatchError::NoAnswer(why)) => {
                tracing::warn!(why, "no voter responded to a watch; retrying");
            }
            Err(error) => return Err(RequestFailure::failed(error)),
        }
    }
}
