//! Simulated clusters in virtual time, whose stores and calls have faults on demand.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_debug_implementations,
    reason = "only tests use it"
)]

mod assertions;
mod cluster;
mod faults;
pub mod host_faults;
pub(crate) mod outdated;
mod servers;
mod strikes;
mod system_kind;

pub use cluster::{CALLER, ClusterSetup, HostProgram, SimulatedCluster, SimulatedHost};
pub use faults::{FaultRates, MemoryStore};
pub use servers::{COORDINATOR, ServerOutage, SimulatedServers};
pub use strikes::{millis, pick};
