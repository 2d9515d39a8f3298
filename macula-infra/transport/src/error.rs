//! Errors of endpoints and dials.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

use macula_core::settings::InvalidValue;

use super::close::Closed;
use super::tls::PeerVerifyError;

/// Reason why an endpoint did not start. No task or connection of it is left.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointStartError {
    /// Invalid configuration.
    #[error("transport: {0}")]
    Config(#[from] InvalidValue),
    /// A socket could not be bound.
    #[error("cannot listen on UDP address {address} (`transport.listen`)")]
    Bind {
        /// Address that cannot be bound.
        address: SocketAddr,
        /// Error of the system.
        source: std::io::Error,
    },
    /// The QUIC or TLS library refused.
    #[error("cannot start QUIC: {0}")]
    Quic(String),
}

/// Reason why a dial made no connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DialError {
    /// The local node refused the peer's identity.
    #[error("this node refused the peer at {address}: {refusal}")]
    Refused {
        /// Dialled address.
        address: SocketAddr,
        /// Reason of the refusal.
        refusal: PeerVerifyError,
    },
    /// The peer refused this node's identity, or does not accept the connection now.
    #[error("the peer at {address} refuses this node: {why}")]
    RefusedByPeer {
        /// Dialled address.
        address: SocketAddr,
        /// Reason that the peer reported.
        why: String,
    },
    /// The peer has a connection with another process that has this node's identity and was started later.
    #[error("the peer at {address} refuses this node: another process uses this node's identity")]
    Twin {
        /// Dialled address.
        address: SocketAddr,
    },
    /// The peer has no capacity for another connection.
    #[error("the peer at {address} is busy: {why}")]
    Busy {
        /// Dialled address.
        address: SocketAddr,
        /// Reason that the peer reported.
        why: String,
    },
    /// The address does not respond.
    #[error("no connection to {address}: {closed}")]
    Unreachable {
        /// Dialled address.
        address: SocketAddr,
        /// Reason why the connection ended.
        closed: Closed,
    },
    /// The handshake took too long.
    #[error("no handshake with {address} within {}", macula_core::clock::format_duration(*.within))]
    TimedOut {
        /// Dialled address.
        address: SocketAddr,
        /// Timeout of the handshake.
        within: Duration,
    },
    /// The peer violated the protocol.
    #[error("the peer at {address} violated the protocol: {what}")]
    Protocol {
        /// Dialled address.
        address: SocketAddr,
        /// Violation of the protocol.
        what: String,
    },
    /// No socket of this node reaches such an address.
    #[error("this node has no socket that can reach {address}")]
    NoSocket {
        /// Dialled address.
        address: SocketAddr,
    },
    /// The caller aborted the dial.
    #[error("the dial was aborted")]
    GivenUp,
    /// The endpoint is down, and will be back.
    #[error("the endpoint of this node is restarting")]
    Down,
}

impl DialError {
    /// Returns the error of a dial for which this node cannot start its own side of QUIC.
    pub(super) fn cannot_start(address: SocketAddr, error: impl Display) -> Self {
        let closed = Closed::Other(format!("cannot start QUIC: {error}"));
        Self::Unreachable { address, closed }
    }
}
