//! Code for members of earlier releases. `log/import.rs` converts the log of such a release.

use std::time::Duration;

use openraft::raft::AppendEntriesResponse::HigherVote;

use super::network::RaftPeerClient;
use super::types::{MemberId, Vote};
use super::wire::{self, RaftRequestBody, RaftResponse};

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
