//! UDP sockets of the node.
//!
//! The node owns the sockets, and they outlive each incarnation of the endpoint. So a restarted
//! endpoint has the same ports.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{Domain, Protocol, Socket, Type};

use super::config::Config;
use super::datagrams::{DatagramAddresses, DatagramSocket};
use super::error::EndpointStartError;
use super::overlay::Overlay;
use super::path::SocketId;
use super::tunnel::TunnelConfig;
use super::udp::SystemSocket;

/// Length of a socket's buffers, in bytes, if the system allows it.
const SOCKET_BUFFER_LEN: usize = 4 * 1024 * 1024;

/// Maximum time to wait until a released port is free.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval of the checks for a free port.
const RELEASE_INTERVAL: Duration = Duration::from_millis(1);

/// Callback for a datagram that is no QUIC packet, with its socket, its local address and its sender. It must not block.
pub(crate) type OnProbe = Box<dyn Fn(SocketId, Option<IpAddr>, SocketAddr, &[u8]) + Send + Sync>;

/// Sockets of a node: listening ones, and one for each address family that dials where these cannot.
#[derive(derive_more::Debug, Default)]
#[debug("Sockets {{ listening: {:?}, .. }}", self.listening())]
pub struct Sockets {
    listeners: Vec<SocketRole>,
    /// Sockets of the system, the listening ones first.
    open: Mutex<Vec<(UdpSocket, SocketRole)>>,
    /// The overlay, if the node uses it, and whether the node accepts connections there.
    overlay: OnceLock<(Overlay, bool)>,
    tunnels: OnceLock<TunnelConfig>,
    on_probe: OnceLock<OnProbe>,
    /// Address of the simulated socket, in a simulation.
    #[cfg(feature = "turmoil")]
    simulated: Option<SocketAddr>,
    /// Network of the simulated socket, if that is not turmoil's.
    #[cfg(feature = "turmoil")]
    network: Option<super::memory_network::MemoryNetwork>,
}

/// Address and purpose of a socket.
#[derive(Debug, Clone, Copy)]
pub(super) struct SocketRole {
    pub(super) address: SocketAddr,
    /// True if any node may dial the socket.
    pub(super) listens: bool,
    /// True for an IPv6 socket that uses IPv4 too.
    pub(super) is_dual_stack: bool,
    /// True for a socket of one attempt to pass a NAT.
    pub(super) is_temporary: bool,
    /// True for the only socket of a simulated node.
    pub(super) is_simulated: bool,
}

impl SocketRole {
    pub(super) const fn new(address: SocketAddr, listens: bool) -> Self {
        Self { address, listens, is_dual_stack: false, is_temporary: false, is_simulated: false }
    }

    /// Returns true if the socket receives what is sent to its port at an address of this machine.
    pub(super) fn receives_at(&self, ip: IpAddr) -> bool {
        let own = self.address.ip();
        let has_family = own.is_ipv4() == ip.is_ipv4() || self.is_dual_stack;
        own == ip || (own.is_unspecified() && has_family)
    }

    /// Returns true if the node may dial an address from this socket.
    pub(super) fn reaches(&self, to: SocketAddr) -> bool {
        if self.is_simulated {
            return true;
        }

        let own = self.address.ip();
        if own.is_unspecified() {
            return self.receives_at(to.ip());
        }
        if own.is_ipv4() != to.is_ipv4() {
            return false;
        }
        if own.is_loopback() {
            // A socket that only dials is the last choice.
            return to.ip().is_loopback() || !self.listens;
        }
        !to.ip().is_loopback() && source_address(to).is_ok_and(|source| source == own)
    }
}

impl Sockets {
    /// Binds the sockets. Port 0 selects a free port, which [`listening`](Self::listening) returns.
    ///
    /// # Errors
    ///
    /// [`EndpointStartError::Bind`] for the first address that cannot be bound.
    pub fn bind(config: &Config) -> Result<Self, EndpointStartError> {
        let mut sockets = Self::default();
        let mut open = Vec::new();
        for address in &config.listen {
            let (socket, is_dual_stack) = listener(*address, config)?;
            let unbound = |source| EndpointStartError::Bind { address: *address, source };
            let role = SocketRole {
                is_dual_stack,
                ..SocketRole::new(socket.local_addr().map_err(unbound)?, true)
            };
            sockets.listeners.push(role);
            open.push((socket, role));
        }

        // A node that listens on the loopback interface only also dials from there.
        let ips: [IpAddr; 2] = if sockets.is_loopback() {
            [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
        } else {
            [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()]
        };
        // The machine may lack one of the families.
        for socket in ips.into_iter().filter_map(|ip| bind((ip, 0).into(), false).ok()) {
            if let Ok(address) = socket.local_addr() {
                open.push((socket, SocketRole::new(address, false)));
            }
        }

        sockets.open = Mutex::new(open);
        Ok(sockets)
    }

    /// Returns a simulated socket on turmoil's network. `address` is one of the current host.
    #[cfg(feature = "turmoil")]
    #[must_use]
    pub fn simulated(address: SocketAddr) -> Self {
        let listeners = vec![SocketRole::new(address, true)];
        Self { listeners, simulated: Some(address), ..Self::default() }
    }

    /// Returns a simulated socket on a network in memory. With port 0 the node only dials.
    #[cfg(feature = "turmoil")]
    pub fn in_memory(network: super::memory_network::MemoryNetwork, address: SocketAddr) -> Self {
        let listeners =
            if address.port() == 0 { Vec::new() } else { vec![SocketRole::new(address, true)] };
        Self { listeners, simulated: Some(address), network: Some(network), ..Self::default() }
    }

    /// Returns true in a simulation.
    pub(super) const fn is_simulated(&self) -> bool {
        #[cfg(feature = "turmoil")]
        return self.simulated.is_some();
        #[cfg(not(feature = "turmoil"))]
        false
    }

    fn is_loopback(&self) -> bool {
        !self.listeners.is_empty()
            && self.listeners.iter().all(|role| role.address.ip().is_loopback())
    }

    /// Returns true if the sockets can reach other machines, with NATs on the way.
    pub fn reach_other_machines(&self) -> bool {
        !self.is_simulated() && !self.is_loopback()
    }

    /// Connects the node to the overlay, to dial, and to accept connections if `accepts` is true. Only
    /// the first call has an effect.
    pub fn attach(&self, overlay: Overlay, accepts: bool) {
        drop(self.overlay.set((overlay, accepts)));
    }

    pub(super) fn overlay(&self) -> Option<(Overlay, bool)> {
        self.overlay.get().cloned()
    }

    /// Lets the node use TCP. Only the first call has an effect.
    pub fn enable_tunnels(&self, config: TunnelConfig) {
        drop(self.tunnels.set(config));
    }

    pub(super) fn tunnels(&self) -> Option<&TunnelConfig> {
        self.tunnels.get()
    }

    /// Sets the callback for probes. Only the first call has an effect.
    pub fn on_probe(&self, on_probe: OnProbe) {
        drop(self.on_probe.set(on_probe));
    }

    pub(super) fn deliver_probe(
        &self,
        socket: SocketId,
        envelope: DatagramAddresses,
        payload: &[u8],
    ) {
        if let Some(on_probe) = self.on_probe.get() {
            on_probe(socket, envelope.local, envelope.remote, payload);
        }
    }

    /// Returns the addresses that the node listens on.
    #[must_use]
    pub fn listening(&self) -> Vec<SocketAddr> {
        self.listeners.iter().map(|role| role.address).collect()
    }

    /// Returns the address of this node at an IP address of its machine: a listening one if there is one.
    pub fn address_at(&self, ip: IpAddr) -> Option<SocketAddr> {
        let open = self.open.lock();
        let (_, role) = open.iter().find(|(_, role)| role.receives_at(ip))?;
        Some(SocketAddr::new(ip, role.address.port()))
    }

    /// Returns the port at which other machines reach this node over IPv4.
    pub fn ipv4_port(&self) -> Option<u16> {
        let is_v4 = |role: &SocketRole| role.address.is_ipv4() || role.is_dual_stack;
        let open = self.open.lock();
        let (_, role) =
            open.iter().find(|(_, role)| is_v4(role) && !role.address.ip().is_loopback())?;
        Some(role.address.port())
    }

    pub(super) fn listeners(&self) -> &[SocketRole] {
        &self.listeners
    }

    /// Closes the sockets of a stopped node, and waits up to a second until their ports are free. The
    /// QUIC library releases them shortly after its endpoint has ended.
    pub async fn release(&self) {
        drop(std::mem::take(&mut *self.open.lock()));
        if self.is_simulated() {
            return;
        }

        let free = async {
            for role in &self.listeners {
                while bind(role.address, role.is_dual_stack).is_err() {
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
        let listener = open.get(index).filter(|(_, role)| role.listens);
        let (socket, _role) = listener.ok_or(io::ErrorKind::NotFound)?;
        socket.send_to(bytes, to)
    }

    /// Returns the sockets for an incarnation of the endpoint, the listening ones first.
    pub(super) async fn open(&self) -> io::Result<Vec<(Box<dyn DatagramSocket>, SocketRole)>> {
        #[cfg(feature = "turmoil")]
        if let Some(address) = self.simulated {
            let socket: Box<dyn DatagramSocket> = match &self.network {
                Some(network) => Box::new(network.bind(address)),
                None => Box::new(super::simulated::bind(address).await?),
            };
            let role = SocketRole::new(address, !self.listeners.is_empty());
            return Ok(vec![(socket, SocketRole { is_simulated: true, ..role })]);
        }

        let register = |(socket, role): &(UdpSocket, SocketRole)| {
            let socket: Box<dyn DatagramSocket> = Box::new(SystemSocket::new(socket.try_clone()?)?);
            Ok((socket, *role))
        };
        let sockets = self.open.lock().iter().map(register).collect();
        std::future::ready(sockets).await
    }
}

/// Returns the address for any port on all interfaces, in the family of another address.
fn any_address(like: SocketAddr) -> SocketAddr {
    match like {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// Returns the address of this machine from which the system sends to another. No packet is sent.
fn source_address(to: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(any_address(to))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}

/// Binds a further socket that reaches an address.
pub(super) fn temporary(to: SocketAddr) -> io::Result<(Box<dyn DatagramSocket>, SocketAddr)> {
    let socket = bind(any_address(to), false).map_err(io::Error::other)?;
    let address = socket.local_addr()?;
    Ok((Box::new(SystemSocket::new(socket)?), address))
}

/// Binds a listening socket. `[::]` covers all addresses of the machine, including IPv4. Returns
/// whether the socket accepts IPv4 too.
fn listener(address: SocketAddr, config: &Config) -> Result<(UdpSocket, bool), EndpointStartError> {
    let is_all = address.is_ipv6() && address.ip().is_unspecified();
    let has_port_on_ipv4 = |other: &SocketAddr| other.is_ipv4() && other.port() == address.port();
    if !is_all || config.listen.iter().any(has_port_on_ipv4) || config.ipv6_only {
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
pub(super) fn bind(
    address: SocketAddr,
    is_dual_stack: bool,
) -> Result<UdpSocket, EndpointStartError> {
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
