//! Interface of the mesh for the tiers above.

mod register;

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;

use macula_core::identity::NodeId;
use macula_core::network::NameStore;
use macula_core::stopping::DrainSignal;
use macula_core::supervision::{Handle, ractor};
use serde::Serialize;
use serde::de::DeserializeOwned;

use macula_infra_calls::names::actor::{self as named_actor, RemoteActor};
use macula_infra_calls::names::service::{self, ActorService, ServiceClient};
use macula_infra_calls::names::{LocateError, NamedHandle, Resolver};
use macula_infra_calls::remote::{CallContext, Remote, ReplyTo, ServedName, actor};
use macula_infra_calls::rpc::Rpc;
use macula_infra_discovery::dht::Dht;
use macula_infra_discovery::membership::Membership;
use macula_infra_enrolment::Enrolment;
use macula_infra_nat::nat::{Nat, PeerPath};
use macula_infra_nat::relay::{Relay, RelayInternals as _};
use macula_infra_peers::access::Authorizer;
use macula_infra_peers::entitlement::EntitledDirectory;
use macula_infra_peers::link::PeerConnection;
use macula_infra_peers::pool::{ConnectError, ProtectReason, Stats};
use macula_infra_pubsub::{PubSub, PubSubInternals as _};
use macula_infra_transport::Sockets;
use macula_infra_transport::overlay::is_overlay;
use macula_infra_transport::tls::Credentials;

pub use register::RegisterBuilder;

/// Handle to the mesh, from one node. Clones share it.
///
/// ```no_run
/// # async fn example(mesh: macula_infra::mesh::Mesh) -> Result<(), Box<dyn std::error::Error>> {
/// println!("{} listens on {:?}", mesh.node(), mesh.listening());
/// for member in mesh.membership().members() {
///     mesh.connect(member.contact.node).await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug, Clone)]
#[debug("Mesh {{ node: {:?}, .. }}", self.node())]
pub struct Mesh {
    pub(crate) calling: CallContext,
    pub(crate) credentials: Credentials,
    pub(crate) sockets: Arc<Sockets>,
    pub(crate) membership: Membership,
    pub(crate) dht: Dht,
    pub(crate) names: Resolver,
    pub(crate) nat: Nat,
    pub(crate) relay: Relay,
    pub(crate) rpc: Rpc,
    pub(crate) pubsub: PubSub,
    pub(crate) enrolment: Enrolment,
}

/// Guard that breaks the reference cycles between the parts of a node, and warns of its pending messages. Drop it when
/// the node has ended, for whatever reason.
#[derive(Debug)]
pub struct ShutdownGuard(Mesh);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        self.0.pubsub.warn_of_pending();
        self.0.calling.served.clear();
        self.0.relay.disconnect();
        self.0.enrolment.disconnect();
    }
}

impl Mesh {
    /// Returns the guard to drop when the node has ended.
    #[doc(hidden)]
    pub fn ending(&self) -> ShutdownGuard {
        ShutdownGuard(self.clone())
    }

    /// Returns the id of this node.
    #[doc(hidden)]
    pub fn node(&self) -> NodeId {
        self.calling.pool.node()
    }

    /// Returns the addresses on which this node accepts connections.
    #[must_use]
    pub fn listening(&self) -> Vec<SocketAddr> {
        self.sockets.listening()
    }

    /// Returns a handle to the actors of another node, which need not be connected, or even run.
    #[doc(hidden)]
    pub fn remote(&self, node: NodeId) -> Remote {
        self.calling.remote(node)
    }

    /// Serves an actor of this node under a name. Await the result to begin.
    ///
    /// Other nodes send requests `Q` and get responses `R`. `message` converts a request into the actor's own message.
    #[doc(hidden)]
    pub fn register<M, Q, R>(
        &self,
        name: &str,
        handle: &Handle<M>,
        message: impl Fn(Q, ReplyTo<R>) -> M + Send + Sync + 'static,
    ) -> RegisterBuilder<'_>
    where
        M: ractor::Message,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        RegisterBuilder { names: &self.names, name: name.into(), handler: actor(handle, message) }
    }

    /// Returns the node that serves an actor under a name: this one if possible.
    ///
    /// # Errors
    ///
    /// [`LocateError`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing happens.
    #[doc(hidden)]
    pub async fn resolve(&self, name: &str) -> Result<Remote, LocateError> {
        self.names.locate(name).await
    }

    /// Waits until the directory has all names that this node serves now. This may never happen,
    /// for example when no node stores them.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing happens.
    pub async fn announced(&self) {
        self.names.announced().await;
    }

    /// Returns a typed handle to the actor that any node serves under a name. The handle is valid
    /// before the actor exists.
    #[doc(hidden)]
    pub fn named<Q, R>(&self, name: &str) -> NamedHandle<Q, R> {
        self.names.handle(name)
    }

    /// Returns the names of served actors and procedures, with the numbers of their calls.
    #[doc(hidden)]
    pub fn served(&self) -> Vec<ServedName> {
        self.calling.served.counted()
    }

    /// Stops accepting calls, and withdraws the names of actors and procedures from the directory. Callers
    /// then use other nodes. Open calls are finished.
    #[doc(hidden)]
    pub fn drain(&self) {
        self.calling.drain();
    }

    /// Returns true while the node is [drained](Self::drain).
    #[doc(hidden)]
    pub fn is_draining(&self) -> bool {
        self.calling.served.is_draining()
    }

    /// Returns the number of unfinished calls and streams of this node's actors and procedures.
    #[doc(hidden)]
    pub fn open_calls(&self) -> u64 {
        self.calling.served.open_calls()
    }

    /// Returns the access rules and the log of refusals.
    #[must_use]
    pub fn access(&self) -> &Authorizer {
        self.calling.served.access()
    }

    /// Returns the procedures of the mesh, on all nodes.
    #[doc(hidden)]
    pub const fn rpc(&self) -> &Rpc {
        &self.rpc
    }

    /// Adds addresses at which a node can be dialled.
    pub fn add_address(&self, node: NodeId, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.calling.pool.introduce(node, addresses);
    }

    /// Returns the nodes with known addresses.
    #[must_use]
    pub fn known_peers(&self) -> BTreeMap<NodeId, Vec<SocketAddr>> {
        let book = self.calling.pool.book();
        book.peers().into_iter().map(|peer| (peer, book.addresses(peer))).collect()
    }

    /// Connects to a node, unless a connection exists.
    ///
    /// # Errors
    ///
    /// [`ConnectError`]: no connection exists now.
    pub async fn connect(&self, node: NodeId) -> Result<(), ConnectError> {
        self.calling.pool.link(node).await.map(drop)
    }

    /// Protects the connection to a node: the node is dialled, dialled again after a loss, and
    /// never evicted.
    pub fn protect(&self, node: NodeId, class: ProtectReason) {
        self.calling.pool.protect(node, class);
    }

    /// Removes the protection of this class from a connection.
    pub fn unprotect(&self, node: NodeId, class: ProtectReason) {
        self.calling.pool.release(node, class);
    }

    /// Returns the membership of the mesh.
    #[must_use]
    pub const fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the distributed hash table.
    #[must_use]
    pub const fn dht(&self) -> &Dht {
        &self.dht
    }

    /// Returns the directory of the mesh's own services. It names only nodes that may `advertise` a
    /// service by the access rules of this node.
    #[doc(hidden)]
    pub fn directory(&self) -> Arc<dyn NameStore> {
        Arc::new(EntitledDirectory {
            directory: Arc::new(self.dht.clone()),
            access: self.access().clone(),
            pool: self.calling.pool.clone(),
        })
    }

    /// Returns the relays of this node, and its load as a relay.
    #[doc(hidden)]
    pub const fn relay(&self) -> &Relay {
        &self.relay
    }

    /// Returns how other nodes reach this one, and the members that it does not reach.
    #[must_use]
    pub const fn nat(&self) -> &Nat {
        &self.nat
    }

    /// Returns the path that new calls take to each connected node.
    #[must_use]
    pub fn paths(&self) -> BTreeMap<NodeId, PeerPath> {
        self.calling
            .pool
            .used_links()
            .iter()
            .map(|link| (link.node(), self.nat.path(link)))
            .collect()
    }

    /// Returns the relay that carries the connection to a node. `None` if the connection is direct
    /// or does not exist.
    #[must_use]
    pub fn relay_of(&self, node: NodeId) -> Option<NodeId> {
        let mut links = self.links();
        links.retain(|link| link.node() == node && !link.is_draining());
        let relayed = links.iter().all(|link| is_overlay(link.peer().address));
        if relayed && !links.is_empty() { self.relay.via(node) } else { None }
    }

    /// Returns publish and subscribe.
    #[doc(hidden)]
    pub const fn pubsub(&self) -> &PubSub {
        &self.pubsub
    }

    /// Returns the enrolment, renewal and revocation of nodes.
    #[doc(hidden)]
    pub const fn enrolment(&self) -> &Enrolment {
        &self.enrolment
    }

    /// Returns the live connections.
    #[doc(hidden)]
    pub fn links(&self) -> Vec<Arc<PeerConnection>> {
        self.calling.pool.links()
    }

    /// Returns the counters of the connection pool.
    #[must_use]
    pub fn pool_stats(&self) -> Stats {
        self.calling.pool.stats()
    }

    /// Closes the sockets of a stopped node and waits until their ports are free. The node's
    /// subscriptions end.
    #[doc(hidden)]
    pub async fn close_sockets(&self) {
        self.pubsub.end();
        self.sockets.release().await;
    }

    /// Returns the certificates and the trust of this node. Both can be replaced while it runs.
    #[must_use]
    pub const fn credentials(&self) -> &Credentials {
        &self.credentials
    }
}

/// Methods of [`Mesh`] for Macula's own crates.
#[doc(hidden)]
#[expect(clippy::module_name_repetitions, reason = "the trait has the name of its type")]
pub trait MeshInternals {
    /// Begins to describe an actor that takes several types of request under a name.
    fn service<M: ractor::Message>(&self, name: &str) -> ActorService<M>;

    /// Returns the client of the [service](Self::service) with a name.
    fn client(&self, name: &str) -> ServiceClient;

    /// Returns the handle to the actor with a name.
    fn actor<A>(&self, name: &str) -> RemoteActor<A>;

    /// Returns the table of the served names, for the environment of the supervision tree.
    fn services(&self) -> Arc<dyn Any + Send + Sync>;

    /// Accepts calls again after a [drain](Mesh::drain), and publishes the names again.
    fn cancel_drain(&self);

    /// Returns the signal by which the subsystems of the node take part in a drain.
    fn drain_signal(&self) -> &DrainSignal;

    /// Returns the number of calls of other nodes that this node has refused for lack of capacity.
    fn overloaded_calls(&self) -> u64;

    /// Returns the number of served names and subscribed prefixes that are not in the directory yet.
    fn unannounced(&self) -> usize;
}

impl MeshInternals for Mesh {
    fn service<M: ractor::Message>(&self, name: &str) -> ActorService<M> {
        service::describe(self.calling.served.clone(), name)
    }

    fn client(&self, name: &str) -> ServiceClient {
        service::client(&self.names, name)
    }

    fn actor<A>(&self, name: &str) -> RemoteActor<A> {
        named_actor::handle(&self.names, name)
    }

    fn services(&self) -> Arc<dyn Any + Send + Sync> {
        Arc::new(self.calling.served.clone())
    }

    fn cancel_drain(&self) {
        self.calling.cancel_drain();
    }

    fn drain_signal(&self) -> &DrainSignal {
        self.calling.served.drain_signal()
    }

    fn overloaded_calls(&self) -> u64 {
        self.calling.served.overloaded_calls()
    }

    fn unannounced(&self) -> usize {
        self.names.announced_names().unannounced() + self.pubsub.announced_prefixes().unannounced()
    }
}
