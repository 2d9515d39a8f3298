//! Connections to nodes behind NATs and firewalls.
//!
//! [`relay`] forwards datagrams to nodes that cannot be dialled, and [`nat`] replaces relayed connections with direct ones.

// Design decisions: `macula-infra/nat/DESIGN.md`.

#![expect(
    clippy::module_name_repetitions,
    reason = "the other crates of the tier use the items by their names alone"
)]

#[macro_use(planted)]
extern crate macula_infra_peers;

pub mod nat;
pub mod relay;
#[cfg(test)]
mod tests;
