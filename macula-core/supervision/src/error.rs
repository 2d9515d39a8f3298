//! Errors of requests to supervisors, and of their starts.

use crate::path::{ChildId, InvalidId, Path};

use super::exit::ExitReason;
use super::policy::IllegalPolicy;

/// Error of a request to a supervisor. Unless a variant states otherwise, nothing changed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub enum AdminError {
    /// OTP's `already_present`: a child of this id is listed, and not running.
    #[error("child {0} is listed but not running: restart or delete the child")]
    AlreadyPresent(ChildId),
    /// OTP's `{already_started, _}`: a child of this id runs.
    #[error("child {0} already runs")]
    AlreadyStarted(ChildId),
    /// OTP's `running`: the child runs, so it can be neither restarted nor deleted.
    #[error("child {0} is running: terminate the child first")]
    Running(ChildId),
    /// OTP's `restarting`: the child waits for its next start.
    #[error("child {0} is restarting: terminate the child first")]
    Restarting(ChildId),
    /// A temporary child has one incarnation.
    #[error("child {0} is temporary and cannot be restarted")]
    Temporary(ChildId),
    /// OTP's `not_found`: no such child.
    #[error("there is no child {0}")]
    NotFound(String),
    /// OTP's `simple_one_for_one`: children of a dynamic supervisor keep no spec.
    #[error("a dynamic supervisor has no list of children: start each child with `start_child`")]
    Dynamic,
    /// The child's start failed. A child that was new is not listed; one that was there still is.
    #[error("the child failed to start: {0}")]
    StartFailed(ExitReason),
    /// The supervisor has reached its maximum number of children.
    #[error("the supervisor has reached its limit of {0} children")]
    ChildrenMax(usize),
    /// The spec is invalid.
    #[error(transparent)]
    Illegal(#[from] IllegalPolicy),
    /// New overrides do not fit a running child.
    #[error("the policy of {path} cannot change: {reason}")]
    Policy {
        /// Path of the child.
        path: Path,
        /// Conflict with the child.
        reason: Box<Self>,
    },
    /// Two specs have one id.
    #[error("duplicate child id {0}")]
    DuplicateId(ChildId),
    /// A child of a supervisor with a list has no id.
    #[error("only children of a dynamic supervisor may lack an id")]
    MissingId,
    /// The id is invalid.
    #[error(transparent)]
    InvalidId(#[from] InvalidId),
    /// Child that the creator of the tree does not allow.
    #[error("{0}")]
    Refused(&'static str),
    /// The supervisor is ending.
    #[error("the supervisor is shutting down")]
    ShuttingDown,
    /// Too many requests wait for the supervisor.
    #[error("the supervisor's request queue is full: try again later")]
    Busy,
    /// The supervisor does not run at the moment; whether the request took effect is not known if
    /// it had been accepted before.
    #[error("the supervisor is not running; an earlier request may have taken effect")]
    Unavailable,
}

/// Error from starting a tree, or a supervisor with a list. Started children were stopped again.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub enum StartError {
    /// A flag or a child's spec is invalid.
    #[error("supervisor {supervisor}: {source}")]
    Illegal {
        /// Supervisor with the invalid spec.
        supervisor: String,
        /// Underlying error.
        source: AdminError,
    },
    /// The supervisor's `init` declined to run. OTP's `ignore`.
    #[error("the supervisor's init function declined the start")]
    Ignored,
    /// A start failed; the reason names the child, and its child, down to the cause.
    #[error("{0}")]
    Failed(ExitReason),
}

/// Policy that would have no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnusedPolicy {
    /// The path fits no child.
    #[error(
        "a policy is set for {0}, but the tree has no such child: correct the path, or remove its table"
    )]
    UnknownPath(Path),
    /// The table of a worker has a key of supervisors.
    #[error("{0} is a worker: move `strategy` and `auto_shutdown` to the table of its supervisor")]
    WorkerFlag(Path),
    /// The table of the root has a key of children.
    #[error(
        "the root has no supervisor: its table takes only `strategy`, `intensity`, `period` and `auto_shutdown`"
    )]
    RootPolicy,
    /// The table of a supervisor or a task sets a mailbox.
    #[error("{0} has no mailbox: move `mailbox` to the table of an actor")]
    NoMailbox(Path),
}

/// Reason why a tree has not run until a signal and then stopped gracefully.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub enum TreeRunError {
    /// The root gave up or was killed. No actor of the tree runs.
    #[error("the supervision tree has ended: {0}")]
    Ended(ExitReason),
    /// A second signal arrived during the stop. The remaining actors were killed.
    #[error("a second signal has aborted the stop of the supervision tree")]
    Aborted,
    /// The process cannot receive signals. The tree still runs.
    #[error("cannot listen for signals")]
    Signals(#[source] std::io::Error),
}
