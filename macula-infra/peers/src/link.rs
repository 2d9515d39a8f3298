//! An established peer connection: its lanes, its operations in flight, and the actor that reads
//! it.
//!
//! A [`PeerConnection`] is shared by all users of the connection. Acquiring it for an operation costs two
//! atomic operations and no message. A draining link refuses new operations, which then use another
//! connection. Its actor runs below `infrastructure/peers`. The actor reads the peer's lanes and
//! passes each frame to the [`ConnectionHandler`] of the service that owns the frame type. When the actor
//! ends for any reason, the link is closed, and every session is notified once.
//!
//! Each service declares its frame types, with the [`SenderRight`] that each needs. A frame of a peer without that
//! right is dropped, and one of an undeclared type is reported as unsupported.
//!
//! A node *needs* a peer while calls or messages of a program pass between them, which the services report with
//! [`PeerConnection::mark_needed`]. All other traffic is *upkeep*: membership, DHT and the sessions of pub/sub.
//!
//! Both sides coordinate draining, so that nothing is lost. The closing side sends a goodbye. The
//! peer completes its operations in flight and reports that it is quiet. Then the first side
//! closes.

mod actor;
mod connection;
mod in_flight;
mod log_limit;
mod reader;
mod session;

pub use actor::child;
pub use connection::{
    ConnId, ConnectionEvent, ConnectionGuard, ConnectionReceivers, NEED_TTL, PeerConnection,
};
pub use macula_infra_transport::ConnectionLimits;
pub use session::{ConnectionHandler, ProtocolHandler, ProtocolHandlers, SenderRight, unsupported};
