//! Polls of announced voters, by which a new client chooses its cluster and learns the voters.
//!
//! Two nodes that do not know each other found a cluster each, and any member of the realm can found
//! another one. The client uses the cluster with most voters. Only voters that confirm their
//! announcement themselves count, so each node has one vote. Among equals the cluster that was
//! founded first wins.
//!
//! Any member of the realm can also announce itself as a voter of the right cluster. So the client
//! uses only nodes that most of the announced voters have in their lists of voters.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use macula_core::identity::NodeId;
use macula_core::network::AnnouncedProvider;
use macula_platform_raft::types::MemberId;

use super::discovery::{PROBE_TIMEOUT, STATUS_TIMEOUT, VoterDirectory};
use crate::kv::voters::{NAME, VOTERS_MAX, announced_cluster};
use crate::kv::wire::ClusterMemberStatus;

/// Time that another voter has to confirm one that was found first.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(700);

/// Time after which a new client uses voters that no other one confirms, if the search still goes on. Less than
/// [`SEARCH_TIMEOUT`](super::discovery::SEARCH_TIMEOUT).
const UNCONFIRMED_AFTER: Duration = Duration::from_millis(1_400);

/// Weight of one vote in a [`VoterPoll`].
const VOTE: usize = 2;

fn has_founded(node: NodeId, cluster: Option<MemberId>) -> bool {
    cluster.is_some_and(|cluster| cluster.node_bytes() == node.as_bytes())
}

/// Returns the nodes in a member's list of voters.
fn listed(status: &ClusterMemberStatus) -> BTreeSet<NodeId> {
    let voters = status.members.voters.iter().take(VOTERS_MAX);
    voters.filter_map(|voter| voter.node().ok()).collect()
}

impl VoterDirectory {
    /// Returns voters that a new client may use before the search is complete: one that another voter confirms, or
    /// after a while the founder of a cluster. If there is none for long, returns all that were found.
    pub(super) async fn first_choice(
        &self,
        mut found: Vec<AnnouncedProvider>,
    ) -> Vec<AnnouncedProvider> {
        let confirmed = async {
            loop {
                if let Some(first) = self.first_confirmed(&found).await {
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

    async fn first_confirmed(&self, found: &[AnnouncedProvider]) -> Option<AnnouncedProvider> {
        let check = |voter: &AnnouncedProvider| {
            let voter = voter.clone();
            async move { self.is_confirmed(&voter).await.then_some(voter) }
        };
        let mut checks: FuturesUnordered<_> = found.iter().map(check).collect();
        while let Some(checked) = checks.next().await {
            if checked.is_some() {
                return checked;
            }
        }
        None
    }

    /// Returns true if another voter confirms that a node is a voter of its cluster, or if the node has founded it.
    async fn is_confirmed(&self, first: &AnnouncedProvider) -> bool {
        let time_to_confirm = std::pin::pin!(tokio::time::sleep(CONFIRM_TIMEOUT));
        let Some(status) = self.status_of(first.node, CONFIRM_TIMEOUT).await else {
            return false;
        };
        let others = listed(&status).into_iter().filter(|voter| *voter != first.node);
        let mut responses: FuturesUnordered<_> =
            others.map(|other| self.status_of(other, CONFIRM_TIMEOUT)).collect();
        let confirms = |other: ClusterMemberStatus| {
            other.group.is_some()
                && other.group == status.group
                && listed(&other).contains(&first.node)
        };
        while let Some(response) = responses.next().await {
            if response.is_some_and(confirms) {
                return true;
            }
        }
        let is_founder = has_founded(first.node, announced_cluster(first));
        if is_founder {
            // Any node can found a cluster alone. The search may find a larger one meanwhile.
            time_to_confirm.await;
        }
        is_founder
    }

    /// Returns the cluster with most voters, if any voter confirms its announcement.
    pub(super) async fn largest(&self, found: &[AnnouncedProvider]) -> Option<MemberId> {
        let mut poll = ClusterPoll::new(found);
        let query = |voter: &AnnouncedProvider| {
            let (node, cluster) = (voter.node, announced_cluster(voter)?);
            Some(async move {
                let status = self.status_of(node, STATUS_TIMEOUT).await;
                (cluster, status.is_some_and(|status| status.group == Some(cluster)))
            })
        };
        let mut responses: FuturesUnordered<_> = found.iter().filter_map(query).collect();
        while !poll.is_decided()
            && let Some((cluster, confirms)) = responses.next().await
        {
            poll.add(cluster, confirms);
        }
        poll.leader()
    }

    /// Asks the announced voters of a cluster for their lists of voters, until most of them agree. `known` are voters
    /// that were confirmed before.
    pub(super) async fn poll_voters(
        &self,
        announced: &[NodeId],
        cluster: Option<MemberId>,
        known: &BTreeSet<NodeId>,
    ) -> VoterPoll {
        let mut poll = VoterPoll::new(announced, cluster);
        let query = |node: &NodeId| {
            let node = *node;
            async move { (node, self.status_of(node, STATUS_TIMEOUT).await) }
        };
        let mut responses: FuturesUnordered<_> = announced.iter().map(query).collect();
        let mut late = std::pin::pin!(tokio::time::sleep(PROBE_TIMEOUT));
        while poll.confirmed().is_empty() {
            tokio::select! {
                biased;
                response = responses.next() => {
                    let Some((node, status)) = response else {
                        poll.is_late = true;
                        break;
                    };
                    match status.filter(|status| cluster.is_none() || status.group == cluster) {
                        Some(status) => poll.add(node, listed(&status)),
                        // Otherwise a false voter wins while the others are unreachable.
                        None if known.contains(&node) => {}
                        None => poll.exclude(node),
                    }
                }
                () = &mut late, if !poll.is_late => poll.is_late = true,
            }
        }
        poll
    }
}

/// Count of the announced voters that have a node in their list of voters.
#[derive(Debug)]
pub(super) struct VoterPoll {
    cluster: Option<MemberId>,
    /// Votes for each listed node.
    votes: BTreeMap<NodeId, usize>,
    /// Sum of the votes of all nodes that have answered.
    given: usize,
    /// Nodes that have not answered.
    silent: BTreeSet<NodeId>,
    /// True once the silent nodes have only one vote together. Dead voters are announced for a while.
    is_late: bool,
}

impl VoterPoll {
    fn new(announced: &[NodeId], cluster: Option<MemberId>) -> Self {
        let silent = announced.iter().copied().collect();
        Self { cluster, votes: BTreeMap::new(), given: 0, silent, is_late: false }
    }

    /// Returns the weight of a node's vote. The founder of the cluster decides a tie: a false voter
    /// cannot block a cluster of one voter.
    fn weight(&self, node: NodeId) -> usize {
        VOTE + usize::from(has_founded(node, self.cluster))
    }

    /// Adds the vote of a node for all voters in its list.
    fn add(&mut self, node: NodeId, listed: BTreeSet<NodeId>) {
        let weight = self.weight(node);
        self.silent.remove(&node);
        self.given += weight;
        for voter in listed {
            *self.votes.entry(voter).or_default() += weight;
        }
    }

    /// Removes the vote of a node that does not answer, or is in another cluster.
    fn exclude(&mut self, node: NodeId) {
        self.silent.remove(&node);
    }

    /// Returns true if any node has answered.
    pub(super) const fn has_responses(&self) -> bool {
        self.given > 0
    }

    /// Returns the nodes with a majority, whatever the remaining answers are.
    pub(in crate::kv) fn confirmed(&self) -> BTreeSet<NodeId> {
        let silent: usize = self.silent.iter().map(|node| self.weight(*node)).sum();
        let total = self.given + if self.is_late { silent.min(VOTE) } else { silent };
        let confirmed = self.votes.iter().filter(|(_, votes)| **votes * 2 > total);
        confirmed.map(|(node, _)| *node).collect()
    }
}

/// Voters of one cluster.
#[derive(Debug, Clone, Copy, Default)]
struct VoterCount {
    confirmed: usize,
    /// Number of voters that have not answered yet.
    pending: usize,
}

/// Count of the voters of each cluster.
#[derive(Debug)]
pub(super) struct ClusterPoll(BTreeMap<MemberId, VoterCount>);

impl ClusterPoll {
    /// Creates a count for the announced voters, none of which has answered.
    pub(in crate::kv) fn new(voters: &[AnnouncedProvider]) -> Self {
        let mut clusters = BTreeMap::<MemberId, VoterCount>::new();
        for cluster in voters.iter().filter_map(announced_cluster) {
            clusters.entry(cluster).or_default().pending += 1;
        }
        Self(clusters)
    }

    /// Adds the answer of a voter. A voter that is silent, or is in another cluster than it has
    /// announced, does not confirm its announcement.
    pub(in crate::kv) fn add(&mut self, announced: MemberId, confirms: bool) {
        if let Some(count) = self.0.get_mut(&announced) {
            count.pending = count.pending.saturating_sub(1);
            count.confirmed += usize::from(confirms);
        }
    }

    /// Returns the chosen cluster: `None` if no voter has confirmed its announcement.
    pub(in crate::kv) fn leader(&self) -> Option<MemberId> {
        let confirmed = self.0.iter().filter(|(_, count)| count.confirmed > 0);
        let order = |(cluster, count): &(&MemberId, &VoterCount)| {
            (count.confirmed, Reverse((cluster.incarnation(), **cluster)))
        };
        confirmed.max_by_key(order).map(|(cluster, _)| *cluster)
    }

    /// Returns true if further answers cannot change the choice.
    pub(super) fn is_decided(&self) -> bool {
        let Some(leader) = self.leader() else {
            return self.0.values().all(|count| count.pending == 0);
        };
        let confirmed = self.0.get(&leader).map_or(0, |count| count.confirmed);
        let others = self.0.iter().filter(|(cluster, _)| **cluster != leader);
        let mut open = others.filter(|(_, count)| count.pending > 0);
        open.all(|(_, count)| count.confirmed + count.pending < confirmed)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use macula_core::identity::NodeId;
    use macula_core::network::AnnouncedProvider;
    use macula_platform_raft::types::MemberId;
    use macula_platform_storage::harness::node;

    use super::{ClusterPoll, VoterPoll};
    use crate::kv::voters::announcement;

    fn poll(voters: &[(u8, MemberId)]) -> ClusterPoll {
        let announced = voters.iter().map(|(number, cluster)| AnnouncedProvider {
            node: node(*number),
            metadata: announcement(Some(*cluster)),
        });
        ClusterPoll::new(&announced.collect::<Vec<_>>())
    }

    #[test]
    fn cluster_poll_chooses_most_confirmed_voters_and_ignores_claims() {
        let (own, other) = (MemberId::new(node(1), 20), MemberId::new(node(9), 10));
        let claimed = (10..16).map(|number| (number, other));
        let voters: Vec<_> = [(1, own), (2, own)].into_iter().chain(claimed).collect();
        let mut poll = poll(&voters);
        assert_eq!((poll.leader(), poll.is_decided()), (None, false));
        poll.add(other, true);
        poll.add(own, true);
        poll.add(own, true);
        assert_eq!((poll.leader(), poll.is_decided()), (Some(own), false));
        (0..4).for_each(|_| poll.add(other, false));
        assert!(!poll.is_decided(), "the last claim could be confirmed");
        poll.add(other, false);
        assert_eq!((poll.leader(), poll.is_decided()), (Some(own), true));
    }

    #[test]
    fn cluster_poll_prefers_older_cluster_among_equals() {
        let (old, new) = (MemberId::new(node(9), 10), MemberId::new(node(1), 20));
        let mut poll = poll(&[(9, old), (1, new)]);
        poll.add(new, true);
        assert!(!poll.is_decided());
        poll.add(old, true);
        assert_eq!((poll.leader(), poll.is_decided()), (Some(old), true));
    }

    fn voter_poll(founder: u8, announced: &[u8]) -> VoterPoll {
        let announced: Vec<_> = announced.iter().map(|number| node(*number)).collect();
        VoterPoll::new(&announced, Some(MemberId::new(node(founder), 1)))
    }

    fn nodes(numbers: &[u8]) -> BTreeSet<NodeId> {
        numbers.iter().map(|number| node(*number)).collect()
    }

    /// Polls voters, each with its list, and returns who is confirmed.
    fn confirmed(founder: u8, responses: &[(u8, &[u8])]) -> Vec<u8> {
        let announced: Vec<_> = responses.iter().map(|(number, _)| *number).collect();
        let mut poll = voter_poll(founder, &announced);
        for (number, list) in responses {
            if list.is_empty() {
                poll.exclude(node(*number));
            } else {
                poll.add(node(*number), nodes(list));
            }
        }
        let confirmed = poll.confirmed();
        announced.into_iter().filter(|number| confirmed.contains(&node(*number))).collect()
    }

    #[test]
    fn voter_poll_confirms_only_voters_in_most_lists() {
        let (all, liars): (&[u8], &[u8]) = (&[1, 2, 3], &[8, 9]);
        let three = [(1, all), (2, all), (3, all)];
        assert_eq!(confirmed(1, &three), all);
        assert_eq!(confirmed(1, &[&three[..], &[(8, liars)]].concat()), all);
        assert_eq!(confirmed(7, &[&three[..], &[(8, liars), (9, liars)]].concat()), all);
        // One of three voters responds, and then with a false one.
        assert_eq!(confirmed(1, &[(1, &[]), (2, all), (3, &[])]), all);
        assert_eq!(confirmed(7, &[(2, all), (8, liars)]), [0; 0]);
        // A false voter cannot block the only voter, which has founded the cluster.
        assert_eq!(confirmed(1, &[(1, &[1]), (8, &[8])]), [1]);
        // Voter 4 replaces voter 1, and one list is older.
        let new: &[u8] = &[2, 3, 4];
        assert_eq!(confirmed(1, &[(1, &[]), (2, new), (3, all), (4, new)]), [2, 3, 4]);
    }

    #[test]
    fn voter_poll_gives_silent_nodes_one_vote_after_a_while() {
        // Voters 4 to 6 have replaced 1 to 3, which are still announced.
        let new: &[u8] = &[4, 5, 6];
        let mut poll = voter_poll(1, &[1, 2, 3, 4, 5, 6]);
        poll.add(node(4), nodes(new));
        poll.is_late = true;
        assert_eq!(poll.confirmed(), nodes(&[]), "one node cannot replace all others");
        poll.add(node(5), nodes(new));
        assert_eq!(poll.confirmed(), nodes(new));
        poll.is_late = false;
        assert_eq!(poll.confirmed(), nodes(&[]), "the others may still answer");
    }
}
