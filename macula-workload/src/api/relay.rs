//! Relays for nodes that cannot be dialled.
//!
//! A relay forwards encrypted packets. A direct connection replaces a relayed one as soon as it is possible. Nodes use and
//! offer relays by their [configuration](crate::config).

#[doc(no_inline)]
pub use macula_infra::relay::{ClientMode, Config, ForwardingStats, Relay};

// Internals, which programs could reach in release 546fc10.
#[doc(hidden)]
pub use macula_infra::relay::{ForwardingDefect, client, routes, server};

// Names of release 546fc10.
#[doc(hidden)]
pub use macula_infra::relay::{
    ClientMode as Use, ForwardingDefect as Bug, ForwardingStats as Carried,
};

#[doc(hidden)]
pub mod ledger {
    pub use macula_infra::relay::server::{
        Config, ForwardError, ForwardError as NotCarried, GRACE, KIB_PER_S_MAX, RelayTenant,
        RelayTenant as Realm, ReservationRefused, ReservationRefused as Denial, ReservationTable,
        ReservationTable as Ledger,
    };
}

#[doc(hidden)]
pub mod paths {
    pub use macula_infra::relay::routes::{
        RelayRoute, RelayRoute as Way, RouteTable, RouteTable as Paths,
    };
}

#[doc(hidden)]
pub mod reserver {
    pub use macula_infra::relay::client::{
        Input, Output, ReservationManager as Reserver, ReservationManager,
    };
}
