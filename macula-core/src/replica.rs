//! The author of replicated data: a replica is one incarnation of a node's state.

use serde::{Deserialize, Serialize};

/// Incarnation of a node's replicated state.
///
/// A node that has lost its writes must not continue as the replica that made them, so every
/// restart increases the incarnation. Replicas are ordered by node and then by incarnation, which
/// breaks ties between timestamps. The text form is `node.incarnation`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[expect(
    clippy::module_name_repetitions,
    reason = "it is imported by name, where `Id` says nothing"
)]
#[derive(derive_more::Display)]
#[display("{node}.{incarnation}")]
pub struct ReplicaId {
    /// The node, unique in its mesh.
    pub node: u64,
    /// Incarnation of the node's state. It only grows.
    pub incarnation: u64,
}

impl ReplicaId {
    /// Returns the replica of the node's next incarnation.
    #[must_use]
    pub const fn next_incarnation(self) -> Self {
        Self { node: self.node, incarnation: self.incarnation.saturating_add(1) }
    }
}

#[cfg(test)]
mod tests {
    use super::ReplicaId;

    #[test]
    fn replica_id_orders_by_node_before_incarnation() {
        let old = ReplicaId { node: 2, incarnation: 9 };
        assert!(old < ReplicaId { node: 3, incarnation: 1 });
        assert!(old < old.next_incarnation());
        assert_eq!(old.next_incarnation().to_string(), "2.10");
    }
}
