//! Changes of the cluster, one at a time, at the leader.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use macula_core::features::Feature;
use macula_core::network::{RequestClient, RequestClientError, VotingRight};
use macula_platform_raft::timer;
use macula_platform_raft::types::MemberId;

use super::availability::AvailabilityCheck;
use crate::kv::state::KvMember;
use crate::kv::voters::{NO_MEMBER, status_of};
use crate::kv::wire::{
    self, ChangeFailure, ClusterChange, KvErrorResponse, KvRequest, KvResponse, RawNodeId,
    VoterReport,
};

/// Time limit of a membership change: a new member has to copy all data.
pub(in crate::kv) const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Time limit of a snapshot.
pub(in crate::kv) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limit of a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for a node to report its member id.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before a node is asked again for its member id.
const LOOKUP_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Interval at which a member that copies the data is asked for its status.
const LEARNER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time without such a status after which the member is not added.
const LEARNER_SILENT_MAX: Duration = Duration::from_secs(15);

/// Returns the response for a change that has not begun.
fn refusal(reason: impl Display) -> KvErrorResponse {
    KvErrorResponse::NoChange(ChangeFailure::Refused(reason.to_string()))
}

/// Corrects a refusal that follows the addition of a learner.
fn after_learner(response: KvErrorResponse) -> KvErrorResponse {
    match response {
        KvErrorResponse::NoChange(ChangeFailure::Refused(reason)) => {
            KvErrorResponse::incomplete(format!("{reason}. The new node stays a learner"))
        }
        other => other,
    }
}

/// Makes changes of the cluster. Clones share the lock.
#[derive(Clone)]
pub(super) struct ClusterChanger {
    /// Client for the services of other nodes.
    call: Arc<dyn RequestClient>,
    /// Lock that allows one change at a time.
    lock: Arc<tokio::sync::Mutex<()>>,
}

impl ClusterChanger {
    pub(in crate::kv) fn new(call: Arc<dyn RequestClient>) -> Self {
        Self { call, lock: Arc::default() }
    }

    /// Makes a change, and waits for its end. The change completes even if the caller stops
    /// waiting. `own` is the report of this member.
    pub(in crate::kv) async fn change(
        &self,
        member: &KvMember,
        change: ClusterChange,
        own: VoterReport,
    ) -> Result<KvResponse, KvErrorResponse> {
        let Ok(guard) = Arc::clone(&self.lock).try_lock_owned() else {
            return Err(KvErrorResponse::Changing);
        };
        if member.leader() != Some(member.id()) {
            return Err(KvErrorResponse::NotLeader(member.leader().map(Into::into)));
        }

        // An earlier leader may have added the learner for this request, and then handed over.
        let has_learner = matches!(change, ClusterChange::Replace { new, .. }
            if member.members().learners.into_iter().any(|id| RawNodeId::from(id) == new));
        let changer = self.clone();
        let member = Arc::clone(member);
        let changed = tokio::spawn(async move {
            let _guard = guard;
            tokio::time::timeout(CHANGE_TIMEOUT, Box::pin(changer.make(&member, change, &own)))
                .await
        });

        match changed.await {
            Ok(Ok(Err(refused))) if has_learner => Err(after_learner(refused)),
            Ok(Ok(made)) => made.map(|()| KvResponse::Changed),
            Ok(Err(_elapsed)) => {
                Err(KvErrorResponse::incomplete("the change was not completed in time; try again"))
            }
            Err(ended) => Err(KvErrorResponse::incomplete(ended)),
        }
    }

    /// Completes a change that an earlier leader has begun. After a failure, the next leader or the next change
    /// does it.
    pub(in crate::kv) async fn resume(self, member: KvMember) {
        let _guard = self.lock.lock().await;
        drop(self.finish(&member).await);
    }

    fn voters<'a>(
        &'a self,
        member: &KvMember,
        own: Option<&'a VoterReport>,
    ) -> AvailabilityCheck<'a> {
        AvailabilityCheck { call: &*self.call, own, voters: member.members().voters }
    }

    async fn make(
        &self,
        member: &KvMember,
        change: ClusterChange,
        own: &VoterReport,
    ) -> Result<(), KvErrorResponse> {
        self.finish(member).await?;

        // These checks look at `change` itself, so a forced change passes all of them.
        let check = async || self.voters(member, Some(own)).change(&change).await.map_err(refusal);
        check().await?;
        check_expected(member, &change, own.expected_voters)?;
        let unforced =
            if let ClusterChange::Forced(change) = &change { &**change } else { &change };
        if let ClusterChange::AddVoter(node) | ClusterChange::Replace { new: node, .. } = change {
            self.check_right(member, node).await?;
        }

        match *unforced {
            ClusterChange::AddLearner(node) => self.add_learner(member, node, None).await.map(drop),
            ClusterChange::AddVoter(node) => {
                let id = self.add_learner(member, node, None).await?;
                let mut voters = member.members().voters;
                if voters.insert(id) {
                    member.set_voters(voters).await?;
                }
                Ok(())
            }
            ClusterChange::Remove(node) => self.remove(member, node).await,
            ClusterChange::Replace { old, new } => {
                let id = self.add_learner(member, new, Some(old)).await?;
                // The copy of the data may have taken long.
                check().await.map_err(after_learner)?;
                self.replace(member, old, id).await.map_err(after_learner)
            }
            ClusterChange::Forced(_) => {
                Err(KvErrorResponse::incomplete("the change is forced twice"))
            }
            ClusterChange::Transfer(node) => {
                let voters = member.members().voters;
                let to = voters.into_iter().find(|voter| RawNodeId::from(*voter) == node);
                let to = to.ok_or_else(|| refusal("the node is not a voter"))?;
                Ok(member.transfer(to, TRANSFER_TIMEOUT).await?)
            }
        }
    }

    /// Checks that no rule denies a node to be a voter. Its response proves its roles.
    async fn check_right(&self, member: &KvMember, node: RawNodeId) -> Result<(), KvErrorResponse> {
        let (id, _cluster) = self.member_of(member, node).await?;
        let node = id.node().map_err(refusal)?;
        if self.call.voting_right_of(node) == Some(VotingRight::Denied) {
            return Err(refusal(format!(
                "{} may not advertise `macula.consensus`, and was not added: give the node the role of voters first",
                node.short()
            )));
        }
        Ok(())
    }

    /// Adds a node's member as a learner, unless it is in the cluster already. If an earlier member
    /// of the node is a voter, that one has to be replaced instead.
    async fn add_learner(
        &self,
        member: &KvMember,
        node: RawNodeId,
        replaced: Option<RawNodeId>,
    ) -> Result<MemberId, KvErrorResponse> {
        let (id, group) = self.member_of(member, node).await?;
        if let (Some(theirs), Some(own)) = (group, member.group())
            && theirs != own
        {
            return Err(refusal(format!(
                "the node is in another cluster, founded by {theirs}, whose data on the node would be lost: if that is acceptable, stop the node, and move its `consensus` folder away first"
            )));
        }

        let members = member.members();
        if members.voters.contains(&id) {
            return Ok(id);
        }
        if member.state().has_shared_entries() {
            self.check_shared_entries(id).await?;
        }

        // A node that has lost its files returns with another member id.
        let is_earlier = |other: &&MemberId| RawNodeId::from(**other) == node && **other != id;
        if let Some(voter) = members.voters.iter().find(is_earlier)
            && replaced != Some(node)
        {
            return Err(refusal(format!(
                "the node was the voter {voter}, whose log is lost: run `macula raft replace NODE NODE`, with that node twice"
            )));
        }
        for earlier in members.learners.iter().filter(is_earlier) {
            member.remove_learner(*earlier).await?;
        }

        tokio::select! {
            biased;
            added = member.add_learner(id) => Ok(added.map(|()| id)?),
            // Otherwise no other change could be made until the time limit.
            () = self.wait_lost(id, member.group()) => Err(KvErrorResponse::incomplete(format!("{id} was lost while it copied the data"))),
        }
    }

    /// Checks that a new member can apply shared entries. Its node may respond before the mesh lists it.
    async fn check_shared_entries(&self, id: MemberId) -> Result<(), KvErrorResponse> {
        let node = id.node().map_err(refusal)?;
        let until = timer::now() + LOOKUP_TIMEOUT;
        while self.call.features_of(node).is_none() && timer::now() < until {
            tokio::time::sleep(LOOKUP_RETRY_DELAY).await;
        }

        match self.call.features_of(node) {
            Some(features) if features.contains(Feature::KvSharedEntries) => Ok(()),
            Some(_) => Err(refusal(
                "the log of this cluster needs the feature `kv-shared-entries`, and the node was not added: upgrade the node, or remove the feature from its `node.held_features`",
            )),
            None => Err(refusal("the leader does not know the release of the node yet; try again")),
        }
    }

    /// Waits until a new member has been silent for long, has lost its files, or is in another cluster.
    async fn wait_lost(&self, id: MemberId, group: Option<MemberId>) {
        let Ok(node) = id.node() else { return };
        let mut contact_at = timer::now();
        while timer::now() < contact_at + LEARNER_SILENT_MAX {
            tokio::time::sleep(LEARNER_CHECK_INTERVAL).await;
            match status_of(&*self.call, node, LOOKUP_TIMEOUT).await {
                Some(status) if status.member != id => return,
                Some(status) if status.group.is_some() && status.group != group => return,
                Some(_copying) => contact_at = timer::now(),
                None => {}
            }
        }
    }

    async fn replace(
        &self,
        member: &KvMember,
        old: RawNodeId,
        id: MemberId,
    ) -> Result<(), KvErrorResponse> {
        let mut voters = member.members().voters;
        let leaves = |voter: &MemberId| RawNodeId::from(*voter) == old && *voter != id;
        if !voters.contains(&id) && !voters.iter().any(leaves) {
            return Err(refusal("the node to be replaced is not a voter"));
        }
        if voters.contains(&member.id()) && leaves(&member.id()) {
            return Err(self.hand_over(member).await?);
        }

        voters.retain(|voter| !leaves(voter));
        voters.insert(id);
        Ok(member.set_voters(voters).await?)
    }

    /// Returns the current member id of a node, and its cluster.
    async fn member_of(
        &self,
        member: &KvMember,
        node: RawNodeId,
    ) -> Result<(MemberId, Option<MemberId>), KvErrorResponse> {
        let node = node.node().map_err(refusal)?;
        if member.id().node() == Ok(node) {
            return Ok((member.id(), member.group()));
        }

        let failed = |reason: &dyn Display| refusal(format!("{}: {reason}", node.short()));
        let request = wire::write(&KvRequest::Status).map_err(|error| failed(&error))?;
        let until = timer::now() + LOOKUP_TIMEOUT;
        loop {
            let response = self.call.call(node, request.clone(), LOOKUP_TIMEOUT).await;
            let reason = match response.map(|response| wire::read(&response)) {
                Ok(Ok(KvResponse::Status(status))) if status.member.node() == Ok(node) => {
                    return Ok((status.member, status.group));
                }
                Ok(Ok(KvResponse::Declined(KvErrorResponse::Unavailable(reason)))) => reason,
                Ok(Ok(other)) => return Err(failed(&format!("unexpected response {other:?}"))),
                Ok(Err(unreadable)) => unreadable.to_string(),
                Err(RequestClientError::NotServed(_)) => return Err(failed(&NO_MEMBER)),
                Err(other) => other.to_string(),
            };

            if timer::now() >= until {
                return Err(refusal(format!("{} does not respond: {reason}", node.short())));
            }
            // A node that has just started has its member in a moment.
            tokio::time::sleep(LOOKUP_RETRY_DELAY).await;
        }
    }

    /// Completes a change that an earlier leader has begun.
    async fn finish(&self, member: &KvMember) -> Result<(), KvErrorResponse> {
        let members = member.members();
        if members.is_changing {
            // openraft has a leader that is not a voter lead on until its next tick, which never comes.
            if !members.voters.contains(&member.id()) {
                return Err(self.hand_over(member).await?);
            }
            member.set_voters(members.voters).await?;
        }
        Ok(())
    }

    async fn remove(&self, member: &KvMember, node: RawNodeId) -> Result<(), KvErrorResponse> {
        let mut members = member.members();
        let is_node = |other: &MemberId| RawNodeId::from(*other) == node;
        for learner in members.learners.iter().filter(|learner| is_node(learner)) {
            member.remove_learner(*learner).await?;
        }

        if !members.voters.iter().any(is_node) {
            return Ok(());
        }

        members.voters.retain(|voter| !is_node(voter));
        if members.voters.is_empty() {
            return Err(refusal("the node is the last voter"));
        }
        if is_node(&member.id()) {
            return Err(self.hand_over(member).await?);
        }
        Ok(member.set_voters(members.voters).await?)
    }

    /// Transfers leadership to another voter, which can then make the change. Returns the redirect for
    /// the client.
    async fn hand_over(&self, member: &KvMember) -> Result<KvErrorResponse, KvErrorResponse> {
        let successor = self.voters(member, None).successor(member.id()).await;
        let successor = successor
            .ok_or_else(|| refusal("the node leads, and no other voter responds to take over"))?
            .status
            .member;
        member.transfer(successor, TRANSFER_TIMEOUT).await?;
        Ok(KvErrorResponse::NotLeader(Some(successor.into())))
    }
}

/// Checks that a cluster without data keeps its expected voters. With fewer it would accept no request.
fn check_expected(
    member: &KvMember,
    change: &ClusterChange,
    expected: usize,
) -> Result<(), KvErrorResponse> {
    let ClusterChange::Remove(node) = *change else { return Ok(()) };
    let voters = member.members().voters;
    let is_voter = voters.iter().any(|voter| RawNodeId::from(*voter) == node);
    if is_voter && expected > 1 && voters.len() == expected && member.state().is_unused() {
        return Err(refusal(format!(
            "a cluster without data needs its {expected} expected voters: lower `consensus.expected_voters` first"
        )));
    }
    Ok(())
}
