//! Stable codes of errors, by which programs decide what to do next.
//!
//! Each public error has a method `code`. The admin endpoint and the JSON of the `macula` command show the same codes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Kind of an error. Unless the code [says so](Self::may_have_run), the operation has had no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ErrorCode {
    /// An argument or a setting is invalid. The same request fails again.
    Invalid,
    /// The named thing does not exist.
    NotFound,
    /// The caller has not proved its identity.
    Unauthenticated,
    /// The caller lacks a permission.
    Forbidden,
    /// The current state does not allow the operation. Read that state, and decide again.
    Conflict,
    /// A quota or a fixed limit is reached. Remove something first.
    Full,
    /// Too many operations are in progress. Try again later.
    Overloaded,
    /// A node or a subsystem cannot be reached. Try again later.
    Unavailable,
    /// The other side cannot do this: it may run another release.
    Unsupported,
    /// A stored or received value is not of the expected type.
    Undecodable,
    /// A stream has missed events. Read the current state, and continue from there.
    Gap,
    /// The operation has begun, and has failed or is done only in part.
    Failed,
    /// The outcome is unknown: the operation may have had its effect, or may still have it.
    #[serde(other)]
    Unknown,
}

impl ErrorCode {
    /// All codes of this release.
    pub const ALL: &[Self] = &[
        Self::Invalid,
        Self::NotFound,
        Self::Unauthenticated,
        Self::Forbidden,
        Self::Conflict,
        Self::Full,
        Self::Overloaded,
        Self::Unavailable,
        Self::Unsupported,
        Self::Undecodable,
        Self::Gap,
        Self::Failed,
        Self::Unknown,
    ];

    /// Returns true if the operation may have had an effect, so that a retry may have it twice.
    #[must_use]
    pub const fn may_have_run(self) -> bool {
        matches!(self, Self::Failed | Self::Unknown)
    }
}

/// Writes the name in JSON, such as `not_found`.
impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Gives error types the method `code`, by one arm for each pattern. With `+ may_have_run`, they get that method too.
#[doc(hidden)]
#[macro_export]
macro_rules! error_codes {
    ($($type:ident$(::$path:ident)*$(<$generic:ident>)? $(+ $may_have_run:ident)? { $($arms:tt)* })*) => {$(
        impl$(<$generic>)? $type$(::$path)*$(<$generic>)? {
            /// Returns the stable code of the error.
            #[must_use]
            pub const fn code(&self) -> $crate::error_code::ErrorCode {
                match self { $($arms)* }
            }

            $(
                /// Returns true if the operation may have had an effect, so that a retry may have it twice.
                #[must_use]
                pub const fn $may_have_run(&self) -> bool {
                    self.code().may_have_run()
                }
            )?
        }
    )*};
}

mod table {

    use super::ErrorCode::{
        Conflict, Failed, Full, Invalid, NotFound, Overloaded, Unavailable, Unknown,
    };
    use crate::{
        ActorCallError, AdminError, ExitReason, PartitionError, PoolError, SendError, StartError,
        path,
    };

    error_codes! {
        path::InvalidId { _ => Invalid }
        ExitReason { _ => Failed }
        ActorCallError + may_have_run {
            Self::Full { .. } | Self::Behind => Overloaded,
            Self::Unavailable(_) | Self::StartFailed => Unavailable,
            Self::OwnHandler => Invalid,
            Self::ChildrenMax(_) => Full,
            Self::Failed => Failed,
            Self::Timeout(_) | Self::NoReply => Unknown,
        }
        AdminError + may_have_run {
            Self::AlreadyPresent(_) | Self::AlreadyStarted(_) | Self::Running(_) | Self::Restarting(_) => Conflict,
            Self::Temporary(_) | Self::Dynamic | Self::Illegal(_) | Self::DuplicateId(_) | Self::MissingId
            | Self::InvalidId(_) | Self::Refused(_) | Self::Policy { .. } => Invalid,
            Self::NotFound(_) => NotFound,
            Self::StartFailed(_) => Failed,
            Self::ChildrenMax(_) => Full,
            Self::Busy => Overloaded,
            Self::ShuttingDown => Unavailable,
            Self::Unavailable => Unknown,
        }
        PartitionError + may_have_run {
            Self::Count(_) | Self::InvalidId(_) => Invalid,
            Self::Partition { .. } => Failed,
        }
        PoolError + may_have_run {
            Self::Full { .. } => Overloaded,
            Self::WorkerExited(_) => Failed,
            Self::Stopped => Unknown,
        }
        SendError<M> + may_have_run {
            Self::Full { .. } => Overloaded,
            Self::Unavailable { .. } => Unavailable,
        }
        crate::TreeRunError {
            Self::Ended(_) | Self::Aborted => Failed,
            Self::Signals(_) => Unavailable,
        }
        crate::UnusedPolicy { _ => Invalid }
        StartError {
            Self::Illegal { .. } => Invalid,
            Self::Ignored | Self::Failed(_) => Failed,
        }
    }
}
