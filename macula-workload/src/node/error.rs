//! Errors of a node.

use crate::config::{self};
use macula_core::identity::file::FileError;
use macula_core::path::{InvalidId, Path};
use macula_core::supervision::{AdminError, ExitReason, StartError};
use macula_infra::remote::ServeError;
use macula_platform::singleton::{self};
use std::fmt::{Display, Formatter};
use std::time::Duration;

/// Error message for workloads at a bootstrap node.
pub(super) const BOOTSTRAP: &str = "a bootstrap node runs no workloads";

/// Error of starting a node. The parts that had started were stopped again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration is wrong, or does not fit the tree. Nothing was started.
    #[error(transparent)]
    Config(#[from] config::Error),
    /// The tree did not start.
    #[error("the node did not start: {}", StartFailureCause(.0))]
    Start(StartError),
    /// The policies of a reload do not fit the running children.
    #[error(transparent)]
    Policies(AdminError),
    /// The platform tier cannot be built as it is configured. Nothing was started.
    #[error("platform: {0}")]
    Platform(#[from] macula_platform::tier::Error),
    /// The infrastructure tier cannot be built: an address is taken, for instance. Nothing was
    /// started.
    #[error(transparent)]
    Infrastructure(#[from] macula_infra::stack::Error),
    /// A bootstrap node was given workloads to run. Nothing was started.
    #[error("{BOOTSTRAP}, and {0} were declared")]
    Workloads(usize),
    /// The rules of access do not let the node vote, for instance. Nothing was started.
    #[error("consensus: {0}")]
    Serve(#[from] ServeError),
    /// The node has the files of a voter, and would not run that voter. Nothing was started.
    #[error(transparent)]
    VoterFiles(#[from] super::UnusedVoterFiles),
    /// The node's credentials cannot be used. Nothing was started.
    #[error("identity: {0}")]
    Identity(#[from] crate::identity::Error),
    /// An id that the tree needs is not one; never for the built-in tiers.
    #[error(transparent)]
    InvalidId(#[from] InvalidId),
    /// The data folder cannot be created. Nothing was started.
    #[error("node.data_folder: {0}")]
    DataFolder(#[source] FileError),
    /// The settings of the store for entities cannot be used. Nothing was started.
    #[error("entities.postgres_url_file: {0}")]
    EntityStore(String),
    /// The process cannot receive signals. Nothing was started.
    #[error("cannot listen for signals: {0}")]
    Signals(#[source] std::io::Error),
    /// The system starts no threads for the node. Nothing was started.
    #[error("cannot start the threads of the node: {0}")]
    Threads(#[source] std::io::Error),
    /// A signal asked for the stop, and the start did not complete within a second.
    #[error("stopped by {signal} during startup")]
    Interrupted {
        /// Name of the signal.
        signal: &'static str,
    },
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        Self::Start(error)
    }
}

/// Formats the cause of a failed start, after the path of the actor that failed.
struct StartFailureCause<'a>(&'a StartError);

impl Display for StartFailureCause<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        let StartError::Failed(first) = self.0 else { return self.0.fmt(f) };
        let mut path = Path::root();
        let mut reason = first;
        while let ExitReason::StartFailed { child, reason: cause } = reason {
            path = path.join(child);
            reason = cause;
        }

        let cause = reason.to_string();
        write!(f, "{path}: {}", cause.strip_prefix("error: ").unwrap_or(&cause))
    }
}

/// Error of starting a singleton.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SingletonError {
    /// The declaration is not valid.
    #[error(transparent)]
    Invalid(#[from] singleton::ElectedChildError),
    /// The workload tier does not take it.
    #[error(transparent)]
    Admin(#[from] AdminError),
}

/// Error of stopping a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StopError {
    /// The tree took longer than its bound to stop; what was left of it was killed.
    #[error("the node did not stop within {}", humantime::format_duration(*.bound))]
    TooSlow {
        /// The bound.
        bound: Duration,
    },
}

/// Error of a node that runs until a signal.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The process cannot receive signals. The node goes on running.
    #[error("cannot listen for signals: {0}")]
    Signals(#[from] std::io::Error),
    /// The node ended by itself, for instance because its supervisors restarted too often.
    #[error("the node ended unexpectedly: {0}")]
    Ended(ExitReason),
    /// A second signal came before the node had stopped.
    #[error("a second signal ({signal}) aborted the shutdown")]
    Aborted {
        /// Name of the signal.
        signal: &'static str,
    },
    /// The node did not stop in time.
    #[error(transparent)]
    Stop(#[from] StopError),
}
