//! Handle to the connection pool, for code that needs connections.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dashmap::DashMap;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::supervision::SupervisorHandle;
use macula_infra_transport::overlay::is_overlay;
use macula_infra_transport::{CloseCode, Closed, Connection, EndpointSlot};
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;

use super::address_book::{AddressBook, DialScope};
use super::dead_nodes::DeadNodes;
use super::error::ConnectError;
use super::metrics::remembered;
use super::proto::{
    ADOPTED, AcquireId, AttemptId, DialAttempt, DialTarget, Input, ProtectReason, Stats,
};
use super::reconnection::{DialRoute, Reconnection};
use super::registry::ConnectionRegistry;
use crate::link::{
    ConnectionEvent, ConnectionGuard, ConnectionLimits, PeerConnection, ProtocolHandlers,
};

/// Maximum number of requests to the policy for one connection. A caller repeats its request if the
/// granted connection is already draining, or if the policy was restarted.
const REQUESTS_MAX: u32 = 16;

/// The node's connections. Clones share them.
#[derive(derive_more::Debug, Clone)]
#[debug("Pool {{ node: {:?}, .. }}", self.0.node)]
pub struct Pool(pub(super) Arc<Shared>);

/// State that outlives the incarnations of the policy.
pub(super) struct Shared {
    node: NodeId,
    limits: ConnectionLimits,
    pub(super) services: ProtocolHandlers,
    pub(super) book: AddressBook,
    pub(super) endpoint: EndpointSlot,
    /// Supervisor of the actors that read connections.
    peers: SupervisorHandle,
    /// Connection in use for each peer.
    pub(super) used: DashMap<NodeId, Arc<PeerConnection>>,
    pub(super) registry: ConnectionRegistry,
    /// Held from the creation of a connection until the policy was notified. A service that learns of the connection
    /// may request it at once, and the policy would dial another.
    opening: RwLock<()>,
    next_request: AtomicU64,
    dead: DeadNodes,
    reconnection: Mutex<Reconnection>,
    pub(super) stats: Mutex<Stats>,
}

/// Dependencies of a pool.
#[derive(Debug)]
pub struct ConnectionPoolParts {
    /// Id of this node.
    pub node: NodeId,
    /// Limits of each connection.
    pub limits: ConnectionLimits,
    /// Services that get the frames of each connection.
    pub services: ProtocolHandlers,
    /// Addresses of other nodes.
    pub book: AddressBook,
    /// Endpoint that currently runs.
    pub endpoint: EndpointSlot,
    /// Supervisor of the actors of connections.
    pub peers: SupervisorHandle,
}

impl Pool {
    /// Creates a pool without connections.
    pub fn new(parts: ConnectionPoolParts) -> Self {
        let ConnectionPoolParts { node, limits, services, book, endpoint, peers } = parts;
        Self(Arc::new(Shared {
            node,
            limits,
            services,
            book,
            endpoint,
            peers,
            used: DashMap::new(),
            registry: ConnectionRegistry::default(),
            opening: RwLock::default(),
            next_request: AtomicU64::new(1),
            dead: DeadNodes::default(),
            reconnection: Mutex::default(),
            stats: Mutex::default(),
        }))
    }

    /// Returns the id of this node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// Returns the limits of each connection.
    pub fn limits(&self) -> &ConnectionLimits {
        &self.0.limits
    }

    /// Returns the services of the node.
    pub(crate) fn services(&self) -> &ProtocolHandlers {
        &self.0.services
    }

    /// Returns the known addresses of peers.
    #[must_use]
    pub fn book(&self) -> &AddressBook {
        &self.0.book
    }

    /// Returns the counters of the policy.
    #[must_use]
    pub fn stats(&self) -> Stats {
        *self.0.stats.lock()
    }

    /// Returns the live connections.
    #[must_use]
    pub fn links(&self) -> Vec<Arc<PeerConnection>> {
        self.0.registry.links()
    }

    /// Returns the connection that new operations use, of each connected peer in the order of their ids.
    pub fn used_links(&self) -> Vec<Arc<PeerConnection>> {
        let mut links: Vec<_> = self.0.used.iter().map(|link| Arc::clone(link.value())).collect();
        links.sort_unstable_by_key(|link| link.node());
        links
    }

    /// Closes the connections to a dead incarnation of a peer, and to all earlier ones, at once.
    pub fn close_incarnation(&self, peer: NodeId, incarnation: u64) {
        let is_lost = |link: &&Arc<PeerConnection>| {
            link.node() == peer && link.peer().incarnation <= incarnation
        };
        self.links().iter().filter(is_lost).for_each(|link| link.close_as_lost());
    }

    /// Acquires the connection to a peer for a program, and dials if there is none. The wait is bounded, even if
    /// the policy is not running or the membership has declared the node dead.
    ///
    /// # Errors
    ///
    /// [`ConnectError`]: there is no connection now.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a dial in progress may serve other callers.
    pub async fn link(&self, peer: NodeId) -> Result<ConnectionGuard, ConnectError> {
        let acquired = match self.try_acquire(peer) {
            Some(acquired) => acquired,
            None => self.acquire_unless_dead(peer, DialPurpose::Program).await?,
        };
        acquired.link().mark_needed();
        Ok(acquired)
    }

    /// Acquires the connection to a peer like [`link`](Self::link), for the node's own upkeep. A departed member is
    /// dialled only as often as the healing of partitions requires.
    pub(crate) async fn link_for_upkeep(
        &self,
        peer: NodeId,
    ) -> Result<ConnectionGuard, ConnectError> {
        if let Some(acquired) = self.try_acquire(peer) {
            return Ok(acquired);
        }
        if self.0.dead.contains(peer) && !self.admit_reconnection(peer) {
            return Err(departed());
        }
        self.acquire_unless_dead(peer, DialPurpose::Upkeep).await
    }

    fn admit_reconnection(&self, peer: NodeId) -> bool {
        let addresses = self.0.book.addresses_in(peer, DialScope::UpkeepWithoutRelay);
        let is_relayed = addresses.into_iter().all(is_overlay);
        let route = if is_relayed { DialRoute::Relayed } else { DialRoute::Direct };
        self.0.reconnection.lock().admit(TokioClock.now(), peer, route)
    }

    /// Records that a program sends a message to a peer, if the peer is connected.
    pub fn mark_needed(&self, peer: NodeId) {
        let used = self.0.used.get(&peer).map(|entry| Arc::clone(entry.value()));
        if let Some(link) = used {
            link.mark_needed();
        }
    }

    async fn acquire_unless_dead(
        &self,
        peer: NodeId,
        purpose: DialPurpose,
    ) -> Result<ConnectionGuard, ConnectError> {
        tokio::select! {
            biased;
            acquired = self.acquire(peer, purpose) => acquired,
            () = self.0.dead.wait(peer) => Err(departed()),
        }
    }

    /// Sets the nodes that the membership has declared dead.
    pub fn set_dead(&self, nodes: BTreeSet<NodeId>) {
        self.0.reconnection.lock().set_departed(TokioClock.now(), &nodes);
        self.0.dead.set(nodes);
    }

    /// Sets the number of members, with this node.
    pub fn set_members(&self, members: usize) {
        self.0.reconnection.lock().set_members(members);
    }

    /// Makes the pool and all services forget the nodes that are not connected, and that the membership
    /// does not remember.
    pub fn retain_nodes(&self, is_remembered: impl Fn(NodeId) -> bool) {
        let connected: BTreeSet<NodeId> = self.links().iter().map(|link| link.node()).collect();
        let is_known = |node| connected.contains(&node) || is_remembered(node);
        // The series is released. Errors are kept only during their dials.
        remembered("dial_errors", 0);

        remembered("addresses", self.0.book.retain(&is_known));
        self.0.services.for_each(|service| service.retain_nodes(&is_known));
    }

    /// Returns true if the membership has declared a node dead, and there is no connection to it.
    pub fn is_gone(&self, node: NodeId) -> bool {
        self.0.dead.contains(node) && !self.0.used.contains_key(&node)
    }

    async fn acquire(
        &self,
        peer: NodeId,
        purpose: DialPurpose,
    ) -> Result<ConnectionGuard, ConnectError> {
        let input = |request| match purpose {
            DialPurpose::Program => Input::Acquire { request, peer },
            DialPurpose::Upkeep => Input::AcquireForUpkeep { request, peer },
        };
        for _ in 0..REQUESTS_MAX {
            if let Some(acquired) = self.try_acquire(peer) {
                return Ok(acquired);
            }
            let granted = self.request(input).await?;
            if let Some(acquired) = granted.and_then(|link| link.acquire()) {
                return Ok(acquired);
            }
        }

        let reason = "connections to the node close as soon as they open".to_owned();
        Err(ConnectError::Failed { why: reason })
    }

    /// Returns the round-trip time of the connection to a peer, if there is one.
    pub fn round_trip(&self, peer: NodeId) -> Option<std::time::Duration> {
        let used = self.0.used.get(&peer).map(|entry| Arc::clone(entry.value()));
        used?.peer().round_trip()
    }

    /// Sends a ping of the transport to a peer, if it is connected. The ping does not count as a use of the connection.
    pub fn ping(&self, peer: NodeId) {
        let used = self.0.used.get(&peer).map(|entry| Arc::clone(entry.value()));
        if let Some(link) = used {
            link.peer().ping();
        }
    }

    /// Acquires the connection to a peer, if there is one.
    pub fn try_acquire(&self, peer: NodeId) -> Option<ConnectionGuard> {
        let used = self.0.used.get(&peer).map(|entry| Arc::clone(entry.value()));
        used.and_then(|link| link.acquire())
    }

    /// Sends a request to the policy, and waits for the response. `None` if the granted connection has ended, or if
    /// the policy was restarted.
    async fn request(
        &self,
        input: impl FnOnce(AcquireId) -> Input,
    ) -> Result<Option<Arc<PeerConnection>>, ConnectError> {
        let id = AcquireId(self.0.next_request.fetch_add(1, Ordering::Relaxed));
        // Waits until the policy was notified of each connection that is being added now.
        drop(self.0.opening.write());
        let granted = self.0.registry.request(id, input(id)).await?;
        let _pending = PendingAcquire { pool: self, id };
        granted.await.ok().transpose()
    }

    /// Protects the connection to a peer: the pool dials it, dials again after a loss, and does not
    /// evict it.
    pub fn protect(&self, peer: NodeId, reason: ProtectReason) {
        self.0.registry.protect(peer, reason);
    }

    /// Removes one reason to protect the connection to a peer.
    pub fn release(&self, peer: NodeId, reason: ProtectReason) {
        self.0.registry.unprotect(peer, reason);
    }

    /// Dials one address within the limits of the pool, and returns the node there.
    ///
    /// # Errors
    ///
    /// [`ConnectError`]: this dial made no connection.
    pub async fn dial(
        &self,
        address: SocketAddr,
        target: DialTarget,
    ) -> Result<NodeId, ConnectError> {
        let input = |id| Input::Dial(DialAttempt { address, target, request: Some(id) });
        let link = self.request(input).await?;
        Ok(link.ok_or(ConnectError::NotReady("the connection has closed at once"))?.node())
    }

    /// Adds an incoming connection.
    pub fn adopt(&self, connection: Connection, endpoint_gone: CancellationToken) {
        self.add(connection, endpoint_gone, ADOPTED);
    }

    /// Adds a connection, starts the actor that reads it, and notifies the policy. `attempt` is the
    /// dial that made the connection.
    pub(super) fn add(
        &self,
        connection: Connection,
        endpoint_gone: CancellationToken,
        attempt: AttemptId,
    ) {
        let shared = &self.0;
        let id = shared.registry.next_id();
        let pool = self.clone();
        let on_event = Box::new(move |event| {
            pool.0.registry.send(match event {
                ConnectionEvent::PeerDrains => Input::Draining { conn: id },
                ConnectionEvent::Needed => Input::Needed { conn: id },
            });
        });

        let peer = &connection.opener;
        // The handlers look the peer up when they are created.
        shared.book.learn(peer.node, peer.address, &peer.listen);

        let opening = shared.opening.read();
        let (link, ends) =
            PeerConnection::new(id, connection, shared.limits, &shared.services, on_event);
        shared.endpoint.watch(link.opener());
        shared.registry.add(&link, attempt);
        drop(opening);

        // The callback owns the guard. So a worker that is dropped before its start closes the connection.
        let unread = UnstartedConnection { pool: self.clone(), link: Some(Arc::clone(&link)) };
        let ended = Box::new(move |_: &Arc<PeerConnection>, closed| unread.ended(&closed));
        let worker = crate::link::child(&link, ends, endpoint_gone, ended);
        let peers = shared.peers.clone();
        drop(tokio::spawn(async move {
            if let Err(error) = peers.start_child(worker).await {
                tracing::debug!(%error, "dropped connection because its supervisor is down");
            }
        }));
    }

    /// Removes a connection that has ended.
    fn remove(&self, link: &PeerConnection, closed: &Closed) {
        self.0.used.remove_if(&link.node(), |_, used| used.id == link.id);
        // A connection that this node closed itself does not count as a failure of the peer.
        let is_clean = closed.is_orderly() || matches!(closed, Closed::Here(_));
        self.0.registry.remove(link.id, is_clean);
    }

    /// Adds addresses at which a peer can be dialled.
    pub fn introduce(&self, peer: NodeId, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.0.book.add(peer, addresses);
        self.0.registry.send(Input::Learned { peer });
    }

    /// Adds addresses of a peer that third nodes have reported.
    pub fn add_hint(&self, peer: NodeId, addresses: &[SocketAddr]) {
        let before = self.0.book.addresses(peer);
        self.0.book.add_hint(peer, addresses);
        if self.0.book.addresses(peer) != before {
            self.0.registry.send(Input::Learned { peer });
        }
    }

    /// Adds the addresses that a member of the mesh has signed.
    pub fn add_member(&self, peer: NodeId, addresses: &[SocketAddr]) {
        self.0.book.add_member(peer, addresses);
        self.0.registry.send(Input::Learned { peer });
    }
}

/// Returns the error for a node that the membership has declared dead.
fn departed() -> ConnectError {
    ConnectError::Failed { why: "the node has left the mesh".to_owned() }
}

/// Traffic for which a caller requests a connection.
#[derive(Debug, Clone, Copy)]
enum DialPurpose {
    Program,
    Upkeep,
}

/// Request of a caller that waits for a connection. Dropping it cancels the request.
struct PendingAcquire<'a> {
    pool: &'a Pool,
    id: AcquireId,
}

impl Drop for PendingAcquire<'_> {
    fn drop(&mut self) {
        self.pool.0.registry.cancel(self.id);
    }
}

/// Guard of a connection whose actor has not started. If the actor never starts, dropping the guard
/// closes the connection.
struct UnstartedConnection {
    pool: Pool,
    link: Option<Arc<PeerConnection>>,
}

impl UnstartedConnection {
    /// Removes the connection from the pool, after its actor has ended.
    fn ended(mut self, closed: &Closed) {
        if let Some(link) = self.link.take() {
            self.pool.remove(&link, closed);
        }
    }
}

impl Drop for UnstartedConnection {
    fn drop(&mut self) {
        if let Some(link) = self.link.take() {
            link.close(CloseCode::Unread);
            let closed = link.finish(&Closed::Here(CloseCode::Unread));
            self.pool.remove(&link, &closed);
        }
    }
}
