//! The error of programs, which all errors of this crate convert into.

mod codes;

use std::fmt::Debug;

use macula_core::error_code::ErrorCode;
use macula_core::identity::InvalidNodeId;
use macula_core::path::InvalidId;
use macula_core::supervision::{
    ActorCallError, AdminError, PartitionError, PoolError, SendError, StartError,
};
use macula_core::topic::InvalidTopic;
use macula_infra::names::LocateError;
use macula_infra::pool::ConnectError;
use macula_infra::pubsub::{InvalidPayload, PublishError, SubscribeError};
use macula_infra::remote::{CallError, ServeError};
use macula_platform::election::fence::{GuardError, Stale};
use macula_platform::election::{self, LeaderDeposed};
use macula_platform::jobs::EnqueueAllError;
use macula_platform::kv::{self, WatchError};
use macula_platform::singleton::ElectedChildError;
use macula_platform::{crdt, entity, registers};

use crate::node::{CancelDrainError, RunError, SingletonError, StopError};
#[cfg(feature = "log")]
use crate::telemetry::LogSetupError;
use crate::{config, dht, identity, node};

/// Result with the [`Error`] of this crate, unless another type is given.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Error of a program. All errors of this crate convert into it, so that `?` works.
///
/// ```
/// use macula_workload::{Error, Result};
///
/// fn ports(text: &str) -> Result<Vec<u16>> {
///     text.split(',').map(|port| port.parse().map_err(Error::other)).collect()
/// }
///
/// assert_eq!(ports("80,443")?, [80, 443]);
/// let error = ports("80,http").unwrap_err();
/// assert_eq!(error.to_string(), "invalid digit found in string");
/// # Ok::<(), Error>(())
/// ```
///
/// `Debug` writes a text for people with all causes, because `main` prints errors in this form.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration is not valid.
    #[error(transparent)]
    Config(#[from] config::Error),
    /// The identity of the node cannot be used.
    #[error(transparent)]
    Identity(#[from] identity::Error),
    /// The node did not start.
    #[error(transparent)]
    Node(Box<node::Error>),
    /// The node ended unexpectedly, or did not stop in time.
    #[error(transparent)]
    Run(#[from] RunError),
    /// The drain of a node that is stopping was not cancelled.
    #[error(transparent)]
    Stopping(#[from] CancelDrainError),
    /// A supervisor refused a request, such as the start of a child.
    #[error(transparent)]
    Supervisor(#[from] AdminError),
    /// A supervision tree did not start.
    #[error(transparent)]
    Tree(#[from] StartError),
    /// The partitions of a supervisor cannot be created or changed.
    #[error(transparent)]
    Partition(#[from] PartitionError),
    /// A singleton was not started.
    #[error(transparent)]
    Singleton(#[from] SingletonError),
    /// An actor of this node did not accept a message, or did not respond.
    #[error(transparent)]
    Actor(#[from] ActorCallError),
    /// A pool has no result for a job.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// An id of an actor is not valid.
    #[error(transparent)]
    InvalidId(#[from] InvalidId),
    /// A topic or pattern is not valid.
    #[error(transparent)]
    InvalidTopic(#[from] InvalidTopic),
    /// A request to the key-value store failed.
    #[error(transparent)]
    Kv(#[from] kv::Error),
    /// A watch of the key-value store ended.
    #[error(transparent)]
    Watch(#[from] WatchError),
    /// A file is not a valid backup of the key-value store.
    #[error(transparent)]
    Backup(#[from] kv::InvalidBackup),
    /// A request to an election failed.
    #[error(transparent)]
    Election(#[from] election::Error),
    /// The leadership of this node has ended.
    #[error(transparent)]
    Deposed(#[from] LeaderDeposed),
    /// A guarded write failed.
    #[error(transparent)]
    Guard(#[from] GuardError),
    /// A token is not the newest.
    #[error(transparent)]
    Stale(#[from] Stale),
    /// An operation on a replicated data type failed.
    #[error(transparent)]
    Crdt(#[from] crdt::Error),
    /// An operation on a register failed.
    #[error(transparent)]
    Register(#[from] registers::Error),
    /// An operation on an entity has failed.
    #[error(transparent)]
    Entity(#[from] entity::Error),
    /// A message was not published.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// A subscription was refused.
    #[error(transparent)]
    Subscribe(#[from] SubscribeError),
    /// A payload is not of the expected type.
    #[error(transparent)]
    Payload(#[from] InvalidPayload),
    /// An actor or procedure is not served.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// A call of another node failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The node that serves a name was not found.
    #[error(transparent)]
    Locate(#[from] LocateError),
    /// No connection to another node.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A text is not the id of a node.
    #[error(transparent)]
    InvalidNodeId(#[from] InvalidNodeId),
    /// The log of the process did not start.
    #[cfg(feature = "log")]
    #[error(transparent)]
    Log(#[from] LogSetupError),
    /// An operation of the distributed hash table failed.
    #[error(transparent)]
    Dht(#[from] dht::Error),
    /// Another part of Macula failed. The box has its error.
    #[error("{1}")]
    Subsystem(ErrorCode, #[source] Box<dyn std::error::Error + Send + Sync>),
    /// A file or socket failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// An error of the program itself.
    #[error(transparent)]
    Other(#[from] Box<dyn std::error::Error + Send + Sync>),
}

impl Error {
    /// Converts any other error, or a text.
    pub fn other(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Other(error.into())
    }
}

impl Debug for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&crate::error_text::describe(self))
    }
}

impl From<node::Error> for Error {
    fn from(error: node::Error) -> Self {
        Self::Node(Box::new(error))
    }
}

impl From<EnqueueAllError> for Error {
    fn from(error: EnqueueAllError) -> Self {
        Self::Entity(error.into())
    }
}

impl From<StopError> for Error {
    fn from(error: StopError) -> Self {
        Self::Run(error.into())
    }
}

impl From<ElectedChildError> for Error {
    fn from(error: ElectedChildError) -> Self {
        Self::Singleton(error.into())
    }
}

/// The message is dropped.
impl<M> From<SendError<M>> for Error {
    fn from(error: SendError<M>) -> Self {
        Self::Actor(error.into())
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, Result};
    use macula_core::path::ChildId;
    use macula_core::topic::Topic;
    use macula_platform::kv;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot save the score")]
    struct Unsaved(#[source] std::io::Error);

    #[test]
    fn errors_of_all_parts_convert_into_program_error() {
        fn invalid_id() -> Result<ChildId> {
            Ok(ChildId::new("a/b")?)
        }
        fn invalid_topic() -> Result<Topic> {
            Ok(Topic::new("a..b")?)
        }
        fn changing() -> Result<()> {
            Err(kv::Error::Changing)?
        }
        assert!(matches!(invalid_id(), Err(Error::InvalidId(_))));
        assert!(matches!(invalid_topic(), Err(Error::InvalidTopic(_))));
        assert!(matches!(changing(), Err(Error::Kv(kv::Error::Changing))));
    }

    #[test]
    fn debug_text_of_program_error_has_each_cause_once() {
        let error = Error::other(Unsaved(std::io::Error::other("the disk is full")));
        assert_eq!(format!("{error:?}"), "cannot save the score: the disk is full");
        assert_eq!(format!("{:?}", Error::other("out of tea")), "out of tea");
    }

    #[test]
    fn program_error_is_small_enough_for_results() {
        assert!(size_of::<Error>() <= 128, "{} bytes", size_of::<Error>());
    }

    #[test]
    fn program_error_keeps_code_and_text_of_its_cause() {
        use macula_core::supervision::Availability;

        use super::{ElectedChildError, ErrorCode, InvalidId, SendError, StopError, node};

        let bound = std::time::Duration::from_secs(3);
        let errors: [(Error, _, _); 6] = [
            (node::Error::Workloads(2).into(), ErrorCode::Invalid, "2 were declared"),
            (StopError::TooSlow { bound }.into(), ErrorCode::Failed, "within 3s"),
            (ElectedChildError::Id(InvalidId::Empty).into(), ErrorCode::Invalid, "not be empty"),
            (
                SendError::Full { message: (), capacity: 4 }.into(),
                ErrorCode::Overloaded,
                "4 messages",
            ),
            (
                SendError::Unavailable { message: (), presence: Availability::Restarting }.into(),
                ErrorCode::Unavailable,
                "is restarting",
            ),
            (crate::admin::Error::Wrong("no key".to_owned()).into(), ErrorCode::Invalid, "no key"),
        ];
        for (error, code, text) in errors {
            assert_eq!(error.code(), code, "{error}");
            crate::tests::assert_contains(error, text);
        }
    }
}
