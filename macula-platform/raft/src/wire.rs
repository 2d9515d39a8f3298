//! Messages between members.

use std::collections::BTreeSet;

use bytes::Bytes;
use macula_core::wire::{BodyError, Limits, from_body};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::generations::GenerationPair;
use super::types::{LogId, MemberId, SnapshotMeta, Types, Vote};

// Messages are MessagePack, with the names of their fields.
pub use macula_core::wire::encode as write;

/// Limits of messages from other nodes. A message of a member or client has at most some 100,000
/// elements, and a few megabytes. So a message of many small elements takes no more memory than others.
const LIMITS: Limits = Limits { frame_len_max: 64 << 20, depth_max: 32, count_max: 1 << 20 };

/// Request to a member. A request to an earlier incarnation of the node's log is refused.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RaftRequest {
    pub(super) from: MemberId,
    pub(super) to: MemberId,
    /// Cluster of the sender, named by the member that founded it.
    #[serde(default)]
    pub(super) group: Option<MemberId>,
    /// Generations of the sender and the receiver, as the sender knows them. Release 0.1.0 sends none.
    #[serde(default)]
    pub(super) generations: Option<GenerationPair>,
    #[serde(rename = "ask")]
    pub(super) body: RaftRequestBody,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RaftRequestBody {
    /// Log entries to append, or a heartbeat without any.
    Append(AppendEntriesRequest<Types>),
    /// Vote request. If it names the vote of a leader, that leader requested the election: contact
    /// with it does not prevent a vote.
    Vote(VoteRequest<MemberId>, Option<Vote>),
    /// Pre-vote request of a candidate whose log ends with this entry.
    #[serde(rename = "WouldVote")]
    PreVote(Option<LogId>),
    /// Request of the leader with this vote to start an election, to take over leadership.
    #[serde(rename = "Stand")]
    TimeoutNow(Vote),
    /// Chunk of a snapshot to store.
    Chunk(SnapshotChunk),
    /// Query whether the cluster has this member.
    HasMember(MemberId),
    /// Query of a voter whose files are a copy.
    Promises,
    /// Request to store the generation of the sender.
    Generation,
}

impl RaftRequestBody {
    /// Returns true for a [`heartbeat`] and for the requests of an election. A busy link must not depose a leader, or prevent one.
    pub(super) const fn is_urgent(&self) -> bool {
        match self {
            Self::Append(request) => is_heartbeat(request),
            Self::Vote(..) | Self::PreVote(_) => true,
            Self::TimeoutNow(_)
            | Self::Chunk(_)
            | Self::HasMember(_)
            | Self::Promises
            | Self::Generation => false,
        }
    }
}

/// Chunk of a snapshot, which is installed once it is complete.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotChunk {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    /// Position of the chunk; `count` is the number of chunks.
    #[serde(rename = "at")]
    pub(super) index: u64,
    #[serde(rename = "of")]
    pub(super) count: u64,
    pub(super) bytes: Bytes,
}

/// State of a member that limits what it can have promised to another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PromiseReport {
    pub(super) vote: Option<Vote>,
    pub(super) last: Option<LogId>,
    /// Entry with the newest configuration that the member knows.
    pub(super) configured_at: Option<LogId>,
    /// The voters of that configuration.
    pub(super) voters: BTreeSet<MemberId>,
    /// True if the files of the member are a copy, and it has not caught up. Releases up to 0.4.0 send nothing.
    #[serde(default)]
    pub(super) is_copy: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RaftResponse {
    Appended(AppendEntriesResponse<MemberId>),
    Voted(VoteResponse<MemberId>),
    #[serde(rename = "WouldVote")]
    PreVote(bool),
    /// True if the member can start an election, and accepts the sender as its leader.
    #[serde(rename = "Stands")]
    TimeoutNow(bool),
    /// Number of the chunk that is needed next.
    Next(u64),
    Installed(SnapshotResponse<MemberId>),
    /// The node has another member id now, or no member, or is in another cluster.
    #[serde(rename = "NotMe")]
    WrongMember,
    HasMember(bool),
    Promises(PromiseReport),
    /// Latest generation of the sender that is stored.
    Generation(u64),
}

/// Returns the last entry that a member has in common with the leader, once the member accepts a request.
pub(super) fn last_entry(request: &AppendEntriesRequest<Types>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// Returns a request without entries, which only tells the receiver of a vote.
pub(super) const fn heartbeat(vote: Vote) -> AppendEntriesRequest<Types> {
    AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
}

/// Returns true for a [`heartbeat`], which depends on no earlier request.
pub(super) const fn is_heartbeat(request: &AppendEntriesRequest<Types>) -> bool {
    request.entries.is_empty() && request.prev_log_id.is_none()
}

/// Decodes a message from another node, within limits for its size, depth and number of elements.
///
/// Requests come from a port, which has taken memory for them.
pub fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BodyError> {
    from_body(bytes, &LIMITS)
}

#[cfg(test)]
mod tests {
    use serde::de::IgnoredAny;

    use super::{LIMITS, read, write};

    #[test]
    fn messages_with_too_many_or_too_deep_elements_are_refused() {
        let numbers = |count: usize| write(&vec![0_u8; count]).unwrap();
        read::<Vec<u8>>(&numbers(LIMITS.count_max)).unwrap();
        let refused = read::<Vec<u8>>(&numbers(LIMITS.count_max + 1)).unwrap_err();
        assert!(matches!(refused, super::BodyError::TooMany { .. }), "{refused}");
        // Arrays of one element, and a number in the innermost.
        let nested = |depth: usize| [vec![0x91; depth], vec![0]].concat();
        read::<IgnoredAny>(&nested(LIMITS.depth_max)).unwrap();
        read::<IgnoredAny>(&nested(LIMITS.depth_max + 1)).unwrap_err();
    }
}
