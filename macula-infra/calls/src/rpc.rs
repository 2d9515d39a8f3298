//! Procedures: functions and actors that any node calls by name, on whichever nodes provide them.
//!
//! A node [advertises](Rpc::serve) a procedure in the directory. A [call](Rpc::request) looks up
//! the providers, selects one, and sends it a request as `remote` does for actors. Load balancing,
//! retries and hedged requests are decided in `names`.
//!
//! No provider handles the same request twice. A second provider gets it only if the first has
//! certainly not handled it, or allows repetition ([`ProcedureBuilder::idempotent`]). For each target,
//! retries are at most a tenth of the first requests, so a mesh in trouble does not get twice
//! the load. A provider that fails five times in a row gets no requests for a while. A call that
//! runs out of providers repeats its lookup.
//!
//! A provider that answers nothing for a second counts as silent, and a repeatable request moves on
//! to another one. This needs no retry budget, since the silent provider does not work on the
//! request.
//!
//! Each call of a function is a supervised task. Calls made by a handler have the remaining time of
//! the call that it answers, and end with it.

mod broadcast;
mod calling;
mod client;
mod handler;
#[doc(hidden)]
pub mod metrics;
mod options;
mod procedure_names;
mod proto;
mod serving;
#[doc(hidden)]
pub mod stream;

pub use crate::names::Balance;
pub use broadcast::Broadcast;
pub use calling::{RequestBuilder, StreamBuilder};
#[doc(hidden)]
pub use client::RpcInternals;
pub use client::{Advertisement, ProcedureProvider, Rpc, TASKS_MAX};
pub(crate) use options::set_unless_default;
pub use options::{CallOptions, METADATA_LEN_MAX, Options};
pub use serving::ProcedureBuilder;
pub use stream::{StreamReceiver, StreamSender, StreamService};
