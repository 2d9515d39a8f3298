//! Methods of release 0.1.0 that others have replaced.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use macula_core::identity::NodeId;
use macula_core::network::RequestHandler;
use macula_core::supervision::{Handle, ractor};
use macula_infra_calls::names::LocateError;
use macula_infra_calls::remote::{Remote, ReplyTo, ServeError, ServiceRegistration};
use macula_infra_peers::pool::ProtectReason;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::mesh::Mesh;
use crate::port::RemotePortClient;

#[doc(hidden)]
impl Mesh {
    macula_core::renamed! {
        fn asking(&self, name: &str) -> RemotePortClient = port_client;
        fn answering(&self, name: &str, serve: Arc<dyn RequestHandler>) -> Result<ServiceRegistration, ServeError> = serve_port;
        fn introduce(&self, node: NodeId, addresses: impl IntoIterator<Item = SocketAddr>) = add_address;
        fn known(&self) -> BTreeMap<NodeId, Vec<SocketAddr>> = known_peers;
        fn release(&self, node: NodeId, class: ProtectReason) = unprotect;
        fn via(&self, node: NodeId) -> Option<NodeId> = relay_of;
    }

    #[deprecated(note = "use `Node::register(..).scoped()`")]
    pub fn serve<M, Q, R>(
        &self,
        name: &str,
        handle: &Handle<M>,
        message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
    ) -> Result<ServiceRegistration, ServeError>
    where
        M: ractor::Message,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        self.register(name, handle, message).scoped()
    }

    #[deprecated(note = "use `Node::resolve`")]
    pub async fn locate(&self, name: &str) -> Result<Remote, LocateError> {
        self.resolve(name).await
    }
}
