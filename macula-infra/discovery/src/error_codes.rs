//! Codes of the public errors of this crate.

use macula_core::error_code::ErrorCode::{
    Failed, Full, Invalid, NotFound, Overloaded, Unavailable, Unknown,
};

use crate::dht::proto::node::DhtQueryError;
use crate::{bootstrap, dht};

macula_core::error_codes! {
    bootstrap::InvalidSeed { _ => Invalid }
    dht::MembersUnknown { _ => Unavailable }
    dht::Error + may_have_run {
        Self::Failed(DhtQueryError::Refused(_)) | Self::Sign(_) | Self::TooLong(_) | Self::UnknownSpace { .. }
        | Self::TooLasting { .. } => Invalid,
        Self::Failed(DhtQueryError::NotProvided) => NotFound,
        Self::Failed(DhtQueryError::Busy(_)) => Overloaded,
        Self::Failed(DhtQueryError::Alone | DhtQueryError::NoReplica { .. }) | Self::MembersUnknown(_)
        | Self::ClockSkew(_) => Unavailable,
        Self::Failed(DhtQueryError::Unanswered { .. }) | Self::Restarting | Self::TimedOut { .. } => Unknown,
        Self::Exhausted(_) => Full,
        // Some nodes may have stored the record.
        Self::Conflict { .. } => Failed,
    }
}
