//! Another node, whose actors can be called.

use std::sync::Arc;

use macula_core::driver::Wake;
use macula_core::identity::NodeId;
use macula_core::supervision::Handle;
use macula_infra_discovery::membership::Membership;
use macula_infra_peers::link::ConnectionGuard;
use macula_infra_peers::pool::Pool;

use super::error::{CallError, Unavailability};
use super::metrics::CallMetrics;
use super::serve::ServiceRegistry;

/// Dependencies of callers: the connections of the node, and the names that it serves itself.
#[derive(Debug, Clone)]
pub struct CallContext {
    /// Connections of this node.
    pub pool: Pool,
    /// Names that this node serves.
    pub served: ServiceRegistry,
    /// Actor that makes connections. It is restarted until the node has stopped.
    pub policy: Handle<Wake>,
    /// Source of the nodes that are gone.
    pub membership: Membership,
    /// Metrics of calls to actors.
    pub metrics: Arc<CallMetrics>,
}

impl CallContext {
    pub(crate) fn node(&self) -> NodeId {
        self.pool.node()
    }

    /// Returns a handle to the actors of a node.
    pub fn remote(&self, node: NodeId) -> Remote {
        Remote { calling: self.clone(), node }
    }

    /// Returns the maximum length of a request or response, in bytes.
    pub fn body_len_max(&self) -> usize {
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
/// # async fn example(remote: macula_infra_calls::remote::Remote) -> Result<(), macula_infra_calls::remote::CallError> {
/// let scores = remote.handle::<String, u32>("scores");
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
