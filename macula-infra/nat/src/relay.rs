//! Relays connect nodes that cannot be dialled.
//!
//! A reachable node may *relay*: it forwards datagrams between two nodes that are both connected to
//! it. The datagrams are QUIC packets of a connection between those two, encrypted and
//! authenticated from end to end. The relay sees ciphertext and two node ids. To both ends the
//! connection is one like any other, at an address of the [overlay](macula_infra_transport::overlay).
//!
//! A node that cannot be dialled has reservations at a few relays ([`client`]), and lists them in
//! its own DHT record. Other nodes read the record, and send through one of these relays
//! ([`routes`]). Responses take the same path. When a relay fails, both sides switch to the next
//! one. QUIC retransmits what was lost, so not even a stream breaks. The resources of a relay are
//! limited ([`server`]).
//!
//! A node relays for others only if [`Config`] enables it. It uses relays automatically if it
//! has no address, or if [NAT traversal](crate::nat) finds that some peers cannot dial it.
//!
//! `handle` has the handle for other code, `actor` the supervised actor, `session` the frames of one
//! connection, and `wire` their encoding.

mod actor;
mod bug;
pub mod client;
mod config;
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub mod fuzz;
mod handle;
#[doc(hidden)]
pub mod metrics;
pub mod routes;
pub mod server;
mod session;
mod wire;

pub use actor::worker;
pub use bug::ForwardingDefect;
pub use config::{ClientMode, Config};
#[doc(hidden)]
pub use handle::RelayInternals;
pub use handle::{ForwardingStats, Relay};
pub use session::RelayService;
