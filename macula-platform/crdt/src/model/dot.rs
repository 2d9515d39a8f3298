//! Identifiers of updates.

use macula_core::replica::ReplicaId;

/// Identifier of one update of one replica in one bucket. No two updates of a bucket have the same
/// dot.
///
/// Dots are ordered by replica, then by counter. The display form is `node.incarnation:counter`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, derive_more::Display,
)]
#[display("{replica}:{counter}")]
pub struct Dot {
    /// Replica that made the update.
    pub replica: ReplicaId,
    /// Sequence number of the update at that replica, from 1.
    pub counter: u64,
}
