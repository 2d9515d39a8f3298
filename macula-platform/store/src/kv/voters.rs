//! Voters of a realm: their announcements, and requests for their status.

use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{AnnouncedProvider, RequestClient};
use macula_platform_raft::types::MemberId;

use super::wire::{self, ClusterMemberStatus, KvRequest, KvResponse};

/// The name under which voters announce themselves.
pub const NAME: &str = "macula/consensus";

/// Name under which nodes announce that they wait for the expected voters.
pub(crate) const WAITING: &str = "macula/consensus/waiting";

/// Maximum number of voters in a search.
pub(super) const VOTERS_MAX: usize = 16;

/// Message about a node without a member.
pub(super) const NO_MEMBER: &str =
    "the node has no voter: set `role = \"voter\"` under `[consensus]` in the node's configuration";

/// Returns the announcement of a voter of this cluster.
pub(super) fn announcement(group: Option<MemberId>) -> Bytes {
    group.and_then(|group| wire::write(&group).ok()).unwrap_or_default()
}

/// Returns the cluster that a voter has announced, or `None` if the announcement cannot be read.
pub(super) fn announced_cluster(voter: &AnnouncedProvider) -> Option<MemberId> {
    wire::read(&voter.metadata).ok()
}

/// Reason why no voter can be asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoVoter {
    /// All found voters are in clusters of other founders than the configured one.
    #[error(
        "only voters of cluster {0} are found, and none of the cluster that `consensus.group` names: start its voters, or change the setting"
    )]
    NotConfigured(MemberId),
    /// Every found voter is in another cluster than the one that was used.
    #[error("only voters of cluster {found} are found, and none of cluster {used}")]
    Others { used: MemberId, found: MemberId },
    /// The given number of nodes announce themselves as voters, and the voters that respond confirm none.
    #[error(
        "{0} nodes announce themselves as voters, but no majority of them confirms which ones are: start the other voters, and check that they have the role `voter`"
    )]
    Unconfirmed(usize),
    /// The directory has no voter.
    #[error("no voter is known: start the voters, and check `mesh.seeds` of this node")]
    Unknown,
    /// The directory does not answer, and no voter is known from an earlier search.
    #[error("no voter is known, because the search for voters failed: {0}")]
    SearchFailed(String),
    /// The directory does not answer.
    #[error("the search for voters failed: {0}")]
    NotFound(String),
}

/// Asks a node for the status of its member. Returns `None` without a valid response in time.
pub(super) async fn status_of(
    call: &dyn RequestClient,
    node: NodeId,
    timeout: Duration,
) -> Option<ClusterMemberStatus> {
    match wire::exchange(call, node, &KvRequest::Status, timeout, Duration::MAX).await {
        Ok(KvResponse::Status(status)) => Some(*status),
        _ => None,
    }
}

/// Returns the most advanced status, which has the newest list of voters.
pub(super) fn most_advanced(statuses: &[ClusterMemberStatus]) -> Option<&ClusterMemberStatus> {
    statuses.iter().max_by_key(|status| (status.term, status.applied))
}

/// Returns a message if `responding` of `all` voters are no majority.
pub(super) fn no_majority(responding: usize, all: usize) -> Option<String> {
    let needed = all / 2 + 1;
    (responding < needed).then(|| {
        format!(
            "there is no majority: {responding} of {all} voters respond, and {needed} are needed"
        )
    })
}
