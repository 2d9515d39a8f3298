//! Another node, whose actors can be called.

use std::sync::Arc;

use macula_core::driver::Wake;
use macula_core::identity::NodeId;
use macula_core::supervision::Handle;

use super::error::{CallError, Unavailability};
use super::metrics::CallMetrics;
use super::serve::ServiceRegistry;
use crate::link::ConnectionGuard;
use crate::membership::Membership;
use crate::pool::Pool;

/// Dependencies of callers: the connections of the node, and the names that it serves itself.
#[derive(Debug, Clone)]
pub(crate) struct CallContext {
    pub(crate) pool: Pool,
    pub(crate) served: ServiceRegistry,
    /// Actor that makes connections. It is restarted until the node has stopped.
    pub(crate) policy: Handle<Wake>,
    /// Source of the nodes that are gone.
    pub(crate) membership: Membership,
    pub(crate) metrics: Arc<CallMetrics>,
}

impl CallContext {
    pub(crate) fn node(&self) -> NodeId {
        self.pool.node()
    }

    pub(crate) fn body_len_max(&self) -> usize {
        self.pool.limits().body_len_max
    }

    pub(crate) async fn link(&self, node: NodeId) -> Result<ConnectionGuard, CallError> {
        tokio::select! {
            biased;
            link = self.pool.link(node) => link.map_err(CallError::from),
            // No later incarnation exists, so this waits until the node has stopped.
            _ = self.policy.wait_restarted(u64::MAX) => {
                Err(CallError::Unavailable(Unavailability::Stopped))
            }
        }
    }
}

/// Another node, whose actors can be called.
///
/// ```no_run
/// # async fn example(mesh: macula_infra::mesh::Mesh, node: macula_core::identity::NodeId) -> Result<(), macula_infra::remote::CallError> {
/// let scores = mesh.remote(node).handle::<String, u32>("scores");
/// let points = scores.call(&"ada".to_owned()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Remote {
    pub(crate) calling: CallContext,
    pub(crate) node: NodeId,
}

impl Remote {
    /// Returns the id of the node.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }
}
