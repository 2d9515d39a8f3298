//! Id of a node in messages and stored data.

use macula_core::identity::{InvalidNodeId, NodeId};
use serde::{Deserialize, Serialize};

use macula_platform_raft::types::MemberId;

/// Unchecked id of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(in crate::kv) struct RawNodeId(#[serde(with = "serde_bytes")] [u8; 32]);

impl RawNodeId {
    pub(in crate::kv) fn node(self) -> Result<NodeId, InvalidNodeId> {
        NodeId::from_bytes(self.0)
    }
}

impl From<NodeId> for RawNodeId {
    fn from(node: NodeId) -> Self {
        Self(*node.as_bytes())
    }
}

impl From<MemberId> for RawNodeId {
    fn from(member: MemberId) -> Self {
        Self(*member.node_bytes())
    }
}
