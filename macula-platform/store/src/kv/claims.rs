//! Reports of nodes about their clusters: which of them count, and which cluster is the best.
//!
//! Any member of a realm can found a cluster, or pose as a voter of the right one. So voters and clients believe a node
//! only if its certificate or a rule proves its right to vote, or if such a node lists it as a voter. Of several clusters,
//! all of them choose by [`rank`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use macula_core::identity::NodeId;
use macula_core::network::VotingRight;
use macula_platform_raft::types::MemberId;

use super::voters::VOTERS_MAX;
use super::wire::VoterReport;

/// Weight of one vote in a [`VoterPoll`].
const VOTE: usize = 2;

/// Reports that are believed, by the nodes that have sent them.
pub(crate) type BelievedReports<'a> = BTreeMap<NodeId, &'a VoterReport>;

/// Report of a node, with the right that its connection proves.
#[derive(Debug)]
pub(crate) struct VoterClaim {
    pub(crate) right: VotingRight,
    pub(crate) report: VoterReport,
}

impl VoterClaim {
    pub(crate) fn is_proven(&self) -> bool {
        self.right == VotingRight::Proven
    }
}

/// Claims, by the nodes that have made them.
#[derive(Debug, Default)]
pub(crate) struct ClusterClaims(pub(crate) BTreeMap<NodeId, VoterClaim>);

impl ClusterClaims {
    /// Returns the reports of the nodes that may vote. `known` are voters that need no proof.
    ///
    /// An operator can add voters without a role. If no other node knows of a cluster, `accepts` decides about those.
    pub(crate) fn believed(
        &self,
        known: &BTreeSet<NodeId>,
        accepts: impl Fn(&VoterReport) -> bool,
    ) -> BelievedReports<'_> {
        let is_proven =
            |node: &NodeId, claim: &VoterClaim| claim.is_proven() || known.contains(node);
        let proven = self.0.iter().filter(|(node, claim)| is_proven(node, claim));
        let listed: BTreeSet<_> = proven.flat_map(|(_, claim)| claim.report.voters()).collect();

        let believed = self.0.iter().filter(|(node, claim)| {
            let is_last_resort = listed.is_empty() && claim.right == VotingRight::Unproven;
            is_proven(node, claim)
                || listed.contains(node)
                || (is_last_resort && accepts(&claim.report))
        });
        believed.map(|(node, claim)| (*node, &claim.report)).collect()
    }
}

impl VoterReport {
    /// Returns the nodes in the list of voters.
    pub(crate) fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.status.members.voter_nodes().take(VOTERS_MAX)
    }

    /// Returns true if the list of voters has any member of a node.
    pub(crate) fn lists(&self, node: NodeId) -> bool {
        self.status.members.voters.iter().any(|voter| is_member_of(node, Some(*voter)))
    }
}

/// Returns true if a member is of this node. For the id of a cluster, the node is its founder.
pub(crate) fn is_member_of(node: NodeId, member: Option<MemberId>) -> bool {
    member.is_some_and(|member| member.node_bytes() == node.as_bytes())
}

/// Returns the rank of a report's cluster for a node. The greatest rank wins.
///
/// A cluster that accepts data precedes one that waits for its voters. Then comes the cluster that lists the node, the one
/// whose members send most reports, the older one, and the one with the lower id.
pub(crate) fn rank(
    report: &VoterReport,
    all: &BelievedReports<'_>,
    node: NodeId,
) -> impl Ord + use<> {
    let cluster = report.status.group;
    let formed = (!report.is_forming).then(|| {
        let count = all.values().filter(|other| other.status.group == cluster).count();
        (report.lists(node), count, Reverse(cluster.map(|cluster| cluster.incarnation())))
    });
    (formed, Reverse(cluster))
}

/// Poll of announced voters, by which a client chooses its cluster and learns the voters.
#[derive(Debug, Default)]
pub(super) struct VoterPoll {
    pub(super) claims: ClusterClaims,
    /// Cluster that the client has used.
    pub(super) used: Option<MemberId>,
    /// True if a voter of that cluster is announced.
    pub(super) is_used_announced: bool,
    /// Cluster that each node announces, if there are several clusters.
    pub(super) disputed: BTreeMap<NodeId, MemberId>,
    /// Voters that were confirmed before.
    pub(super) known: BTreeSet<NodeId>,
    /// Nodes that may still respond, and known voters that were asked.
    pub(super) expected: BTreeSet<NodeId>,
    /// True once the silent nodes have only one vote together. Dead voters are announced for a while.
    pub(super) is_late: bool,
    /// True if nodes without a proven right are believed, because there is no other voter.
    pub(super) accepts_unproven: bool,
}

impl VoterPoll {
    /// Returns the cluster for the client on a node, with the voters that a majority of its reports lists. `None` if there is
    /// no such voter, or if the silent nodes could outvote them.
    pub(super) fn outcome(&self, client: NodeId) -> Option<(Option<MemberId>, BTreeSet<NodeId>)> {
        let mut reports = self.claims.believed(&self.known, |_report| self.accepts_unproven);
        reports.retain(|_, report| !report.status.members.voters.is_empty());
        let successor = self.successor(&reports);
        let best = || reports.values().max_by_key(|report| rank(report, &reports, client));
        let cluster = successor.or(self.used).or_else(|| best()?.status.group);
        reports.retain(|_, report| report.status.group == cluster);

        // The founder decides a tie, so that a false voter cannot block a cluster of one voter.
        let weight = |node: &NodeId| VOTE + usize::from(is_member_of(*node, cluster));

        // Nodes without a report count against each voter. Unknown nodes of another cluster do not, and a successor
        // needs no votes of the cluster that it has replaced.
        let is_rival = |node| self.disputed.get(node).is_some_and(|of| Some(*of) != cluster);
        let silent = self.expected.iter().filter(|node| {
            successor.is_none()
                && !reports.contains_key(node)
                && (self.known.contains(node) || !is_rival(*node))
        });
        let mut silent_weight: usize = silent.map(weight).sum();
        if self.is_late {
            silent_weight = silent_weight.min(VOTE);
        }
        let total = reports.keys().map(weight).sum::<usize>() + silent_weight;

        let votes = |voter: NodeId| -> usize {
            reports
                .iter()
                .filter(|(_, report)| report.lists(voter))
                .map(|(node, _)| weight(node))
                .sum()
        };
        let listed = reports.values().flat_map(|report| report.voters());
        let voters: BTreeSet<NodeId> = listed.filter(|voter| votes(*voter) * 2 > total).collect();
        (!voters.is_empty()).then_some((cluster, voters))
    }

    /// Returns true if the outcome needs no further responses. Only a new client leaves a dispute early.
    pub(super) fn is_decided(&self, client: NodeId) -> bool {
        let Some((cluster, voters)) = self.outcome(client) else { return false };
        if self.disputed.is_empty() {
            return true;
        }
        if self.used.is_some() {
            return false;
        }

        // More voters have confirmed the cluster than any rival has announced.
        let claims = voters.iter().filter_map(|voter| self.claims.0.get(voter));
        let confirmed = claims.filter(|claim| claim.report.status.group == cluster).count();
        let announced = |rival| self.disputed.values().filter(|other| *other == rival).count();
        let mut rivals = self.disputed.values().filter(|other| Some(**other) != cluster);
        rivals.all(|rival| announced(rival) < confirmed)
    }

    /// Returns the cluster of a known voter that has recovered it from its own data, or that has outlasted the used one.
    fn successor(&self, reports: &BelievedReports<'_>) -> Option<MemberId> {
        let used = self.used?;
        let is_gone = !self.is_used_announced
            && reports.values().all(|report| report.status.group != Some(used));
        reports.iter().filter(|(node, _)| self.known.contains(node)).find_map(|(node, report)| {
            let cluster = report.status.group.filter(|cluster| *cluster != used)?;
            // After a recovery, the log of the founder is older than its cluster.
            let is_recovered =
                is_member_of(*node, Some(cluster)) && cluster != report.status.member;
            (is_gone || is_recovered).then_some(cluster)
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
