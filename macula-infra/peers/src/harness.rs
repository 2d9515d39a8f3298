//! Nodes for tests that have an endpoint and a pool, and only the services that the test adds.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_debug_implementations,
    reason = "only tests use it"
)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_core::supervision::{ChildSpec, RunningTree, Supervisor, SupervisorHandle, TreeOptions};
use macula_core::wire::{Frame, MessageKind, from_body};
use macula_infra_transport::harness::{BarePeer, authority, completes, credentials, node_id};
use macula_infra_transport::lane::{BodyReader, Lane};
use macula_infra_transport::memory::MemoryPurpose;
use macula_infra_transport::tls::Credentials;
use macula_infra_transport::{
    self as transport, Closed, EndpointParts, EndpointSlot, LocalNode, Sockets,
};

use crate::access::{Authorizer, AuthorizerInternals as _, RuleSet};
use crate::link::{
    ConnectionHandler, PeerConnection, ProtocolHandler, ProtocolHandlers, SenderRight,
};
use crate::outbound::BulkHeader;
use crate::pool::{self, AddressBook, ConnectionPoolParts, Pool};

/// Realm of all nodes. It is that of a [`BarePeer`].
pub const REALM: [u8; 32] = [0; 32];

/// Parts of a node that exist before its services.
pub struct PoolNodeParts {
    pub credentials: Credentials,
    pub access: Authorizer,
    pub book: AddressBook,
    pub sockets: Arc<Sockets>,
}

impl PoolNodeParts {
    pub fn new(seed: u8) -> Self {
        let credentials = credentials(&authority(), seed);
        let access = Authorizer::new(credentials.clone(), REALM, RuleSet::default());
        let sockets = Arc::new(Sockets::bind(&transport::Config::default()).unwrap());
        Self { credentials, access, book: AddressBook::default(), sockets }
    }

    pub async fn start(self, services: ProtocolHandlers) -> PoolNode {
        let Self { credentials, book, sockets, .. } = self;
        let (peers, peers_handle) = Supervisor::dynamic("peers", 100).unwrap().split();
        let (slot, listen) = (EndpointSlot::default(), sockets.listening());
        let pool = new_pool(credentials.node(), services, book, slot.clone(), peers_handle);
        let adopter = pool.clone();
        let endpoint = transport::worker(EndpointParts {
            config: transport::Config::default(),
            sockets: Arc::clone(&sockets),
            me: LocalNode { credentials, incarnation: 1, listen, realm: REALM, seed: None },
            current: slot,
            sink: Arc::new(move |connection, gone| adopter.adopt(connection, gone)),
        });
        let policy = pool::worker(pool.clone(), pool::Config::default(), SeededRng::from_process);
        let root = Supervisor::new("root").unwrap().child(endpoint.unwrap()).child(policy.unwrap());
        let root = root.child(peers).start(TreeOptions::default()).await.unwrap();
        PoolNode { root, pool, sockets }
    }
}

/// Running node.
pub struct PoolNode {
    pub root: RunningTree,
    pub pool: Pool,
    sockets: Arc<Sockets>,
}

impl PoolNode {
    /// Starts a node without services.
    pub async fn start(seed: u8) -> Self {
        PoolNodeParts::new(seed).start(ProtocolHandlers::default()).await
    }

    pub fn listening(&self) -> Vec<SocketAddr> {
        self.sockets.listening()
    }

    pub async fn spawn(&self, service: impl Into<ChildSpec>) {
        self.root.handle().start_child(service).await.unwrap();
    }

    /// Waits until the node has one connection: on a slow machine several dials race for a while.
    pub async fn one_link(&self) {
        until(|| self.pool.links().len() == 1).await;
    }
}

/// Connects a peer to the node that has this pool and address, and returns both ends.
pub async fn link_to(
    pool: &Pool,
    address: SocketAddr,
    seed: u8,
) -> (BarePeer, Arc<PeerConnection>) {
    let mut peer = BarePeer::dial(seed, 1, address).await;
    peer.ping().await;
    let acquired = pool.link(node_id(seed)).await.unwrap();
    (peer, Arc::clone(acquired.link()))
}

/// Connects a peer to the node, and returns both ends.
pub async fn linked(node: &PoolNode, seed: u8) -> (BarePeer, Arc<PeerConnection>) {
    link_to(&node.pool, node.listening()[0], seed).await
}

/// Returns the kinds that the services of a node have declared.
pub fn declared_kinds(pool: &Pool) -> Vec<(MessageKind, SenderRight)> {
    let kinds = parking_lot::Mutex::new(Vec::new());
    pool.services().for_each(|service| kinds.lock().extend(service.kinds()));
    kinds.into_inner()
}

/// Waits until a condition holds, and fails the test if it hangs.
pub async fn until(mut holds: impl FnMut() -> bool) {
    completes(async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

/// Returns a pool without a running policy or supervisor of connections.
pub fn pool(node: NodeId, counts: &Counts) -> Pool {
    let (_never_started, peers) = Supervisor::dynamic("peers", 1).unwrap().split();
    new_pool(node, counts.handlers(), AddressBook::default(), EndpointSlot::default(), peers)
}

fn new_pool(
    node: NodeId,
    services: ProtocolHandlers,
    book: AddressBook,
    endpoint: EndpointSlot,
    peers: SupervisorHandle,
) -> Pool {
    let (limits, services) =
        (transport::Config::default().connection_limits(), services.with_realm(REALM));
    Pool::new(ConnectionPoolParts { node, limits, services, book, endpoint, peers })
}

/// Service that counts what its connections report.
#[derive(Clone, Default)]
pub struct Counts {
    pub frames: Arc<AtomicU32>,
    /// Lengths of the long bodies that were read to their end.
    pub bodies: Arc<parking_lot::Mutex<Vec<usize>>>,
    pub closed: Arc<AtomicU32>,
}

impl Counts {
    /// Kind of the frames of this service.
    pub const KIND: MessageKind = MessageKind(0x20);

    pub fn handlers(&self) -> ProtocolHandlers {
        ProtocolHandlers::default().with(Arc::new(self.clone()))
    }
}

impl ProtocolHandler for Counts {
    fn first_kind(&self) -> u8 {
        Self::KIND.0
    }

    fn kinds(&self) -> &'static [(MessageKind, SenderRight)] {
        &[(Self::KIND, SenderRight::Connected)]
    }

    fn open(&self, _link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        Arc::new(self.clone())
    }
}

impl ConnectionHandler for Counts {
    fn frame(&self, _: &Arc<PeerConnection>, _: Lane, _: Frame) {
        self.frames.fetch_add(1, Ordering::Relaxed);
    }

    fn bulk(
        self: Arc<Self>,
        link: Arc<PeerConnection>,
        frame: Frame,
        body: BodyReader,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let BulkHeader { len } = from_body(&frame.body, link.limits()).unwrap();
            let memory = (MemoryPurpose::Message, Duration::from_secs(60));
            let (body, _permit) = body.read((len, 1 << 20), link.memory(), memory).await.unwrap();
            self.bodies.lock().push(body.len());
        })
    }

    fn closed(&self, _: &Arc<PeerConnection>, _: &Closed) {
        self.closed.fetch_add(1, Ordering::Relaxed);
    }
}
