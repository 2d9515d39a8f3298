//! Servers that have the rows of the shards. Each has its own commits and requests for epochs, so that it delays no other one.

use std::sync::Arc;

use crate::address::ShardId;
use crate::store::servers::{PartitionServer, StoreServerId, StoreServers};

/// Servers of the store; `None` if it has only one.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ShardServers(pub(super) Option<Arc<StoreServers>>);

impl ShardServers {
    pub(super) const fn are_several(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn id_of(&self, shard: &ShardId) -> StoreServerId {
        self.of(shard).map(|server| server.id).unwrap_or_default()
    }

    /// Returns the reason why the server of a shard is down. Only one of several servers counts as down.
    pub(super) fn failure_of(&self, shard: &ShardId) -> Option<&str> {
        self.of(shard)?.failure.as_deref()
    }

    fn of(&self, shard: &ShardId) -> Option<&PartitionServer> {
        self.0.as_ref()?.of(shard.number)
    }
}
