//! Discovery of nodes, records and providers.
//!
//! [`bootstrap`] finds the mesh, and [`membership`] tracks its live nodes. [`dht`] finds nodes, records and providers.

// Design decisions: `macula-infra/discovery/DESIGN.md`, `macula-infra/peers/DESIGN.md`.

#![expect(
    clippy::module_name_repetitions,
    reason = "the other crates of the tier use the items by their names alone"
)]

#[macro_use(planted)]
extern crate macula_infra_peers;

pub mod bootstrap;
mod compat;
pub mod dht;
mod error_codes;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
pub mod membership;
mod os;
#[doc(hidden)]
pub mod registration;
#[doc(hidden)]
pub mod retry_throttle;
mod round_trip;
#[cfg(test)]
mod tests;
