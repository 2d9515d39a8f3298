//! Codes of the public errors of this crate.

use macula_core::error_code::ErrorCode::{
    Conflict, Failed, Forbidden, Full, Invalid, Unavailable, Undecodable, Unknown, Unsupported,
};

use crate::{Error, UpdateFailure, limits, registers};

macula_core::error_codes! {
    Error + may_have_run {
        Self::Failed(failure) => failure.code(),
        Self::NoBucket { .. } | Self::BucketTooLong { .. } | Self::Encode { .. } => Invalid,
        Self::Forbidden { .. } => Forbidden,
        Self::BucketsMax { .. } => Full,
        Self::Closed { .. } => Unavailable,
        Self::DiskFull { .. } | Self::NoAnswer { .. } => Unknown,
        Self::Decode { .. } => Undecodable,
    }
    UpdateFailure + may_have_run {
        Self::Refused(refusal) => refusal.code(),
        // A write is stored on this node.
        Self::NotReached { .. } | Self::MembersUnknown { .. } | Self::Busy { .. } => Failed,
        Self::NotCovered | Self::Leaving | Self::NotLoaded => Unavailable,
        Self::Used => Conflict,
    }
    limits::InvalidLimit { _ => Invalid }
    limits::UpdateRefused {
        Self::KeyEmpty | Self::KeyTooLong { .. } | Self::ElementTooLong { .. } | Self::ValueTooLong { .. } => Invalid,
        Self::OtherKind { .. } => Conflict,
        Self::UnknownKind(_) => Unsupported,
        _ => Full,
    }
    registers::Error + may_have_run {
        Self::Refused(refusal) => refusal.code(),
        Self::Call(error) => error.code(),
        Self::Encode { .. } => Invalid,
        Self::Decode { .. } => Undecodable,
        Self::Types(error) => error.code(),
    }
}
