//! Handles of a node's voter.

use std::sync::Arc;

use macula_core::network::RequestHandler;
use macula_core::supervision::Handle;
use macula_platform_raft::actor::{RaftMsg, RaftSlot};
use macula_platform_storage::media::GuardedFolder;
use parking_lot::Mutex;

use super::joining::Joiner;
use crate::kv::{self, StoreServer};

/// Services that a voter offers to other nodes.
#[derive(Debug, Clone)]
pub struct VoterServices {
    /// Service for other Raft members.
    pub raft: Arc<dyn RequestHandler>,
    /// Service for key-value clients.
    pub kv: Arc<dyn RequestHandler>,
    /// Service for changes of the cluster.
    pub change: Arc<dyn RequestHandler>,
}

/// Handles of a node that can vote.
#[derive(Debug, Clone)]
pub struct VoterHandles {
    /// Services for other nodes.
    pub services: VoterServices,
    /// Raft member of the node.
    pub group: RaftSlot<kv::state::State>,
    /// Key-value service of the node.
    pub service: StoreServer,
    /// Actor of the member.
    pub raft: Handle<RaftMsg>,
    /// Actor of the service.
    pub counting: Handle<macula_core::supervision::RunTask>,
    /// Folder of the member, unless its files are in memory.
    pub folder: Option<GuardedFolder>,
    pub(super) joiner: Arc<Mutex<Joiner>>,
}
