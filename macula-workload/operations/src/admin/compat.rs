//! Admin API of release 0.1.0.

#![expect(deprecated, reason = "the module has the deprecated forms")]

use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::client::{AdminRequest, Error};
use super::dispatch::fields_of;
use super::op::CrdtUpdate;
use super::txn::KvTxnRequest;

/// Request to a running node.
#[doc(hidden)]
#[deprecated(note = "use the admin endpoint, which has an OpenAPI document")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    Peers {},
    Status {},
    Tree {},
    Connections {},
    Topics {},
    Metrics {},
    RecentEvents {},
    Events {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<u64>,
    },
    RestartActor {
        path: String,
    },
    Drain {
        within_ms: u64,
    },
    Config {},
    LogLevel {
        filter: String,
    },
    StopActor {
        path: String,
    },
    DhtGet {
        space: String,
        name: String,
    },
    DhtPut {
        space: String,
        name: String,
        value: String,
        ttl_s: u64,
        expected: Option<u64>,
        quorum: String,
    },
    DhtProviders {
        space: String,
        name: String,
        max: usize,
    },
    DhtLookup {
        space: String,
        name: String,
    },
    DhtTable {},
    Audit {},
    RpcList {},
    RpcProviders {
        procedure: String,
    },
    RpcCall {
        procedure: String,
        question: Value,
        within_ms: u64,
    },
    Publish {
        topic: String,
        value: String,
        at_least_once: bool,
        retain: bool,
        keep: bool,
    },
    KvGet {
        key: String,
        level: String,
        within_ms: Option<u64>,
    },
    KvPut {
        key: String,
        value: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        value_hex: Option<String>,
        expected: Option<u64>,
        lease: Option<u64>,
        ttl_ms: Option<u64>,
        within_ms: Option<u64>,
    },
    KvDelete {
        key: String,
        expected: Option<u64>,
        within_ms: Option<u64>,
    },
    KvRange {
        prefix: String,
        from: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keys_only: bool,
        max: usize,
        level: String,
        within_ms: Option<u64>,
    },
    KvTxn {
        txn: KvTxnRequest,
        within_ms: Option<u64>,
    },
    KvGrant {
        ttl_ms: u64,
    },
    KvKeepAlive {
        lease: u64,
    },
    KvRevoke {
        lease: u64,
    },
    KvLeases {},
    KvWatch {
        prefix: String,
        after: Option<u64>,
    },
    CrdtGet {
        key: String,
        level: String,
        within_ms: Option<u64>,
    },
    CrdtKeys {
        bucket: Option<String>,
        prefix: String,
    },
    CrdtWatch {
        bucket: String,
        prefix: String,
    },
    CrdtUpdate {
        key: String,
        kind: Option<String>,
        deed: CrdtUpdate,
        level: String,
        within_ms: Option<u64>,
    },
    CrdtRelease {
        bucket: String,
        level: String,
        within_ms: Option<u64>,
    },
    CrdtRetire {
        bucket: String,
        node: String,
        even_if_alive: bool,
    },
    ElectionList {
        after: Option<String>,
    },
    ElectionResign {
        name: String,
        within_ms: Option<u64>,
    },
    ElectionObserve {
        name: String,
    },
    ElectionCampaign {
        name: String,
        ttl_ms: u64,
    },
    RaftStatus {
        node: Option<String>,
    },
    RaftAddVoter {
        node: String,
    },
    RaftAddLearner {
        node: String,
    },
    RaftRemove {
        node: String,
    },
    RaftReplace {
        old: String,
        new: String,
    },
    RaftRebuild {},
    RaftRecover {
        #[serde(default)]
        confirmed: bool,
    },
    RaftTransfer {
        node: String,
    },
    RaftSnapshot {
        node: Option<String>,
    },
    Subscribe {
        pattern: String,
        group: Option<String>,
        last: Option<u32>,
        retained: bool,
    },
}

/// Sends a request to the node at a socket, and waits for its response.
#[doc(hidden)]
#[deprecated(note = "use the admin endpoint, which has an OpenAPI document")]
pub fn ask(path: &Path, request: &Request) -> Result<Value, Error> {
    AdminRequest::from_fields(fields_of(request)).send(path).map_err(without_code)
}

/// Sends a request, and reads the response and the events that follow it.
#[doc(hidden)]
#[deprecated(note = "use the admin endpoint, which has an OpenAPI document")]
pub fn follow(
    path: &Path,
    request: &Request,
    each: impl FnMut(Value) -> bool,
) -> Result<(), Error> {
    AdminRequest::from_fields(fields_of(request)).follow(path, each).map_err(without_code)
}

fn without_code(error: Error) -> Error {
    match error {
        Error::Failed { message, .. } => Error::Refused(message),
        error => error,
    }
}
