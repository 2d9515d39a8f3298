//! Files of the platform tier, whose damage is detected.
//!
//! [`media`] has the folder of a node and the databases in it. Each row is [`checksummed`].

// Design decisions: `macula-platform/raft/DESIGN.md`, `macula-workload/operations/DESIGN.md`.

/// Returns true if a test has planted this bug: `planted!(self.bug, bug::EntityDefect::RepliesBeforeCommit)`.
///
/// Only test builds contain the bugs and their types.
#[doc(hidden)]
#[macro_export]
macro_rules! planted {
    ($found:expr, $bug:path) => {{
        #[cfg(test)]
        let planted = $found == Some($bug);
        #[cfg(not(test))]
        let planted = false;
        planted
    }};
}

pub mod checksummed;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
pub mod media;
mod os;
