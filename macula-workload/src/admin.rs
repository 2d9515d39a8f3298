//! Admin interfaces of a running node: a socket for the `macula` command, and HTTP.
//!
//! Programs use HTTP, which `/api/v1/openapi.json` describes. The socket is a Unix socket that only its owner may open.
//! A client sends one line of JSON, with the field `command`. The response is one line: `{"ok": ..}`, `{"wrong": ".."}`
//! if the request is invalid, or `{"error": ".."}` with a further line `{"code": ".."}`.

#[doc(inline)]
pub use macula_workload_operations::admin::{AdminScope, AdminToken, AnonymousReads};

// Client of the socket, for the `macula` command.
#[doc(hidden)]
pub use macula_workload_operations::admin::{
    AdminRequest, AnyValue, CrdtUpdate, Error, ExactValue, Operation, SOCKET, UnaryOperation,
    WITHIN_MAX, nodes, op, txn,
};

// State of gateways, which their crate reports.
#[doc(hidden)]
pub use macula_workload_operations::admin::gateways;

#[cfg(feature = "test-util")]
#[doc(hidden)]
pub use macula_workload_operations::admin::fuzz;

#[doc(hidden)]
#[expect(deprecated, reason = "programs may still use the released names")]
pub use crate::compat::paths::admin::{Deed, Request, ask, follow};
