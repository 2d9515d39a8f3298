//! Calls of actors on other nodes, by the names under which they are served.
//!
//! One node serves an actor ([`ServiceRegistry`] tables are filled by `serve`), another has a typed
//! [`RemoteHandle`] to the name. A call is one request frame and one response frame, with the same
//! correlation id. Its deadline travels with the request. When the deadline passes, or when the
//! caller drops the call, a cancellation reaches the handler through its [`ReplyTo`]. A request is
//! sent at most once, so it is handled at most once. Each error says whether it may have been
//! handled.
//!
//! A [`Monitor`] reports the end of an actor on another node, or of the node, exactly once.

mod cancellation;
mod client;
mod context;
mod drain;
mod error;
mod headers;
mod inbound;
#[doc(hidden)]
pub mod metrics;
mod monitor;
mod node;
mod outbound;
mod pending;
#[doc(hidden)]
pub mod reply;
mod reply_queue;
mod serve;
mod session;
#[doc(hidden)]
pub mod wire;

pub(crate) use cancellation::CallCancellation;
pub(crate) use client::DEFAULT_TIMEOUT;
#[expect(clippy::module_name_repetitions, reason = "the type is used by its name alone")]
pub use client::RemoteHandle;
pub use context::Context;
pub(crate) use context::{inherited, nested_depth};
pub(crate) use drain::is_peer_draining;
#[doc(hidden)]
pub use error::CallErrorInternals;
pub use error::{CallError, CallRefusal, Interruption, Unavailability};
pub use headers::{HEADERS_LEN_MAX, HEADERS_MAX, Headers, TRACEPARENT, TRACESTATE, TooManyHeaders};
pub(crate) use inbound::CALL_LEN;
pub use monitor::{Down, DownReason, Monitor};
pub use node::{CallContext, Remote};
pub(crate) use outbound::send_frame;
pub use outbound::{OutboundCall, decode, encode};
pub(crate) use reply::{CallResponseSink, Encodes, InboundCall, InboundCallParts};
pub use reply::{ReplyTo, respond};
pub use serve::{
    CallHandler, InboundRequest, ServeError, ServedName, ServiceRegistration, ServiceRegistry,
    actor, port,
};
pub(crate) use serve::{absent, as_procedure, converting_actor, procedure, queue_full};
pub use session::RemoteService;
pub(crate) use wire::CallFailure;
