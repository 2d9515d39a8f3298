//! Codes of the public errors of this crate.

use macula_core::error_code::ErrorCode::{
    Conflict, Failed, Forbidden, Full, Invalid, NotFound, Overloaded, Unavailable, Unknown,
    Unsupported,
};

use crate::{names, remote};

macula_core::error_codes! {
    names::LocateError {
        Self::Nobody { .. } => NotFound,
        Self::Directory(_) => Unavailable,
        Self::TooMany { .. } => Overloaded,
        Self::InvalidName(_) => Invalid,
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
}
