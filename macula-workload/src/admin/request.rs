//! Requests to a running node, and responses to them.

mod extended;
mod stream_item;

use std::time::Duration;

use macula_core::identity::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::txn::KvTxnRequest;

pub(super) use extended::AdminRequest;
pub use extended::ExtendedRequest;
pub(super) use stream_item::{StreamItem, invalid_event_id};

/// Maximum length of a request, in bytes: a line with the longest message, of which JSON may make more.
pub(super) const LINE_LEN_MAX: u64 = 8 << 20;

/// Maximum timeout of a request. The node has to respond before the client of the socket times out.
pub const WITHIN_MAX: Duration = Duration::from_secs(50);

/// Maximum length of an invalid text that an error repeats, in characters.
pub(super) const SHOWN_MAX: usize = 64;

/// Request to a running node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Lists the members of the mesh. With the braces, serde refuses unknown fields.
    Peers {},
    /// The readiness of the node, and what it lacks.
    Status {},
    /// The supervision tree: each actor with its state.
    Tree {},
    /// The connections to other nodes, and the counters of the pool.
    Connections {},
    /// The topics that the node publishes to, and the patterns that it subscribes to.
    Topics {},
    /// The metrics of the process, in the text format of Prometheus.
    Metrics {},
    /// The latest events of the node.
    RecentEvents {},
    /// The events of the node as they happen: after the answer one event a line, until the client goes.
    Events {
        /// The number of the last event that the client has; without it, events from now on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<u64>,
    },
    /// Stops an actor in order and starts it again.
    RestartActor {
        /// The path in the tree.
        path: String,
    },
    /// Prepares the node for its stop: it resigns elections, takes no new calls and finishes open ones.
    Drain {
        /// Timeout for open calls, in milliseconds.
        within_ms: u64,
    },
    /// The keys of the configuration that are set, with where they are.
    Config {},
    /// Changes what the process logs.
    LogLevel {
        /// The filter, such as `debug` or `info,macula_infra=debug`.
        filter: String,
    },
    /// Stops an actor until an operator restarts it.
    StopActor {
        /// The path in the tree.
        path: String,
    },
    /// The record under a name.
    DhtGet {
        /// The key space.
        space: String,
        /// The name.
        name: String,
    },
    /// Stores a value under a name.
    DhtPut {
        /// The key space.
        space: String,
        /// The name.
        name: String,
        /// The value.
        value: String,
        /// For how many seconds.
        ttl_s: u64,
        /// Expected sequence number of the current record; 0 if no record may exist.
        expected: Option<u64>,
        /// Number of nodes that have to store the value: `one`, `majority`, `all` or a number.
        quorum: String,
    },
    /// Finds the providers of a name.
    DhtProviders {
        /// The key space.
        space: String,
        /// The name.
        name: String,
        /// Number of providers after which the search ends.
        max: usize,
    },
    /// The nodes that are closest to a name's key.
    DhtLookup {
        /// The key space.
        space: String,
        /// The name.
        name: String,
    },
    /// The routing table.
    DhtTable {},
    /// Lists recent refusals by the access rules or for lack of a certificate.
    Audit {},
    /// The procedures that the node provides.
    RpcList {},
    /// Finds the providers of a procedure.
    RpcProviders {
        /// The procedure.
        procedure: String,
    },
    /// Calls a procedure and returns the provider's response.
    RpcCall {
        /// The procedure.
        procedure: String,
        /// The question.
        question: Value,
        /// For how many milliseconds the node waits.
        within_ms: u64,
    },
    /// Publishes a message.
    Publish {
        /// The topic.
        topic: String,
        /// Payload of the message.
        value: String,
        /// If true, the message is delivered to all subscribers at least once.
        at_least_once: bool,
        /// If true, the message becomes the retained message of its topic.
        retain: bool,
        /// If true, the message is stored for later subscribers.
        keep: bool,
    },
    /// Reads a key of the key-value store.
    KvGet {
        /// The key.
        key: String,
        /// Read consistency: `linearizable`, `lease` or `stale`.
        level: String,
        /// For how many milliseconds an answer of the group is waited for.
        within_ms: Option<u64>,
    },
    /// Sets the value of a key.
    KvPut {
        /// The key.
        key: String,
        /// The value, as text.
        value: String,
        /// Value in hexadecimal, if it is not text.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        value_hex: Option<String>,
        /// The revision at which it has to have been changed last; 0 if it may not be there.
        expected: Option<u64>,
        /// The lease on which it hangs.
        lease: Option<u64>,
        /// For how many milliseconds it is there, on a lease of its own.
        ttl_ms: Option<u64>,
        /// For how many milliseconds an answer of the group is waited for.
        within_ms: Option<u64>,
    },
    /// Deletes a key.
    KvDelete {
        /// The key.
        key: String,
        /// The revision at which it has to have been changed last.
        expected: Option<u64>,
        /// For how many milliseconds an answer of the group is waited for.
        within_ms: Option<u64>,
    },
    /// The keys that begin with a prefix, and what they have.
    KvRange {
        /// The prefix.
        prefix: String,
        /// From which key on.
        from: Option<String>,
        /// After which key: the last one of the page before.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
        /// If true, the answer has no values.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keys_only: bool,
        /// Maximum number of keys.
        max: usize,
        /// Read consistency.
        level: String,
        /// For how many milliseconds an answer of the group is waited for.
        within_ms: Option<u64>,
    },
    /// A transaction of the key-value store.
    KvTxn {
        /// The transaction.
        txn: KvTxnRequest,
        /// Timeout for the voters, in milliseconds.
        within_ms: Option<u64>,
    },
    /// A new lease.
    KvGrant {
        /// TTL of the lease, in milliseconds.
        ttl_ms: u64,
    },
    /// Another TTL for a lease.
    KvKeepAlive {
        /// The lease.
        lease: u64,
    },
    /// The end of a lease, and of its keys.
    KvRevoke {
        /// The lease.
        lease: u64,
    },
    /// Lists all leases, with their keys.
    KvLeases {},
    /// Watches the keys with a prefix. After the response the node sends one event a line until the
    /// client disconnects.
    KvWatch {
        /// The prefix.
        prefix: String,
        /// After which revision; without it, from now on.
        after: Option<u64>,
    },
    /// Reads a CRDT key.
    CrdtGet {
        /// The key.
        key: String,
        /// Number of members to read from: `local`, `majority`, `all` or a number.
        level: String,
        /// For how many milliseconds they are waited for.
        within_ms: Option<u64>,
    },
    /// The keys of a bucket that begin with a prefix, or without one the buckets that the node holds.
    CrdtKeys {
        /// The bucket.
        bucket: Option<String>,
        /// The prefix.
        prefix: String,
    },
    /// Watches the keys of a bucket with a prefix. After the response the node sends one event a
    /// line until the client disconnects.
    CrdtWatch {
        /// The bucket.
        bucket: String,
        /// The prefix.
        prefix: String,
    },
    /// Updates a CRDT key.
    CrdtUpdate {
        /// The key.
        key: String,
        /// Of which type it is, if nothing is there yet.
        kind: Option<String>,
        /// Update to apply.
        deed: CrdtUpdate,
        /// Number of members that have to receive the update: `local`, `majority`, `all` or a
        /// number.
        level: String,
        /// For how many milliseconds they are waited for.
        within_ms: Option<u64>,
    },
    /// Releases the node's replica of a bucket, once enough members have all of its data.
    CrdtRelease {
        /// The bucket.
        bucket: String,
        /// Number of members that have to have the data, this node included: `local`, `majority`,
        /// `all` or a number.
        level: String,
        /// For how many milliseconds they are waited for.
        within_ms: Option<u64>,
    },
    /// Evicts a member of a bucket that does not come back, so that no node waits for it.
    CrdtRetire {
        /// The bucket.
        bucket: String,
        /// The member.
        node: String,
        /// Also if it is in the mesh.
        even_if_alive: bool,
    },
    /// Lists the elections that have a leader.
    ElectionList {
        /// After which name.
        after: Option<String>,
    },
    /// Requests that the leader of an election resigns.
    ElectionResign {
        /// The election.
        name: String,
        /// For how many milliseconds to wait until it leads no more; without it, not at all.
        within_ms: Option<u64>,
    },
    /// Observes the leader of an election. After the response the node sends the current state and
    /// each change, one a line, until the client disconnects.
    ElectionObserve {
        /// The election.
        name: String,
    },
    /// Campaigns in an election for the client. After the response the node sends one event a line.
    /// The candidacy ends when the client disconnects.
    ElectionCampaign {
        /// The election.
        name: String,
        /// TTL of the leadership without contact to the voters, in milliseconds.
        ttl_ms: u64,
    },
    /// Returns the status of the Raft cluster.
    RaftStatus {
        /// As this node's member sees it; without one, as the leader does.
        node: Option<String>,
    },
    /// Adds a voter.
    RaftAddVoter {
        /// The node.
        node: String,
    },
    /// Adds a learner, which replicates all data and does not vote.
    RaftAddLearner {
        /// The node.
        node: String,
    },
    /// Removes a node from the Raft cluster.
    RaftRemove {
        /// The node.
        node: String,
    },
    /// Replaces one voter by another.
    RaftReplace {
        /// Voter to remove.
        old: String,
        /// Voter to add: the same node, if its files were lost.
        new: String,
    },
    /// Rebuilds this node's member, whose files are damaged, from the other members.
    RaftRebuild {},
    /// Continues with this node's voter alone, after most of the others are lost for good.
    RaftRecover {
        /// If true, the recovery is carried out. Otherwise the response shows what would be lost,
        /// and nothing changes.
        #[serde(default)]
        confirmed: bool,
    },
    /// Transfers the leadership to a node.
    RaftTransfer {
        /// The node.
        node: String,
    },
    /// Makes a member take a snapshot.
    RaftSnapshot {
        /// Node of the member. By default the node that gets the request.
        node: Option<String>,
    },
    /// Subscribes to the topics that match a pattern. After the response the node sends one event a
    /// line until the client disconnects.
    Subscribe {
        /// The pattern.
        pattern: String,
        /// The queue group.
        group: Option<String>,
        /// Number of stored messages to replay for each topic.
        last: Option<u32>,
        /// If true, the subscription begins with the retained message of each topic.
        retained: bool,
    },
}

impl Request {
    /// Returns true if events follow the answer.
    pub(super) const fn is_followed(&self) -> bool {
        matches!(
            self,
            Self::Subscribe { .. }
                | Self::KvWatch { .. }
                | Self::CrdtWatch { .. }
                | Self::ElectionObserve { .. }
                | Self::ElectionCampaign { .. }
                | Self::Events { .. }
        )
    }

    /// Returns the name of an action of operators, which is logged and audited. `None` for all other
    /// requests.
    pub(super) const fn action(&self) -> Option<&'static str> {
        Some(match self {
            Self::RestartActor { .. } => "restart_actor",
            Self::Drain { .. } => "drain",
            Self::StopActor { .. } => "stop_actor",
            Self::LogLevel { .. } => "log_level",
            Self::CrdtRelease { .. } => "crdt_release",
            Self::CrdtRetire { .. } => "crdt_retire",
            Self::ElectionResign { .. } => "election_resign",
            Self::RaftAddVoter { .. } => "raft_add_voter",
            Self::RaftAddLearner { .. } => "raft_add_learner",
            Self::RaftRemove { .. } => "raft_remove",
            Self::RaftReplace { .. } => "raft_replace",
            Self::RaftRebuild {} => "raft_rebuild",
            Self::RaftRecover { confirmed: true } => "raft_recover",
            Self::RaftTransfer { .. } => "raft_transfer",
            Self::RaftSnapshot { .. } => "raft_snapshot",
            _ => return None,
        })
    }
}

/// Update of a CRDT key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub enum CrdtUpdate {
    /// A counter counts.
    Count {
        /// Increment, which may be negative.
        by: i64,
    },
    /// A set has an element from now on.
    Add {
        /// The element.
        value: Value,
    },
    /// A register has a value from now on, or a flag.
    Set {
        /// The value.
        value: Value,
    },
    /// A set has an element no more.
    Take {
        /// The element.
        value: Value,
    },
    /// The key is there no more.
    Remove {},
}

/// Response to a request, as a line of JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Response {
    Ok(Value),
    Error(String),
    Wrong(String),
}

/// Error response to a request, in words.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RequestFailure {
    /// The request failed.
    Failed(String),
    /// The request is invalid and can never succeed. Nothing was done.
    Wrong(String),
}

impl RequestFailure {
    /// Returns the failure of a valid request, with the error's message.
    pub(crate) fn failed(error: impl std::fmt::Display) -> Self {
        Self::Failed(error.to_string())
    }

    /// Returns the refusal of an invalid request, with the error's message.
    pub(crate) fn wrong(error: impl std::fmt::Display) -> Self {
        Self::Wrong(error.to_string())
    }
}

impl From<RequestFailure> for Response {
    fn from(declined: RequestFailure) -> Self {
        match declined {
            RequestFailure::Failed(why) => Self::Error(why),
            RequestFailure::Wrong(why) => Self::Wrong(why),
        }
    }
}

/// Returns the error for a request that starts a stream.
pub(super) fn no_answer() -> RequestFailure {
    RequestFailure::wrong("this request starts a stream and has no single response")
}

/// An object with one more field, if that has a value.
pub(super) fn with(mut told: Value, name: &str, value: Option<impl Into<Value>>) -> Value {
    if let (Some(fields), Some(value)) = (told.as_object_mut(), value) {
        fields.insert(name.to_owned(), value.into());
    }
    told
}

/// Returns the timeout for other nodes, if one is given.
///
/// # Errors
///
/// [`RequestFailure::Wrong`] if it is longer than the client waits.
pub(super) fn waited(within_ms: Option<u64>) -> Result<Option<Duration>, RequestFailure> {
    let within = within_ms.map(Duration::from_millis);
    if within.is_some_and(|within| within > WITHIN_MAX) {
        return Err(RequestFailure::wrong(format!("the timeout must be at most {WITHIN_MAX:?}")));
    }
    Ok(within)
}

/// Parses a node id.
pub(super) fn node_of(text: &str) -> Result<NodeId, RequestFailure> {
    text.parse()
        .map_err(|error| RequestFailure::Wrong(format!("invalid node id {text:?}: {error}")))
}
