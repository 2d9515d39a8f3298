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
        let (_, report) = claim.filter(|(right, _)| *right == VotingRight::Proven)?;
        let others = report.voters().filter(|voter| *voter != first.node);
        let claims = others.map(|other| self.claim_of(other, CONFIRM_TIMEOUT));
        let claims = FuturesUnordered::from_iter(claims).filter_map(ready);
        let (cluster, node) = (report.status.group, first.node);
        if !claims.any(|(_, it)| ready(it.status.group == cluster && it.lists(node))).await {
            // A node can found a cluster alone. The search may find a larger one meanwhile.
            is_member_of(node, cluster).then_some(time_to_confirm)?.await;
        }
        Some(first)
    }

    /// Returns the announced nodes that are voters of the client's cluster, and records them. Asks the nodes only if there
    /// are new ones. Without a majority of responses, returns the voters that were confirmed before.
    pub(super) async fn select(&self, all: &[AnnouncedProvider]) -> Result<Vec<NodeId>, NoVoter> {
        let (used, current, known) = (self.used_cluster(), self.cluster(), self.confirmed_before());
        let mut nodes: BTreeMap<_, _> =
            all.iter().map(|voter| (voter.node, announced_cluster(voter))).collect();
        let other = nodes.values().find_map(|cluster| *cluster);
        // A known voter in another cluster may have recovered the used one.
        let is_client = self.own_cluster().is_none();
        nodes.retain(|node, of| {
            let is_used = used.is_none() || of.or(used) == used;
            self.may_use(*of) && (is_used || (is_client && known.contains(node)))
        });
        if nodes.is_empty() {
            return match (other, used) {
                (Some(found), _) if !self.may_use(other) => Err(NoVoter::NotConfigured(found)),
                (Some(found), Some(used)) => Err(NoVoter::Others { used, found }),
                // Voters withdraw their announcements when they stop, and may have returned.
                _ => Ok(Vec::from_iter(known)),
            };
        }
        if nodes.iter().all(|(node, of)| known.contains(node) && of.or(current) == current) {
            self.set_found(current, known);
            return Ok(nodes.into_keys().collect());
        }
        let clusters: BTreeSet<_> = nodes.values().flatten().copied().chain(used).collect();
        let is_disputed = clusters.len() > 1;
        let expected = nodes.keys().chain(known.iter().filter(|_| is_disputed)).copied().collect();
        let is_used_announced = nodes.values().any(|of| of.or(used) == used);
        let disputed = nodes
            .iter()
            .filter_map(|(node, of)| Some((*node, of.filter(|_| is_disputed)?)))
            .collect();
        let mut poll =
            VoterPoll { used, is_used_announced, disputed, known, expected, ..<_>::default() };
        let Some((cluster, confirmed)) = self.run_poll(&mut poll).await else {
            if !poll.known.is_empty() {
                return Ok(Vec::from_iter(poll.known));
            }
            nodes.retain(|node, _| poll.accepts_unproven || !self.is_unproven(*node));
            if is_disputed || nodes.is_empty() || !poll.claims.0.is_empty() {
                return Err(NoVoter::Unconfirmed(all.len()));
            }
            // The request fails with the reason: for example, access is denied.
            self.set_found(clusters.first().copied(), poll.known);
            return Ok(nodes.into_keys().collect());
        };
        self.record_choice(used, cluster, all);
        self.set_found(cluster, confirmed.clone());
        nodes.retain(|node, of| confirmed.contains(node) && of.or(cluster) == cluster);
        // Without any, all announced voters were replaced just now.
        Ok(if nodes.is_empty() { Vec::from_iter(confirmed) } else { nodes.into_keys().collect() })
    }

    /// Asks the expected nodes until the poll is decided.
    async fn run_poll(&self, poll: &mut VoterPoll) -> Option<(Option<MemberId>, BTreeSet<NodeId>)> {
        let query = |node: NodeId| async move { (node, self.claim_of(node, STATUS_TIMEOUT).await) };
        let asked = poll.expected.clone();
        let mut responses: FuturesUnordered<_> = asked.iter().copied().map(query).collect();
        let (own, mut late) = (self.parts.node, std::pin::pin!(sleep(PROBE_TIMEOUT)));
        while !responses.is_empty() && !poll.is_decided(own) {
            tokio::select! {
                biased;
                Some((node, claim)) = responses.next() => {
                    // A known voter keeps its vote. Otherwise a false voter wins while the others are unreachable.
                    poll.expected.retain(|other| *other != node || poll.known.contains(other));
                    let claim = claim.filter(|(_, report)| self.may_use(report.status.group));
                    poll.claims.0.extend(claim.map(|claim| (node, claim)));
                }
                () = &mut late, if !poll.is_late => poll.is_late = true,
            }
        }
        poll.is_late = true;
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
        let claims = join_all(found.iter().map(|it| self.claim_of(it.node, CONFIRM_TIMEOUT))).await;
        claims.iter().flatten().any(|(right, _)| *right == VotingRight::Proven)
    }

    fn is_unproven(&self, node: NodeId) -> bool {
        self.parts.call.voting_right_of(node) == Some(VotingRight::Unproven)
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
