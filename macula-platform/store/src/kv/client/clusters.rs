//! Choice of the cluster that a client uses, and of its voters, among the announced nodes.
//!
//! A cluster is identified by the member that founded it. A client that has used none uses the cluster
//! of the configured founder, or else [the best one](crate::kv::claims). It then stays with
//! this cluster, because no other cluster has its data. Each request names the cluster, so that voters
//! of other clusters reject it. The client changes to another cluster only if the old one cannot
//! exist any more: when the only voter has lost its files, or when an operator has recovered a cluster
//! from one remaining voter. Each user of the old cluster is notified once.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use macula_core::identity::NodeId;
use macula_core::network::{AnnouncedProvider, VotingRight};
use macula_platform_raft::types::MemberId;
use tokio::time::{sleep, timeout};

use super::discovery::{PROBE_TIMEOUT, STATUS_TIMEOUT, VoterDirectory};
use crate::kv::claims::{VoterClaim, VoterPoll, is_member_of};
use crate::kv::voters::{NAME, NoVoter, VOTERS_MAX, WAITING, announced_cluster};
use crate::kv::wire::VoterReport;

/// Time that another voter has to confirm one that was found first.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(700);

/// Time after which a new client uses voters that no other one confirms, if the search still goes on. Less than
/// [`SEARCH_TIMEOUT`](super::discovery::SEARCH_TIMEOUT).
const UNCONFIRMED_AFTER: Duration = Duration::from_millis(1_400);

impl VoterDirectory {
    /// Returns voters that a new client may use before the search is complete: one that another voter confirms, or
    /// after a while the founder of a cluster. If there is none for long, returns all that were found.
    pub(super) async fn first_choice(
        &self,
        mut found: Vec<AnnouncedProvider>,
    ) -> Vec<AnnouncedProvider> {
        let confirmed = async {
            loop {
                let checks = found.iter().cloned().map(|voter| self.if_confirmed(voter));
                if let Some(first) =
                    FuturesUnordered::from_iter(checks).filter_map(ready).next().await
                {
                    return first;
                }

                match self.parts.directory.find(NAME, found.len() + 1).await {
                    Ok(more) if more.len() > found.len() => found = more,
                    Ok(_) | Err(_) => return std::future::pending().await,
                }
            }
        };
        let first = timeout(UNCONFIRMED_AFTER, confirmed).await;
        first.map_or(found, |first| vec![first])
    }

    /// Returns a node with a proven right if another voter confirms that it is a voter, or if it has founded its cluster.
    async fn if_confirmed(&self, first: AnnouncedProvider) -> Option<AnnouncedProvider> {
        let time_to_confirm = sleep(CONFIRM_TIMEOUT);
        let claim = self.claim_of(first.node, CONFIRM_TIMEOUT).await;
        let report = claim.filter(VoterClaim::is_proven)?.report;

        let others = report.voters().filter(|voter| *voter != first.node);
        let claims = others.map(|other| self.claim_of(other, CONFIRM_TIMEOUT));
        let claims = FuturesUnordered::from_iter(claims).filter_map(ready);
        let cluster = report.status.group;
        let node = first.node;
        let confirms = |report: VoterReport| report.status.group == cluster && report.lists(node);
        let is_confirmed = claims.any(|claim| ready(confirms(claim.report))).await;
        if !is_confirmed {
            if !is_member_of(node, cluster) {
                return None;
            }
            // A node can found a cluster alone. The search may find a larger one meanwhile.
            time_to_confirm.await;
        }
        Some(first)
    }

    /// Returns the announced nodes that are voters of the client's cluster, and records them. Asks the nodes only if there
    /// are new ones. Without a majority of responses, returns the voters that were confirmed before.
    pub(super) async fn select(&self, all: &[AnnouncedProvider]) -> Result<Vec<NodeId>, NoVoter> {
        let used = self.used_cluster();
        let current = self.cluster();
        let known = self.confirmed_before();
        let mut nodes: BTreeMap<_, _> =
            all.iter().map(|voter| (voter.node, announced_cluster(voter))).collect();
        let other = nodes.values().find_map(|cluster| *cluster);

        // A known voter in another cluster may have recovered the used one.
        let is_client = self.own_cluster().is_none();
        nodes.retain(|node, announced| {
            let is_used = used.is_none() || may_be_in(*announced, used);
            self.may_use(*announced) && (is_used || (is_client && known.contains(node)))
        });
        if nodes.is_empty() {
            return match (other, used) {
                (Some(found), _) if !self.may_use(other) => Err(NoVoter::NotConfigured(found)),
                (Some(found), Some(used)) => Err(NoVoter::Others { used, found }),
                // Voters withdraw their announcements when they stop, and may have returned.
                _ => Ok(Vec::from_iter(known)),
            };
        }

        let is_unchanged = nodes
            .iter()
            .all(|(node, announced)| known.contains(node) && may_be_in(*announced, current));
        if is_unchanged {
            self.set_found(current, known);
            return Ok(nodes.into_keys().collect());
        }

        let clusters: BTreeSet<_> = nodes.values().flatten().copied().chain(used).collect();
        let is_disputed = clusters.len() > 1;
        let mut poll = VoterPoll {
            used,
            is_used_announced: nodes.values().any(|announced| may_be_in(*announced, used)),
            known,
            expected: nodes.keys().copied().collect(),
            ..VoterPoll::default()
        };
        if is_disputed {
            // In a dispute the known voters are asked too, even if they are not announced.
            poll.expected.extend(&poll.known);
            poll.disputed =
                nodes.iter().filter_map(|(node, announced)| Some((*node, (*announced)?))).collect();
        }

        let Some((cluster, confirmed)) = self.run_poll(&mut poll).await else {
            if !poll.known.is_empty() {
                return Ok(Vec::from_iter(poll.known));
            }
            nodes.retain(|node, _| poll.accepts_unproven || !self.is_unproven(*node));
            if is_disputed || nodes.is_empty() || !poll.claims.0.is_empty() {
                return Err(NoVoter::Unconfirmed(all.len()));
            }
            // No node has responded. The request is sent anyway, so that it fails with the reason, such as a denial.
            self.set_found(clusters.first().copied(), poll.known);
            return Ok(nodes.into_keys().collect());
        };

        self.record_choice(used, cluster, all);
        self.set_found(cluster, confirmed.clone());
        nodes.retain(|node, announced| confirmed.contains(node) && may_be_in(*announced, cluster));
        // Without any, all announced voters were replaced just now.
        Ok(if nodes.is_empty() { Vec::from_iter(confirmed) } else { nodes.into_keys().collect() })
    }

    /// Asks the expected nodes until the poll is decided.
    async fn run_poll(&self, poll: &mut VoterPoll) -> Option<(Option<MemberId>, BTreeSet<NodeId>)> {
        let query = |node: NodeId| async move { (node, self.claim_of(node, STATUS_TIMEOUT).await) };
        let asked = poll.expected.clone();
        let mut responses: FuturesUnordered<_> = asked.iter().copied().map(query).collect();
        let own = self.parts.node;
        let mut late = std::pin::pin!(sleep(PROBE_TIMEOUT));

        while !responses.is_empty() && !poll.is_decided(own) {
            tokio::select! {
                biased;
                Some((node, claim)) = responses.next() => {
                    // A known voter keeps its vote. Otherwise a false voter wins while the others are unreachable.
                    if !poll.known.contains(&node) {
                        poll.expected.remove(&node);
                    }
                    if let Some(claim) = claim
                        && self.may_use(claim.report.status.group)
                    {
                        poll.claims.0.insert(node, claim);
                    }
                }
                () = &mut late, if !poll.is_late => poll.is_late = true,
            }
        }

        poll.is_late = true;

        // An operator can add voters without a role. They are believed only if no voter with a proven right is in sight.
        let is_unproven = |node: &NodeId| self.is_unproven(*node);
        if poll.outcome(own).is_none() && asked.iter().any(is_unproven) {
            poll.expected.extend(&poll.known);
            poll.accepts_unproven = poll.known.iter().all(is_unproven)
                && (poll.used.is_some() || !self.finds_waiting_voter().await);
        }
        poll.outcome(own)
    }

    /// Returns true if a node with a proven right waits to form a cluster.
    async fn finds_waiting_voter(&self) -> bool {
        let found = timeout(CONFIRM_TIMEOUT, self.parts.directory.find(WAITING, VOTERS_MAX)).await;
        let Ok(Ok(found)) = found else { return false };
        let claims =
            join_all(found.iter().map(|waiting| self.claim_of(waiting.node, CONFIRM_TIMEOUT)))
                .await;
        claims.iter().flatten().any(VoterClaim::is_proven)
    }

    fn is_unproven(&self, node: NodeId) -> bool {
        self.parts.call.voting_right_of(node) == Some(VotingRight::Unproven)
    }

    /// Asks a node for its status. Its connection proves its right.
    async fn claim_of(&self, node: NodeId, timeout: Duration) -> Option<VoterClaim> {
        let report = VoterReport::legacy(self.status_of(node, timeout).await?);
        let right = self.parts.call.voting_right_of(node).unwrap_or(VotingRight::Unproven);
        Some(VoterClaim { right, report })
    }
}

/// Returns true unless a node announces another cluster than this one. An announcement may name none.
fn may_be_in(announced: Option<MemberId>, cluster: Option<MemberId>) -> bool {
    announced.is_none() || announced == cluster
}
