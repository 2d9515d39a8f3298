//! Inputs and outputs of a supervisor's state machine, and what it shows of its children.

use std::fmt::Display;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::error::AdminError;
use crate::exit::{ExitReason, SharedReason};
use crate::path::ChildId;
use crate::policy::{Backoff, ChildKind, ChildPolicy, SupervisorFlags};

/// Number of a listed child. The supervisor never uses it again for another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChildKey(pub(crate) u64);

/// Number of an admin request, which its reply repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AdminRequestId(pub(crate) u64);

/// Child that a request is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The child of this id.
    Id(ChildId),
    /// The child of this key.
    Key(ChildKey),
}

impl From<ChildKey> for Target {
    fn from(key: ChildKey) -> Self {
        Self::Key(key)
    }
}

impl From<ChildId> for Target {
    fn from(id: ChildId) -> Self {
        Self::Id(id)
    }
}

/// No child has an invalid id, so a request with one fails as [`AdminError::NotFound`].
impl From<&str> for Target {
    fn from(id: &str) -> Self {
        Self::Id(ChildId::unchecked(id))
    }
}

/// Consecutive failures of a child, which are counted on after a restart of its supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureRow {
    /// Number of failures.
    pub count: u32,
    /// End of the delay that followed the last one.
    pub retry_at: Instant,
}

impl FailureRow {
    /// Returns `true` if the child has been up long enough since then for its next failure to count
    /// as the first.
    pub(super) fn is_over(&self, now: Instant, backoff: &Backoff) -> bool {
        now.saturating_duration_since(self.retry_at) >= backoff.reset_after
    }
}

/// Spec of a child for the state machine.
#[derive(Debug, Clone)]
pub struct Spec<P> {
    /// Id of the child. A dynamic supervisor numbers a child without one.
    pub id: Option<ChildId>,
    /// Policy of the child.
    pub policy: ChildPolicy,
    /// Number of incarnations under an earlier incarnation of the supervisor. Numbering continues
    /// from there.
    pub last_incarnation: u64,
    /// Consecutive failures under an earlier incarnation of the supervisor.
    pub failures: Option<FailureRow>,
    /// Payload that is returned with each order to start the child.
    pub payload: P,
}

/// Input of a supervisor.
#[derive(Debug, Clone)]
pub enum Input<P> {
    /// Start the listed children.
    Boot,
    /// Admin request.
    Request {
        /// Returned with the reply.
        ticket: AdminRequestId,
        /// Content of the request.
        request: Request<P>,
    },
    /// A start has succeeded.
    Started {
        /// The child.
        key: ChildKey,
        /// Incarnation of the child.
        incarnation: u64,
        /// Information from the child's start function.
        info: Option<String>,
    },
    /// A child has declined its start.
    Ignored {
        /// The child.
        key: ChildKey,
        /// Incarnation of the child.
        incarnation: u64,
    },
    /// A start has failed.
    StartFailed {
        /// The child.
        key: ChildKey,
        /// Incarnation of the child.
        incarnation: u64,
        /// Reason of the failure.
        reason: ExitReason,
    },
    /// An incarnation has ended, with everything that it owned.
    Exited {
        /// The child.
        key: ChildKey,
        /// Incarnation of the child.
        incarnation: u64,
        /// Exit reason.
        reason: ExitReason,
    },
    /// Response to [`Output::Probe`].
    Pulse {
        /// The child.
        key: ChildKey,
        /// Incarnation of the child.
        incarnation: u64,
        /// A count that is odd while a handler runs.
        liveness_count: u64,
    },
    /// Stop the children, then finish with this reason.
    Stop(ExitReason),
}

/// Admin request to a supervisor.
#[derive(Debug, Clone)]
pub enum Request<P> {
    /// OTP's `start_child`.
    Start(Spec<P>),
    /// OTP's `terminate_child`.
    Terminate(Target),
    /// OTP's `restart_child`.
    Restart(Target),
    /// OTP's `delete_child`.
    Delete(Target),
    /// Starts a child in back-off at once.
    Retry(Target),
    /// Stops a child in order and starts it again, with the siblings that its failure would take
    /// along.
    RestartRunning(Target),
    /// OTP's `which_children`.
    Which,
    /// OTP's `which_child`, and `get_childspec`.
    WhichOne(Target),
    /// OTP's `count_children`.
    Count,
    /// OTP's `code_change`: new flags and specs while everything runs on. Listed children keep
    /// running under their new policy, new ones are listed and not started, none is removed.
    Reconfigure {
        /// The new flags.
        flags: SupervisorFlags,
        /// The new list.
        specs: Vec<Spec<P>>,
    },
}

impl<P> Request<P> {
    /// Returns the child that the request names.
    pub(crate) const fn target_mut(&mut self) -> Option<&mut Target> {
        match self {
            Self::Terminate(target)
            | Self::Restart(target)
            | Self::Delete(target)
            | Self::Retry(target)
            | Self::RestartRunning(target)
            | Self::WhichOne(target) => Some(target),
            Self::Start(_) | Self::Which | Self::Count | Self::Reconfigure { .. } => None,
        }
    }
}

/// Action that a supervisor orders.
#[derive(Debug, Clone)]
pub enum Output<P> {
    /// Start a child.
    Start {
        /// The child.
        key: ChildKey,
        /// Incarnation to start.
        incarnation: u64,
        /// Id of the child.
        id: ChildId,
        /// Payload from the child's spec.
        payload: P,
    },
    /// A child is listed, and is not started yet because a back-off goes on that began under an
    /// earlier incarnation of the supervisor.
    Postpone {
        /// The child.
        key: ChildKey,
        /// Id of the child.
        id: ChildId,
        /// Payload from the child's spec.
        payload: P,
    },
    /// Store the failures of a child for the next incarnation of the supervisor:
    /// [`Spec::failures`].
    KeepFailures {
        /// The child.
        key: ChildKey,
        /// Consecutive failures of the child.
        failures: FailureRow,
    },
    /// Cancel a pending start. Its result still arrives, as a failure or a success.
    AbortStart {
        /// The child.
        key: ChildKey,
    },
    /// Request a child to stop.
    Stop {
        /// The child.
        key: ChildKey,
    },
    /// Kill a child.
    Kill {
        /// The child.
        key: ChildKey,
    },
    /// Answer with [`Input::Pulse`].
    Probe {
        /// The child.
        key: ChildKey,
        /// Incarnation of the child.
        incarnation: u64,
    },
    /// Set the fate of a child that is not running.
    Settle {
        /// The child.
        key: ChildKey,
        /// Fate of the child.
        fate: ChildFate,
    },
    /// Reply to a request.
    Reply {
        /// Number of the request.
        ticket: AdminRequestId,
        /// Content of the reply.
        reply: AdminReply,
    },
    /// Report a failure to operators.
    Report {
        /// Situation of the failure.
        context: ReportContext,
        /// Exit reason.
        reason: ExitReason,
        /// The child.
        child: Box<ChildInfo>,
    },
    /// Publish an event for tools.
    Event {
        /// The child, or none for the supervisor itself.
        id: Option<ChildId>,
        /// Incarnation of the child.
        incarnation: u64,
        /// Lifecycle change.
        change: LifecycleChange,
    },
    /// The first start is done.
    Booted,
    /// The shutdown has begun: children that end from now on end with the supervisor.
    Ending,
    /// The supervisor has ended: no child runs, and no further output follows.
    Finish(ExitReason),
}

/// Fate of a child that is not running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildFate {
    /// The child is about to be restarted.
    Restarting,
    /// The child is listed, and stays down until a request starts it.
    Down,
    /// The child is no longer listed.
    Gone,
}

/// The situation of a report. OTP's error contexts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportContext {
    /// A child ended that should not have.
    ChildTerminated,
    /// A child could not be started.
    StartError,
    /// A child did not end as requested.
    ShutdownError,
    /// More restarts than the intensity allows.
    Meltdown,
    /// A child outlives its kill.
    Stuck,
}

impl Display for ReportContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::ChildTerminated => "child_terminated",
            Self::StartError => "start_error",
            Self::ShutdownError => "shutdown_error",
            Self::Meltdown => "meltdown",
            Self::Stuck => "stuck",
        })
    }
}

/// Lifecycle change of a child or of its supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "change")]
#[non_exhaustive]
pub enum LifecycleChange {
    /// The child is running.
    Started,
    /// The child declined to run.
    Ignored,
    /// The child failed to start.
    StartFailed {
        /// Reason of the failure.
        reason: ExitReason,
    },
    /// The child ended without a request.
    Exited {
        /// Exit reason.
        reason: ExitReason,
    },
    /// The child will be restarted.
    Restarting {
        /// Delay before the restart, in milliseconds.
        delay_ms: u64,
    },
    /// The child was stopped on request, or together with a sibling.
    Stopped {
        /// Exit reason.
        reason: ExitReason,
    },
    /// The child exceeded its liveness bound, and is killed.
    Hung {
        /// Liveness bound, in milliseconds.
        bound_ms: u64,
    },
    /// The child outlives its kill. No replacement starts before it has ended.
    Stuck,
    /// The supervisor exceeded its restart intensity, and shuts down.
    Meltdown,
    /// The worker exceeded its own restart intensity, and stays down.
    GivenUp,
    /// The supervisor ends because of its significant children.
    AutoShutdown,
}

/// State of a child, for operators and tools.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChildState {
    /// Listed, and not running. OTP's `undefined`.
    Down,
    /// A start is pending.
    Starting,
    /// Running. OTP shows the pid.
    Running,
    /// Failed, and waiting for the next start. OTP's `restarting`.
    Restarting,
    /// Stopping by itself or on request, or killed, and not yet ended.
    Stopping,
}

/// A child as its supervisor sees it.
#[derive(Debug, Clone)]
pub struct ChildInfo {
    /// The key, for requests about a child of a dynamic supervisor.
    pub key: ChildKey,
    /// The id.
    pub id: ChildId,
    /// Policy of the child: with the id, OTP's child spec.
    pub policy: ChildPolicy,
    /// Current state.
    pub state: ChildState,
    /// Number of starts, including failed ones.
    pub incarnation: u64,
    /// Number of restarts among them.
    pub restarts: u64,
    /// Exit reason of the last incarnation.
    pub last_exit: Option<SharedReason>,
    /// Time since the start of the current incarnation. A child that is starting has it after ten seconds.
    pub up_for: Option<Duration>,
}

/// OTP's four counts of children.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ChildCounts {
    /// Number of listed children.
    pub specs: usize,
    /// Number of running children.
    pub active: usize,
    /// Number of supervisors, running or not.
    pub supervisors: usize,
    /// Number of workers, running or not.
    pub workers: usize,
}

impl ChildCounts {
    pub(super) fn add(&mut self, kind: ChildKind, active: bool) {
        self.specs += 1;
        self.active += usize::from(active);
        match kind {
            ChildKind::Worker => self.workers += 1,
            ChildKind::Supervisor => self.supervisors += 1,
        }
    }
}

/// Reply to an admin request.
#[derive(Debug, Clone)]
pub enum AdminReply {
    /// The child runs.
    Started {
        /// Key of the child.
        key: ChildKey,
        /// Id of the child.
        id: ChildId,
        /// Information from the child's start function.
        info: Option<String>,
    },
    /// The child chose not to run.
    Ignored,
    /// Done.
    Done,
    /// All children, in start order.
    Children(Vec<ChildInfo>),
    /// Single child.
    Child(Box<ChildInfo>),
    /// The counts.
    Counts(ChildCounts),
    /// Refusal of the request.
    Refused(AdminError),
}

impl ChildState {
    /// Returns true from the end of a child's start until its exit.
    pub(crate) const fn has_actor(self) -> bool {
        matches!(self, Self::Running | Self::Stopping)
    }
}
