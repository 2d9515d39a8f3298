//! Codes of the public errors of this crate.

use macula_core::error_code::ErrorCode::{Conflict, Forbidden, Invalid, Unavailable, Unknown};

use crate::admin::{self, nodes};
use crate::{drain, telemetry};

macula_core::error_codes! {
    admin::Error + may_have_run {
        Self::Failed { code, .. } => *code,
        Self::Wrong(_) => Invalid,
        Self::NotYours { .. } => Forbidden,
        Self::NotThere { .. } | Self::Hangs { .. } => Unavailable,
        Self::TimedOut { .. } | Self::Unfinished { .. } | Self::CutOff { .. } | Self::Ended { .. }
        | Self::NoAnswer { .. } | Self::Refused(_) => Unknown,
    }
    drain::CancelDrainError + may_have_run { _ => Conflict }
    nodes::NodeResolveError { _ => Invalid }
    telemetry::AlreadyInstalled { _ => Conflict }
}

#[cfg(feature = "log")]
macula_core::error_codes! {
    telemetry::LogSetupError {
        Self::Invalid { .. } => Invalid,
        Self::Thread(_) => macula_core::error_code::ErrorCode::Failed,
        Self::Installed => Conflict,
    }
}
