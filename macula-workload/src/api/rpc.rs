//! Procedures that any node can provide: load balancing, attempts, streams.
//!
//! A call goes to one of the nodes that provide the procedure, and to another one if that fails and the procedure is
//! idempotent. [`Node::rpc`](crate::Node::rpc) is the client.
//!
//! ```
//! # use macula_workload::Node;
//! async fn area((width, height): (u32, u32)) -> Result<u32, &'static str> {
//!     width.checked_mul(height).ok_or("the area is too large")
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> macula_workload::Result<()> {
//! let node = Node::start().await?;
//! node.rpc().serve("geometry.area", area).idempotent().await?;
//! let area: u32 = node.rpc().request("geometry.area", &(6, 7)).await?;
//! assert_eq!(area, 42);
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```

#[doc(inline)]
pub use macula_infra::rpc::{
    Advertisement, Balance, Broadcast, ProcedureBuilder, ProcedureProvider, RequestBuilder, Rpc,
    StreamBuilder, StreamReceiver, StreamSender,
};
#[doc(hidden)]
pub use macula_infra::rpc::{CallOptions, Options};
#[doc(no_inline)]
pub use macula_infra::rpc::{METADATA_LEN_MAX, TASKS_MAX};

#[doc(hidden)]
pub use crate::compat::paths::rpc::{Advertised, Provider};
