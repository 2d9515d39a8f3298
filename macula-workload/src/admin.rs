//! Admin socket: the interface between the `macula` command and a running node.
//!
//! The socket is a Unix socket that only its owner may open. A client sends one line of JSON, a
//! [`Request`]. The response is one line: `{"ok": ..}`, `{"error": ".."}`, or `{"wrong": ".."}` if
//! the request is invalid.

mod actor;
mod any_value;
mod client;
mod context;
mod exact_value;
mod handlers;
pub(crate) mod http;
mod limits;
pub mod nodes;
mod request;
mod short;
mod streams;
mod topics;
pub mod txn;

pub(crate) use actor::worker;
pub use any_value::AnyValue;
pub use client::{Error, ask, follow};
pub(crate) use context::{AdminEndpointAddress, NodeContext};
pub use exact_value::ExactValue;
pub(crate) use limits::{AdminLimits, CONNECTIONS_MIN};
pub use request::{CrdtUpdate, ExtendedRequest, Request, WITHIN_MAX};
pub(crate) use short::LEN_MAX as SOCKET_PATH_LEN_MAX;

// Names of release 546fc10.
#[doc(hidden)]
pub use self::CrdtUpdate as Deed;

/// Name of the socket in the folder of a node's identity.
pub const SOCKET: &str = "admin.sock";

/// Maximum length of a socket's file name in bytes, if its path is too long for the system.
pub(crate) const SOCKET_LEN_MAX: usize = 64;
