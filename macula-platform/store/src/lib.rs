//! The replicated key-value store, and the elections that build on it.
//!
//! [`kv`] has the store, and [`consensus`] the supervision subtree of a voter or client. [`election`] elects leaders by
//! leases of the store, and a [`singleton`] runs only on the node of a leader.

/// Returns true if a test has planted this bug: `planted!(self.config.bug, bug::ElectionDefect::CountsFromResponse)`.
///
/// Only test builds contain the bugs and their types.
macro_rules! planted {
    ($found:expr, $bug:path) => {{
        #[cfg(test)]
        let planted = $found == Some($bug);
        #[cfg(not(test))]
        let planted = false;
        planted
    }};
}

#[doc(hidden)]
pub mod compat;
pub mod consensus;
pub mod election;
mod error_codes;
pub mod kv;
pub mod singleton;
