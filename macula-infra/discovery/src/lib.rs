//! Discovery of nodes, records and providers.
//!
//! [`bootstrap`] finds the mesh, and [`membership`] tracks its live nodes. [`dht`] finds nodes, records and providers.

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

pub mod bootstrap;
mod compat;
pub mod dht;
mod error_codes;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
pub mod membership;
mod os;
#[doc(hidden)]
pub mod registration;
#[doc(hidden)]
pub mod retry_throttle;
mod round_trip;
