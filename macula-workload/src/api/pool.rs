//! Connections to other nodes: limits, reuse and back-off.
//!
//! A node dials its peers when it needs them, within the limits of `[pool]` in its [configuration](crate::config).
//! For pools of workers, see [`WorkerPool`](crate::supervision::WorkerPool).

#[doc(hidden)]
pub use macula_infra::pool::Pool;
#[doc(no_inline)]
pub use macula_infra::pool::{Config, ConnectError, ProtectReason, Stats};

#[doc(hidden)]
pub use crate::compat::paths::pool::{AddressBook, Class, LinkError, config, proto};
