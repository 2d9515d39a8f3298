//! Methods of release 0.1.0 that others have replaced.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use macula_core::identity::NodeId;
use macula_core::network::RequestHandler;
use macula_core::supervision::Handle;
use macula_infra_calls::names::LocateError;
use macula_infra_calls::remote::{Remote, ReplyTo, ServeError, ServiceRegistration};
use macula_infra_peers::pool::ProtectReason;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::mesh::Mesh;
use crate::port::RemotePortClient;

#[doc(hidden)]
impl Mesh {
    #[deprecated(note = "use `Node::register(..).scoped()`")]
    pub fn serve<M, Q, R>(
        &self,
        name: &str,
        handle: &Handle<M>,
        message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
    ) -> Result<ServiceRegistration, ServeError>
    where
        M: Send + 'static,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        self.register(name, handle, message).scoped()
    }

    #[deprecated(note = "renamed to `port_client`")]
    pub fn asking(&self, name: &str) -> RemotePortClient {
        self.port_client(name)
    }

    #[deprecated(note = "renamed to `serve_port`")]
    pub fn answering(
        &self,
        name: &str,
        serve: Arc<dyn RequestHandler>,
    ) -> Result<ServiceRegistration, ServeError> {
        self.serve_port(name, serve)
    }

    #[deprecated(note = "use `Node::resolve`")]
    pub async fn locate(&self, name: &str) -> Result<Remote, LocateError> {
        self.resolve(name).await
    }

    #[deprecated(note = "renamed to `add_address`")]
    pub fn introduce(&self, node: NodeId, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.add_address(node, addresses);
    }

    #[deprecated(note = "renamed to `known_peers`")]
    pub fn known(&self) -> BTreeMap<NodeId, Vec<SocketAddr>> {
        self.known_peers()
    }

    #[deprecated(note = "renamed to `unprotect`")]
    pub fn release(&self, node: NodeId, class: ProtectReason) {
        self.unprotect(node, class);
    }

    #[deprecated(note = "renamed to `relay_of`")]
    pub fn via(&self, node: NodeId) -> Option<NodeId> {
        self.relay_of(node)
    }
}
