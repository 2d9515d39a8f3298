//! Codes of the public errors of this crate.

use macula_core::error_code::ErrorCode::{Overloaded, Unavailable};

use crate::pool;

macula_core::error_codes! {
    pool::ConnectError {
        Self::Full { .. } => Overloaded,
        Self::NoAddress | Self::BackingOff { .. } | Self::Failed { .. } | Self::NotReady(_) => Unavailable,
    }
}
