//! Codes of the public errors of this crate.

use macula_core::error_code::ErrorCode::{Invalid, Overloaded, Unauthenticated, Unavailable};

use crate::{DialError, tls};

macula_core::error_codes! {
    tls::IncompleteCredentials { _ => Invalid }
    tls::InvalidJoinToken { _ => Invalid }
    tls::PeerVerifyError { _ => Unauthenticated }
    DialError {
        Self::Refused { .. } | Self::RefusedByPeer { .. } => Unauthenticated,
        Self::Busy { .. } => Overloaded,
        _ => Unavailable,
    }
}
