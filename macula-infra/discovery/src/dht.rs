//! Distributed hash table that finds any node, record or provider in the mesh in a few steps.
//!
//! Kademlia (Maymounkov and Mazières, IPTPS 2002). Nodes and records share one space of 256-bit
//! [keys](key). A record is stored by the nodes closest to its key. Each node knows many nodes near
//! it and few distant ones, so that each step of a lookup halves the distance.

mod actor;
mod client;
mod clock;
mod directory;
mod error;
pub mod key;
mod legacy;
#[doc(hidden)]
pub mod metrics;
mod peers;
pub mod proto;
pub mod provider;
mod publications;
pub mod record;
mod session;
pub mod signed;
#[cfg(any(test, feature = "test-util"))]
pub mod simulated;
mod skew;
mod store_access;
pub mod validation;
pub mod wire;

pub use actor::{DhtParts, worker};
pub use client::{Dht, DhtEntry};
#[doc(hidden)]
pub use client::{DhtEntryInternals, DhtInternals};
#[doc(hidden)]
pub use directory::find_providers;
pub use error::{Error, MembersUnknown};
pub use session::DhtService;
#[doc(hidden)]
pub use skew::ClockWarning;
pub use store_access::{ACTOR, PROCEDURE, RELAY};

#[cfg(test)]
mod tests;
