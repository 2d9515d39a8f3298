//! NAT traversal: direct connections between nodes that cannot dial each other.
//!
//! Two such nodes first connect through a [relay](crate::relay). Over that connection they exchange their addresses,
//! and send each other probes at the same time, which opens both NATs (RFC 5128, section 3.3). A direct connection then
//! replaces the relayed one. [`proto`] has the protocol, and finds out how this node can be reached.
//!
//! A node that has only loopback connections offers no address, and sends no probe.

mod actor;
mod client;
mod config;
mod interfaces;
#[cfg(feature = "mdns")]
mod mdns;
#[doc(hidden)]
pub mod metrics;
#[cfg(feature = "port-mapping")]
mod port_mapping;
pub mod proto;
mod session;
mod status;
pub mod wire;

pub use actor::{NatParts, worker};
pub use client::Nat;
#[doc(hidden)]
pub use client::NatInternals;
pub use config::Config;
pub use session::NatService;
pub use status::{NatKind, PathKind, PeerPath, Reachability, RelayReason};
