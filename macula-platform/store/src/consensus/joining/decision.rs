//! Next step of a voter towards its cluster, from the responses of other nodes.
//!
//! Of the nodes that wait for a cluster, the one with the lowest id founds it, and the others join.
//! Nodes with different views may found a cluster each. But a cluster accepts no data before it has the
//! expected voters, and until then it yields to any better one. So two clusters with data need twice the
//! expected number of nodes.

use std::collections::BTreeMap;

use macula_core::identity::NodeId;
use macula_core::network::VotingRight;

use super::super::plan::VoterPlan;
use super::proto::Output;
use crate::kv::claims::{BelievedReports, ClusterClaims, VoterClaim, is_member_of, rank};
use crate::kv::wire::report::VoterReport;

/// Response of a node that may know of a cluster.
#[derive(Debug)]
pub(super) enum SurveyResponse {
    Voter(Box<VoterReport>),
    /// The voters that a client knows, each with its right.
    Client(Vec<(NodeId, Option<VotingRight>)>),
    Silent,
}

/// Responses of the nodes that may be in a cluster.
#[derive(Debug)]
pub(in crate::consensus) struct ClusterSurvey {
    node: NodeId,
    /// Report of this node, from before the others were asked.
    own: VoterReport,
    claims: ClusterClaims,
    /// Nodes that may be voters, and have sent no report, each with its right.
    silent: BTreeMap<NodeId, Option<VotingRight>>,
    /// Voters that clients know, each with one such client.
    known_to_clients: BTreeMap<NodeId, NodeId>,
    pub(super) context: SurveyContext,
}

/// Facts that a node knows by itself.
#[derive(Debug, Default)]
pub(super) struct SurveyContext {
    /// True if this node knows its mesh, and the directory has responded.
    pub(super) is_complete: bool,
    /// True if the last cluster of this node had other voters.
    pub(super) had_other_voters: bool,
    /// True if this node has no proven right itself, and so asks for none.
    pub(super) is_unproven: bool,
}

/// Reason why a voter is not in its cluster, with the next step for an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::consensus) struct JoinObstacle {
    pub(in crate::consensus) reason: String,
    pub(in crate::consensus) remedy: String,
}

impl JoinObstacle {
    pub(super) fn new(reason: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { reason: reason.into(), remedy: remedy.into() }
    }
}

/// Action of a voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum JoinStep {
    /// The cluster lists the member as it should.
    Stay,
    /// Nothing can be done, for this reason.
    Wait(JoinObstacle),
    Take(Output),
}

impl ClusterSurvey {
    pub(super) fn new(node: NodeId, own: VoterReport) -> Self {
        Self {
            node,
            own,
            claims: ClusterClaims::default(),
            silent: BTreeMap::new(),
            known_to_clients: BTreeMap::new(),
            context: SurveyContext::default(),
        }
    }

    /// Adds the response of a node. Its right is `None` if it has not been connected.
    pub(super) fn add(
        &mut self,
        node: NodeId,
        right: Option<VotingRight>,
        response: SurveyResponse,
    ) {
        let is_denied = right == Some(VotingRight::Denied);
        let proven = Some(VotingRight::Proven);
        match response {
            SurveyResponse::Voter(report) => {
                let right = right.unwrap_or(VotingRight::Unproven);
                self.claims.0.insert(node, VoterClaim { right, report: *report });
            }
            SurveyResponse::Silent if !is_denied => drop(self.silent.insert(node, right)),
            // Where rules name the voters, the cluster of a client needs one of those.
            SurveyResponse::Client(voters)
                if !is_denied || voters.iter().any(|(_, right)| *right == proven) =>
            {
                // A voter that has not been connected may have the right.
                let voters =
                    voters.into_iter().filter(|(_, right)| right.is_none() || *right == proven);
                self.known_to_clients.extend(voters.map(|(voter, _)| (voter, node)));
            }
            SurveyResponse::Silent | SurveyResponse::Client(_) => {}
        }
    }

    /// Returns the reports of the nodes that may vote.
    pub(super) fn believed(&self, plan: VoterPlan) -> BelievedReports<'_> {
        self.claims.believed(&self.own.voters().collect(), |report| {
            let cluster = report.status.group;
            let members =
                || self.claims.0.iter().filter(|(_, claim)| claim.report.status.group == cluster);
            // No single member can pose as the voters that have outlasted their founder.
            let is_orphaned =
                members().count() > 1 && !members().any(|(node, _)| is_member_of(*node, cluster));
            self.context.is_unproven
                || plan.founder.is_some_and(|founder| is_member_of(founder, cluster))
                || (is_orphaned && cluster.is_some() && plan.expected_voters <= 1)
        })
    }

    /// Returns the next step.
    pub(super) fn next_step(&self, plan: VoterPlan) -> JoinStep {
        let own = &self.own.status;
        let others = self.believed(plan);
        if self.is_superseded(&others) {
            return JoinStep::Take(Output::Yield);
        }

        let is_allowed = |report: &&VoterReport| match own.group {
            Some(_) => report.status.group == own.group,
            None => plan.founder.is_none_or(|founder| is_member_of(founder, report.status.group)),
        };
        let leaders = others.values().copied().chain([&self.own]).filter(|report| report.leads());
        if let Some(leader) =
            leaders.filter(is_allowed).max_by_key(|leader| rank(leader, &others, self.node))
        {
            return self.step_towards(leader, plan);
        }

        match self.obstacle(&others, plan.expected_voters) {
            Some(obstacle) => JoinStep::Wait(obstacle),
            None => JoinStep::Take(Output::Found),
        }
    }

    /// Returns true if this member's cluster has no data, and cannot or must not be completed.
    fn is_superseded(&self, others: &BelievedReports<'_>) -> bool {
        let own = &self.own;
        let is_formed =
            |other: &&VoterReport| other.status.group == own.status.group && !other.is_forming;
        let is_better = |other: &VoterReport| {
            !other.status.members.voters.is_empty()
                && rank(other, others, self.node) > rank(own, others, self.node)
        };
        let has_lost_files = |node: NodeId, other: &VoterReport| {
            own.lists(node) && !own.status.members.voters.contains(&other.status.member)
        };

        own.is_forming
            && !others.values().any(is_formed)
            && others.iter().any(|(node, other)| is_better(other) || has_lost_files(*node, other))
    }

    fn step_towards(&self, report: &VoterReport, plan: VoterPlan) -> JoinStep {
        let own = &self.own.status;
        let theirs = &report.status;
        let leader = report.status.member;
        let is_learner = theirs.members.learners.contains(&own.member);
        let replaces = report.lists(self.node);
        let is_new = is_learner || own.last_index.is_none();
        let is_current = theirs.applied >= own.applied && !theirs.members.is_changing;

        if theirs.members.voters.contains(&own.member) {
            JoinStep::Stay
        } else if is_new && (replaces || plan.joins) {
            JoinStep::Take(Output::Join { leader, replaces })
        } else if !is_learner && (is_new || is_current) {
            // The cluster does not list the member. That shows a removal only if the leader's report is current.
            JoinStep::Take(Output::ReadKey { leader, is_removed: !is_new })
        } else {
            JoinStep::Stay
        }
    }

    /// Returns the reason why this node founds no cluster now.
    fn obstacle(&self, others: &BelievedReports<'_>, expected: usize) -> Option<JoinObstacle> {
        let mut reports = others.values().copied().chain([&self.own]);
        if reports.any(|report| report.status.group.is_some()) {
            return Some(Self::cluster_obstacle(others));
        }
        if !self.context.is_complete {
            return Some(JoinObstacle::new(
                "no seed has responded yet",
                "start a seed, or correct `mesh.seeds`",
            ));
        }

        // A second cluster beside the earlier one of this node would split the data. Expected voters have the role.
        let heeds_unproven = expected <= 1 || self.context.had_other_voters;
        if heeds_unproven && let Some(obstacle) = self.unproven_obstacle(expected) {
            return Some(obstacle);
        }
        if expected == 0 {
            return Some(JoinObstacle::new(
                "no node of the mesh reports a cluster, and this one is not configured to found one",
                "start the other voters, and check `mesh.seeds` and `[consensus]`",
            ));
        }

        let is_heeded = |right| heeds_unproven || right != Some(VotingRight::Unproven);
        if let Some((silent, _)) = self.silent.iter().find(|(_, right)| is_heeded(**right)) {
            return Some(JoinObstacle::new(
                format!("{} does not respond, and may be a voter of a cluster", silent.short()),
                "start that node, or check the network between the two",
            ));
        }

        let has_reported =
            |voter: &NodeId| *voter == self.node || self.claims.0.contains_key(voter);
        let missing = self.known_to_clients.iter().find(|(voter, _client)| !has_reported(voter));
        if let Some((voter, client)) = missing {
            let voter = voter.short();
            let client = client.short();
            return Some(JoinObstacle::new(
                format!("{client} knows of a cluster whose voter {voter} does not respond"),
                format!(
                    "start that voter, or check the network. Only if the disks of all voters are lost, restart {client} to get an empty cluster"
                ),
            ));
        }

        if self.context.had_other_voters && others.is_empty() {
            return Some(JoinObstacle::new(
                "the cluster of this node had other voters, and none responds",
                "start them, and name them in `mesh.seeds`. Only if the disks of all voters are lost, stop this node and remove `raft_shared` from `counters.json` to get an empty cluster",
            ));
        }
        self.formation_obstacle(others, expected)
    }

    /// Returns an obstacle if a node without a proven right reports a cluster that may be the one of this node.
    fn unproven_obstacle(&self, expected: usize) -> Option<JoinObstacle> {
        let matters = |claim: &VoterClaim| {
            claim.right == VotingRight::Unproven && (expected == 0 || claim.report.lists(self.node))
        };
        let mut doubted = self.claims.0.iter().filter(|(_, claim)| matters(claim));
        let (node, founder) = doubted.find_map(|(node, claim)| {
            let founder = claim.report.status.group?.node().ok()?;
            Some((node.short(), founder))
        })?;

        Some(JoinObstacle::new(
            format!(
                "{node} reports a cluster, but no voter with the role `voter` or `operator` does"
            ),
            format!(
                "if that cluster is the right one, set `consensus.group = \"{founder}\"`, and restart this node"
            ),
        ))
    }

    /// Returns the reason why this node joins none of the clusters that exist.
    fn cluster_obstacle(others: &BelievedReports<'_>) -> JoinObstacle {
        match others.values().find(|other| other.leads()).and_then(|leader| leader.status.group) {
            Some(other) => JoinObstacle::new(
                format!(
                    "the cluster that `consensus.group` or the files of this voter name has no leader, and cluster {other} has one"
                ),
                "start the voters of the named cluster, or correct `consensus.group`",
            ),
            None => JoinObstacle::new(
                "the voters of the cluster have no leader with a quorum",
                "start the voters that are down; `macula status` on the others shows what they wait for",
            ),
        }
    }

    /// Returns the reason why this node does not found the cluster of the expected voters.
    fn formation_obstacle(
        &self,
        others: &BelievedReports<'_>,
        expected: usize,
    ) -> Option<JoinObstacle> {
        if expected > 1 && self.context.is_unproven {
            return Some(JoinObstacle::new(
                "this node may not be a voter",
                "run `macula identity rotate --dir DIR --authority REALM_DIR --role voter`, and restart the node; a rule in [access] may deny it too",
            ));
        }

        let waiting = others.values().filter(|other| other.expected_voters == expected);
        let count = waiting.clone().count() + 1;
        if count >= expected {
            // The lowest id founds the cluster. If that is the id of this node, there is no obstacle.
            let first = waiting.map(|other| other.status.member).min();
            let first = first.filter(|first| *first < self.own.status.member)?;
            return Some(JoinObstacle::new(
                format!("{first} founds the cluster"),
                "wait; if the state lasts, run `macula status` on that node",
            ));
        }

        let excluded = self.claims.0.iter().filter_map(|(node, claim)| {
            let theirs = claim.report.expected_voters;
            if theirs != expected {
                Some(format!("; {} expects {theirs}", node.short()))
            } else if !others.contains_key(node) {
                Some(format!("; {} may not vote", node.short()))
            } else {
                None
            }
        });
        Some(JoinObstacle::new(
            format!(
                "{count} of {expected} nodes with `consensus.expected_voters = {expected}` respond, and may vote{}",
                excluded.collect::<String>()
            ),
            "start the other voters, each with this setting and with the role `voter` in its certificate",
        ))
    }
}
