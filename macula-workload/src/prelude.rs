//! Common imports of programs: `use macula_workload::prelude::*`.
//!
//! Only distinctive names are here, so that they do not collide with those of a program. Import [`Result`](crate::Result),
//! [`Error`](crate::Error) and [`Config`](crate::Config) by name.

#[doc(no_inline)]
pub use macula_core::supervision::{
    ActorRefExt, Backoff, ExitReason, Handle, IntoStream, Mailbox, PoolHandle, Restart, Shutdown,
    Strategy, Supervisor, Worker, WorkerPool, ractor, with_state,
};

#[doc(no_inline)]
pub use crate::actor::{ActorContext, ActorHandle, RemoteCaller, ServeActor};
#[doc(no_inline)]
pub use crate::names::ServiceRequest;
#[doc(no_inline)]
pub use crate::node::Node;
#[doc(no_inline)]
pub use crate::remote::{CallError, RemoteHandle, ReplyTo};
#[doc(no_inline)]
pub use macula_core::identity::NodeId;
#[doc(no_inline)]
pub use macula_platform::election::Leadership;
