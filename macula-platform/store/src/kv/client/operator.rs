//! Administration of the cluster: its members and its leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::identity::NodeId;
use macula_platform_raft::types::MemberId;
use macula_platform_raft::{ClusterMembers, timer};

use super::Kv;
use super::deletion::delete_below;
use super::discovery::{KvRequestTarget, VoterDirectory};
use super::error::{Error, expected};
use crate::kv::limits::departed_key;
use crate::kv::server::availability::AvailabilityCheck;
use crate::kv::server::reconfigure::{CHANGE_TIMEOUT, SNAPSHOT_TIMEOUT};
use crate::kv::voters::{most_advanced, no_majority};
use crate::kv::wire::{
    self, ClusterChange, ClusterMemberStatus, KvErrorResponse, KvRequest, KvResponse, LostVoter,
};

/// Maximum number of redirects to a leader. The last status is then returned.
const HOPS_MAX: usize = 4;

/// Timeout of a status request, after which the member counts as silent.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which a leader that resigns waits for another change.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which a change is requested while another one is in progress.
const CHANGE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Interval at which the status is polled for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Administration client of the cluster: changes its members and its leader. Only one change is
/// made at a time. A change without a response can be requested again, and then continues.
///
/// A change is refused if it would cost the quorum, or give a vote or the leadership to a drained node.
/// [`force`](Self::force) overrides that.
///
/// ```no_run
/// # async fn example(kv: macula_platform_store::kv::Kv) -> Result<(), macula_platform_store::kv::Error> {
/// let status = kv.operator().status(None).await?;
/// println!("{} voters, led by {:?}", status.members.voters.len(), status.leader);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct ClusterAdmin {
    pub(super) kv: Kv,
    pub(super) is_forced: bool,
}

/// Voters of a cluster, and those of them that do not respond.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterHealth {
    /// Number of voters.
    pub voters: usize,
    /// Voters that do not respond, each with the time since its last response to the leader, if there is a leader.
    pub lost: BTreeMap<MemberId, Option<Duration>>,
}

impl ClusterAdmin {
    /// Makes changes without a check of the state that they lead to. A change may stop the store then.
    #[must_use]
    pub fn force(self) -> Self {
        Self { is_forced: true, ..self }
    }

    /// Deletes keys as [`Kv::delete_prefix`] does. A [forced](Self::force) deletion includes entities and their placement.
    ///
    /// # Errors
    ///
    /// As [`Kv::delete_prefix`].
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<u64, Error> {
        delete_below(&self.kv, prefix.into(), self.is_forced).await
    }

    pub(super) fn voters(&self) -> &VoterDirectory {
        &self.kv.inner.router.voters
    }

    /// Returns the status of a node's member, or of the leader if `node` is `None`. If no leader
    /// answers, this is the status of this node's own member, or of another one that answers.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn status(&self, node: Option<NodeId>) -> Result<ClusterMemberStatus, Error> {
        if let Some(node) = node {
            return self.status_of(KvRequestTarget::Node(node)).await;
        }
        if let Some(known) = self.member_status().await {
            let status = self.leader_status(known).await;
            // The directory may lack a voter that was just added.
            self.voters().record_listed_voters(&status);
            return Ok(status);
        }

        let status = match self.voters().own_status() {
            Some(status) => status,
            None => self.status_of(KvRequestTarget::Any).await?,
        };
        Ok(self.leader_status(status).await)
    }

    /// Returns the status of the leader that a member names, or that of the member if the leader does not answer.
    async fn leader_status(&self, mut status: ClusterMemberStatus) -> ClusterMemberStatus {
        // A former leader names the next one. A leader that does not answer is skipped.
        for _hop in 0..HOPS_MAX {
            let leader = status.leader.filter(|leader| *leader != status.member);
            let Some(Ok(leader)) = leader.map(|leader| leader.node()) else { break };
            let Some(next) = self.voters().status_of(leader, STATUS_TIMEOUT).await else { break };
            // After the loss of its files, the node is another member, which knows nothing.
            if Some(next.member) != status.leader {
                break;
            }
            status = next;
        }
        status
    }

    /// Returns which voters do not respond, or `None` if no voter is found at once.
    pub async fn health(&self) -> Option<VoterHealth> {
        let known = match self.voters().listed_voter_status().await.filter(is_in_cluster) {
            Some(listed) => listed,
            None => self.member_status().await?,
        };
        let status = self.leader_status(known).await;
        self.voters().record_listed_voters(&status);

        let voters = &status.members.voters;
        let lost = if let Some(lost) = &status.lost_voters {
            let silence = |lost: &LostVoter| Some(Duration::from_millis(lost.silent_ms));
            lost.iter().map(|lost| (lost.member, silence(lost))).collect()
        } else {
            // Only a leader reports lost voters, so each one is asked.
            let statuses = self.status_all(&status.members).await;
            let is_lost = |member: &MemberId| statuses.get(member).is_none_or(Option::is_none);
            voters.iter().filter(|member| is_lost(member)).map(|member| (*member, None)).collect()
        };
        Some(VoterHealth { voters: voters.len(), lost })
    }

    /// Returns the status of a member that is in a cluster: this node's own, or the most advanced
    /// of the known or announced ones. `None` if there is none now.
    async fn member_status(&self) -> Option<ClusterMemberStatus> {
        let voters = self.voters();
        if let Some(own) = voters.own_status().filter(is_in_cluster) {
            return Some(own);
        }

        let known = most_advanced(&voters.responding().await)
            .filter(|status| is_in_cluster(status))
            .cloned();
        if known.is_some() {
            return known;
        }

        let find_timeout = Duration::from_millis(self.kv.inner.config.attempt_ms);
        let announced = voters.announced(find_timeout).await;
        most_advanced(&announced).filter(|status| is_in_cluster(status)).cloned()
    }

    /// Returns the status of each member, requested from all at once. `None` for each that does not
    /// answer within a second.
    #[doc(hidden)]
    pub async fn status_all(
        &self,
        members: &ClusterMembers,
    ) -> BTreeMap<MemberId, Option<ClusterMemberStatus>> {
        let all = members.voters.union(&members.learners).copied();
        let queries = all.map(|member| async move {
            let Ok(node) = member.node() else { return (member, None) };
            let status = self.voters().status_of(node, STATUS_TIMEOUT).await;
            // After a restart without files, the node is another member.
            (member, status.filter(|status| status.member == member))
        });
        join_all(queries).await.into_iter().collect()
    }

    async fn request(
        &self,
        mut request: KvRequest,
        target: KvRequestTarget,
        until: Instant,
        extra_timeout: Duration,
    ) -> Result<KvResponse, Error> {
        let answered =
            self.kv.inner.router.send(&mut request, target, until, extra_timeout, None).await;
        answered.map(|answered| answered.reply)
    }

    async fn status_of(&self, target: KvRequestTarget) -> Result<ClusterMemberStatus, Error> {
        let reply =
            self.request(KvRequest::Status, target, self.kv.until(), Duration::ZERO).await?;
        expected!(reply, KvResponse::Status(status) => *status)
    }

    /// Adds a node's member as a learner, which replicates the data and does not vote.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Error::ChangeRefused`] if it votes.
    pub async fn add_learner(&self, node: NodeId) -> Result<(), Error> {
        if has(&self.check_quorum().await?.voters, node) {
            let reason = "is a voter: to make the node a learner, remove the voter first";
            return Err(refused_change(node, reason));
        }
        self.change(ClusterChange::AddLearner(node.into())).await
    }

    /// Adds a node's member as a voter, once it is nearly up to date.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn add_voter(&self, node: NodeId) -> Result<(), Error> {
        self.check_quorum().await?;
        self.change(ClusterChange::AddVoter(node.into())).await
    }

    /// Removes a voter or learner from the cluster. A leader transfers its leadership first.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Error::ChangeRefused`] if the node is not in the cluster.
    pub async fn remove(&self, node: NodeId) -> Result<(), Error> {
        let members = self.check_quorum().await?;
        let is_member = has(&members.voters, node) || has(&members.learners, node);
        if is_member || members.is_changing {
            self.change(ClusterChange::Remove(node.into())).await?;
            self.forbid_return_of_removed(node).await
        } else if self.forbid_return(node).await? {
            Ok(())
        } else {
            Err(refused_change(node, "is not in the cluster"))
        }
    }

    /// Removes a voter that has stopped gracefully, or is about to. The voter may join again by itself.
    pub(crate) async fn release(&self, node: NodeId) -> Result<(), Error> {
        self.change_with_retries(ClusterChange::Remove(node.into()), RESIGN_TIMEOUT).await
    }

    async fn forbid_return_of_removed(&self, node: NodeId) -> Result<(), Error> {
        let forbidden = self.forbid_return(node).await.map(drop);
        forbidden.map_err(|error| {
            error.after_changes("the voter was removed, but may join again by itself")
        })
    }

    /// Deletes the key by which a voter that has stopped gracefully joins again. Returns true if there was one.
    async fn forbid_return(&self, node: NodeId) -> Result<bool, Error> {
        // Most nodes have no key, and then the operator needs no right to write one.
        match self.kv.get(departed_key(node)).await {
            Ok(Some(_key)) => Ok(self.kv.delete(departed_key(node)).await?.is_some()),
            Ok(None) | Err(Error::Forbidden(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Replaces a voter by another node's member. With one node as both, replaces a member whose log is lost.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Error::ChangeRefused`] if `old` does not vote, or `new` votes already.
    pub async fn replace(&self, old: NodeId, new: NodeId) -> Result<(), Error> {
        let members = self.check_quorum().await?;
        if !has(&members.voters, old) && !members.is_changing {
            // A voter that has stopped gracefully may have been removed already. Then only the addition is left.
            if old != new && self.forbid_return(old).await? {
                let added = self.change(ClusterChange::AddVoter(new.into())).await;
                return added.map_err(|error| {
                    error.after_changes("the old voter no longer returns by itself")
                });
            }
            return Err(refused_change(old, "is not a voter, and cannot be replaced"));
        }

        if new != old && !members.is_changing && has(&members.voters, new) {
            let reason = "is a voter already, and cannot replace another one: remove the other voter instead";
            return Err(refused_change(new, reason));
        }

        let change = ClusterChange::Replace { old: old.into(), new: new.into() };
        if old != new {
            self.change(change).await?;
            return self.forbid_return_of_removed(old).await;
        }
        // The node may be replacing its earlier member by itself.
        self.change_with_retries(change, CHANGE_TIMEOUT).await
    }

    /// Transfers leadership to a node.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn transfer(&self, node: NodeId) -> Result<(), Error> {
        self.check_quorum().await?;
        self.change(ClusterChange::Transfer(node.into())).await
    }

    /// Transfers leadership to the most advanced of the other voters that respond and are not drained.
    /// Returns the new leader, or `None` if this node does not lead or there is no such voter.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn resign(&self) -> Result<Option<NodeId>, Error> {
        let own = self.voters().own_status();
        let Some(own) = own.filter(|own| own.leader == Some(own.member)) else { return Ok(None) };

        let successor = self.availability(own.members.voters).successor(own.member).await;
        let successor = successor
            .filter(|successor| !successor.is_draining)
            .and_then(|successor| successor.status.member.node().ok());
        let Some(successor) = successor else { return Ok(None) };

        self.change_with_retries(ClusterChange::Transfer(successor.into()), RESIGN_TIMEOUT).await?;
        Ok(Some(successor))
    }

    /// Checks that the other voters have a majority while this node is stopped. A single voter passes.
    pub(crate) async fn check_stop(&self) -> Result<(), String> {
        let own = self.voters().own_status().filter(|own| own.members.voters.contains(&own.member));
        // Without a leader, the stop of this voter takes nothing away.
        let Some(own) = own.filter(|own| own.is_in_touch) else { return Ok(()) };
        self.availability(own.members.voters)
            .stop(own.member)
            .await
            .map_err(|error| error.to_string())
    }

    /// Asks a leader once to add this node's member, or to replace the earlier one by it.
    pub(crate) async fn join(&self, leader: MemberId, replaces: bool) -> Result<(), String> {
        let parts = &self.voters().parts;
        let node = parts.node.into();
        let change = match replaces {
            true => ClusterChange::Replace { old: node, new: node },
            false => ClusterChange::AddVoter(node),
        };

        let leader = leader.node().map_err(|error| error.to_string())?;
        let encoded = wire::write(&KvRequest::Change(change)).map_err(|error| error.to_string())?;
        let response = parts.change.call(leader, encoded, CHANGE_TIMEOUT).await;
        let response = response.map_err(|error| error.to_string())?;

        match wire::read(&response).map_err(|error| error.to_string())? {
            KvResponse::Changed => Ok(()),
            KvResponse::Declined(KvErrorResponse::Unavailable(reason)) => Err(reason),
            KvResponse::Declined(KvErrorResponse::NoChange(failure)) => Err(failure.into()),
            _ => Err("the leader is busy with another change".to_owned()),
        }
    }

    pub(super) fn availability(&self, voters: BTreeSet<MemberId>) -> AvailabilityCheck<'_> {
        AvailabilityCheck { call: &*self.voters().parts.call, own: None, voters }
    }

    /// Requests a snapshot of a node's member, and waits for it. Without a node, that is this node's own member.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn snapshot(&self, node: Option<NodeId>) -> Result<(), Error> {
        let node = node.unwrap_or_else(|| self.voters().parts.node);
        // Fails early if the node is unreachable or has no member: the timeout of a snapshot is
        // long.
        self.status(Some(node)).await?;

        let until = timer::now() + SNAPSHOT_TIMEOUT + SNAPSHOT_TIMEOUT;
        let target = KvRequestTarget::Node(node);
        let reply = self.request(KvRequest::Snapshot, target, until, SNAPSHOT_TIMEOUT).await?;
        expected!(reply, KvResponse::Changed => ())
    }

    /// Returns the members of the cluster, if enough voters answer for a change. Otherwise the change would be made
    /// later, at an unknown time.
    async fn check_quorum(&self) -> Result<ClusterMembers, Error> {
        let until = self.kv.until();
        loop {
            let status = self.status(None).await.map_err(Error::of_read)?;
            if status.is_in_touch && status.leader == Some(status.member) {
                return Ok(status.members);
            }

            let is_late = timer::now() >= until;
            // A node that has just started may not have found the cluster yet.
            if is_in_cluster(&status) || is_late {
                let statuses = self.status_all(&status.members).await;
                let voters = &status.members.voters;
                let responding =
                    statuses.values().flatten().filter(|status| voters.contains(&status.member));
                if let Some(reason) = no_majority(responding.clone().count(), voters.len()) {
                    return Err(Error::ChangeRefused(reason));
                }
                if responding.into_iter().any(|voter| voter.is_in_touch) {
                    return Ok(status.members);
                }
            }

            if is_late {
                return Err(Error::ChangeRefused(
                    "the voters elect no leader: `macula status` on each of them shows why"
                        .to_owned(),
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes a change, and waits for at most `timeout` until another one has ended.
    async fn change_with_retries(
        &self,
        change: ClusterChange,
        timeout: Duration,
    ) -> Result<(), Error> {
        let until = timer::now() + timeout;
        loop {
            match self.change(change.clone()).await {
                Err(Error::Changing) if timer::now() < until => {
                    tokio::time::sleep(CHANGE_RETRY_DELAY).await;
                }
                changed => return changed,
            }
        }
    }

    async fn change(&self, change: ClusterChange) -> Result<(), Error> {
        let change = Box::pin(self.prepare_change(change)).await.map_err(Error::of_read)?;

        let until = timer::now() + CHANGE_TIMEOUT + CHANGE_TIMEOUT;
        let reply = self
            .request(KvRequest::Change(change), KvRequestTarget::Leader, until, CHANGE_TIMEOUT)
            .await?;
        expected!(reply, KvResponse::Changed => ())?;

        self.wait_for_leader().await;
        Ok(())
    }

    /// Waits a moment until this node knows the leader, which may have changed.
    async fn wait_for_leader(&self) {
        let settled = async {
            while let Ok(ClusterMemberStatus { leader: None, .. }) = self.status(None).await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // The change is made, whether that is known or not.
        drop(tokio::time::timeout(STATUS_TIMEOUT, settled).await);
    }
}

fn is_in_cluster(status: &ClusterMemberStatus) -> bool {
    !status.members.voters.is_empty()
}

/// Returns true if one of the members is a node's. A request that is already fulfilled, or that cannot
/// succeed, was probably meant for another node: it fails and changes nothing. But if a change is
/// incomplete, the same request continues it.
fn has(members: &BTreeSet<MemberId>, node: NodeId) -> bool {
    members.iter().any(|member| member.node() == Ok(node))
}

fn refused_change(node: NodeId, reason: &str) -> Error {
    Error::ChangeRefused(format!("{} {reason}", node.short()))
}
