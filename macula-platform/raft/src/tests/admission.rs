//! Tests that only members are answered.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::network::{BoxedFuture, Caller, RequestHandler, VotingRight};
use macula_core::sim::variant_names;
use macula_platform_storage::harness::node;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest};

use super::Sum;
use crate::admission::RESULTS_MAX;
use crate::generations::GenerationPair;
use crate::harness::{Group, Lane, SETTLED, WithoutRole};
use crate::types::{MemberId, SnapshotMeta, Vote};
use crate::wire::{self, RaftRequest, RaftRequestBody, SnapshotChunk};
use crate::{Config, ConsensusNode, timer};

/// Returns a request of each kind, with `named` as the leader or candidate in a term later than
/// any.
fn all_asks(named: MemberId) -> Vec<RaftRequestBody> {
    let (vote, last) = (Vote::new_committed(1_000, named), None);
    let append =
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let meta = SnapshotMeta::default();
    vec![
        RaftRequestBody::Append(append),
        RaftRequestBody::Chunk(SnapshotChunk {
            vote,
            meta,
            index: 0,
            count: 1,
            bytes: Bytes::new(),
        }),
        RaftRequestBody::TimeoutNow(vote),
        RaftRequestBody::Vote(VoteRequest::new(Vote::new(1_000, named), last), None),
    ]
}

/// Sends a request to every member, and returns the responses of those that did not refuse.
async fn answered(
    group: &Group<Sum>,
    from: MemberId,
    body: impl Fn() -> RaftRequestBody,
) -> Vec<Bytes> {
    let mut answered = Vec::new();
    for member in group.members.values().filter(|member| member.id() != from) {
        let question =
            RaftRequest { from, to: member.id(), group: None, generations: None, body: body() };
        let question = wire::write(&question).unwrap();
        answered.extend(member.serve().serve(from.node().unwrap(), question).await);
    }
    answered
}

#[tokio::test(start_paused = true)]
async fn voter_rejects_requests_of_non_members() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    group.propose(1).await;
    let leader = group.members[&group.leader().await].id();
    let stranger = MemberId::new(node(9), 1);
    let term = group.members[&1].term();
    let each_kind = || {
        let (pre_vote, has_member) =
            (RaftRequestBody::PreVote(None), RaftRequestBody::HasMember(leader));
        let others = [pre_vote, has_member, RaftRequestBody::Promises, RaftRequestBody::Generation];
        all_asks(stranger).into_iter().chain(others)
    };
    let kinds: HashSet<_> = each_kind().map(|body| std::mem::discriminant(&body)).collect();
    assert_eq!(kinds.len(), variant_names::<RaftRequestBody>().len(), "a request is not tried");
    for number in 0..kinds.len() {
        let body = || each_kind().nth(number).unwrap();
        let answers = answered(&group, stranger, body).await;
        assert!(answers.is_empty(), "a stranger was answered {:?}", body());
    }
    assert!(group.members.values().all(|member| member.term() == term));
    assert!(group.members.values().all(|member| member.leader() == Some(leader)));
    group.propose(1).await;
}

/// Sends a request of a non-member to the first voter. Returns true if the voter queries another one, which takes time.
async fn is_looked_up(group: &Group<Sum>, stranger: u16) -> bool {
    let mut seed = [0xff; 32];
    seed[..2].copy_from_slice(&stranger.to_be_bytes());
    let (sender, voter) = (Keypair::from_seed(seed).node_id(), &group.members[&1]);
    let (from, body) = (MemberId::new(sender, 1), RaftRequestBody::PreVote(None));
    let request = RaftRequest { from, to: voter.id(), group: None, generations: None, body };
    let began = timer::now();
    assert!(voter.serve().serve(sender, wire::write(&request).unwrap()).await.is_err());
    timer::now() > began
}

#[tokio::test(start_paused = true)]
async fn voter_forgets_its_look_ups_beyond_256_non_members() {
    let group = Group::<Sum>::of(2, Config::default()).await;
    let max = u16::try_from(RESULTS_MAX).unwrap();
    for stranger in 0..max {
        assert!(is_looked_up(&group, stranger).await);
    }
    assert!(!is_looked_up(&group, max - 1).await, "the result was not stored");
    assert!(is_looked_up(&group, max).await);
    assert!(is_looked_up(&group, max - 1).await, "more than {max} results are stored");
}

#[tokio::test(start_paused = true)]
async fn voter_rejects_requests_in_the_name_of_another_member() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    group.propose(1).await;
    let (from, named) = (group.members[&1].id(), group.members[&2].id());
    for number in 0..4 {
        let answers = answered(&group, from, || all_asks(named).swap_remove(number)).await;
        assert!(answers.is_empty(), "{:?} in the name of another member", all_asks(named)[number]);
    }
}

/// Creates a cluster of three. While the third member was isolated, a fourth replaced the first,
/// and leads.
async fn replaced() -> Group<Sum> {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    group.propose(1).await;
    group.wires.isolated.lock().insert(node(3));
    let fourth = group.start(4).await;
    let leader = &group.members[&group.leader().await];
    leader.add_learner(fourth).await.unwrap();
    let voters = [2, 3, 4].map(|number| group.members[&number].id());
    leader.set_voters(voters).await.unwrap();
    group.kill(1).await;
    let leader = group.leader().await;
    if leader != 4 {
        group.members[&leader].transfer(fourth, SETTLED).await.unwrap();
    }
    group.propose(10).await;
    group
}

async fn catches_up(group: &Group<Sum>, number: u8) {
    let sum = group.propose(1).await;
    let has_all = async {
        while group.members[&number].state().0 < sum {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(SETTLED, has_all).await.expect("it does not catch up");
}

#[tokio::test(start_paused = true)]
async fn disconnected_voter_catches_up_from_new_leader() {
    let group = replaced().await;
    group.wires.isolated.lock().clear();
    catches_up(&group, 3).await;
    assert_eq!(group.leader().await, 4);
}

/// Member of an older release, which does not know the query for members and answers any sender.
#[derive(Debug)]
struct Older(Arc<ConsensusNode<Sum>>);

impl RequestHandler for Older {
    fn serve(&self, from: NodeId, question: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        match wire::read::<RaftRequest>(&question).unwrap().body {
            RaftRequestBody::HasMember(_) => Box::pin(async { Err("unknown variant".to_owned()) }),
            RaftRequestBody::Append(request) if request.vote < self.0.vote() => {
                let higher = AppendEntriesResponse::HigherVote(self.0.vote());
                let answer = wire::write(&wire::RaftResponse::Appended(higher));
                Box::pin(async { answer.map_err(|error| error.to_string()) })
            }
            _ => self.0.serve().serve(from, question),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn disconnected_voter_catches_up_when_known_members_run_older_release() {
    let group = replaced().await;
    let older = Arc::new(Older(Arc::clone(&group.members[&2])));
    group.wires.serve(node(2), Lane::Raft, older);
    group.wires.isolated.lock().clear();
    catches_up(&group, 3).await;
}

#[tokio::test(start_paused = true)]
async fn removed_voter_triggers_no_election() {
    let group = Group::<Sum>::of(4, Config::default()).await;
    group.propose(1).await;
    let leader = group.leader().await;
    let removed = (1..=4).find(|number| *number != leader).unwrap();
    // The member does not learn that it was removed.
    group.wires.isolated.lock().insert(node(removed));
    let voters = group.members.iter().filter(|(number, _)| **number != removed);
    let voters: Vec<MemberId> = voters.map(|(_, member)| member.id()).collect();
    group.members[&leader].set_voters(voters).await.unwrap();
    group.propose(1).await;
    let term = group.members[&leader].term();
    group.wires.isolated.lock().clear();
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(group.leader().await, leader);
    }
    assert_eq!(group.members[&leader].term(), term);
    // Even without a leader the removed member gets no vote.
    group.wires.isolated.lock().insert(node(leader));
    assert_ne!(group.leader().await, removed);
    let from = group.members[&removed].id();
    let answers = answered(&group, from, || all_asks(from).swap_remove(3)).await;
    assert!(answers.is_empty(), "a removed voter was answered");
}

/// Returns true if a member responds to a heartbeat of node 9, which has no role, and knows later files of the member.
async fn follows_stranger(member: &ConsensusNode<Sum>, right: VotingRight) -> bool {
    let from = MemberId::new(node(9), 1);
    let (group, body) = (member.group().or(Some(from)), all_asks(from).swap_remove(0));
    let generations = member.group().map(|_| GenerationPair { own: 1, seen: u64::MAX });
    let request = wire::write(&RaftRequest { from, to: member.id(), group, generations, body });
    let caller = Caller::new(node(9), Arc::new(WithoutRole(right)));
    member.serve().serve_caller(caller, request.unwrap()).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn empty_member_follows_only_a_leader_that_may_vote() {
    let mut group = Group::<Sum>::new(Config::default());
    for number in [1, 2] {
        group.start(number).await;
    }
    for right in [VotingRight::Denied, VotingRight::Unproven] {
        assert!(!follows_stranger(&group.members[&1], right).await);
        assert!(!group.members[&1].has_begun(), "{right:?}");
    }
    group.members[&1].accept_leaders([node(9)].into());
    assert!(follows_stranger(&group.members[&1], VotingRight::Unproven).await);
    assert!(follows_stranger(&group.members[&2], VotingRight::Proven).await);
}

#[tokio::test(start_paused = true)]
async fn single_voter_is_stopped_only_by_a_node_that_may_vote() {
    let mut group = Group::<Sum>::of(1, Config::default()).await;
    group.propose(1).await;
    group.kill(1).await;
    group.start(1).await;
    assert!(!follows_stranger(&group.members[&1], VotingRight::Unproven).await);
    assert!(!group.members[&1].is_restoring());
    assert!(!follows_stranger(&group.members[&1], VotingRight::Proven).await);
    assert!(group.members[&1].is_restoring());
}
