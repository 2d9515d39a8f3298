//! Support for nodes of release 0.1.0.
//!
//! These nodes store an issue of a provider that has expired from the beginning for over an hour,
//! and count it against the quota of its node. So a withdrawal is signed as an issue that expires
//! within seconds, with a mark that these nodes ignore.

use std::time::Duration;

/// Time for which a node that ignores the mark of a withdrawal still lists the provider. A node whose
/// clock is further ahead refuses the withdrawal, and lists the provider until its last issue expires.
pub(super) const UNMARKED_TTL: Duration = Duration::from_secs(5);
