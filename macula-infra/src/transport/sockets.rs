//! UDP sockets of the node, and the IO providers that run the QUIC library on them.
//!
//! The node owns the sockets, and they outlive each incarnation of the endpoint. So a restarted
//! endpoint has the same ports, and other datagrams can be sent from them too.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::OnceLock;
use std::time::Duration;

use macula_core::identity::NodeId;
use parking_lot::Mutex;
use s2n_quic::provider::io as quic_io;
use s2n_quic_core::endpoint::Endpoint;
use s2n_quic_core::inet::SocketAddress;
use socket2::{Domain, Protocol, Socket, Type};

use super::config::Config;
use super::datagrams::{DatagramIo, DatagramSocket as _};
use super::error::EndpointStartError;
use super::event_loop::{EventLoop, EventLoopHandle};
use super::overlay::{Overlay, VirtualSocket, is_overlay};

/// Length of a socket's buffers, in bytes, if the system allows it.
const SOCKET_BUFFER_LEN: usize = 2 * 1024 * 1024;

/// Maximum size of a packet on the overlay, in bytes. Relays forward it in frames of connections, so
/// the limit of no path applies.
const OVERLAY_MTU: u16 = 8_192;

/// Maximum time to wait until a released port is free.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval of the checks for a free port.
const RELEASE_INTERVAL: Duration = Duration::from_millis(1);

/// Sockets of a node: listening ones, and one for each address family to dial from.
#[derive(Debug, Default)]
pub struct Sockets {
    addresses: Vec<SocketAddr>,
    /// Addresses that accept connections over IPv4 too.
    dual_stack: Vec<SocketAddr>,
    open: Mutex<OpenSockets>,
    /// The overlay, if the node uses it, and whether the node accepts connections there.
    overlay: OnceLock<(Overlay, bool)>,
    /// Address of the simulated socket, in a simulation.
    #[cfg(feature = "turmoil")]
    simulated: Option<SocketAddr>,
    /// Network of the simulated socket, if that is not turmoil's.
    #[cfg(feature = "turmoil")]
    network: Option<super::memory_network::MemoryNetwork>,
}

/// Open sockets.
#[derive(Debug, Default)]
struct OpenSockets {
    listen: Vec<UdpSocket>,
    dial_v4: Option<UdpSocket>,
    dial_v6: Option<UdpSocket>,
}

impl Sockets {
    /// Binds the sockets. Port 0 selects a free port, which [`listening`](Self::listening) returns.
    ///
    /// # Errors
    ///
    /// [`EndpointStartError::Bind`] for the first address that cannot be bound.
    pub fn bind(config: &Config) -> Result<Self, EndpointStartError> {
        let (mut sockets, mut open) = (Self::default(), OpenSockets::default());
        for address in &config.listen {
            let (socket, is_dual_stack) = listener(*address, config)?;
            let unbound = |source| EndpointStartError::Bind { address: *address, source };
            let bound = socket.local_addr().map_err(unbound)?;
            sockets.addresses.push(bound);
            sockets.dual_stack.extend(is_dual_stack.then_some(bound));
            open.listen.push(socket);
        }
        // A node that listens on the loopback interface only also dials from there.
        let is_local =
            !config.listen.is_empty() && config.listen.iter().all(|at| at.ip().is_loopback());
        let v4 = if is_local { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
        let v6 = if is_local { Ipv6Addr::LOCALHOST } else { Ipv6Addr::UNSPECIFIED };
        open.dial_v4 = bind((v4, 0).into(), false).ok();
        open.dial_v6 = bind((v6, 0).into(), false).ok();
        sockets.open = Mutex::new(open);
        Ok(sockets)
    }

    /// Returns a simulated socket on turmoil's network. `address` is one of the current host.
    #[cfg(feature = "turmoil")]
    #[must_use]
    pub fn simulated(address: SocketAddr) -> Self {
        Self { addresses: vec![address], simulated: Some(address), ..Self::default() }
    }

    /// Returns a simulated socket on a network in memory. With port 0 the node only dials.
    #[cfg(feature = "turmoil")]
    #[doc(hidden)]
    #[must_use]
    pub fn in_memory(network: super::memory_network::MemoryNetwork, address: SocketAddr) -> Self {
        let addresses = Vec::from_iter((address.port() != 0).then_some(address));
        Self { addresses, simulated: Some(address), network: Some(network), ..Self::default() }
    }

    /// Returns an IO provider on a simulated socket.
    #[cfg(feature = "turmoil")]
    async fn simulated_io(&self, address: SocketAddr, config: &Config) -> io::Result<Io> {
        let socket: Box<dyn super::datagrams::DatagramSocket> = match &self.network {
            Some(network) => Box::new(network.bind(address)),
            None => Box::new(super::simulated::bind(address).await?),
        };
        DatagramIo::new(socket, config.mtu_max).map(Io::Simulated)
    }

    /// Connects the node to the overlay, to dial, and to accept connections if `accepts` is true. Only
    /// the first call has an effect.
    pub fn attach(&self, overlay: Overlay, accepts: bool) {
        drop(self.overlay.set((overlay, accepts)));
    }

    /// Adds a node that may be dialled on the overlay.
    pub(super) fn add_overlay_node(&self, node: NodeId) {
        if let Some((overlay, _)) = self.overlay.get() {
            overlay.know(node);
        }
    }

    /// Returns the addresses that the node listens on.
    #[must_use]
    pub fn listening(&self) -> Vec<SocketAddr> {
        self.addresses.clone()
    }

    /// Closes the sockets of a stopped node, and waits up to a second until their ports are free. The
    /// QUIC library releases them shortly after its endpoint has ended.
    pub async fn release(&self) {
        drop(std::mem::take(&mut *self.open.lock()));
        #[cfg(feature = "turmoil")]
        if self.simulated.is_some() {
            return;
        }
        let free = async {
            for address in &self.addresses {
                while bind(*address, self.dual_stack.contains(address)).is_err() {
                    tokio::time::sleep(RELEASE_INTERVAL).await;
                }
            }
        };
        // A port that another process has taken meanwhile will not become free.
        drop(tokio::time::timeout(RELEASE_TIMEOUT, free).await);
    }

    /// Sends a non-QUIC datagram from the port of the `index`th listening address.
    ///
    /// # Errors
    ///
    /// As the system's `sendto`; [`io::ErrorKind::NotFound`] if there is no such address.
    pub fn send_datagram(&self, index: usize, to: SocketAddr, bytes: &[u8]) -> io::Result<usize> {
        let open = self.open.lock();
        let socket = open.listen.get(index).ok_or(io::ErrorKind::NotFound)?;
        socket.send_to(bytes, to)
    }

    /// Returns an IO provider for each listening address.
    pub(super) async fn listeners(&self, config: &Config) -> io::Result<Vec<(Io, SocketAddr)>> {
        let mut listeners = self.own_listeners(config).await?;
        if let Some((overlay, true)) = self.overlay.get() {
            let socket = overlay.listener();
            let address = socket.local()?;
            listeners.push((Io::overlay(socket)?, address));
        }
        Ok(listeners)
    }

    async fn own_listeners(&self, config: &Config) -> io::Result<Vec<(Io, SocketAddr)>> {
        #[cfg(feature = "turmoil")]
        if let Some(address) = self.simulated.filter(|_| !self.addresses.is_empty()) {
            return Ok(vec![(self.simulated_io(address, config).await?, address)]);
        }
        let io = |socket: &UdpSocket| Ok((Io::os(socket, config.mtu_max)?, socket.local_addr()?));
        let listeners = self.open.lock().listen.iter().map(io).collect();
        std::future::ready(listeners).await
    }

    /// Returns the IO provider to dial an address from. `None` without a socket of its family.
    pub(super) async fn dialler(&self, to: SocketAddr, config: &Config) -> io::Result<Option<Io>> {
        if is_overlay(to) {
            let dialler = self.overlay.get().map(|(overlay, _)| Io::overlay(overlay.dialler()));
            return dialler.transpose();
        }
        #[cfg(feature = "turmoil")]
        if let Some(address) = self.simulated {
            let from = SocketAddr::new(address.ip(), 0);
            return self.simulated_io(from, config).await.map(Some);
        }
        let dialler = {
            let open = self.open.lock();
            let socket = if to.is_ipv4() { &open.dial_v4 } else { &open.dial_v6 };
            socket.as_ref().map(|socket| Io::os(socket, config.mtu_max)).transpose()
        };
        std::future::ready(dialler).await
    }
}

/// Binds a listening socket. `[::]` covers all addresses of the machine, including IPv4. Returns
/// whether the socket accepts IPv4 too.
fn listener(address: SocketAddr, config: &Config) -> Result<(UdpSocket, bool), EndpointStartError> {
    let is_all = address.is_ipv6() && address.ip().is_unspecified();
    let is_same = |other: &SocketAddr| other.is_ipv4() && other.port() == address.port();
    if !is_all || config.listen.iter().any(is_same) || config.ipv6_only {
        return Ok((bind(address, false)?, false));
    }
    bind(address, true).map(|socket| (socket, true)).or_else(|error| {
        let socket = bind(address, false).map_err(|_own| error)?;
        tracing::warn!(
            %address,
            "listening on IPv6 only: another process uses this port on IPv4. Stop that process, set another port in `transport.listen`, or set `transport.ipv6_only = true`"
        );
        Ok((socket, false))
    })
}

/// Binds a socket. With `is_dual_stack`, a socket with an IPv6 address receives from IPv4 too (RFC
/// 3493, section 5.3).
fn bind(address: SocketAddr, is_dual_stack: bool) -> Result<UdpSocket, EndpointStartError> {
    let make = || {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        if address.is_ipv6() {
            socket.set_only_v6(!is_dual_stack)?;
        }
        // The system may grant less.
        drop(socket.set_recv_buffer_size(SOCKET_BUFFER_LEN));
        drop(socket.set_send_buffer_size(SOCKET_BUFFER_LEN));
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        Ok(socket.into())
    };
    make().map_err(|source| EndpointStartError::Bind { address, source })
}

/// Returns an IPv4 address as such. Sockets for both families report it as an IPv6 address.
pub(super) const fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// IO provider of the QUIC library.
pub(super) enum Io {
    Os(OsIo),
    Overlay(DatagramIo<VirtualSocket>),
    #[cfg(feature = "turmoil")]
    Simulated(DatagramIo<Box<dyn super::datagrams::DatagramSocket>>),
}

impl Io {
    fn os(socket: &UdpSocket, mtu_max: u16) -> io::Result<Self> {
        let provider = quic_io::tokio::Provider::builder()
            .with_rx_socket(socket.try_clone()?)?
            .with_tx_socket(socket.try_clone()?)?
            .with_max_mtu(mtu_max)?
            .build()?;
        Ok(Self::Os(OsIo { provider, event_loop: EventLoopHandle::default() }))
    }

    fn overlay(socket: VirtualSocket) -> io::Result<Self> {
        DatagramIo::new(socket, OVERLAY_MTU).map(Self::Overlay)
    }
}

/// IO provider on sockets of the system, with the handle of its event loop.
pub(super) struct OsIo {
    provider: quic_io::tokio::Provider,
    event_loop: EventLoopHandle,
}

impl OsIo {
    pub(super) fn event_loop(&self) -> EventLoop {
        self.event_loop.owner()
    }
}

impl quic_io::Provider for OsIo {
    type PathHandle = <quic_io::tokio::Provider as quic_io::Provider>::PathHandle;
    type Error = io::Error;

    fn start<E: Endpoint<PathHandle = Self::PathHandle>>(
        self,
        endpoint: E,
    ) -> io::Result<SocketAddress> {
        let (task, address) = self.provider.start(endpoint)?;
        self.event_loop.attach(task);
        Ok(address)
    }
}
