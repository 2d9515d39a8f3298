//! Verified QUIC between nodes: the peer's identity is checked before its data is read.
//!
//! An [`Endpoint`] accepts and dials connections on the node's UDP sockets. On a [`Connection`] both sides
//! have proved their key in the TLS handshake ([`tls`]) and have exchanged a hello. Only then do
//! the layers above see it. A connection carries long-lived [`lane`]s, each a QUIC stream of
//! length-prefixed frames. A body that is too long for a frame gets a stream of its own.
//!
//! Only this crate depends on the QUIC library (RFC 9000, RFC 9001). The layers above see one `Endpoint`,
//! whatever its network.

// Design decisions: `macula-infra/transport/DESIGN.md`, `macula-core/DESIGN.md`.

mod actor;
mod admission;
#[doc(hidden)]
pub mod applicant;
mod application;
#[doc(hidden)]
pub mod audit;
mod black_hole;
mod clock;
mod close;
mod compat;
mod config;
mod congestion;
mod connection;
mod connection_ids;
pub mod contact;
mod datagram_queue;
mod datagrams;
mod endpoint;
mod error;
mod error_codes;
mod event_loop;
mod events;
mod handshake;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
mod io;
pub mod lane;
#[doc(hidden)]
pub mod memory;
#[cfg(feature = "turmoil")]
mod memory_network;
pub mod metrics;
mod os;
pub mod overlay;
mod path;
mod peer;
#[cfg(any(test, feature = "test-util"))]
pub mod raw;
mod send_windows;
mod shared_loop;
mod shared_socket;
#[cfg(feature = "turmoil")]
mod simulated;
mod sockets;
pub mod tls;
mod tunnel;
mod udp;
mod wire;

pub use actor::{
    EndpointActor, EndpointActorState, EndpointFailed, EndpointParts, EndpointSlot,
    IncomingHandler, worker,
};
pub use close::{CloseCode, Closed, Side};
pub use config::{AdmissionLimits, Config, Congestion, ConnectionLimits};
pub use connection::{Connection, IncomingStreams, UntypedStream};
pub use endpoint::{Endpoint, IncomingConnection, TcpFallback};
pub use error::{DialError, EndpointStartError};
pub use handshake::LocalNode;
#[cfg(feature = "turmoil")]
#[doc(hidden)]
pub use memory_network::MemoryNetwork;
pub use path::{Carrier, PathEvent, SocketId};
pub use peer::PeerHandle;
pub use sockets::Sockets;
pub use tunnel::TunnelConfig;
pub use wire::{EmptyBody, Goodbye, TWIN_HINT, Twin, UNSUPPORTED, Unsupported, kind};
#[doc(hidden)]
pub use {endpoint::ProbeSockets, path::ConnectionPath, peer::PeerRenewal};

#[cfg(test)]
mod tests;
