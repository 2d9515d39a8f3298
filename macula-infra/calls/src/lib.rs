//! Calls between nodes.
//!
//! [`remote`] calls the actors of a known node, and [`names`] finds the nodes that serve a name. [`rpc`] calls procedures
//! by name, with single responses or with streams.

/// Returns true if a test has planted this bug: `planted!(self.config.bug, bug::PoolDefect::NoSingleFlight)`.
///
/// Builds without the simulator contain neither the bugs nor their types.
macro_rules! planted {
    ($found:expr, $bug:path) => {{
        #[cfg(any(test, feature = "turmoil"))]
        let planted = $found == Some($bug);
        #[cfg(not(any(test, feature = "turmoil")))]
        let planted = false;
        planted
    }};
}

mod compat;
mod error_codes;
pub mod names;
pub mod remote;
pub mod rpc;
#[doc(hidden)]
pub mod trace;
