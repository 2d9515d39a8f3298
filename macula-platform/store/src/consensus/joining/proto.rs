//! State machine that brings a voter into its cluster, and keeps it there.
//!
//! The machine observes its member. While that has its place in a working cluster, it only maintains the cluster.
//! Otherwise it surveys the other nodes, and takes [one step](super::decision). Each output has one input as its result.

use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::machine::Machine;
use macula_platform_raft::types::MemberId;

use super::super::plan::VoterPlan;
use super::decision::{ClusterSurvey, JoinObstacle, JoinStep};
use crate::kv::command::Revision;

/// Delay after a survey with a new result.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum delay between two surveys with the same result.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Interval at which a voter checks that it is still in its cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of surveys with the same obstacle after which it is logged. Most end sooner.
const LOGGED_AFTER: u32 = 5;

/// Number of checks after which a voter that has returned deletes its key. A removal that began before has ended then.
const RETURNED_AFTER: u32 = 5;

/// Relation of a member to its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::consensus) enum VoterStage {
    /// The member has not been a voter since the start of the node.
    New,
    /// The member has had its place. It does not ask for a vote again, since an operator may have taken it.
    Placed,
    /// The cluster has removed the member at its orderly stop, and it joins again.
    Returning,
    /// The cluster has removed the member for good.
    Removed,
}

/// Plan of the node for itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::consensus) enum NodeIntent {
    Running,
    /// The voter does not keep a leadership.
    Drained,
    /// The node stops gracefully. The machine has no further output.
    Departing,
}

/// Progress of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JoinPhase {
    /// The next round begins at this time, if there is one.
    Idle(Option<Instant>),
    /// The driver has not taken this output yet.
    Emitting(Output),
    /// The machine waits for the result of this output.
    Awaiting(Output),
}

/// State of this node's member.
#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(in crate::consensus) struct MemberFacts {
    pub(super) is_full_voter: bool,
    /// True if the voters include any member of this node.
    pub(super) is_listed: bool,
    /// True if the member is in a cluster that has a leader, and accepts data.
    pub(super) is_working: bool,
    /// True if the member has neither data nor a vote to keep.
    pub(super) is_empty: bool,
    /// Revision of the key of this node's last orderly stop.
    pub(super) departure: Option<Revision>,
}

#[derive(Debug)]
pub(in crate::consensus) enum Input {
    /// The member has started, maybe again.
    Started,
    Observed(MemberFacts),
    Surveyed(Box<ClusterSurvey>),
    /// True if the cluster has the key of this node's last orderly stop.
    KeyRead(bool),
    Done,
    Failed(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::consensus) enum Output {
    Observe,
    /// Do the periodic work of a voter, and delete its key if that has this revision.
    Maintain {
        hands_over: bool,
        returned: Option<Revision>,
    },
    Survey,
    /// Find out whether the cluster has the key of this node's last orderly stop. The cluster of this leader does not list
    /// the member: it has removed it, or the node is not configured to join.
    ReadKey {
        leader: MemberId,
        is_removed: bool,
    },
    Found,
    /// Ask this leader to add the member, or to replace the earlier member of this node by it.
    Join {
        leader: MemberId,
        replaces: bool,
    },
    /// Set the files of the member aside, and start a new one.
    Yield,
    /// Set the files of the member aside, and be a client.
    Retire,
}

/// State machine of a voter's way into its cluster. It outlasts restarts of the member.
///
/// # Invariants
///
/// - At most one output is under way, and each round begins with `Observe`.
/// - A member that has had its place asks for a vote again only if the cluster has the key of its orderly stop, or lists an
///   earlier member of its node. After `Yield`, the next member is a new one.
/// - No output begins once the node departs.
#[derive(Debug)]
pub(in crate::consensus) struct Joiner {
    pub(in crate::consensus) plan: VoterPlan,
    pub(in crate::consensus) stage: VoterStage,
    /// Reason why the last step has not brought the member into its cluster.
    pub(in crate::consensus) obstacle: Option<JoinObstacle>,
    intent: NodeIntent,
    phase: JoinPhase,
    /// Number of surveys with the same result.
    repeats: u32,
    /// Number of checks in a row that have found the key of this node's last orderly stop.
    checks_with_key: u32,
}

impl Joiner {
    pub(in crate::consensus) const fn new(plan: VoterPlan) -> Self {
        Self {
            plan,
            stage: VoterStage::New,
            obstacle: None,
            intent: NodeIntent::Running,
            phase: JoinPhase::Idle(None),
            repeats: 0,
            checks_with_key: 0,
        }
    }

    /// Sets the plan of the node. A departure is final.
    pub(in crate::consensus) fn set_intent(&mut self, intent: NodeIntent) {
        if self.intent != NodeIntent::Departing {
            self.intent = intent;
        }
    }

    /// Returns true if the member is on its way to become a voter.
    pub(in crate::consensus) fn lacks_vote(&self, member: MemberFacts) -> bool {
        !member.is_full_voter && (self.joins() || member.is_listed)
    }

    fn joins(&self) -> bool {
        self.stage == VoterStage::Returning || (self.stage == VoterStage::New && self.plan.joins)
    }

    fn begin(&mut self, output: Output) {
        let departs = self.intent == NodeIntent::Departing;
        self.phase = if departs { JoinPhase::Idle(None) } else { JoinPhase::Emitting(output) };
    }

    fn on_observed(&mut self, member: MemberFacts) {
        if !self.plan.is_configured && (member.is_empty || self.stage == VoterStage::Removed) {
            return self.begin(Output::Retire);
        }

        if self.stage == VoterStage::New && member.is_full_voter {
            self.stage = VoterStage::Placed;
        }
        if !member.is_working || self.lacks_vote(member) {
            self.checks_with_key = 0;
            return self.begin(Output::Survey);
        }

        self.stage = VoterStage::Placed;
        self.obstacle = None;
        self.repeats = 0;

        self.checks_with_key =
            if member.departure.is_some() { self.checks_with_key.saturating_add(1) } else { 0 };
        let returned = if self.checks_with_key >= RETURNED_AFTER { member.departure } else { None };
        let hands_over = self.intent == NodeIntent::Drained;
        self.begin(Output::Maintain { hands_over, returned });
    }

    fn on_surveyed(&mut self, now: Instant, survey: &ClusterSurvey) {
        let step = survey.next_step(VoterPlan { joins: self.joins(), ..self.plan });
        self.stage = match (self.stage, &step) {
            (_, JoinStep::Take(Output::Yield)) => VoterStage::New,
            (VoterStage::Removed, JoinStep::Stay | JoinStep::Wait(_)) => VoterStage::Placed,
            (stage, _) => stage,
        };

        match step {
            JoinStep::Stay => self.retry(now, None),
            JoinStep::Wait(reason) => self.retry(now, Some(reason)),
            JoinStep::Take(output) => self.begin(output),
        }
    }

    /// Joins again if the cluster has removed the voter at its orderly stop.
    fn on_key(&mut self, now: Instant, has_key: bool, leader: MemberId, is_removed: bool) {
        if has_key && self.plan.is_configured {
            self.stage = VoterStage::Returning;
            self.begin(Output::Join { leader, replaces: false });
        } else if is_removed {
            if self.stage != VoterStage::Removed {
                self.stage = VoterStage::Removed;
                tracing::warn!(
                    "this voter was removed from its cluster: stop the node, or restart it with `consensus.role = \"client\"`, or run `macula raft add-voter NODE` on a voter"
                );
            }
            self.retry(now, None);
        } else {
            self.retry(
                now,
                Some(JoinObstacle::new(
                    "the cluster does not list this node",
                    "run `macula raft add-voter NODE` on a voter",
                )),
            );
        }
    }

    /// Ends a round, and waits the longer the more often it has had this result.
    fn retry(&mut self, now: Instant, obstacle: Option<JoinObstacle>) {
        self.repeats = if obstacle == self.obstacle { self.repeats.saturating_add(1) } else { 1 };
        self.obstacle = obstacle;
        // A voter that has had its place reports a lost leader by itself.
        if let Some(JoinObstacle { reason, remedy }) = &self.obstacle
            && self.repeats == LOGGED_AFTER
            && self.stage != VoterStage::Placed
        {
            tracing::warn!(why = reason, remedy, "this voter is in no cluster yet, retrying");
        }

        let delay = exponential_delay(RETRY_DELAY, RETRY_DELAY_MAX, self.repeats);
        self.phase = JoinPhase::Idle(Some(now + delay));
    }
}

impl Machine for Joiner {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        let awaited =
            if let JoinPhase::Awaiting(output) = self.phase { Some(output) } else { None };
        match (awaited, input) {
            (_, Input::Started) => self.begin(Output::Observe),
            (Some(Output::Observe), Input::Observed(member)) => self.on_observed(member),
            (Some(Output::Survey), Input::Surveyed(survey)) => self.on_surveyed(now, &survey),
            (Some(Output::ReadKey { leader, is_removed }), Input::KeyRead(has_key)) => {
                self.on_key(now, has_key, leader, is_removed);
            }
            (Some(Output::Maintain { .. }), Input::Done) => {
                self.phase = JoinPhase::Idle(Some(now + CHECK_INTERVAL));
            }
            (Some(_), Input::Done) => self.retry(now, None),
            (Some(_), Input::Failed(reason)) => {
                let remedy = "mend this error, and the node tries again. If the node only lacks the right to add itself, run `macula raft add-voter NODE` on a voter";
                self.retry(now, Some(JoinObstacle::new(reason, remedy)));
            }
            // The machine does not wait for this result.
            _ => {}
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_some_and(|(at, _)| at <= now) {
            self.begin(Output::Observe);
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        let JoinPhase::Emitting(output) = self.phase else { return None };
        self.phase = JoinPhase::Awaiting(output);
        Some(output)
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let JoinPhase::Idle(until) = self.phase else { return None };
        Some((until?, "next check of the member"))
    }
}
