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

mod certificates;
mod check;
mod conditions;
mod disk;
mod files;
mod finding;
mod kind;
mod limits;
mod metrics;
mod monitor;
pub(crate) mod queues;
mod store;
#[cfg(test)]
mod tests;
mod threads;

pub(crate) use certificates::endpoint_certificate;
pub(crate) use check::HealthCheck;
pub use disk::DiskSpace;
pub(crate) use disk::WatchedFolder;
pub(crate) use files::StoredFiles;
pub(crate) use finding::ReportedFindings;
pub use finding::{Health, NodeFinding};
pub use kind::FindingKind;
pub(crate) use limits::NodeLimits;
pub(crate) use metrics::METRICS;
pub(crate) use monitor::monitor;
#[doc(hidden)]
pub use threads::{check_thread_limit, start_runtime};
