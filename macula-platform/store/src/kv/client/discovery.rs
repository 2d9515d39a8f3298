//! Voters that a client knows, the search for more, and the next one to ask.
//!
//! A cluster is identified by the member that founded it. A client that has used none uses the cluster
//! of the configured founder, or else [the best one](crate::kv::claims). It then stays with
//! this cluster, because no other cluster has its data. Each request names the cluster, so that voters
//! of other clusters reject it. The client changes to another cluster only if the old one cannot
//! exist any more: when the only voter has lost its files, or when an operator has recovered a cluster
//! from one remaining voter. Each user of the old cluster is notified once.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use macula_core::features::{Feature, Rollout};
use macula_core::identity::NodeId;
use macula_core::metrics::real;
use macula_core::network::{AnnouncedProvider, NameStore, RequestClient, VotingRight};
use macula_core::random::SeededRng;
use macula_platform_raft::types::MemberId;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::error::Error;
use crate::kv::claims::{VoterClaim, VoterPoll, is_member_of};
use crate::kv::metrics::FOREIGN_VOTERS;
use crate::kv::server::StoreServer;
use crate::kv::validate::size;
use crate::kv::voters::{self, NAME, NoVoter, VOTERS_MAX, WAITING, announced_cluster};
use crate::kv::wire::{ClusterMemberStatus, Consistency, VoterReport};

/// Timeout of a leader, after which other voters are asked for a new one. Also the timeout of each
/// of them.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Timeout for a node to report its cluster.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit of a search for voters, even if one request has less time.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before the next voter is asked for the leader.
const PROBE_DELAY: Duration = Duration::from_millis(50);

/// Time that another voter has to confirm one that was found first.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(700);

/// Time after which a new client uses voters that no other one confirms, if the search still goes on. Less than
/// [`SEARCH_TIMEOUT`].
const UNCONFIRMED_AFTER: Duration = Duration::from_millis(1_400);

/// Dependencies of a client.
#[derive(Debug, Clone)]
pub struct StoreClientParts {
    /// Id of the client's node.
    pub node: NodeId,
    /// Client for the services of other nodes.
    pub call: Arc<dyn RequestClient>,
    /// Client for cluster administration at all nodes, including this one.
    pub change: Arc<dyn RequestClient>,
    /// Directory in which voters are found.
    pub directory: Arc<dyn NameStore>,
    /// Service of this node, if it has one. Requests to it do not use the network.
    pub local: Option<StoreServer>,
    /// Seed of delays and sessions. Must differ between all clients.
    pub seed: u64,
}

/// Recipient of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KvRequestTarget {
    /// The leader.
    Leader,
    /// Any voter, preferably that of this node.
    Any,
    /// The given node.
    Node(NodeId),
}

impl KvRequestTarget {
    /// Returns the recipient of a read with a consistency, or of a write.
    pub(super) const fn of(level: Option<Consistency>) -> Self {
        if matches!(level, Some(Consistency::Stale)) { Self::Any } else { Self::Leader }
    }
}

/// Voters that a client knows, and the search for more.
#[derive(Debug)]
pub(super) struct VoterDirectory {
    pub(in crate::kv) parts: StoreClientParts,
    /// Node whose clusters the client uses, if one is configured.
    founder: Option<NodeId>,
    known: Mutex<KnownVoters>,
    pub(in crate::kv) random: Mutex<SeededRng>,
}

#[derive(Debug, Default)]
struct KnownVoters {
    leader: Option<NodeId>,
    /// Leader that has last answered. Unlike `leader`, it stays after a failed request.
    last_leader: Option<NodeId>,
    /// Voters to ask, and the index of the next one.
    voters: Vec<NodeId>,
    next: usize,
    /// Cluster that the client uses.
    used: Option<MemberId>,
    /// Cluster whose voters were found last.
    found: Option<MemberId>,
    /// Nodes that were confirmed as voters of that cluster.
    found_voters: BTreeSet<NodeId>,
}

impl KnownVoters {
    fn set_voters(&mut self, voters: Vec<NodeId>) {
        self.voters = voters;
        self.next = 0;
    }
}

impl VoterDirectory {
    pub(in crate::kv) fn new(parts: StoreClientParts, founder: Option<NodeId>) -> Self {
        let random = Mutex::new(SeededRng::from_seed(parts.seed));
        Self { parts, founder, known: Mutex::default(), random }
    }

    /// Returns true if the configuration allows a cluster. A voter always uses its own.
    fn may_use(&self, cluster: Option<MemberId>) -> bool {
        let is_allowed = |founder| cluster.is_none() || is_member_of(founder, cluster);
        self.founder.is_none_or(is_allowed) || self.own_cluster().is_some()
    }

    fn own_cluster(&self) -> Option<MemberId> {
        self.parts.local.as_ref().and_then(StoreServer::cluster)
    }

    /// Returns the cluster for requests: that of this node's own member, if it is in one. Otherwise the cluster
    /// that was used, or else the one that was found.
    pub(in crate::kv) fn cluster(&self) -> Option<MemberId> {
        self.used_cluster().or_else(|| self.known.lock().found)
    }

    /// Returns the nodes that were last confirmed as voters.
    pub(super) fn found_voters(&self) -> BTreeSet<NodeId> {
        self.known.lock().found_voters.clone()
    }

    /// Returns the state of a feature. Voters that are no members of the mesh get no request, and do not count.
    pub(super) fn rollout(&self, feature: Feature) -> Rollout {
        let StoreClientParts { node, call, .. } = &self.parts;
        let known = self.known.lock();
        let leader = known.leader.filter(|leader| !known.found_voters.contains(leader));
        let voters = known.found_voters.iter().copied().chain(leader);
        let announced = voters.filter_map(|voter| Some((voter, call.features_of(voter)?)));
        feature.rollout(call.features_of(*node).unwrap_or_default(), announced)
    }

    /// Returns true if a request to this voter may use a feature.
    pub(super) fn can_use(&self, feature: Feature, voter: NodeId) -> bool {
        self.parts.call.features_of(voter).is_some_and(|features| features.contains(feature))
            && self.rollout(feature) == Rollout::Active
    }

    /// Records the voters that the leader of the known cluster lists.
    pub(super) fn record_listed_voters(&self, status: &ClusterMemberStatus) {
        let mut known = self.known.lock();
        let leads = status.is_in_touch && status.leader == Some(status.member);
        if leads && known.found == status.group {
            known.found_voters = status.members.voter_nodes().collect();
        }
    }

    /// Returns the cluster that this client stays with.
    pub(in crate::kv) fn used_cluster(&self) -> Option<MemberId> {
        self.own_cluster().or_else(|| self.known.lock().used)
    }

    /// Returns the current cluster, unless it has replaced the one that was used.
    ///
    /// # Errors
    ///
    /// [`Error::ClusterReplaced`].
    pub(super) fn check_cluster(
        &self,
        used: Option<MemberId>,
        may_have_run: bool,
    ) -> Result<Option<MemberId>, Error> {
        match (used, self.cluster()) {
            (Some(used), Some(found)) if used != found => {
                Err(Error::ClusterReplaced { used, found, may_be_done: may_have_run })
            }
            (_, current) => Ok(current),
        }
    }

    /// Returns the next voter to ask, unless that needs a search.
    pub(super) fn next_known(&self, target: KvRequestTarget) -> Option<NodeId> {
        if let KvRequestTarget::Node(node) = target {
            return Some(node);
        }
        if target == KvRequestTarget::Any
            && self.parts.local.as_ref().is_some_and(StoreServer::is_healthy)
        {
            return Some(self.parts.node);
        }

        let known = self.known.lock();
        if target == KvRequestTarget::Leader && known.leader.is_some() {
            return known.leader;
        }
        known.voters.get(known.next).copied()
    }

    /// Returns the next voter to ask.
    ///
    /// # Errors
    ///
    /// [`NoVoter`], if there is none.
    pub(in crate::kv) async fn next(
        &self,
        target: KvRequestTarget,
        timeout: Duration,
    ) -> Result<NodeId, NoVoter> {
        if let Some(voter) = self.next_known(target) {
            return Ok(voter);
        }

        let own = self.parts.node;
        let local = self.parts.local.as_ref();
        // All known voters were asked, or none is known.
        let mut voters = match tokio::time::timeout(timeout, Box::pin(self.find())).await {
            Ok(Ok(voters)) => voters,
            // The reason of the directory is all that the user has to act on, such as a wrong clock.
            Ok(Err(NoVoter::NotFound(reason)))
                if local.is_none() && self.known.lock().voters.is_empty() =>
            {
                return Err(NoVoter::SearchFailed(reason));
            }
            // The known voters may be reachable again.
            Ok(Err(NoVoter::NotFound(_))) | Err(_) => self.known.lock().voters.clone(),
            Ok(Err(none)) => return Err(none),
        };

        // This node's own voter comes first. The others follow from a random one on, which spreads the clients.
        voters.retain(|voter| *voter != own);
        let from = self.random.lock().next_u64() % voters.len().max(1) as u64;
        voters.rotate_left(usize::try_from(from).unwrap_or(0));
        if local.is_some() {
            voters.insert(0, own);
        }

        let first = voters.first().copied().ok_or(NoVoter::Unknown);
        self.known.lock().set_voters(voters);
        first
    }

    /// Records that the leader of a cluster has answered. The client stays with that cluster.
    pub(super) fn on_leader_response(&self, leader: NodeId, group: Option<MemberId>) {
        let mut known = self.known.lock();
        known.leader = Some(leader);
        known.last_leader = Some(leader);
        known.used = known.used.or(group);
    }

    /// Returns the voter that the renewal of a lease tries first.
    ///
    /// On a saturated link, other requests time out and give up the leader, although it still answers renewals, which are urgent.
    pub(super) fn first_for_renewal(&self) -> Option<NodeId> {
        let known = self.known.lock();
        known.leader.or(known.last_leader)
    }

    /// Records a failed attempt, and the voter that may lead instead. Returns true if another voter can be asked
    /// at once.
    pub(super) fn on_failure(&self, voter: NodeId, hint: Option<NodeId>) -> bool {
        let mut known = self.known.lock();
        if known.leader == Some(voter) {
            known.leader = None;
        }
        if known.voters.get(known.next) == Some(&voter) {
            known.next += 1;
        }

        let hint = hint.filter(|hint| *hint != voter);
        known.leader = hint.or(known.leader);
        hint.is_some() || known.next < known.voters.len()
    }

    /// Returns true if no request has failed at a voter since it was chosen.
    pub(super) fn is_next(&self, voter: NodeId) -> bool {
        let known = self.known.lock();
        known.voters.get(known.next) == Some(&voter)
    }

    /// Returns the known voters except one.
    pub(super) fn others(&self, except: NodeId) -> Vec<NodeId> {
        let known = self.known.lock();
        let further = known.found_voters.iter().filter(|voter| !known.voters.contains(voter));
        known.voters.iter().chain(further).copied().filter(|voter| *voter != except).collect()
    }

    /// Asks the other voters, one after the other, until one reports another leader.
    ///
    /// The search has no time limit, because the router runs it beside an attempt at `except`.
    pub(super) async fn other_leader(&self, except: NodeId) -> NodeId {
        let mut next = 0;
        loop {
            let leader = self.known.lock().leader.filter(|leader| *leader != except);
            let others = self.others(except);
            if let Some(leader) = leader {
                return leader;
            }

            let Some(voter) = others.get(next % others.len().max(1)).copied() else {
                // No search was made yet, or there is no other voter.
                if let Ok(found) = self.find().await {
                    self.known.lock().voters = found;
                }
                sleep(PROBE_TIMEOUT).await;
                continue;
            };
            next += 1;

            let status = self.status_of(voter, PROBE_TIMEOUT).await;
            let group = self.cluster();
            let is_current = |status: &ClusterMemberStatus| {
                status.is_in_touch && (group.is_none() || status.group == group)
            };
            let leader = status.filter(is_current).and_then(|status| status.leader?.node().ok());
            if let Some(leader) = leader.filter(|leader| *leader != except) {
                self.known.lock().leader = Some(leader);
                return leader;
            }
            sleep(PROBE_DELAY).await;
        }
    }

    /// Returns the voters of the cluster that is used, or of the only one.
    ///
    /// # Errors
    ///
    /// [`NoVoter`].
    async fn find(&self) -> Result<Vec<NodeId>, NoVoter> {
        let directory = &self.parts.directory;
        // A complete search waits for each node that stores a part of the directory, even for one
        // that hangs. One voter more than in the previous search is enough.
        let enough = VOTERS_MAX.min(self.known.lock().voters.len() + 1);
        let partial = async {
            sleep(PROBE_TIMEOUT / 2).await;
            let found = directory.find(NAME, enough).await.ok()?;
            if found.len() < enough {
                return None;
            }
            if self.used_cluster().is_some() {
                return Some(found);
            }
            Some(Box::pin(self.first_choice(found)).await)
        };
        // The partial result is held back for `PROBE_TIMEOUT`, so that a complete one within that time wins.
        let partial = async { tokio::join!(partial, sleep(PROBE_TIMEOUT)).0 };

        let found = tokio::select! {
            biased;
            all = directory.find(NAME, VOTERS_MAX) => all,
            Some(found) = partial => Ok(found),
        };
        self.select(&found.map_err(|error| NoVoter::NotFound(error.to_string()))?).await
    }

    /// Returns the voters that this node's own member knows, or that others have confirmed.
    fn confirmed_before(&self) -> BTreeSet<NodeId> {
        let own = self.own_status().filter(|own| own.group.is_some());
        own.map_or_else(|| self.found_voters(), |own| own.members.voter_nodes().collect())
    }

    /// Records the voters of a cluster.
    fn set_found(&self, cluster: Option<MemberId>, voters: BTreeSet<NodeId>) {
        let mut known = self.known.lock();
        known.found = cluster;
        known.found_voters = voters;
    }

    /// Changes for good to a cluster that has replaced the used one. A new client reports the other clusters.
    fn record_choice(
        &self,
        used: Option<MemberId>,
        chosen: Option<MemberId>,
        all: &[AnnouncedProvider],
    ) {
        let Some(chosen) = chosen else { return };
        let mut known = self.known.lock();
        if let Some(used) = used {
            if used != chosen && known.used == Some(used) {
                tracing::warn!(
                    %used, found = %chosen,
                    "another cluster has replaced the one that this node used: earlier writes may be missing, and earlier leases have ended"
                );
                known.used = Some(chosen);
                known.leader = None;
                known.last_leader = None;
            }
            return;
        }

        let others: Vec<_> =
            all.iter().filter_map(announced_cluster).filter(|cluster| *cluster != chosen).collect();
        ::metrics::gauge!(FOREIGN_VOTERS).set(real(size(others.len())));
        if !others.is_empty() && known.found != Some(chosen) {
            tracing::warn!(
                used = %chosen, ?others,
                "found several clusters in this realm, and uses the one with most voters: merge them, or name the founder of the right one in `consensus.group`"
            );
        }
    }

    /// Records that a voter is in another cluster than the request named. That is newer than the
    /// voter's announcement.
    pub(super) async fn on_other_cluster(&self, voter: NodeId, found: MemberId) {
        self.on_failure(voter, None);

        // If the directory does not answer, the next attempt asks it again.
        let Ok(mut announced) = self.parts.directory.find(NAME, VOTERS_MAX).await else { return };
        announced.retain(|other| other.node != voter);
        let metadata = voters::announcement(Some(found));
        announced.push(AnnouncedProvider { node: voter, metadata });
        if let Ok(voters) = self.select(&announced).await {
            self.known.lock().set_voters(voters);
        }
    }

    /// Returns the status of each known voter that answers.
    pub(super) async fn responding(&self) -> Vec<ClusterMemberStatus> {
        let known = self.known.lock().voters.clone();
        self.statuses(known, PROBE_TIMEOUT).await
    }

    /// Returns the status of one of the voters that were found last, if it is in touch with their leader. That needs
    /// no search, which would dial many nodes. `None` on a voter.
    pub(super) async fn listed_voter_status(&self) -> Option<ClusterMemberStatus> {
        if self.parts.local.is_some() {
            return None;
        }

        let (voter, group) = {
            let known = self.known.lock();
            (*known.found_voters.first()?, known.found)
        };
        let status = self.status_of(voter, STATUS_TIMEOUT).await;
        status.filter(|status| status.is_in_touch && status.group == group)
    }

    /// Returns the status of each voter in the directory that answers.
    pub(super) async fn announced(&self, find_timeout: Duration) -> Vec<ClusterMemberStatus> {
        let found = tokio::time::timeout(find_timeout, self.find()).await.ok().and_then(Result::ok);
        self.statuses(found.unwrap_or_default(), STATUS_TIMEOUT).await
    }

    async fn statuses(&self, nodes: Vec<NodeId>, timeout: Duration) -> Vec<ClusterMemberStatus> {
        let queries = nodes.into_iter().map(|node| self.status_of(node, timeout));
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Returns the status of this node's own member, if it has one.
    pub(super) fn own_status(&self) -> Option<ClusterMemberStatus> {
        self.parts.local.as_ref()?.status()
    }

    /// Returns the status of a node's member, or `None` after the timeout.
    pub(in crate::kv) async fn status_of(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> Option<ClusterMemberStatus> {
        if node == self.parts.node && self.parts.local.is_some() {
            return self.own_status();
        }
        voters::status_of(&*self.parts.call, node, timeout).await
    }
}

/// Choice of the cluster, and of its voters, among the announced nodes.
impl VoterDirectory {
    /// Returns voters that a new client may use before the search is complete: one that another voter confirms, or
    /// after a while the founder of a cluster. If there is none for long, returns all that were found.
    async fn first_choice(&self, mut found: Vec<AnnouncedProvider>) -> Vec<AnnouncedProvider> {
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
        let first = tokio::time::timeout(UNCONFIRMED_AFTER, confirmed).await;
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
    async fn select(&self, all: &[AnnouncedProvider]) -> Result<Vec<NodeId>, NoVoter> {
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
            // No report is usable. The request is sent anyway, so that it fails with the reason, such as a denial.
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
        let found =
            tokio::time::timeout(CONFIRM_TIMEOUT, self.parts.directory.find(WAITING, VOTERS_MAX))
                .await;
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
