//! Connections to nodes behind NATs and firewalls.
//!
//! [`relay`] forwards datagrams to nodes that cannot be dialled, and [`nat`] replaces relayed connections with direct ones.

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

pub mod nat;
pub mod relay;
#[cfg(test)]
mod tests;
