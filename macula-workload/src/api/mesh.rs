//! Advanced access to the network of a node: addresses, connections and members.
//!
//! ```no_run
//! # async fn example(node: macula_workload::Node) {
//! println!("other nodes reach this one at {:?}", node.mesh().listening());
//! # }
//! ```

#[doc(inline)]
pub use macula_infra::mesh::Mesh;

#[doc(hidden)]
pub use crate::compat::paths::mesh::{Ending, ShutdownGuard};
