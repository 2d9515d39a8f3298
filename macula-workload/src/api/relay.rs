//! Relays for nodes that cannot be dialled.
//!
//! A relay forwards encrypted packets. A direct connection replaces a relayed one that programs use. Nodes use and
//! offer relays by their [configuration](crate::config).

#[doc(no_inline)]
pub use macula_infra::relay::{ClientMode, Config, ForwardingStats, Relay};

#[doc(hidden)]
pub use crate::compat::paths::relay::{
    Bug, Carried, ForwardingDefect, Use, client, ledger, paths, reserver, routes, server,
};
