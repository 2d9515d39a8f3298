//! Connections to peers, and the rights of those peers.
//!
//! [`link`] runs one connection, and passes its frames to the services. [`pool`] keeps one connection to each peer.
//! [`access`] decides which requests a peer may make.

// Design decisions: `macula-infra/peers/DESIGN.md`, `macula-infra/discovery/DESIGN.md`.

/// Returns true if a test has planted this bug: `planted!(self.config.bug, bug::PoolDefect::NoSingleFlight)`.
///
/// Builds without the simulator contain neither the bugs nor their types.
#[doc(hidden)]
#[macro_export]
macro_rules! planted {
    ($found:expr, $bug:path) => {{
        #[cfg(any(test, feature = "turmoil"))]
        let planted = $found == Some($bug);
        #[cfg(not(any(test, feature = "turmoil")))]
        let planted = false;
        planted
    }};
}

pub mod access;
#[doc(hidden)]
pub mod actor_inbox;
#[doc(hidden)]
pub mod entitlement;
mod error_codes;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
pub mod link;
#[doc(hidden)]
pub mod outbound;
mod pacing;
pub mod pool;
