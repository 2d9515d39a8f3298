//! Choice of a cluster and of its voters, from true and false reports.

use macula_core::network::VotingRight::{self, Denied, Proven, Unproven};
use macula_platform_raft::ClusterMembers;
use macula_platform_raft::types::MemberId;
use macula_platform_storage::harness::node;

use super::{VoterClaim, VoterPoll};
use crate::kv::ClusterMemberStatus;
use crate::kv::wire::VoterReport;

/// Returns the report of a member whose cluster is led by its founder.
pub(crate) fn report(
    member: MemberId,
    cluster: Option<MemberId>,
    voters: impl IntoIterator<Item = MemberId>,
) -> VoterReport {
    VoterReport::legacy(ClusterMemberStatus {
        member,
        group: cluster,
        strangers: Vec::new(),
        leader: cluster,
        term: 1,
        members: ClusterMembers {
            voters: voters.into_iter().collect(),
            ..ClusterMembers::default()
        },
        last_term: cluster.map(|_| 1),
        last_index: cluster.map(|_| 5),
        applied: 5,
        revision: 0,
        snapshot: None,
        is_in_touch: cluster.is_some(),
        lost_voters: None,
    })
}

/// Returns a member that is the older, the lower its number is.
fn member(number: u8) -> MemberId {
    MemberId::new(node(number), number.into())
}

impl VoterPoll {
    /// Adds nodes of a founder's cluster that list the same voters.
    fn with(mut self, right: VotingRight, founder: u8, nodes: &[u8], voters: &[u8]) -> Self {
        for number in nodes {
            let report =
                report(member(*number), Some(member(founder)), voters.iter().copied().map(member));
            self.claims.0.insert(node(*number), VoterClaim { right, report });
        }
        self
    }

    fn confirmed(&self) -> Vec<u8> {
        let voters = self.outcome(node(99)).unwrap_or_default().1;
        (1..=9).filter(|number| voters.contains(&node(*number))).collect()
    }
}

#[test]
fn poll_chooses_cluster_with_most_reports_and_the_older_among_equals() {
    let poll =
        VoterPoll::default().with(Proven, 1, &[1], &[1, 7, 8, 9]).with(Proven, 2, &[2], &[2, 3]);
    assert_eq!(poll.confirmed(), [1, 7, 8, 9]);
    assert_eq!(poll.with(Proven, 2, &[3], &[2, 3]).confirmed(), [2, 3]);
}

#[test]
fn poll_waits_for_a_silent_rival_only_while_it_could_win() {
    let all: &[u8] = &[1, 2, 3];
    let announced = [(1, 1), (2, 1), (3, 1), (5, 5), (6, 6), (7, 7), (8, 8), (9, 8)];
    let disputed = announced.map(|(number, founder)| (node(number), member(founder))).into();
    let expected = (5..=9).map(node).collect();
    let poll = VoterPoll { disputed, expected, ..VoterPoll::default() };
    let poll = poll.with(Proven, 1, &[1, 2], all);
    assert!(!poll.is_decided(node(99)));
    let poll = poll.with(Proven, 1, &[3], all);
    assert!(poll.is_decided(node(99)));
    let poll = VoterPoll { used: Some(member(1)), ..poll };
    assert!(!poll.is_decided(node(99)), "a rival may have recovered the cluster");
}

#[test]
fn poll_confirms_only_voters_in_most_lists() {
    let (all, liars): (&[u8], &[u8]) = (&[1, 2, 3], &[8, 9]);
    let with = |founder, nodes, voters| VoterPoll::default().with(Proven, founder, nodes, voters);
    assert_eq!(with(7, all, all).with(Proven, 7, liars, liars).confirmed(), all);
    assert_eq!(with(1, &[2], all).confirmed(), all);
    assert_eq!(with(7, &[2], all).with(Proven, 7, &[8], liars).confirmed(), [0; 0]);
    // A false voter cannot block the only voter, which has founded the cluster.
    assert_eq!(with(1, &[1], &[1]).with(Proven, 1, &[8], &[8]).confirmed(), [1]);
    // Voter 4 replaces voter 1, and one list is older.
    assert_eq!(with(1, &[3], all).with(Proven, 1, &[2, 4], &[2, 3, 4]).confirmed(), [2, 3, 4]);
}

#[test]
fn poll_gives_silent_nodes_one_vote_after_a_while() {
    // Voters 4 to 6 have replaced 1 to 3, which are still announced.
    let new: &[u8] = &[4, 5, 6];
    let poll =
        VoterPoll { expected: (1..=6).map(node).collect(), is_late: true, ..VoterPoll::default() };
    let poll = poll.with(Proven, 1, &[4], new);
    assert_eq!(poll.confirmed(), [0; 0], "one node cannot replace all others");
    let poll = poll.with(Proven, 1, &[5], new);
    assert_eq!(poll.confirmed(), new);
    assert_eq!(
        VoterPoll { is_late: false, ..poll }.confirmed(),
        [0; 0],
        "the others may still respond"
    );
}

#[test]
fn poll_believes_nodes_without_a_role_only_if_no_other_knows_a_cluster() {
    let liars: &[u8] = &[1, 8, 9];
    let claimed = |right, accepts_unproven| {
        VoterPoll { accepts_unproven, ..VoterPoll::default() }.with(right, 1, liars, liars)
    };
    assert_eq!(claimed(Unproven, true).with(Proven, 2, &[2], &[2]).confirmed(), [2]);
    assert_eq!(claimed(Unproven, true).with(Proven, 1, &[2], &[2]).confirmed(), [2]);
    assert_eq!(claimed(Unproven, true).confirmed(), liars);
    assert_eq!(claimed(Unproven, false).confirmed(), [0; 0]);
    assert_eq!(claimed(Denied, true).confirmed(), [0; 0]);
}
