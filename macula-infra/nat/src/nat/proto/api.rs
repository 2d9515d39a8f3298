//! Inputs and outputs of the state machine.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use macula_core::identity::NodeId;
use macula_infra_peers::link::ConnId;
use macula_infra_transport::{Side, SocketId};

use super::super::status::{Reachability, RelayReason};
use super::super::wire::{Probe, Report, Signal, Token};

/// Connection that takes new operations, to a node on another machine or through a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// Node id of the peer.
    pub peer: NodeId,
    /// Side of this node.
    pub side: Side,
    /// First address of the peer.
    pub remote: SocketAddr,
    /// Network of the connection.
    pub route: Route,
}

/// Network of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// UDP, to or from an address at which a node listens.
    Udp {
        /// Socket of this node.
        socket: SocketId,
        /// Port of the socket, if this node listens there.
        port: Option<u16>,
    },
    /// UDP, on a path that probes have opened.
    Punched,
    /// TCP.
    Tcp,
    /// A relay.
    Relayed,
}

/// Both ends of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UdpPath {
    /// Socket of this node. `None` for the one from which the remote address is dialled.
    pub socket: Option<SocketId>,
    /// Address of this machine. `None` if the system selects it.
    pub local: Option<IpAddr>,
    /// Address of the other end.
    pub remote: SocketAddr,
}

impl UdpPath {
    /// Returns the usual path to an address.
    #[must_use]
    pub const fn to(remote: SocketAddr) -> Self {
        Self { socket: None, local: None, remote }
    }
}

/// Input of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// Current addresses of this node's sockets on the interfaces of its machine.
    Interfaces(Vec<SocketAddr>),
    /// The machine was suspended.
    Resumed,
    /// Address that the router forwards, or the end of that.
    Mapped(Option<SocketAddr>),
    /// New connection.
    Opened {
        /// Connection id.
        conn: ConnId,
        /// Properties of the connection.
        link: Link,
    },
    /// A connection drains, or has ended.
    Closed(ConnId),
    /// The peer of a connection acknowledges nothing.
    Stalled(ConnId),
    /// The path of a connection loses packets of the size that QUIC requires.
    MtuTooLow(ConnId),
    /// The peer of a connection has moved.
    Migrated {
        /// Connection id.
        conn: ConnId,
        /// New address of the peer.
        remote: SocketAddr,
    },
    /// Message on a direct connection.
    Report {
        /// Connection id.
        conn: ConnId,
        /// The message.
        report: Report,
    },
    /// Message on a relayed connection.
    Signal {
        /// Sender of the message.
        peer: NodeId,
        /// The message.
        signal: Signal,
        /// Round-trip time of the connection.
        round_trip: Duration,
    },
    /// The relayed connection to a peer carries calls or messages of a program. Repeated while that lasts.
    Needed(NodeId),
    /// The access rules keep no nodes apart, so the upkeep on a new relayed connection may look for a direct path too.
    Unrestricted(NodeId),
    /// A peer does not know signals.
    Unsupported(NodeId),
    /// Received probe.
    Probe {
        /// Path of the datagram.
        path: UdpPath,
        /// The probe.
        probe: Probe,
    },
    /// Response to [`Output::OpenSockets`].
    SocketsOpened {
        /// Token of the attempt.
        token: Token,
        /// The sockets, which may be fewer than requested.
        sockets: Vec<SocketId>,
    },
    /// An [`Output::Dial`] has made no connection.
    DialFailed(Token),
    /// A member cannot dial this node.
    Wanted,
}

/// Output of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a message on a direct connection.
    Report {
        /// Connection id.
        conn: ConnId,
        /// The message.
        report: Report,
    },
    /// Send a message to the relay that carries the connection to a peer.
    AskRelay {
        /// Node id of the peer.
        peer: NodeId,
        /// The message.
        report: Report,
    },
    /// Send a message on the relayed connection to a peer.
    Signal {
        /// Node id of the peer.
        peer: NodeId,
        /// The message.
        signal: Signal,
    },
    /// Send a probe.
    Probe {
        /// Path of the datagram.
        path: UdpPath,
        /// The probe.
        probe: Probe,
        /// Hop limit, if it is lower than usual.
        hops: Option<u8>,
    },
    /// Send a probe to an address from a new socket, and then [`Report::Checked`] with the second port of this node.
    DialBack {
        /// Connection of the check.
        conn: ConnId,
        /// Token of the check.
        token: Token,
        /// Address of the peer. With port 0, no probe is sent.
        to: SocketAddr,
    },
    /// Accept a connection on a path for a while.
    Invite(UdpPath),
    /// Dial a peer on a path.
    Dial {
        /// Node id of the peer.
        peer: NodeId,
        /// Token of the attempt.
        token: Token,
        /// The path.
        path: UdpPath,
    },
    /// Open further sockets.
    OpenSockets {
        /// Token of the attempt.
        token: Token,
        /// Number of sockets.
        count: usize,
        /// Address that they have to reach.
        to: SocketAddr,
    },
    /// Close such sockets, except one that a connection uses.
    CloseSockets(Vec<SocketId>),
    /// Send a packet on a connection, which shows whether its path works.
    Ping(ConnId),
    /// Dial the address of a connection again, over UDP. The new connection replaces it.
    Redial(ConnId),
    /// Replace one connection to a relay over IPv6 with one over IPv4, if there is such a one.
    UseIpv4,
    /// Drain a connection, and connect to its peer in any way.
    Leave(ConnId),
    /// Close a connection whose MTU is too low, and connect to its peer in any way.
    Close(ConnId),
    /// The network of this node has changed: earlier failures mean nothing.
    NetworkChanged,
    /// The reachability of this node has changed.
    Reachability(Reachability),
    /// Reason why the connection to a peer is relayed. `None` once there is no relayed one.
    Reason {
        /// Node id of the peer.
        peer: NodeId,
        /// The reason.
        reason: Option<RelayReason>,
    },
    /// An attempt has ended: with a direct connection, or for this reason.
    Ended(Result<(), RelayReason>),
}
