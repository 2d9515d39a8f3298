//! Health of a node: findings with their remedies, and the readiness that follows from them.
//!
//! A *finding* is a condition that makes requests fail, or soon will. A node is *ready* while it has no finding that
//! [affects readiness](FindingKind::affects_readiness). [`Node::health`](crate::Node::health), `/readyz`,
//! `macula status`, the metrics, the console and systemd all use this definition.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> macula_workload::Result<()> {
//! let node = macula_workload::Node::start().await?;
//! for finding in node.health().await.findings() {
//!     println!("{}: {}", finding.reason, finding.remedy);
//! }
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! A check never waits for a disk or for another node. Background tasks observe those, and report what they find.

#[cfg(test)]
mod tests;

#[doc(inline)]
pub use macula_workload_operations::health::{DiskSpace, FindingKind, Health, NodeFinding};
#[doc(hidden)]
pub use macula_workload_operations::health::{check_thread_limit, start_runtime};
