//! The part of a node's supervision tree that replicates types, and its constructor arguments.

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;

use macula_core::audit::ChangeRecorder;
use macula_core::identity::NodeId;
use macula_core::network::{Caller, RequestHandler};
use macula_core::path::InvalidId;
use macula_core::supervision::{ChildSpec, Handle};

use super::actor;
use super::bucket_store::BucketStore;
use super::client::Crdts;
use super::config::{CrdtConfigError, ReplicationConfig};
use super::service::BucketFrameHandler;
use super::state::Kinds;

pub use super::actor::ReplicationTransport;
pub use super::bucket_store::{ReplicaOrigin, number_of};

/// Constructor arguments of a node's replicated types.
#[derive(Debug)]
pub struct ReplicatorParts {
    /// Settings of the node.
    pub settings: ReplicationConfig,
    /// Types that the node can read: the defaults and the user-defined ones.
    pub kinds: Kinds,
    /// Identity of the node.
    pub origin: ReplicaOrigin,
    /// Connections to the mesh.
    pub wiring: ReplicationTransport,
}

/// Handles to a node's replicated types. They are valid before the start and across restarts.
#[derive(Debug, Clone)]
pub struct Replicator {
    /// Client of the replicated types.
    pub crdts: Crdts,
    /// RPC service for other nodes.
    pub service: Arc<dyn RequestHandler>,
    /// Actor that sends the frames of replicas.
    pub actor: Handle<macula_core::supervision::RunTask>,
}

impl Replicator {
    /// Sets how to find out whether this node votes. Voters may evict members without a role.
    pub fn set_votes(&self, votes: impl Fn() -> bool + Send + Sync + 'static) {
        self.crdts.0.own_rights().set_votes(votes);
    }

    /// Sets how to find out whether the access rules deny another node a bucket. That node gets no frame of the bucket.
    pub fn set_denials(&self, is_denied: impl Fn(NodeId, &str) -> bool + Send + Sync + 'static) {
        self.crdts.0.own_rights().set_denials(Box::new(is_denied));
    }

    /// Stores the members of the node's buckets in a file, and reads those of the last run from it. Call this
    /// before the start. The node then holds these buckets again, and counts their members for levels.
    pub fn remember_members_in(&self, path: PathBuf) {
        self.crdts.0.remember_members_in(path);
    }

    /// Refuses each use of some buckets with a reason; `*` stands for all. Call this before the start.
    #[doc(hidden)]
    pub fn withhold(&self, buckets: Vec<String>, reason: &'static str) {
        self.crdts.0.withhold(buckets, reason);
    }

    /// Reports evictions of members to the audit of this node. The origin of an eviction is the
    /// node that has reported it to this one, and may only have forwarded it.
    pub fn report_changes_to(&self, node: NodeId, audit: Arc<dyn ChangeRecorder>) {
        self.crdts.0.outputs().connect_audit(node, audit);
    }
}

/// Error when the replicated types are built. Nothing was built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// Invalid settings.
    #[error(transparent)]
    Settings(#[from] CrdtConfigError),
    /// Invalid name in the supervision tree.
    #[error(transparent)]
    Id(#[from] InvalidId),
}

/// Creates the child `crdt`, and the handles to it.
///
/// # Errors
///
/// [`BuildError`].
pub fn worker(parts: ReplicatorParts) -> Result<(ChildSpec, Replicator), BuildError> {
    let ReplicatorParts { settings, kinds, origin, wiring } = parts;
    let node = origin.node;
    let store = BucketStore::new(settings, kinds, origin)?;
    if let Some(rights) = wiring.call.own_rights() {
        store.own_rights().connect(Caller::new(node, rights));
    }

    let (spec, actor) = actor::worker(store.clone(), wiring)?.split();
    let service = Arc::new(BucketFrameHandler(store.clone()));
    Ok((spec, Replicator { crdts: Crdts(store), service, actor }))
}
