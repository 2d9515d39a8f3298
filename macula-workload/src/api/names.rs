//! Calls by name to whichever node serves an actor or procedure.
//!
//! [`Node::register`](crate::Node::register) gives an actor a name in the mesh, and [`Node::named`](crate::Node::named) returns a
//! handle to it.
//!
//! ```no_run
//! # async fn example(node: macula_workload::Node) -> Result<(), macula_workload::remote::CallError> {
//! let scores = node.named::<String, u32>("scores");
//! let points = scores.call(&"ada".to_owned()).await?;
//! # Ok(())
//! # }
//! ```

#[doc(inline)]
pub use macula_infra::mesh::RegisterBuilder;
#[doc(no_inline)]
pub use macula_infra::names::NODES_MAX;
#[doc(inline)]
pub use macula_infra::names::service::{ActorService, ServiceClient, ServiceRequest};
#[doc(inline)]
pub use macula_infra::names::{LocateError, NamedHandle};

#[doc(hidden)]
pub use crate::compat::paths::names::{Names, Resolver};
