//! Task that brings a voter into its cluster: it founds one, joins one, or replaces its earlier member.
//!
//! The log shows whether the voter was added before: a voter that was removed stays out of the cluster.

mod decision;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_core::network::{NameStore, RequestClient};
use macula_core::path::InvalidId;
use macula_core::supervision::{Handle, TaskWorker, Worker, background};
use macula_platform_raft::ConsensusNode;
use macula_platform_raft::actor::{DiscardReason, RaftMsg, RaftSlot};
use macula_platform_raft::types::MemberId;
use parking_lot::Mutex;

use super::departure::Departures;
use super::plan::{MeshView, VoterPlan};
use crate::kv::client::known_voters::voters_known_to;
use crate::kv::state::State;
use crate::kv::wire::report::{NoReport, report_of};
use crate::kv::{self, Kv, StoreServer};
use decision::{ClusterSurvey, JoinStep, has_node};

/// Name under which nodes announce that they wait for the expected voters.
const WAITING: &str = "macula/consensus/waiting";

/// Delays between two surveys with the same result: the first one, and the longest.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Interval at which a voter checks that it is still in its cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of a node's report, and of a request to the directory.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of nodes of one kind that are asked: members, contacts, or announced ones.
const QUERIED_MAX: usize = 32;

/// Number of surveys with the same obstacle after which it is logged. Most end sooner.
const LOGGED_AFTER: u32 = 5;

/// Number of checks after which a voter that has returned deletes its key. A removal that began before has ended then.
const RETURNED_AFTER: u32 = 5;

/// Result of the last survey.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) enum JoinProgress {
    /// No obstacle is known.
    #[default]
    Proceeding,
    /// The voter cannot join, for this reason.
    Waiting(String),
    /// The cluster has removed the voter.
    Removed,
}

/// State of the task that outlasts its restarts.
#[derive(Debug)]
pub(super) struct JoinState {
    pub(super) plan: VoterPlan,
    progress: Mutex<JoinProgress>,
    /// True once the member has been a voter. An operator may make it a learner then.
    has_voted: AtomicBool,
    /// True once the node is drained. A drain that is still being checked does not count.
    pub(super) is_drained: AtomicBool,
    /// True from the beginning of the node's orderly stop. The voter joins no cluster then.
    pub(super) is_departing: AtomicBool,
    /// True while a voter that was removed at its orderly stop joins again.
    is_returning: AtomicBool,
}

impl JoinState {
    pub(super) fn new(plan: VoterPlan) -> Self {
        Self {
            plan,
            progress: Mutex::default(),
            has_voted: false.into(),
            is_drained: false.into(),
            is_departing: false.into(),
            is_returning: false.into(),
        }
    }

    pub(super) fn progress(&self) -> JoinProgress {
        self.progress.lock().clone()
    }

    /// Returns true if the member is on its way to become a voter.
    pub(super) fn awaits_vote(&self, member: &ConsensusNode<State>) -> bool {
        !member.is_full_voter()
            && (self.current_plan().joins || has_node(&member.members().voters, member.id()))
    }

    fn current_plan(&self) -> VoterPlan {
        let is_new = self.plan.joins && !self.has_voted.load(Ordering::Relaxed);
        VoterPlan { joins: is_new || self.is_returning.load(Ordering::Relaxed), ..self.plan }
    }
}

/// Dependencies of the task.
#[derive(Debug, Clone)]
pub(super) struct JoinTask {
    pub(super) node: NodeId,
    pub(super) state: Arc<JoinState>,
    pub(super) slot: RaftSlot<State>,
    pub(super) raft: Handle<RaftMsg>,
    pub(super) service: StoreServer,
    pub(super) kv: Kv,
    /// Client for the key-value services of other nodes.
    pub(super) call: Arc<dyn RequestClient>,
    /// Client for the voters that other nodes know.
    pub(super) known_voters: Arc<dyn RequestClient>,
    pub(super) directory: Arc<dyn NameStore>,
    pub(super) mesh: MeshView,
    pub(super) departures: Departures,
}

impl JoinTask {
    /// Returns the worker of the task, with the id `join`. The worker restarts with the member.
    ///
    /// # Errors
    ///
    /// Never: the id is valid.
    pub(super) fn worker(self) -> Result<Worker<TaskWorker>, InvalidId> {
        background::worker("join", "the task that joins the cluster has ended", move || {
            let task = self.clone();
            async move {
                if let Some(member) = task.slot.member() {
                    Box::pin(task.run(&member)).await;
                }
                std::future::pending::<()>().await;
            }
        })
    }

    /// Runs until the files of the member are to be set aside, or the node stops.
    async fn run(&self, member: &ConsensusNode<State>) {
        let (mut repeats, mut is_announced, mut checks_with_key) = (0, false, 0);
        while !self.state.is_departing.load(Ordering::Relaxed) {
            if self.is_unneeded(member) {
                return self.discard(DiscardReason::Retired);
            }
            self.announce_waiting(member, &mut is_announced).await;
            if self.is_settled(member) {
                *self.state.progress.lock() = JoinProgress::Proceeding;
                self.record_voters(member).await;
                self.hand_over_if_draining(member).await;
                self.end_return(member, &mut checks_with_key).await;
                self.departures.release_silent(member).await;
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }
            checks_with_key = 0;
            let step = self.survey(member).await.next_step(self.state.current_plan());
            let Some(progress) = self.take_step(step, member).await else { return };
            let before = std::mem::replace(&mut *self.state.progress.lock(), progress.clone());
            repeats = if before == progress { u32::saturating_add(repeats, 1) } else { 1 };
            match progress {
                JoinProgress::Waiting(reason)
                    if repeats == LOGGED_AFTER && !member.is_in_group() =>
                {
                    tracing::warn!(why = reason, "this voter is in no cluster yet, retrying");
                }
                JoinProgress::Removed if repeats == 1 => tracing::warn!(
                    "this voter was removed from its cluster: stop the node, or restart it with `consensus.role = \"client\"`, or run `macula raft add-voter`"
                ),
                _ => {}
            }
            tokio::time::sleep(exponential_delay(RETRY.0, RETRY.1, repeats)).await;
        }
    }

    /// Returns true if the node is configured as a client, and its member has neither data nor a vote to keep.
    fn is_unneeded(&self, member: &ConsensusNode<State>) -> bool {
        let is_alone = member.members().voters.iter().eq([&member.id()]);
        let is_empty = member.last_entry().is_none() || (is_alone && member.state().is_unused());
        !self.state.plan.is_configured
            && (is_empty || self.state.progress() == JoinProgress::Removed)
    }

    /// Returns true if a working cluster lists the member in its intended role.
    fn is_settled(&self, member: &ConsensusNode<State>) -> bool {
        self.state.has_voted.fetch_or(member.is_full_voter(), Ordering::Relaxed);
        member.is_in_group()
            && member.leader_in_contact().is_some()
            && !self.state.awaits_vote(member)
            && self.service.awaited_voters(member).is_none()
    }

    /// Records outside the member's files whether its cluster has other voters.
    async fn record_voters(&self, member: &ConsensusNode<State>) {
        let has_others = member.members().voters.iter().any(|voter| *voter != member.id());
        let counters = self.slot.counters().clone();
        if counters.has_other_voters() != has_others {
            // After a panic, the next check tries again.
            drop(tokio::task::spawn_blocking(move || counters.set_other_voters(has_others)).await);
        }
    }

    /// Transfers the leadership of a drained node, which may have won an election since its drain.
    async fn hand_over_if_draining(&self, member: &ConsensusNode<State>) {
        if self.state.is_drained.load(Ordering::Relaxed) && member.leader() == Some(member.id()) {
            // The next check tries again.
            drop(self.kv.operator().resign().await);
        }
    }

    /// Deletes the key of this node's last orderly stop, once its voter has been back for some checks.
    async fn end_return(&self, member: &ConsensusNode<State>, checks_with_key: &mut u32) {
        self.state.is_returning.store(false, Ordering::Relaxed);
        let key = self.departures.own_key(member);
        *checks_with_key = if key.is_some() { checks_with_key.saturating_add(1) } else { 0 };
        let is_back =
            *checks_with_key >= RETURNED_AFTER && !self.state.is_departing.load(Ordering::Relaxed);
        if let Some(revision) = key.filter(|_| is_back) {
            self.departures.delete_own_key(revision).await;
        }
    }

    /// Joins again if the cluster has removed the voter at its orderly stop. Returns `otherwise` if not.
    async fn rejoin(&self, leader: MemberId, otherwise: JoinProgress) -> JoinProgress {
        match self.departures.has_departed().await {
            Err(error) => JoinProgress::Waiting(error.to_string()),
            Ok(true)
                if self.state.plan.is_configured
                    && !self.state.is_departing.load(Ordering::Relaxed) =>
            {
                self.state.is_returning.store(true, Ordering::Relaxed);
                progress(self.kv.operator().join(leader, false).await, "joined the cluster again")
            }
            Ok(_stays_out) => otherwise,
        }
    }

    /// Announces a node that waits for the expected voters, so that they find it in a large mesh.
    async fn announce_waiting(&self, member: &ConsensusNode<State>, is_announced: &mut bool) {
        let waits = self.state.plan.expected_voters > 1
            && !member.has_begun()
            && *self.mesh.is_known.borrow();
        if waits == *is_announced {
            return;
        }
        let request = match waits {
            true => self.directory.announce(WAITING, Bytes::new()),
            false => self.directory.withdraw(WAITING),
        };
        let is_done = matches!(tokio::time::timeout(RESPONSE_TIMEOUT, request).await, Ok(Ok(())));
        // An announcement that is not withdrawn does no harm.
        *is_announced = waits && is_done;
    }

    /// Asks the nodes that may be in a cluster, or wait for one.
    async fn survey(&self, member: &ConsensusNode<State>) -> ClusterSurvey {
        let own = self.service.report(member);
        let is_known = *self.mesh.is_known.borrow();
        let announced = self.announced(kv::NAME).await;
        let is_complete = is_known && announced.is_some();
        let mut expected: BTreeSet<NodeId> = announced.into_iter().flatten().collect();
        expected.extend(own.status.members.voter_nodes());
        let mut queried = BTreeSet::new();
        if !member.is_in_group() || own.is_forming {
            expected.extend(self.mesh.members.borrow().iter().take(QUERIED_MAX));
            queried.extend(self.mesh.contacts.iter().take(QUERIED_MAX));
        }
        if self.state.plan.expected_voters > 1 && !member.has_begun() {
            queried.extend(self.announced(WAITING).await.into_iter().flatten());
        }
        let queried = queried.union(&expected).copied().filter(|node| *node != self.node);
        let query =
            |node| async move { (node, report_of(&*self.call, node, RESPONSE_TIMEOUT).await) };
        let (mut others, mut silent, mut clients) = (Vec::new(), BTreeSet::new(), Vec::new());
        for (node, report) in join_all(queried.map(query)).await {
            match report {
                Ok(report) => others.push(report),
                Err(NoReport::Silent) if expected.contains(&node) => drop(silent.insert(node)),
                Err(NoReport::Silent) => {}
                Err(NoReport::NoVoter) => clients.push(node),
            }
        }
        if member.is_in_group() || self.state.plan.expected_voters == 0 {
            clients.clear();
        }
        let known_to_clients = self.known_to_clients(clients, &mut silent).await;
        let had_other_voters = self.slot.counters().has_other_voters();
        ClusterSurvey { own, others, silent, known_to_clients, is_complete, had_other_voters }
    }

    /// Returns the voters that clients know, each with one such client. Adds clients that do not respond to `silent`.
    async fn known_to_clients(
        &self,
        clients: Vec<NodeId>,
        silent: &mut BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, NodeId> {
        let query = |client| async move {
            (client, voters_known_to(&*self.known_voters, client, RESPONSE_TIMEOUT).await)
        };
        let mut known_to_clients = BTreeMap::new();
        for (client, voters) in join_all(clients.into_iter().map(query)).await {
            match voters {
                Ok(voters) => {
                    known_to_clients.extend(voters.into_iter().map(|voter| (voter, client)));
                }
                Err(NoReport::Silent) => drop(silent.insert(client)),
                Err(NoReport::NoVoter) => {}
            }
        }
        known_to_clients
    }

    /// Returns the nodes that announce a name; `None` if the directory does not respond.
    async fn announced(&self, name: &str) -> Option<Vec<NodeId>> {
        let found = tokio::time::timeout(RESPONSE_TIMEOUT, self.directory.find(name, QUERIED_MAX));
        Some(found.await.ok()?.ok()?.into_iter().map(|provider| provider.node).collect())
    }

    /// Takes a step. Returns `None` if the member ends.
    async fn take_step(
        &self,
        step: JoinStep,
        member: &ConsensusNode<State>,
    ) -> Option<JoinProgress> {
        let (done, event) = match step {
            JoinStep::Stay => return Some(JoinProgress::Proceeding),
            JoinStep::Wait(reason) => return Some(JoinProgress::Waiting(reason)),
            JoinStep::Removed(leader) => {
                return Some(self.rejoin(leader, JoinProgress::Removed).await);
            }
            JoinStep::Unlisted(leader) => {
                let reason = "the cluster does not list this node: run `macula raft add-voter`";
                return Some(self.rejoin(leader, JoinProgress::Waiting(reason.to_owned())).await);
            }
            // The cluster may have been completed since the survey.
            JoinStep::Yield if self.service.awaited_voters(member).is_none() => {
                return Some(JoinProgress::Proceeding);
            }
            JoinStep::Yield => {
                let counters = self.slot.counters().clone();
                let incarnation =
                    tokio::task::spawn_blocking(move || counters.next_incarnation()).await.ok()?;
                self.state.has_voted.store(false, Ordering::Relaxed);
                self.discard(DiscardReason::Superseded { incarnation });
                return None;
            }
            JoinStep::Found => (
                self.slot.found(member).await.map_err(|error| error.to_string()),
                "founded a cluster",
            ),
            JoinStep::Join(leader) => {
                (self.kv.operator().join(leader, false).await, "joined the cluster as a voter")
            }
            JoinStep::Replace(leader) => {
                let event = "replaced the earlier voter of this node, whose files were lost";
                (self.kv.operator().join(leader, true).await, event)
            }
        };
        Some(progress(done, event))
    }

    fn discard(&self, reason: DiscardReason) {
        tracing::info!(
            ?reason,
            "setting the files of this voter aside, because no cluster needs them"
        );
        // If the actor has ended, this task restarts with it, and decides again.
        drop(self.raft.cast(RaftMsg::Discard(reason)));
    }
}

/// Returns the progress after a step, and logs its event if it has succeeded.
fn progress(done: Result<(), String>, event: &str) -> JoinProgress {
    done.map_or_else(JoinProgress::Waiting, |()| {
        tracing::info!("{event}");
        JoinProgress::Proceeding
    })
}
