//! Calls between nodes.
//!
//! [`remote`] calls the actors of a known node, and [`names`] finds the nodes that serve a name. [`rpc`] calls procedures
//! by name, with single responses or with streams.

// Design decisions: `macula-infra/calls/DESIGN.md`.

#![expect(
    clippy::module_name_repetitions,
    reason = "the other crates of the tier use the items by their names alone"
)]

#[macro_use(planted)]
extern crate macula_infra_peers;

mod compat;
mod error_codes;
pub mod names;
pub mod remote;
pub mod rpc;
#[doc(hidden)]
pub mod trace;
