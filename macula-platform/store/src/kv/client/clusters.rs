//! Choice of the cluster that a client uses, and of its voters, among the announced nodes.
//!
//! A cluster is identified by the member that founded it. A client that has used none uses the cluster
//! of the configured founder, or else [the best one](crate::kv::claims). It then stays with
//! this cluster, because no other cluster has its data. Each request names the cluster, so that voters
//! of other clusters reject it. The client changes to another cluster only if the old one cannot
//! exist any more: when the only voter has lost its files, or when an operator has recovered a cluster
//! from one remaining voter. Each user of the old cluster is notified once.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use macula_core::identity::NodeId;
use macula_core::network::{AnnouncedProvider, VotingRight};
use macula_platform_raft::types::MemberId;
use tokio::time::{sleep, timeout};

use super::discovery::{PROBE_TIMEOUT, STATUS_TIMEOUT, VoterDirectory};
use crate::kv::claims::{VoterPoll, is_member_of};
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
                let mut checks: FuturesUnordered<_> =
                    found.iter().cloned().map(|voter| self.if_confirmed(voter)).collect();
                while let Some(checked) = checks.next().await {
                    if let Some(first) = checked {
                        return first;
                    }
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
        let (_, report) = claim.filter(|(right, _)| *right == VotingRight::Proven)?;
        let others = report.voters().filter(|voter| *voter != first.node);
        let mut responses: FuturesUnordered<_> =
            others.map(|other| self.claim_of(other, CONFIRM_TIMEOUT)).collect();
        while let Some(response) = responses.next().await {
            if response.is_some_and(|(_, other)| {
                other.status.group == report.status.group && other.lists(first.node)
            }) {
                return Some(first);
            }
        }
        if !is_member_of(first.node, announced_cluster(&first)) {
            return None;
        }
        // A node can found a cluster alone. The search may find a larger one meanwhile.
        time_to_confirm.await;
        Some(first)
    }

    /// Returns the announced nodes that are voters of the client's cluster, and records them. Asks the nodes only if there
    /// are new ones. Without a majority of responses, returns the voters that were confirmed before.
    pub(super) async fn select(&self, all: &[AnnouncedProvider]) -> Result<Vec<NodeId>, NoVoter> {
        let (used, current, known) = (self.used_cluster(), self.cluster(), self.confirmed_before());
        let may_leave = |node| self.own_cluster().is_none() && known.contains(node);
        let candidates = all.iter().map(|voter| (&voter.node, announced_cluster(voter)));
        let candidates: Vec<_> = candidates
            .filter(|(node, cluster)| {
                self.may_use(*cluster)
                    && (cluster.is_none() || used.is_none() || *cluster == used || may_leave(*node))
            })
            .collect();
        let announced: Vec<NodeId> = candidates.iter().map(|(node, _)| **node).collect();
        if announced.is_empty() {
            return match (all.iter().find_map(announced_cluster), used) {
                (Some(found), _) if !self.may_use(Some(found)) => {
                    Err(NoVoter::NotConfigured(found))
                }
                (Some(found), Some(used)) => Err(NoVoter::Others { used, found }),
                // Voters withdraw their announcements when they stop, and may have returned.
                _ => Ok(Vec::from_iter(known)),
            };
        }
        let clusters: BTreeSet<MemberId> =
            candidates.iter().filter_map(|(_, cluster)| *cluster).chain(used).collect();
        if announced.iter().all(|node| known.contains(node))
            && clusters.iter().all(|cluster| Some(*cluster) == current)
        {
            self.set_found(current, known);
            return Ok(announced);
        }
        let is_disputed = clusters.len() > 1;
        let awaited =
            announced.iter().chain(known.iter().filter(|_| is_disputed)).copied().collect();
        let is_used_announced =
            candidates.iter().any(|(_, cluster)| cluster.is_none() || *cluster == used);
        let mut poll =
            VoterPoll { used, is_used_announced, known, awaited, ..VoterPoll::default() };
        let Some((cluster, confirmed)) = self.run_poll(&mut poll, is_disputed).await else {
            return match poll.known.is_empty() {
                false => Ok(Vec::from_iter(poll.known)),
                true if !poll.claims.0.is_empty() => Err(NoVoter::Unconfirmed(announced.len())),
                true if is_disputed => Err(NoVoter::Several(clusters)),
                true => {
                    // The request fails with the reason: for example, access is denied.
                    self.set_found(clusters.first().copied(), BTreeSet::new());
                    Ok(announced)
                }
            };
        };
        let is_voter = |(node, of): &&(&NodeId, Option<MemberId>)| {
            confirmed.contains(*node) && of.or(cluster) == cluster
        };
        let mut voters: Vec<NodeId> =
            candidates.iter().filter(is_voter).map(|(node, _)| **node).collect();
        if voters.is_empty() {
            // All announced voters were replaced just now.
            voters.extend(&confirmed);
        }
        self.record_choice(used, cluster, all);
        self.set_found(cluster, confirmed);
        Ok(voters)
    }

    /// Asks the awaited nodes until the poll has an outcome. If they announce several clusters, asks all.
    async fn run_poll(
        &self,
        poll: &mut VoterPoll,
        is_disputed: bool,
    ) -> Option<(Option<MemberId>, BTreeSet<NodeId>)> {
        let query = |node: NodeId| async move { (node, self.claim_of(node, STATUS_TIMEOUT).await) };
        let mut responses: FuturesUnordered<_> = poll.awaited.iter().copied().map(query).collect();
        let (own, mut late) = (self.parts.node, std::pin::pin!(sleep(PROBE_TIMEOUT)));
        while !responses.is_empty() && (is_disputed || poll.outcome(own).is_none()) {
            tokio::select! {
                biased;
                Some((node, claim)) = responses.next() => {
                    // A known voter keeps its vote. Otherwise a false voter wins while the others are unreachable.
                    poll.awaited.retain(|other| *other != node || poll.known.contains(other));
                    let claim = claim.filter(|(_, report)| self.may_use(report.status.group));
                    poll.claims.0.extend(claim.map(|claim| (node, claim)));
                }
                () = &mut late, if !poll.is_late => poll.is_late = true,
            }
        }
        poll.is_late = true;
        if poll.outcome(own).is_none()
            && poll.claims.0.values().any(|(right, _)| *right == VotingRight::Unproven)
        {
            poll.accepts_unproven = poll.used.is_some() || !self.finds_waiting_voter().await;
        }
        poll.outcome(own)
    }

    /// Returns true if a node with a proven right waits to form a cluster.
    async fn finds_waiting_voter(&self) -> bool {
        let found = timeout(CONFIRM_TIMEOUT, self.parts.directory.find(WAITING, VOTERS_MAX)).await;
        let found = found.ok().and_then(Result::ok).unwrap_or_default();
        let claims: FuturesUnordered<_> =
            found.iter().map(|node| self.claim_of(node.node, CONFIRM_TIMEOUT)).collect();
        claims
            .any(|claim| std::future::ready(matches!(claim, Some((VotingRight::Proven, _)))))
            .await
    }

    /// Asks a node for its status. Its connection proves its right.
    async fn claim_of(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> Option<(VotingRight, VoterReport)> {
        let report = VoterReport::legacy(self.status_of(node, timeout).await?);
        Some((self.parts.call.voting_right_of(node).unwrap_or(VotingRight::Unproven), report))
    }
}
