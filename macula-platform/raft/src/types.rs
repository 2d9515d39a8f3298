//! Types of openraft for this cluster: its members, and the content of its log.

use std::fmt::{Debug, Display};

use bytes::Bytes;
use macula_core::identity::{InvalidNodeId, NodeId};
use openraft::EmptyNode;
use serde::{Deserialize, Serialize};

pub use super::command::Command;
pub use super::runtime::RaftRuntime;
use super::snapshots::SnapshotReader;

openraft::declare_raft_types!(
    /// Types of the cluster.
    pub Types:
        D = Command,
        R = Bytes,
        NodeId = MemberId,
        Node = EmptyNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = SnapshotReader,
        AsyncRuntime = RaftRuntime,
);

/// Position of an entry: the leader that wrote it, and its index.
pub type LogId = openraft::LogId<MemberId>;
/// Vote of a member: the candidate, and the term.
pub type Vote = openraft::Vote<MemberId>;
/// An entry of the log.
pub type RaftEntry = openraft::Entry<Types>;
/// Voters and learners, and the entry since which they apply.
pub type StoredMembership = openraft::StoredMembership<MemberId, EmptyNode>;
/// Description of a snapshot.
pub type SnapshotMeta = openraft::SnapshotMeta<MemberId, EmptyNode>;
/// Storage failure that is reported to openraft.
pub type StorageError = openraft::StorageError<MemberId>;

/// Member of the cluster: a node, and the incarnation of its log.
///
/// A vote, and an entry that was acknowledged, are promises of a log. A node that has lost its log
/// cannot fulfil them, so it returns as another member. Raft assumes that no member forgets (Ongaro
/// and Ousterhout, *In Search of an Understandable Consensus Algorithm*, 2014).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct MemberId {
    #[serde(with = "serde_bytes")]
    node: [u8; 32],
    #[serde(rename = "life")]
    incarnation: u64,
}

impl MemberId {
    /// Creates the id of a node as long as it has the log of this incarnation.
    #[must_use]
    pub const fn new(node: NodeId, incarnation: u64) -> Self {
        Self { node: *node.as_bytes(), incarnation }
    }

    /// Returns the node.
    ///
    /// # Errors
    ///
    /// [`InvalidNodeId`] if a peer has named a member with an invalid node id.
    pub fn node(&self) -> Result<NodeId, InvalidNodeId> {
        NodeId::from_bytes(self.node)
    }

    /// Returns the 32 bytes of the node's id.
    pub const fn node_bytes(&self) -> &[u8; 32] {
        &self.node
    }

    /// Returns the incarnation of the node's log.
    #[must_use]
    pub const fn incarnation(&self) -> u64 {
        self.incarnation
    }
}

impl Display for MemberId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.node() {
            Ok(node) => write!(f, "{}/{:x}", node.short(), self.incarnation),
            Err(_none) => write!(f, "?/{:x}", self.incarnation),
        }
    }
}

impl Debug for MemberId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        Display::fmt(self, f)
    }
}

/// openraft's own tests number members.
#[cfg(any(test, feature = "harness"))]
impl From<u64> for MemberId {
    fn from(number: u64) -> Self {
        Self { node: [0; 32], incarnation: number }
    }
}
