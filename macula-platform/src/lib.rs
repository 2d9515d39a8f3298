//! Platform tier of Macula: consensus and shared state.
//!
//! This crate handles nodes, keys and values, and no bytes between nodes: its manifest has no
//! dependency on a transport. Replicated state has two kinds. State that needs consensus is below
//! `consensus`. State that any node may write at any time, and that converges, is below
//! `replicator`. [`tier::spec`] builds the tier as one child of a root.

/// Returns true if a test has planted this bug: `planted!(self.config.bug, bug::ElectionDefect::ReportsExpiredElection)`.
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
pub mod crdt;
pub mod election;
pub mod entity;
mod error_codes;
pub mod kv;
pub mod metrics;
pub mod raft;
pub mod registers;
pub mod singleton;
pub mod supervised_task;
pub mod tier;
