//! The endpoint accepts and dials connections. The rest of the node uses the network only through
//! it.

mod accept;
mod binding;
mod dial;
mod probes;
mod quic;
mod shared;
mod tcp;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use macula_core::identity::NodeId;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use binding::Binding;
pub(super) use dial::dial_error;
pub use probes::ProbeSockets;
#[cfg(any(test, feature = "test-util"))]
pub(super) use quic::quic_limits;
use shared::Shared;
pub use tcp::TcpFallback;

use super::admission::ConnectionCounters;
use super::application;
use super::config::Config;
use super::connection::Connection;
use super::connection_ids::IdKey;
use super::error::{DialError, EndpointStartError};
use super::handshake::LocalNode;
use super::overlay::is_overlay;
use super::path::SocketId;
use super::sockets::{Sockets, canonical};
use super::tunnel::Tunnels;

/// Maximum number of incoming connections that wait to be accepted.
const INCOMING_MAX: usize = 256;

/// A connection that a peer has dialled.
pub type IncomingConnection = Connection;

/// Endpoint of a node. Dropping the last clone closes all its connections.
#[derive(derive_more::Debug, Clone)]
#[debug("Endpoint {{ listen: {:?}, .. }}", self.0.shared.me.listen)]
pub struct Endpoint(Arc<Bindings>);

/// The QUIC endpoints on all sockets.
struct Bindings {
    shared: Arc<Shared>,
    /// The node's UDP sockets, the listening ones first.
    udp: Vec<Arc<Binding>>,
    /// Further UDP sockets, each for one attempt to pass a symmetric NAT.
    temporary: Mutex<BTreeMap<SocketId, Arc<Binding>>>,
    overlay: Option<Arc<Binding>>,
    tcp: Option<(Tunnels, Arc<Binding>)>,
}

impl Endpoint {
    /// Starts to accept connections on the sockets. The receiver returns incoming connections once
    /// both sides have sent their hello.
    ///
    /// # Errors
    ///
    /// [`EndpointStartError`]; the endpoint is not running.
    pub async fn start(
        config: Config,
        sockets: Arc<Sockets>,
        me: LocalNode,
    ) -> Result<(Self, mpsc::Receiver<IncomingConnection>), EndpointStartError> {
        config.check()?;

        let (incoming, connections) = mpsc::channel(INCOMING_MAX);
        let shared = Arc::new(Shared {
            limits: config.limits(),
            id_key: IdKey::new(me.credentials.keypair()),
            direct: ConnectionCounters::new(config.admission.clone()),
            relayed: ConnectionCounters::new(config.admission.clone()),
            applicants: application::counters(&config.admission),
            me,
            config,
            sockets,
            incoming,
            last_socket: AtomicU64::new(0),
            stopping: CancellationToken::new(),
            ended: CancellationToken::new(),
            has_warned: AtomicBool::new(false),
        });

        let bindings = Bindings::start(shared).await;
        let bindings = bindings.map_err(|error| EndpointStartError::Quic(error.to_string()))?;
        Ok((Self(Arc::new(bindings)), connections))
    }

    /// Dials an address. `expected` is the required node id; without it, any trusted node is
    /// accepted.
    ///
    /// # Errors
    ///
    /// [`DialError`]; there is no connection, and nothing was sent to an untrusted peer.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the dial.
    pub async fn dial(
        &self,
        address: SocketAddr,
        expected: Option<NodeId>,
    ) -> Result<Connection, DialError> {
        self.dial_until(&CancellationToken::new(), address, expected).await
    }

    /// Dials like [`dial`](Self::dial), and can be aborted until the peer may have accepted the
    /// connection. After that the dial completes, since the peer may have begun to use the
    /// connection.
    ///
    /// # Errors
    ///
    /// As [`dial`](Self::dial), and [`DialError::GivenUp`].
    ///
    /// # Cancel safety
    ///
    /// As [`dial`](Self::dial).
    pub async fn dial_until(
        &self,
        aborted: &CancellationToken,
        address: SocketAddr,
        expected: Option<NodeId>,
    ) -> Result<Connection, DialError> {
        let address = canonical(address);
        let binding =
            if is_overlay(address) { self.0.overlay.as_ref() } else { self.0.udp_for(address) };
        let binding = binding.ok_or(DialError::NoSocket { address })?;
        let dial = dial::OutgoingDial { binding, to: address, expected, aborted };
        dial.run(binding.path_to(address)).await
    }

    /// Dials like [`dial_until`](Self::dial_until), and over TCP too if UDP gets no response.
    ///
    /// # Errors
    ///
    /// [`DialError`].
    pub async fn dial_with(
        &self,
        fallback: TcpFallback,
        aborted: &CancellationToken,
        address: SocketAddr,
        expected: Option<NodeId>,
    ) -> Result<Connection, DialError> {
        tcp::race(self, fallback, aborted, canonical(address), expected).await
    }

    /// Returns the interface for hole punching.
    pub const fn probes(&self) -> ProbeSockets<'_> {
        ProbeSockets(self)
    }

    /// Refuses new connections, and reports the reason to the dialling peers.
    pub(super) fn refuse(&self) {
        self.0.shared.stopping.cancel();
    }

    /// Returns a token that is cancelled once the endpoint no longer accepts on one of its addresses,
    /// for whatever reason. The endpoint is of no use after that.
    pub(super) fn ended(&self) -> CancellationToken {
        self.0.shared.ended.clone()
    }

    /// Ends the event loops of all listeners, as a fault would.
    #[cfg(test)]
    pub(super) fn kill_listeners(&self) {
        self.0.udp.iter().for_each(|binding| binding.kill(super::Side::Acceptor));
    }

    /// Ends the event loops that dial, as a fault would.
    #[cfg(test)]
    pub(super) fn kill_diallers(&self) {
        self.0.udp.iter().for_each(|binding| binding.kill(super::Side::Dialler));
    }

    /// Returns the addresses that the node listens on.
    #[must_use]
    pub fn listening(&self) -> &[SocketAddr] {
        &self.0.shared.me.listen
    }

    /// Returns the configuration of the endpoint.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.0.shared.config
    }
}

impl Bindings {
    async fn start(shared: Arc<Shared>) -> Result<Self, quic::QuicStartError> {
        let mut udp = Vec::new();
        for (socket, role) in shared.sockets.open().await? {
            udp.push(Binding::udp(&shared, socket, role)?);
        }

        let overlay = shared.sockets.overlay();
        let overlay = overlay.map(|(overlay, accepts)| Binding::overlay(&shared, overlay, accepts));
        let tcp = shared.sockets.tunnels().map(|config| tcp::start(&shared, config));
        let overlay = overlay.transpose()?;
        let tcp = tcp.transpose()?;
        Ok(Self { shared, udp, temporary: Mutex::default(), overlay, tcp })
    }

    /// Returns the socket to dial an address from: a listening one if the system routes from there.
    fn udp_for(&self, to: SocketAddr) -> Option<&Arc<Binding>> {
        self.udp.iter().find(|binding| binding.role.reaches(to))
    }
}

#[cfg(test)]
mod tests;
