//! Admin interfaces of a running node: a socket for the `macula` command, and HTTP.
//!
//! Programs use HTTP, which `/api/v1/openapi.json` describes. The socket is a Unix socket that only its owner may open.
//! A client sends one line of JSON, with the field `command`. The response is one line: `{"ok": ..}`, `{"wrong": ".."}`
//! if the request is invalid, or `{"error": ".."}` with a further line `{"code": ".."}`.

mod actor;
mod client;
mod compat;
mod context;
mod dispatch;
mod download;
mod failure;
pub(crate) mod http;
mod json_value;
mod legacy;
mod limits;
mod naming;
#[doc(hidden)]
pub mod nodes;
#[doc(hidden)]
pub mod op;
mod operation;
mod scope;
mod stream;
mod table;
#[cfg(test)]
pub(crate) mod tests;
mod token_leases;
#[doc(hidden)]
pub mod txn;

pub(crate) use actor::worker;
#[expect(
    clippy::module_name_repetitions,
    reason = "`Request` is the name of its earlier form"
)]
pub use client::{AdminRequest, Error};
pub(crate) use context::{AdminEndpointAddress, NodeContext, NodeSettingsMap};
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub use http::harness::fuzz;
#[doc(hidden)]
pub use json_value::{AnyValue, ExactValue};
pub(crate) use limits::{AdminLimits, CONNECTIONS_MIN};
#[doc(hidden)]
pub use op::CrdtUpdate;
#[doc(hidden)]
pub use operation::{Operation, UnaryOperation, WITHIN_MAX};
#[expect(
    clippy::module_name_repetitions,
    reason = "the configuration uses the name by itself"
)]
pub use scope::{AdminScope, AdminToken, AnonymousReads};

// Names of release 0.1.0.
#[doc(hidden)]
pub use self::CrdtUpdate as Deed;
#[expect(deprecated, reason = "programs may still use them")]
pub use compat::{Request, ask, follow};

/// Name of the socket in the folder of a node's identity.
#[doc(hidden)]
pub const SOCKET: &str = "admin.sock";

/// Maximum length of a socket's file name in bytes, if its path is too long for the system.
pub(crate) const SOCKET_LEN_MAX: usize = 64;
