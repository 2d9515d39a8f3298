//! Members of the cluster, and their changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_core::identity::NodeId;
use openraft::{ChangeMembers, EmptyNode, RaftMetrics};
use serde::{Deserialize, Serialize};

use super::ConsensusNode;
use crate::error::ProposeError;
use crate::machine::ReplicatedState;
use crate::types::{MemberId, StoredMembership};

/// Time in which a new member that is nearly up to date has to learn who votes.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of leases after which a leader reports a voter that does not respond.
const LOST_LEASES: u32 = 6;

/// Members of a Raft cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterMembers {
    /// Members that vote.
    pub voters: BTreeSet<MemberId>,
    /// Members that replicate the log, and do not vote.
    pub learners: BTreeSet<MemberId>,
    /// True while a change of the voters is incomplete: `voters` are those after it.
    pub is_changing: bool,
}

impl ClusterMembers {
    /// Returns true if a member is a voter or a learner.
    #[must_use]
    pub fn contains(&self, member: &MemberId) -> bool {
        self.voters.contains(member) || self.learners.contains(member)
    }

    /// Returns the nodes of the voters.
    pub fn voter_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().filter_map(|voter| voter.node().ok())
    }
}

impl<R: ReplicatedState> ConsensusNode<R> {
    fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.server_metrics().borrow().membership_config)
    }

    /// Returns the members of the cluster, as far as this member knows.
    #[must_use]
    pub fn members(&self) -> ClusterMembers {
        let stored = self.membership();
        let groups = stored.membership().get_joint_config();
        ClusterMembers {
            voters: groups.last().cloned().unwrap_or_default(),
            learners: stored.membership().learner_ids().collect(),
            is_changing: groups.len() > 1,
        }
    }

    /// Returns the voters that do not respond to this leader, each with the time since its last response. `None` if this
    /// member does not lead.
    #[must_use]
    pub fn lost_voters(&self) -> Option<BTreeMap<MemberId, Duration>> {
        if self.leader_in_contact() != Some(self.id()) {
            return None;
        }

        let vote = self.vote();
        let now = self.now();
        let voters = self.members().voters;
        let silent_max =
            self.network.lease * LOST_LEASES + self.network.round_trips(voters.iter().copied());
        let acks = self.network.acks.lock();
        let silence = |voter: MemberId| {
            let silent = now.saturating_duration_since(acks.silent_since(vote, voter)?);
            (silent >= silent_max).then_some((voter, silent))
        };
        Some(voters.into_iter().filter(|voter| *voter != self.id()).filter_map(silence).collect())
    }

    /// Returns true if this member is a voter or a learner of a cluster, as far as it knows.
    #[must_use]
    pub fn is_in_group(&self) -> bool {
        self.membership().nodes().any(|(member, _)| *member == self.id())
    }

    /// Returns true if this member is a voter both before and after a pending change.
    pub fn is_full_voter(&self) -> bool {
        let stored = self.membership();
        let groups = stored.membership().get_joint_config();
        !groups.is_empty() && groups.iter().all(|voters| voters.contains(&self.id()))
    }

    /// Adds a learner, and waits until it is nearly up to date and knows the voters.
    ///
    /// A member answers only members that it knows. A new voter that knew this leader alone could not take part in the
    /// election after the leader has gone.
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    pub async fn add_learner(&self, member: MemberId) -> Result<(), ProposeError> {
        self.check_change()?;
        let added = self.raft.add_learner(member, EmptyNode {}, true).await;
        let added = added.map_err(ProposeError::of_write)?;

        let settled = |now: &RaftMetrics<MemberId, EmptyNode>| {
            let theirs = now.replication.as_ref().and_then(|all| all.get(&member).copied());
            let knows_voters = theirs.flatten().is_some_and(|last| last >= added.log_id);
            now.current_leader != Some(self.id()) || knows_voters
        };
        let wait = self.raft.wait(Some(LEARNER_TIMEOUT));
        match wait.metrics(settled, "the new member knows the voters").await {
            Ok(now) if now.current_leader == Some(self.id()) => Ok(()),
            Ok(now) => Err(ProposeError::NotLeader { leader: now.current_leader }),
            Err(_timeout) => Err(ProposeError::Membership(format!("{member} does not respond"))),
        }
    }

    /// Removes a learner.
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    pub async fn remove_learner(&self, member: MemberId) -> Result<(), ProposeError> {
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([member]))).await
    }

    /// Makes these members the only voters. The caller must make one change at a time, and wait for
    /// its end: an abandoned change stays incomplete until the next one.
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    pub async fn set_voters(
        &self,
        voters: impl IntoIterator<Item = MemberId>,
    ) -> Result<(), ProposeError> {
        self.change(ChangeMembers::ReplaceAllVoters(voters.into_iter().collect())).await
    }

    async fn change(&self, change: ChangeMembers<MemberId, EmptyNode>) -> Result<(), ProposeError> {
        self.check_change()?;
        let changed = self.raft.change_membership(change, false).await;
        changed.map(drop).map_err(ProposeError::of_write)
    }

    /// Checks that this member may change the configuration. A removed leader still leads for a
    /// moment, in which openraft does not expect it to change anything.
    fn check_change(&self) -> Result<(), ProposeError> {
        self.check_disk()?;
        if self.leader() == Some(self.id()) && !self.is_in_group() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        Ok(())
    }
}
