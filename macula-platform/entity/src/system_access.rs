//! Services of a node for its [system kind](crate::system_kind).

use std::any::Any;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_platform_store::kv::Kv;

use crate::address::EntityAddress;
use crate::error::Error;
use crate::operator::deletion::absent_keepers::answer_all;
use crate::placement::table::system_keys;
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::service;
use crate::system_kind::SystemKind;
use crate::wire::{Request, Response};

/// Runtime of a node, as the system kind uses it.
#[derive(Debug, Clone, Copy)]
pub struct SystemAccess<'a>(pub &'a EntityRuntime);

impl<'a> SystemAccess<'a> {
    /// Returns the system kind of the runtime; `None` if that has another type.
    #[must_use]
    pub fn kind<K: SystemKind>(self) -> Option<&'a K> {
        let kind: &dyn Any = self.0.system();
        kind.downcast_ref()
    }

    /// Returns a client of the voters.
    #[must_use]
    pub fn kv(self) -> Kv {
        self.0.0.parts.kv.for_new_user()
    }

    /// Returns the prefix of the keys that the system kind has at the voters. The right to the kind covers them.
    #[must_use]
    pub fn key_prefix() -> String {
        system_keys()
    }

    /// Refuses an operation if this node's copy of the placement has an outdated host.
    ///
    /// # Errors
    ///
    /// [`Error`] that names the host and the operation, or says why the node has no copy.
    pub fn check_hosts(self, operation: &str) -> Result<(), Error> {
        self.0.0.directory.view()?.check_hosts(operation)
    }

    /// Sends a request about a keeper to the [system kind of a node](SystemKind::serve), which need not own that keeper.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`] without the right to the keeper, and [`Error::Unavailable`] without a response.
    pub async fn call_node(
        self,
        node: NodeId,
        keeper: &EntityAddress,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        self.0.check_access(keeper)?;
        let request = Request::System(keeper.clone(), request);
        match Box::pin(service::request(self.0, node, request, timeout)).await {
            Response::Done(result) => result,
            Response::Refused(error) => Err(error),
            _ => Err(Error::Unavailable(format!("the node {} does not respond", node.short()))),
        }
    }

    /// Confirms the deletions that wait for a keeper, if that has neither items nor a host.
    ///
    /// # Errors
    ///
    /// [`Error`] if the voters or the store do not respond.
    pub async fn answer_deletions(self, keeper: &EntityAddress) -> Result<(), Error> {
        answer_all(self.0, &self.0.read_table().await?, keeper).await
    }
}
