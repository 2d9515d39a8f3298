//! Codes of the public errors of this crate.

use macula_core::error_code::ErrorCode::{
    Conflict, Failed, Forbidden, Full, Invalid, NotFound, Overloaded, Unauthenticated, Unavailable,
    Undecodable, Unknown, Unsupported,
};

use crate::dht::proto::node::DhtQueryError;
use crate::transport::tls;
use crate::{bootstrap, dht, names, pool, pubsub, remote, transport};

macula_core::error_codes! {
    bootstrap::InvalidSeed { _ => Invalid }
    dht::MembersUnknown { _ => Unavailable }
    dht::Error + may_have_run {
        Self::Failed(DhtQueryError::Refused(_)) | Self::Sign(_) | Self::TooLong(_) | Self::UnknownSpace { .. }
        | Self::TooLasting { .. } => Invalid,
        Self::Failed(DhtQueryError::NotProvided) => NotFound,
        Self::Failed(DhtQueryError::Busy(_)) => Overloaded,
        Self::Failed(DhtQueryError::Alone) | Self::MembersUnknown(_) => Unavailable,
        Self::Failed(DhtQueryError::Unanswered { .. }) | Self::Restarting | Self::TimedOut { .. } => Unknown,
        Self::Exhausted(_) => Full,
        // Some nodes may have stored the record.
        Self::Conflict { .. } => Failed,
    }
    names::LocateError {
        Self::Nobody { .. } => NotFound,
        Self::Directory(_) => Unavailable,
        Self::TooMany { .. } => Overloaded,
        Self::InvalidName(_) => Invalid,
    }
    pool::ConnectError {
        Self::Full { .. } => Overloaded,
        Self::NoAddress | Self::BackingOff { .. } | Self::Failed { .. } | Self::NotReady(_) => Unavailable,
    }
    pubsub::SubscriberUncertainty { _ => Unavailable }
    pubsub::InvalidPayload { _ => Undecodable }
    pubsub::PublishError + may_have_run {
        Self::InvalidTopic(_) | Self::Encode { .. } | Self::TooLarge { .. } => Invalid,
        Self::Forbidden { .. } => Forbidden,
        Self::Expired { .. } | Self::TimedOut { .. } => Overloaded,
        Self::TooManyTopics { .. } => Full,
        Self::SubscribersUnknown(_) => Unavailable,
    }
    pubsub::SubscribeError + may_have_run {
        Self::InvalidPattern(_) | Self::Group { .. } | Self::Queue { .. } => Invalid,
        Self::Forbidden { .. } => Forbidden,
        Self::Full { .. } => Full,
    }
    remote::CallError {
        Self::Refused(refusal) => refusal.code(),
        Self::Unavailable(why) => why.code(),
        Self::TimedOut { .. } | Self::Interrupted(_) => Unknown,
        Self::Failed(_) | Self::RemotePanic | Self::NotUnderstood(_) => Failed,
        error @ Self::TooLarge { .. } if error.may_have_run() => Failed,
        Self::TooLarge { .. } | Self::InvalidName(_) => Invalid,
        Self::Unsupported(_) => Unsupported,
    }
    remote::CallRefusal {
        Self::Busy(_) | Self::Overloaded(_) => Overloaded,
        Self::Forbidden(_) => Forbidden,
    }
    remote::Interruption { _ => Unknown }
    remote::ServeError + may_have_run {
        Self::InvalidName { .. } | Self::InvalidTopic(_) | Self::MetadataTooLong { .. } => Invalid,
        Self::Taken { .. } => Conflict,
        Self::Bootstrap { .. } => Unsupported,
        Self::Forbidden { .. } => Forbidden,
        Self::Full { .. } => Full,
    }
    remote::TooManyHeaders { _ => Invalid }
    remote::Unavailability {
        Self::NoProvider(_) | Self::NotServed(_) => NotFound,
        Self::Unentitled(_) => Forbidden,
        Self::Full { .. } => Overloaded,
        _ => Unavailable,
    }
    tls::IncompleteCredentials { _ => Invalid }
    tls::InvalidJoinToken { _ => Invalid }
    tls::PeerVerifyError { _ => Unauthenticated }
    transport::DialError {
        Self::Refused { .. } | Self::RefusedByPeer { .. } => Unauthenticated,
        Self::Busy { .. } => Overloaded,
        _ => Unavailable,
    }
}
