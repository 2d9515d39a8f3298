//! Typed calls of actors on other nodes.
//!
//! A served actor gets each request as one of its messages, with a [`ReplyTo`] for the response. An error says whether the
//! request may have been handled.
//!
//! ```no_run
//! # use macula_workload::Node;
//! use macula_workload::remote::ReplyTo;
//! use macula_workload::supervision::Handle;
//!
//! /// Message of the actor.
//! enum ScoreMessage {
//!     Total(String, ReplyTo<u32>),
//! }
//!
//! # async fn example(node: Node, other: Node, scores: Handle<ScoreMessage>) -> macula_workload::Result<()> {
//! node.register("scores", &scores, ScoreMessage::Total).await?;
//!
//! // On another node:
//! let scores = other.remote(node.id()).handle::<String, u32>("scores");
//! let points = scores.call(&"ada".to_owned()).await?;
//! # Ok(())
//! # }
//! ```

#[doc(hidden)]
pub use macula_infra::remote::ServedName;
#[doc(inline)]
pub use macula_infra::remote::{
    CallError, CallRefusal, Context, Down, DownReason, Headers, Interruption, Monitor, Remote,
    RemoteHandle, ReplyTo, ServeError, ServiceRegistration, Unavailability,
};
#[doc(no_inline)]
pub use macula_infra::remote::{
    HEADERS_LEN_MAX, HEADERS_MAX, TRACEPARENT, TRACESTATE, TooManyHeaders,
};

#[doc(hidden)]
pub use crate::compat::paths::remote::{Refusal, Served, ServiceRegistry, Serving};
