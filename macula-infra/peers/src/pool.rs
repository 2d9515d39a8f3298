//! Connection pool: one live connection for each peer, and the policy that manages them.
//!
//! The policy is a pure state machine ([`proto`]) that decides when to dial, and which connections
//! to retain or close. It is not on the data path: a caller finds the connection to a peer in a
//! table and acquires it with two atomic operations. Only a caller that finds none sends a request
//! to the policy, and waits for the response.
//!
//! The policy may be restarted at any time. Connections survive, and the new incarnation first
//! receives the list of them.

mod actor;
mod address_book;
mod client;
pub mod config;
mod dead_nodes;
mod error;
#[doc(hidden)]
pub mod metrics;
mod paths;
pub mod proto;
mod reconnection;
mod registry;

pub use actor::worker;
pub use address_book::AddressBook;
pub use client::{ConnectionPoolParts, Pool};
pub use config::Config;
pub use error::ConnectError;
pub use proto::{DialTarget, ProtectReason, Stats};

#[cfg(test)]
mod tests;
