//! Identifiers of updates.

use std::fmt::Display;

use macula_core::replica::ReplicaId;

/// Identifier of one update of one replica in one bucket. No two updates of a bucket have the same
/// dot.
///
/// Dots are ordered by replica, then by counter. The display form is `node.incarnation:counter`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Dot {
    /// Replica that made the update.
    pub replica: ReplicaId,
    /// Sequence number of the update at that replica, from 1.
    pub counter: u64,
}

impl Display for Dot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.replica, self.counter)
    }
}
