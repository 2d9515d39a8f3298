//! Code for members of earlier releases. `log/import.rs` converts the log of such a release.

use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use openraft::raft::AppendEntriesResponse::HigherVote;

use super::frames::AppendOutcome;
use super::metrics::APPEND_CALLS;
use super::network::{RaftPeerClient, RaftPeerError};
use super::types::{MemberId, Types, Vote};
use super::wire::{self, RaftRequestBody, RaftResponse};

/// Sends entries, a heartbeat or a commit notice in a call, which is the only form that releases up to 0.4.0 know.
/// Later ones get it where no [frame](super::frames) serves: for long entries, for a dial, and for the reason of a refusal.
pub(super) async fn append(
    member: &RaftPeerClient,
    request: AppendEntriesRequest<Types>,
    timeout: Duration,
) -> Result<AppendOutcome, RaftPeerError> {
    ::metrics::counter!(APPEND_CALLS).increment(1);
    match member.request(RaftRequestBody::Append(request), timeout).await? {
        // This response cannot say that nothing waits for the entries.
        RaftResponse::Appended(response) => Ok(AppendOutcome { response, is_awaited: true }),
        _ => Err(RaftPeerError::UnexpectedResponse),
    }
}

/// Returns true if a member that does not know [`RaftRequestBody::HasMember`] follows `leader`.
///
/// Such a member refuses a request of no leader, and names the leader that it follows.
pub(super) async fn follows(member: &RaftPeerClient, leader: MemberId, timeout: Duration) -> bool {
    let request = RaftRequestBody::Append(wire::heartbeat(Vote::default()));
    let Ok(RaftResponse::Appended(HigherVote(vote))) = member.request(request, timeout).await
    else {
        return false;
    };
    vote.is_committed() && vote.leader_id().voted_for() == Some(leader)
}
