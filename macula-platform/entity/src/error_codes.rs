//! Codes of the public errors of this crate.

use macula_core::error_code::ErrorCode::{
    Conflict, Failed, Forbidden, Full, Invalid, Overloaded, Unavailable, Undecodable, Unknown,
    Unsupported,
};

use crate::{EntityStoreError, Error};

macula_core::error_codes! {
    Error + may_have_run {
        Self::Invalid(_) => Invalid,
        Self::Forbidden(_) => Forbidden,
        Self::Unsupported(_) => Unsupported,
        Self::Undecodable(_) => Undecodable,
        Self::Failed(_) => Failed,
        Self::Cycle(_) | Self::Conflict(_) => Conflict,
        Self::Full(_) => Full,
        Self::Overloaded(_) => Overloaded,
        Self::Unavailable(_) => Unavailable,
        Self::Unknown(_) => Unknown,
    }
    EntityStoreError + may_have_run {
        Self::Fenced => Conflict,
        Self::Full(_) => Full,
        Self::Failed(_) => Unknown,
        Self::Moved => Unavailable,
    }
}
