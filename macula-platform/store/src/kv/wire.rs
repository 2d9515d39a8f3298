//! Requests of clients to a voter, and its responses.

mod change_failure;
mod raw_node_id;
pub(crate) mod report;

use std::time::Duration;

use bytes::Bytes;
use macula_core::conditions::ConditionKind;
use macula_core::identity::{InvalidNodeId, NodeId};
use macula_core::network::{RequestClient, RequestClientError};
use macula_core::wire::body_len;
use macula_platform_raft::types::MemberId;
use serde::{Deserialize, Serialize};

use super::command::{
    Command, KeyValue, KvRejection, KvSessionRequest, LeaseId, Revision, SessionHeader, TxnOp,
};
use super::limits::BATCH_COMMAND_LEN_MAX;
use super::reserved_keys::RESERVED;
use super::state::{Events, KeyPage};
pub(super) use change_failure::ChangeFailure;
pub(super) use macula_platform_raft::wire::{read, write};
use macula_platform_raft::{ProposeError, round_trips, transfer_time};
pub(super) use raw_node_id::RawNodeId;

/// Maximum number of reads or writes in a batch.
pub(super) const BATCH_COUNT_MAX: usize = 256;

/// Returns true if a command of `len` bytes may be part of a batch. Changes of reserved keys may be audited, so they are in none.
pub(super) fn fits_batch(command: &Command, len: usize) -> bool {
    let Command::Txn(txn) = command else { return false };
    let mut keys = txn.then.iter().chain(&txn.otherwise).map(TxnOp::key);
    len <= BATCH_COMMAND_LEN_MAX && !keys.any(|key| key.starts_with(RESERVED.as_bytes()))
}

/// Sends a request to a voter. The transfer time and two round trips are added to the timeout, which is at most
/// `left` in total.
pub(super) async fn exchange(
    call: &dyn RequestClient,
    voter: NodeId,
    request: &KvRequest,
    timeout: Duration,
    left: Duration,
) -> Result<KvResponse, RequestClientError> {
    let encoded = write(request).map_err(|error| RequestClientError::Refused(error.to_string()))?;
    let timeout = timeout.saturating_add(transfer_time(encoded.len()) + round_trips(call, voter));
    // A renewal may need the status of the voters to find their leader.
    let response = if request.is_renewal() || matches!(request, KvRequest::Status) {
        call.call_urgently(voter, encoded, timeout.min(left)).await
    } else {
        call.call(voter, encoded, timeout.min(left)).await
    };
    if matches!(request, KvRequest::Status) {
        record_denial(call, voter, response.as_ref().err());
    }
    read(&response?).map_err(|error| RequestClientError::NoAnswer(error.to_string()))
}

/// Records whether a rule denies the request for the state of a voter. Otherwise that voter would only look silent.
fn record_denial(call: &dyn RequestClient, voter: NodeId, error: Option<&RequestClientError>) {
    let Some(conditions) = call.conditions() else { return };
    match error {
        Some(RequestClientError::Forbidden(reason)) => {
            let reason = format!("a request to {} was denied: {reason}", voter.short());
            conditions.report(voter.to_string(), ConditionKind::Denied, reason);
        }
        _ => conditions.clear(&voter),
    }
}

/// Consistency of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// The read sees all writes that were acknowledged before it. The leader needs a confirmation
    /// by a majority of the voters, which concurrent reads share.
    #[default]
    Linearizable,
    /// As linearizable, but without a confirmation while the leader's lease is valid. Requires that
    /// clocks differ by at most a tenth during a lease ([`DRIFT`](macula_platform_raft::DRIFT)).
    Lease,
    /// The read sees a consistent state of any voter, which may be old.
    Stale,
}

/// Request to a voter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum KvRequest {
    /// Apply a command. The result is an encoded [`KvCommandResult`](super::command::KvCommandResult).
    Apply(Apply),
    Get {
        key: Bytes,
        level: Consistency,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<MemberId>,
    },
    Range {
        from: Bytes,
        to: Option<Bytes>,
        max: u64,
        /// True for a [`KvResponse::ReversePage`]. Voters of releases up to 0.3.0 ignore this, and send the first page.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_reverse: bool,
        level: Consistency,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<MemberId>,
    },
    /// Return the events after a revision, and wait if there are none.
    Events {
        prefix: Bytes,
        after: Revision,
        max: u64,
        wait_ms: u64,
        /// True if the wait also ends when only other keys have changed. Voters of release 0.1.0 ignore this.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        wants_progress: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<MemberId>,
    },
    /// Return a page of leases. Voters of release 0.1.0 do not know this request.
    Leases {
        query: LeaseQuery,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<MemberId>,
    },
    /// Renew a lease.
    KeepAlive(LeaseId),
    /// Return the status of this member, whether or not it leads.
    Status,
    /// Return the status of this member, with its fitness for a change of the cluster.
    Report,
    /// Change the members or the leader.
    Change(ClusterChange),
    /// Make a snapshot at this member, whether or not it leads.
    Snapshot,
    /// Apply encoded [`KvSessionRequest`]s and [compact puts](super::compact_put). Needs the feature `kv-batches`.
    Writes { commands: Vec<Bytes>, group: Option<MemberId> },
    /// Read keys. Needs the feature `kv-batches`.
    Reads { keys: Vec<Bytes>, level: Consistency, group: Option<MemberId> },
    /// Pass a request to this leader. Needs the feature `kv-forwarding`.
    Forward {
        to: RawNodeId,
        #[serde(rename = "ask")]
        request: Box<Self>,
    },
    /// Answer the request of another node. Needs the feature `kv-forwarding`.
    Forwarded(Forwarded),
    /// Purge deleted data. Releases up to 0.3.0 do not know this request.
    Purge,
}

/// Request that a voter has received from a node, and has checked against its access rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Forwarded {
    pub(super) origin: RawNodeId,
    /// True if the node may renew and end the leases of other nodes.
    pub(super) may_change_leases: bool,
    #[serde(rename = "ask")]
    pub(super) request: Box<KvRequest>,
}

/// Selection of a page of leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LeaseQuery {
    /// Lowest id.
    pub(super) from: LeaseId,
    pub(super) max: u64,
    pub(super) with_keys: bool,
    pub(super) level: Consistency,
}

/// Lease on a page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListedLease {
    pub(super) id: LeaseId,
    pub(super) ttl_ms: u64,
    pub(super) left_ms: u64,
    pub(super) owner: Option<RawNodeId>,
    pub(super) is_for_key: bool,
    pub(super) key_count: u64,
    /// Empty unless the query asks for keys.
    pub(super) keys: Vec<Bytes>,
}

/// Command of a client, with its cluster. Earlier releases decode it as a [`KvSessionRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Apply {
    session: u128,
    opened: u64,
    serial: u64,
    done_below: u64,
    command: Command,
    /// True if the granted lease ends with its last key. Voters of release 0.1.0 ignore this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_for_key: bool,
    /// True if no other node may put keys on the granted lease. Voters of releases up to 0.2.0 ignore this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_private: bool,
    /// True if the client needs none of the values that its transaction finds. Voters of releases up to 0.3.0 ignore this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_blind: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    group: Option<MemberId>,
}

/// Purpose for which a lease is granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseUse {
    /// Keys of a program, which other nodes may add to.
    Program,
    /// The TTL of a key. The leader revokes the lease once it has lost its last key.
    Key,
    /// Reserved keys of the node.
    Subsystem,
}

impl Apply {
    pub(super) fn new(request: KvSessionRequest, lease: LeaseUse) -> Self {
        Self {
            is_for_key: lease == LeaseUse::Key,
            is_private: lease == LeaseUse::Subsystem,
            ..request.into()
        }
    }

    pub(super) fn blind(request: KvSessionRequest) -> Self {
        Self { is_blind: true, ..request.into() }
    }

    pub(super) const fn lease_use(&self) -> LeaseUse {
        match (self.is_for_key, self.is_private) {
            (true, _) => LeaseUse::Key,
            (false, true) => LeaseUse::Subsystem,
            (false, false) => LeaseUse::Program,
        }
    }

    pub(super) const fn command(&self) -> &Command {
        &self.command
    }

    pub(super) const fn header(&self) -> SessionHeader {
        let Self { session, opened, serial, done_below, .. } = *self;
        SessionHeader { session, opened, serial, done_below }
    }

    pub(super) const fn set_header(&mut self, header: SessionHeader) {
        self.session = header.session;
        self.opened = header.opened;
        self.serial = header.serial;
        self.done_below = header.done_below;
    }

    /// Encodes the command as the log has it, if it may be part of a batch.
    pub(super) fn encode_for_batch(&self) -> Option<Bytes> {
        // The length is checked last, because it takes a pass over the command.
        let fits = fits_batch(&self.command, 0) && body_len(self).ok()? <= BATCH_COMMAND_LEN_MAX;
        if fits { write(self).ok() } else { None }
    }
}

impl From<KvSessionRequest> for Apply {
    fn from(request: KvSessionRequest) -> Self {
        let KvSessionRequest { session, opened, serial, done_below, command } = request;
        Self {
            session,
            opened,
            serial,
            done_below,
            command,
            is_for_key: false,
            is_private: false,
            is_blind: false,
            group: None,
        }
    }
}

impl KvRequest {
    /// Returns the cluster that the request is for, named by the member that founded it. A voter of another cluster
    /// rejects the request. A voter of an earlier release ignores the name.
    pub(super) const fn cluster(&self) -> Option<MemberId> {
        match self {
            Self::Apply(Apply { group, .. })
            | Self::Get { group, .. }
            | Self::Range { group, .. }
            | Self::Leases { group, .. }
            | Self::Writes { group, .. }
            | Self::Reads { group, .. }
            | Self::Events { group, .. } => *group,
            Self::KeepAlive(_)
            | Self::Status
            | Self::Report
            | Self::Change(_)
            | Self::Snapshot
            | Self::Purge
            | Self::Forward { .. }
            | Self::Forwarded(_) => None,
        }
    }

    /// Names the [cluster](Self::cluster) that the request is for, if the request can name one.
    pub(super) const fn set_cluster(&mut self, cluster: Option<MemberId>) {
        match self {
            Self::Apply(Apply { group, .. })
            | Self::Get { group, .. }
            | Self::Range { group, .. }
            | Self::Leases { group, .. }
            | Self::Writes { group, .. }
            | Self::Reads { group, .. }
            | Self::Events { group, .. } => *group = cluster,
            Self::KeepAlive(_)
            | Self::Status
            | Self::Report
            | Self::Change(_)
            | Self::Snapshot
            | Self::Purge
            | Self::Forward { .. }
            | Self::Forwarded(_) => {}
        }
    }

    /// Returns whether the request concerns a cluster's data.
    pub(super) const fn is_data_request(&self) -> bool {
        !matches!(
            self,
            Self::Status | Self::Report | Self::Change(_) | Self::Snapshot | Self::Purge
        )
    }

    /// Returns whether a voter may pass the request to the leader.
    pub(super) const fn can_be_forwarded(&self) -> bool {
        matches!(
            self,
            Self::Apply(_)
                | Self::Get { .. }
                | Self::Range { .. }
                | Self::Leases { .. }
                | Self::KeepAlive(_)
                | Self::Status
        )
    }

    /// Returns whether the request renews a lease, directly or through another voter.
    pub(super) fn is_renewal(&self) -> bool {
        match self {
            Self::Forward { request, .. } | Self::Forwarded(Forwarded { request, .. }) => {
                matches!(**request, Self::KeepAlive(_))
            }
            _ => matches!(self, Self::KeepAlive(_)),
        }
    }

    /// Returns whether the request contains several reads or writes.
    pub(super) const fn is_batch(&self) -> bool {
        matches!(self, Self::Writes { .. } | Self::Reads { .. })
    }

    /// Returns whether the request is for cluster administration, which has its own service name.
    pub(super) const fn is_admin(&self) -> bool {
        matches!(self, Self::Change(_) | Self::Snapshot | Self::Purge)
    }
}

/// Change of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ClusterChange {
    AddLearner(RawNodeId),
    AddVoter(RawNodeId),
    Remove(RawNodeId),
    Replace {
        old: RawNodeId,
        new: RawNodeId,
    },
    Transfer(RawNodeId),
    /// The same change, without a check of the state that it leads to. Release 0.1.0 does not know this request.
    Forced(Box<Self>),
}

/// Response of a voter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum KvResponse {
    Applied(Bytes),
    /// Revision of a [compact put](super::compact_put).
    Put(Revision),
    Got {
        item: Option<KeyValue>,
        revision: Revision,
    },
    Page(KeyPage),
    /// Last keys of a range, in descending order.
    ReversePage(KeyPage),
    Events(Events),
    Leases {
        leases: Vec<ListedLease>,
        has_more: bool,
    },
    Kept {
        ttl_ms: u64,
        /// Cluster that has the lease.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<MemberId>,
    },
    Status(Box<ClusterMemberStatus>),
    Report(Box<VoterReport>),
    Changed,
    Declined(KvErrorResponse),
    /// Responses to the requests of a batch, in their order.
    Batch(Vec<Self>),
    /// The request of a batch has to be sent alone. It may have been applied.
    Deferred,
    /// Position of a purge. The members scrub their files afterwards.
    Purged(u64),
}

/// Status of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMemberStatus {
    /// The member.
    pub member: MemberId,
    /// Cluster of the member, named by the member that founded it; `None` if it is in none yet.
    #[serde(default)]
    pub group: Option<MemberId>,
    /// Known nodes that vote in another cluster of the realm. There should be none.
    #[serde(default)]
    pub strangers: Vec<ForeignVoter>,
    /// Leader, as far as the member knows.
    pub leader: Option<MemberId>,
    /// Current term.
    pub term: u64,
    /// Members of the cluster, as far as this one knows.
    pub members: macula_platform_raft::ClusterMembers,
    /// Term of the last log entry; `None` if the log is empty, or if a voter of an early build of
    /// 0.1.0 answers.
    #[serde(default)]
    pub last_term: Option<u64>,
    /// Index of the last log entry; `None` as for `last_term`.
    #[serde(default)]
    pub last_index: Option<u64>,
    /// Index of the last applied log entry.
    pub applied: u64,
    /// Revision of the last change in its state.
    pub revision: Revision,
    /// Index of the last log entry in its latest snapshot.
    pub snapshot: Option<u64>,
    /// True if the member has contact to a leader, or leads and is acknowledged.
    pub is_in_touch: bool,
    /// Voters that do not respond to this leader. `None` if the member does not lead, or is a voter of an early
    /// build of 0.1.0.
    #[serde(default)]
    pub lost_voters: Option<Vec<LostVoter>>,
}

/// Status of a member, and its fitness for a change of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoterReport {
    pub(crate) status: ClusterMemberStatus,
    /// True if the member is up to date, and can write.
    pub(crate) is_current: bool,
    /// True if the node prepares for its stop.
    pub(crate) is_draining: bool,
    /// Number of voters with which the node would form a cluster; 0 if it forms none.
    pub(crate) expected_voters: usize,
    /// True if the cluster has no data, and waits for further voters before it accepts any.
    pub(crate) is_forming: bool,
    /// Quota of the store that the member applies as leader, in bytes.
    #[serde(default)]
    pub(crate) quota: Option<u64>,
    /// Limits of the member's volume.
    #[serde(default)]
    pub(crate) volume: macula_platform_raft::VolumeLimit,
    /// Position of the last purge that the member's files have completed, or 0. `None` for releases up to 0.3.0.
    #[serde(default)]
    pub(crate) scrubbed: Option<u64>,
    /// True if the node drains or stops, and may still have results to store. False for releases up to 0.3.0.
    #[serde(default)]
    pub(crate) is_finishing: bool,
    /// True if the node runs release 0.1.0, which checks no change and reports only its status.
    #[serde(skip)]
    pub(crate) is_legacy: bool,
}

/// Voter that does not respond to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostVoter {
    /// The voter.
    pub member: MemberId,
    /// Time since its last response to the leader, in milliseconds.
    pub silent_ms: u64,
}

/// Voter of another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignVoter {
    node: RawNodeId,
    /// Cluster of the voter, by the member that founded it.
    pub group: MemberId,
}

impl ForeignVoter {
    pub(super) fn new(node: NodeId, group: MemberId) -> Self {
        Self { node: node.into(), group }
    }

    /// Returns the node.
    ///
    /// # Errors
    ///
    /// [`InvalidNodeId`] if a peer has sent an invalid one.
    pub fn node(&self) -> Result<NodeId, InvalidNodeId> {
        self.node.node()
    }
}

/// Reason why a voter has rejected a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum KvErrorResponse {
    /// The member does not lead, and has done nothing.
    NotLeader(Option<RawNodeId>),
    /// The voter is overloaded, and has done nothing.
    Busy(String),
    /// The node exceeds its rate limit, and nothing was done.
    #[serde(rename = "too_often")]
    RateLimited {
        #[serde(rename = "again_in_ms")]
        retry_after_ms: u64,
    },
    /// The command was rejected, and nothing was done.
    Refused(KvRejection),
    /// Another membership change is in progress.
    Changing,
    /// The change cannot be made, or not completely.
    NoChange(ChangeFailure),
    /// The command may have been applied. The current leader may know.
    Unknown {
        #[serde(rename = "why")]
        reason: String,
        leader: Option<RawNodeId>,
    },
    /// The member does not run, and nothing was done.
    #[serde(rename = "away")]
    Unavailable(String),
    /// The request names another cluster than this voter's, and nothing was done. A request that
    /// names none is never rejected for that.
    OtherGroup(MemberId),
    /// The access rules do not allow the request, and nothing was done. Other nodes get an error in place
    /// of a response.
    Forbidden(String),
}

impl KvErrorResponse {
    /// Returns the response for an operation that has failed, and may have had an effect.
    pub(super) fn incomplete(reason: impl ToString) -> Self {
        Self::NoChange(ChangeFailure::Incomplete(reason.to_string()))
    }
}

impl From<KvRejection> for KvErrorResponse {
    fn from(rejection: KvRejection) -> Self {
        Self::Refused(rejection)
    }
}

impl From<ProposeError> for KvErrorResponse {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Self::NotLeader(leader.map(Into::into)),
            ProposeError::Membership(reason) => Self::incomplete(reason),
            ProposeError::Failed(reason) => Self::Unavailable(reason),
            other => Self::Unavailable(other.to_string()),
        }
    }
}
