//! Admission of requests: a member answers only members of its cluster.
//!
//! A member accepts requests from the members of the newest configuration in its log, and from the
//! leader that it already follows. Configurations change while a member is unreachable or behind.
//! So this member asks the members that it knows about a sender that its log does not name. If
//! none of them responds, the request is refused. The exception is a member that is not in its own
//! newest configuration: it is about to be added, and accepts a leader that may vote.
//!
//! A member whose newest configuration has no other member left accepts no requests. Replace it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use macula_core::identity::NodeId;
use macula_core::network::{Caller, RequestClientError, VotingRight};
use openraft::Raft;
use parking_lot::Mutex;

use super::network::{RaftPeerClientFactory, RaftPeerError};
use super::types::{MemberId, StoredMembership, Types, Vote};
use super::wire::{RaftRequestBody, RaftResponse};
use super::{legacy, timer};

/// Time for which the result of a look-up is valid.
const LOOKUP_TTL: Duration = Duration::from_secs(2);

/// Maximum number of stored results. There is one for each node, whichever members it claims to be.
pub(super) const RESULTS_MAX: usize = 256;

/// Maximum number of members that are queried about a sender.
const QUERIED_MAX: usize = 16;

/// Decides whose requests are accepted. Clones share it.
#[derive(Clone)]
pub(super) struct RaftSenderFilter {
    raft: Raft<Types>,
    network: RaftPeerClientFactory,
    timeout: Duration,
    results: Arc<Mutex<BTreeMap<NodeId, MemberLookup>>>,
    /// Nodes that may add this member, although their certificates do not show it.
    pub(super) accepted_leaders: Arc<Mutex<BTreeSet<NodeId>>>,
    /// Lock that allows one look-up at a time.
    lookup_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Result of a look-up.
#[derive(Debug, Clone, Copy)]
struct MemberLookup {
    member: MemberId,
    is_member: bool,
    at: Instant,
}

/// Role that a sender claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClaimedRole {
    Leader(Vote),
    /// A candidate, or a voter that was restored and will be one.
    Candidate,
    /// A member that looks up another one.
    Member,
}

/// Returns the role that a request implies for its sender; none if it names another member as the
/// leader or the candidate.
fn claim(from: MemberId, body: &RaftRequestBody) -> Option<ClaimedRole> {
    let is_own = |vote: &Vote| vote.leader_id().voted_for() == Some(from);
    let leads =
        |vote: &Vote| (is_own(vote) && vote.is_committed()).then_some(ClaimedRole::Leader(*vote));
    match body {
        RaftRequestBody::Append(request) => leads(&request.vote),
        RaftRequestBody::Chunk(chunk) => leads(&chunk.vote),
        RaftRequestBody::TimeoutNow(vote) => leads(vote),
        RaftRequestBody::Vote(request, _) => {
            is_own(&request.vote).then_some(ClaimedRole::Candidate)
        }
        RaftRequestBody::PreVote(_) | RaftRequestBody::Promises | RaftRequestBody::Generation => {
            Some(ClaimedRole::Candidate)
        }
        RaftRequestBody::HasMember(_) => Some(ClaimedRole::Member),
    }
}

impl RaftSenderFilter {
    pub(super) fn new(
        raft: Raft<Types>,
        network: RaftPeerClientFactory,
        timeout: Duration,
    ) -> Self {
        Self {
            raft,
            network,
            timeout,
            results: Arc::default(),
            accepted_leaders: Arc::default(),
            lookup_lock: Arc::default(),
        }
    }

    fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.server_metrics().borrow().membership_config)
    }

    /// Returns the vote of the leader that this member follows.
    fn followed_leader(&self) -> Option<Vote> {
        self.network.log.vote().filter(Vote::is_committed)
    }

    /// Returns true if the cluster has a member, as far as this one knows.
    pub(super) fn has(&self, member: MemberId) -> bool {
        let is_followed = |vote: Vote| vote.leader_id().voted_for() == Some(member);
        has(&self.membership(), member) || self.followed_leader().is_some_and(is_followed)
    }

    /// Returns true if a request is accepted.
    pub(super) async fn accepts(
        &self,
        caller: &Caller,
        from: MemberId,
        body: &RaftRequestBody,
    ) -> bool {
        let Some(claim) = claim(from, body) else { return false };
        let membership = self.membership();
        if has(&membership, from) {
            return true;
        }

        match claim {
            ClaimedRole::Member => return false,
            ClaimedRole::Leader(vote) if self.followed_leader() == Some(vote) => {
                return !self.has_left(&membership, vote);
            }
            ClaimedRole::Leader(_) | ClaimedRole::Candidate => {}
        }

        if let Some(is_member) = self.look_up(from, &membership).await {
            return is_member;
        }

        // No member can tell. Only a member that is about to be added accepts the sender, and only as its leader.
        let is_joining = claim != ClaimedRole::Candidate && !has(&membership, self.network.own);
        is_joining
            && (caller.voting_right() == VotingRight::Proven
                || self.accepted_leaders.lock().contains(&caller.node()))
    }

    /// Returns true if a leader has committed a configuration without itself.
    fn has_left(&self, membership: &StoredMembership, vote: Vote) -> bool {
        let changed = *membership.log_id();
        changed.is_some_and(|changed| changed.leader_id == *vote.leader_id())
            && changed <= self.network.log.committed()
    }

    /// Queries the members that this one knows whether a sender is a member; none if none of them
    /// responds.
    async fn look_up(&self, from: MemberId, membership: &StoredMembership) -> Option<bool> {
        let node = from.node().ok()?;
        let own = self.network.own;
        let leader = self.followed_leader().and_then(|vote| vote.leader_id().voted_for());
        let known: BTreeSet<MemberId> =
            membership.nodes().map(|(member, _)| *member).chain(leader).collect();
        let known = known.into_iter().filter(|member| ![own, from].contains(member));
        let known: Vec<MemberId> = known.take(QUERIED_MAX).collect();
        if known.is_empty() {
            return None;
        }

        let before = self.results.lock().get(&node).copied();
        if let Some(before) = before.filter(|before| timer::now() < before.at + LOOKUP_TTL) {
            return Some(before.is_member && before.member == from);
        }

        // A sender that arrives during a look-up sends its request again.
        let Ok(_guard) = self.lookup_lock.try_lock() else { return Some(false) };
        let mut queries: FuturesUnordered<_> =
            known.into_iter().map(|member| self.query_member(member, from)).collect();
        let mut found = None;
        while let Some(response) = queries.next().await {
            // One confirmation is enough, because a member that denies it may be behind.
            found = response.or(found);
            if found == Some(true) {
                break;
            }
        }
        let is_member = found?;
        if !is_member && before.is_none() {
            tracing::warn!(%from, "refused a Raft request: the sender is not a member of the cluster. If the sender was removed, stop that node or set `consensus.role` to `client` there");
        }

        let mut results = self.results.lock();
        if results.len() >= RESULTS_MAX {
            results.clear();
        }
        results.insert(node, MemberLookup { member: from, is_member, at: timer::now() });
        Some(is_member)
    }

    /// Queries one member whether its cluster has another one; none without a response.
    async fn query_member(&self, member: MemberId, about: MemberId) -> Option<bool> {
        let client = self.network.client_for(member);
        match client.request(RaftRequestBody::HasMember(about), self.timeout).await {
            Ok(RaftResponse::HasMember(has)) => Some(has),
            Err(RaftPeerError::Call(RequestClientError::Refused(_))) => {
                legacy::follows(&client, about, self.timeout).await.then_some(true)
            }
            _ => None,
        }
    }
}

fn has(membership: &StoredMembership, member: MemberId) -> bool {
    membership.nodes().any(|(known, _)| *known == member)
}
