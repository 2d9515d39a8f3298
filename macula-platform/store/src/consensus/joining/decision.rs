//! Next step of a voter towards its cluster, from the reports of other nodes.
//!
//! Of the nodes that wait for a cluster, the one with the lowest id founds it, and the others join.
//! Nodes with different views may found a cluster each. But a cluster accepts no data before it has the
//! expected voters, and until then it yields to any other. So two clusters with data need twice the
//! expected number of nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use macula_core::identity::NodeId;
use macula_platform_raft::types::MemberId;

use super::super::plan::VoterPlan;
use crate::kv::wire::report::VoterReport;

/// Reports of this node and of those that may be in a cluster.
#[derive(Debug)]
pub(super) struct ClusterSurvey {
    /// Report of this node, from before the others were asked.
    pub(super) own: VoterReport,
    pub(super) others: Vec<VoterReport>,
    /// Members of the mesh and announced voters that have sent no report.
    pub(super) silent: BTreeSet<NodeId>,
    /// Voters that clients know, each with one such client.
    pub(super) known_to_clients: BTreeMap<NodeId, NodeId>,
    /// True if this node knows its mesh, and the directory has responded.
    pub(super) is_complete: bool,
    /// True if the last cluster of this node had other voters.
    pub(super) had_other_voters: bool,
}

/// Action of a voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum JoinStep {
    /// The cluster lists the member as it should.
    Stay,
    /// Nothing can be done, for this reason.
    Wait(String),
    /// Found a cluster.
    Found,
    /// Ask this leader to add the member.
    Join(MemberId),
    /// Ask this leader to replace the earlier member of this node.
    Replace(MemberId),
    /// Leave a cluster without data for another one.
    Yield,
    /// The cluster of this leader has removed the member.
    Removed(MemberId),
    /// The cluster of this leader does not list the member, which is not configured to join.
    Unlisted(MemberId),
}

impl ClusterSurvey {
    /// Returns the next step.
    pub(super) fn next_step(&self, plan: VoterPlan) -> JoinStep {
        let own = &self.own.status;
        if self.is_superseded() {
            return JoinStep::Yield;
        }
        if let Some(leader) = self.leader(plan) {
            return self.step_towards(leader, plan);
        }
        if own.group.is_some() || self.others.iter().any(|other| other.status.group.is_some()) {
            return wait("the voters of the cluster have no leader with a quorum");
        }
        self.founding_step(plan)
    }

    /// Returns true if this member's cluster has no data, and cannot or must not be completed.
    fn is_superseded(&self) -> bool {
        let own = &self.own.status;
        let is_formed = |other: &VoterReport| other.status.group == own.group && !other.is_forming;
        let is_preferred = |other: &VoterReport| {
            let has_voters = !other.status.members.voters.is_empty();
            has_voters
                && other.status.group != own.group
                && (!other.is_forming || other.status.group < own.group)
        };
        let has_lost_files = |other: &VoterReport| {
            let voters = &own.members.voters;
            !voters.contains(&other.status.member) && has_node(voters, other.status.member)
        };
        self.own.is_forming
            && !self.others.iter().any(is_formed)
            && self.others.iter().any(|other| is_preferred(other) || has_lost_files(other))
    }

    /// Returns the leader of this member's cluster, or of the best one for a member without a cluster.
    fn leader(&self, plan: VoterPlan) -> Option<&VoterReport> {
        let own = &self.own.status;
        let is_allowed = |report: &&VoterReport| match (own.group, plan.founder) {
            (Some(group), _) => report.status.group == Some(group),
            (None, Some(founder)) => {
                report.status.group.is_some_and(|group| group.node() == Ok(founder))
            }
            (None, None) => true,
        };
        let leaders = self.others.iter().chain([&self.own]).filter(|report| report.leads());
        leaders.filter(is_allowed).max_by_key(|leader| {
            let voters = &leader.status.members.voters;
            // Of two clusters without data, the one with the lower id remains.
            let size = if leader.is_forming { 0 } else { voters.len() };
            (!leader.is_forming, has_node(voters, own.member), size, Reverse(leader.status.group))
        })
    }

    fn step_towards(&self, leader: &VoterReport, plan: VoterPlan) -> JoinStep {
        let (own, leader) = (&self.own.status, &leader.status);
        let is_learner = leader.members.learners.contains(&own.member);
        if leader.members.voters.contains(&own.member) {
            JoinStep::Stay
        } else if has_node(&leader.members.voters, own.member)
            && (is_learner || own.last_index.is_none())
        {
            JoinStep::Replace(leader.member)
        } else if is_learner || own.last_index.is_none() {
            match (plan.joins, is_learner) {
                (true, _) => JoinStep::Join(leader.member),
                (false, true) => JoinStep::Stay,
                (false, false) => JoinStep::Unlisted(leader.member),
            }
        } else if leader.applied >= own.applied && !leader.members.is_changing {
            JoinStep::Removed(leader.member)
        } else {
            JoinStep::Stay
        }
    }

    /// Returns a voter that a client knows and that has sent no report, and that client.
    fn missing_voter(&self) -> Option<(&NodeId, &NodeId)> {
        let reports = || self.others.iter().chain([&self.own]);
        let has_reported = |voter: NodeId| reports().any(|it| it.status.member.node() == Ok(voter));
        self.known_to_clients.iter().find(|(voter, _client)| !has_reported(**voter))
    }

    fn founding_step(&self, plan: VoterPlan) -> JoinStep {
        let expected = plan.expected_voters;
        let waiting = self.others.iter().filter(|other| other.expected_voters == expected);
        let first = waiting.clone().map(|other| other.status.member).min();
        let count = waiting.count() + 1;
        if !self.is_complete {
            wait("no seed has responded yet")
        } else if expected == 0 {
            wait(
                "no node of the mesh knows of a cluster, and this one is not configured to found one",
            )
        } else if let Some(silent) = self.silent.first() {
            wait(format!("{} does not respond, and may be a voter of a cluster", silent.short()))
        } else if let Some((voter, client)) = self.missing_voter() {
            let (voter, client) = (voter.short(), client.short());
            wait(format!(
                "{client} knows of a cluster whose voter {voter} does not respond: start that voter, or restart {client} if the cluster is lost for good"
            ))
        } else if self.had_other_voters && self.others.is_empty() {
            wait(
                "the cluster of this node had other voters, and none responds: if they are lost for good, remove `raft_shared` from `counters.json`",
            )
        } else if count < expected {
            wait(format!(
                "{count} of {expected} nodes with `consensus.expected_voters = {expected}` respond"
            ))
        } else if let Some(first) = first.filter(|first| *first < self.own.status.member) {
            wait(format!("{first} founds the cluster"))
        } else {
            JoinStep::Found
        }
    }
}

/// Returns true if one of the voters is a member of the same node as `member`.
pub(super) fn has_node(voters: &BTreeSet<MemberId>, member: MemberId) -> bool {
    voters.iter().any(|voter| voter.node_bytes() == member.node_bytes())
}

fn wait(reason: impl Into<String>) -> JoinStep {
    JoinStep::Wait(reason.into())
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use macula_platform_raft::ClusterMembers;
    use macula_platform_storage::harness::node;

    use super::{ClusterSurvey, JoinStep, MemberId, VoterPlan, VoterReport};
    use crate::kv::ClusterMemberStatus;

    /// Returns the report of a member of a cluster whose only voter is `leader`.
    fn report(member: MemberId, leader: MemberId, applied: u64, is_changing: bool) -> VoterReport {
        let (voters, learners) = (BTreeSet::from([leader]), BTreeSet::new());
        VoterReport::legacy(ClusterMemberStatus {
            member,
            group: Some(leader),
            strangers: Vec::new(),
            leader: Some(leader),
            term: 1,
            members: ClusterMembers { voters, learners, is_changing },
            last_term: Some(1),
            last_index: Some(applied),
            applied,
            revision: 0,
            snapshot: None,
            is_in_touch: true,
            lost_voters: None,
        })
    }

    #[test]
    fn unlisted_voter_stays_while_leader_is_behind_or_changes_the_voters() {
        let [leader, own] = [1, 2].map(|number| MemberId::new(node(number), 1));
        let plan =
            VoterPlan { is_configured: true, joins: true, expected_voters: 0, founder: None };
        for (applied, is_changing, step) in [
            (5, true, JoinStep::Stay),
            (4, false, JoinStep::Stay),
            (5, false, JoinStep::Removed(leader)),
        ] {
            let survey = ClusterSurvey {
                own: report(own, leader, 5, false),
                others: vec![report(leader, leader, applied, is_changing)],
                silent: BTreeSet::new(),
                known_to_clients: BTreeMap::new(),
                is_complete: true,
                had_other_voters: true,
            };
            assert_eq!(survey.next_step(plan), step, "applied {applied}, changing {is_changing}");
        }
    }
}
