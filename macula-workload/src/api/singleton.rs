//! Workers that run on exactly one node of the realm.
//!
//! All nodes start the same singleton, and the one that leads its election runs it. If that node fails, another one takes
//! over.
//!
//! ```
//! # use macula_workload::prelude::*;
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> macula_workload::Result<()> {
//! let node = Node::start().await?;
//! let clean = async |node: Node, _: Leadership| node.kv().put("cleaned", "yes").await.map(drop);
//! node.spawn_singleton_task("cleaner", with_state(&node, clean)).await?;
//! # while node.kv().get("cleaned").await?.is_none() {
//! #     tokio::time::sleep(std::time::Duration::from_millis(10)).await;
//! # }
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```

#[doc(no_inline)]
pub use macula_platform::singleton::ElectedChildError;
#[doc(inline)]
pub use macula_platform::singleton::Singleton;

#[doc(hidden)]
pub use crate::compat::paths::singleton::Invalid;
