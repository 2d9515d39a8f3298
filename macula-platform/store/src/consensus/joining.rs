//! Task that executes the outputs of the [`Joiner`]: it founds a cluster, joins one, or replaces an earlier member.

mod decision;
mod proto;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_core::network::{NameStore, RequestClient, VotingRight};
use macula_core::path::InvalidId;
use macula_core::supervision::{TaskWorker, Worker, background};
use macula_core::threads::spawn_blocking;
use macula_platform_raft::actor::{DiscardReason, RaftMsg};
use macula_platform_raft::{ConsensusNode, timer};
use tokio::time::{sleep_until, timeout};

use super::departure::Departures;
use super::handles::VoterHandles;
use super::plan::MeshView;
use crate::kv::actor::keep_announced;
use crate::kv::claims::is_member_of;
use crate::kv::client::known_voters::voters_known_to;
use crate::kv::limits::departed_key;
use crate::kv::state::State;
use crate::kv::voters::WAITING;
use crate::kv::wire::report::{NoReport, report_of};
use crate::kv::{self, Kv};
use decision::{ClusterSurvey, SurveyResponse};
use proto::{Input, MemberFacts, Output};

pub(super) use proto::{Joiner, NodeIntent, VoterStage};

/// Timeout of a node's report, and of a request to the directory.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of nodes of one kind that are asked: members, contacts, or announced ones.
const QUERIED_MAX: usize = 32;

/// Dependencies of the task.
#[derive(Debug, Clone)]
pub(super) struct JoinTask {
    pub(super) node: NodeId,
    pub(super) voter: VoterHandles,
    pub(super) kv: Kv,
    /// Client for the key-value services of other nodes.
    pub(super) call: Arc<dyn RequestClient>,
    /// Client for the voters that other nodes know.
    pub(super) known_voters: Arc<dyn RequestClient>,
    pub(super) directory: Arc<dyn NameStore>,
    pub(super) mesh: MeshView,
    pub(super) departures: Departures,
}

impl VoterHandles {
    pub(super) fn facts_of(&self, member: &ConsensusNode<State>) -> MemberFacts {
        let voters = member.members().voters;
        let node = member.id().node().ok();
        let is_unused = voters.iter().eq([&member.id()]) && member.state().is_unused();
        let has_leader = member.is_in_group() && member.leader_in_contact().is_some();
        MemberFacts {
            is_full_voter: member.is_full_voter(),
            is_listed: node
                .is_some_and(|node| voters.iter().any(|voter| is_member_of(node, Some(*voter)))),
            is_working: has_leader && self.service.awaited_voters(member).is_none(),
            is_empty: is_unused || member.last_entry().is_none(),
            departure: node
                .and_then(|node| Some(member.state().item(&departed_key(node))?.modified)),
        }
    }
}

impl JoinTask {
    /// Returns the worker of the task, with the id `join`. The worker restarts with the member.
    pub(super) fn worker(self) -> Result<Worker<TaskWorker>, InvalidId> {
        background::worker("join", "the task that joins the cluster has ended", move || {
            let task = self.clone();
            async move {
                if let Some(member) = task.voter.group.member() {
                    tokio::join!(Box::pin(task.run(&member)), task.announce_waiting(&member));
                }
                std::future::pending::<()>().await;
            }
        })
    }

    /// Runs the machine until the files of the member are set aside, or the node stops.
    async fn run(&self, member: &ConsensusNode<State>) -> Option<()> {
        let joiner = &self.voter.joiner;
        joiner.lock().handle(timer::now(), Input::Started);
        loop {
            let output = joiner.lock().poll_output();
            if let Some(output) = output {
                let input = self.execute(output, member).await?;
                joiner.lock().handle(timer::now(), input);
            } else {
                let (deadline, _reason) = joiner.lock().poll_timeout()?;
                sleep_until(deadline.into()).await;
                joiner.lock().handle_timeout(timer::now());
            }
        }
    }

    /// Executes an output, and returns its result. Returns `None` if the member ends.
    async fn execute(&self, output: Output, member: &ConsensusNode<State>) -> Option<Input> {
        let VoterHandles { group: slot, service, .. } = &self.voter;
        let counters = slot.counters().clone();
        Some(match output {
            Output::Observe => Input::Observed(self.voter.facts_of(member)),
            Output::Survey => Input::Surveyed(Box::new(self.survey(member).await)),
            Output::ReadKey { .. } => {
                self.departures.has_departed().await.map_or_else(failed, Input::KeyRead)
            }
            Output::Found => done(slot.found(member).await, "founded a cluster"),
            Output::Join { leader, replaces } => {
                let event = match replaces {
                    true => "replaced the earlier voter of this node, whose files were lost",
                    false => "joined the cluster as a voter",
                };
                done(self.kv.operator().join(leader, replaces).await, event)
            }
            // The cluster was completed since the survey.
            Output::Yield if service.awaited_voters(member).is_none() => Input::Done,
            Output::Yield => {
                let incarnation = spawn_blocking(move || counters.next_incarnation()).await.ok()?;
                return self.discard(DiscardReason::Superseded { incarnation });
            }
            Output::Retire => return self.discard(DiscardReason::Retired),
            // The next check repeats whatever fails here.
            Output::Maintain { hands_over, returned } => {
                let has_others = member.members().voters.iter().any(|voter| *voter != member.id());
                if counters.has_other_voters() != has_others {
                    drop(spawn_blocking(move || counters.set_other_voters(has_others)).await);
                }
                if hands_over {
                    drop(self.kv.operator().resign().await);
                }
                if let Some(revision) = returned {
                    self.departures.delete(departed_key(self.node), revision).await;
                }
                self.departures.release_silent(member).await;
                Input::Done
            }
        })
    }

    /// Announces a node while it waits for the expected voters, so that they find it in a large mesh.
    async fn announce_waiting(&self, member: &ConsensusNode<State>) {
        drop(self.mesh.is_known.clone().wait_for(|is_known| *is_known).await);
        let forms = self.voter.joiner.lock().plan.expected_voters > 1;
        let metadata = || (forms && !member.has_begun()).then(Bytes::new);
        keep_announced(member, &*self.directory, WAITING, metadata).await;
    }

    /// Asks the nodes that may be in a cluster, or wait for one. Only those that are believed can add the member.
    async fn survey(&self, member: &ConsensusNode<State>) -> ClusterSurvey {
        let own = self.voter.service.report(member);
        let plan = self.voter.joiner.lock().plan;
        let is_known = *self.mesh.is_known.borrow();
        let announced = self.announced(kv::NAME).await;

        // Both sets are asked. A missing report counts as silence only for an `expected` node.
        let mut expected: BTreeSet<NodeId> =
            announced.iter().flatten().copied().chain(own.voters()).collect();
        let mut queried = BTreeSet::new();
        if !member.is_in_group() || own.is_forming {
            expected.extend(self.mesh.members.borrow().iter().take(QUERIED_MAX));
            queried.extend(self.mesh.contacts.iter().take(QUERIED_MAX));
        }
        if plan.expected_voters > 1 && !member.has_begun() {
            queried.extend(self.announced(WAITING).await.into_iter().flatten());
        }

        let mut survey = ClusterSurvey::new(self.node, own);
        survey.context.is_complete = is_known && announced.is_some();
        survey.context.had_other_voters = self.voter.group.counters().has_other_voters();
        survey.context.is_unproven =
            self.call.voting_right_of(self.node) != Some(VotingRight::Proven);

        let may_found = !member.is_in_group() && plan.expected_voters > 0;
        let queried: Vec<NodeId> =
            queried.union(&expected).copied().filter(|node| *node != self.node).collect();
        let requests =
            queried.iter().map(|node| self.ask(*node, expected.contains(node), may_found));
        let responses = join_all(requests).await;
        for (node, response) in queried.into_iter().zip(responses) {
            survey.add(node, self.call.voting_right_of(node), response);
        }

        member.accept_leaders(survey.believed(plan).into_keys().collect());
        survey
    }

    /// Asks a node for its report. A node that may found a cluster asks a client for the voters that it knows.
    async fn ask(&self, node: NodeId, is_expected: bool, may_found: bool) -> SurveyResponse {
        let voters = match report_of(&*self.call, node, RESPONSE_TIMEOUT).await {
            Ok(report) => return SurveyResponse::Voter(Box::new(report)),
            Err(NoReport::NoVoter) if may_found => {
                voters_known_to(&*self.known_voters, node, RESPONSE_TIMEOUT).await
            }
            Err(NoReport::Silent) if is_expected => None,
            Err(_knows_nothing) => Some(Vec::new()),
        };
        let with_right = |voter| (voter, self.call.voting_right_of(voter));
        voters.map_or(SurveyResponse::Silent, |voters| {
            SurveyResponse::Client(voters.into_iter().map(with_right).collect())
        })
    }

    /// Returns the nodes that announce a name; `None` if the directory does not respond.
    async fn announced(&self, name: &str) -> Option<Vec<NodeId>> {
        let found = timeout(RESPONSE_TIMEOUT, self.directory.find(name, QUERIED_MAX));
        Some(found.await.ok()?.ok()?.into_iter().map(|provider| provider.node).collect())
    }

    fn discard(&self, reason: DiscardReason) -> Option<Input> {
        tracing::info!(
            ?reason,
            "setting the files of this voter aside, because no cluster needs them"
        );
        // If the actor has ended, this task restarts with it, and decides again.
        drop(self.voter.raft.cast(RaftMsg::Discard(reason)));
        None
    }
}

/// Returns the result of a step, and logs its event if it has succeeded.
fn done(result: Result<(), impl ToString>, event: &str) -> Input {
    match result {
        Ok(()) => {
            tracing::info!("{event}");
            Input::Done
        }
        Err(error) => failed(error),
    }
}

fn failed(error: impl ToString) -> Input {
    Input::Failed(error.to_string())
}

#[cfg(test)]
mod tests;
