//! Entities in simulated clusters, in virtual time.

use crate::harness::host_faults;

mod account;
mod actors;
mod addresses;
mod balance;
mod batches;
mod causes;
pub(super) mod cluster;
mod collections;
mod damaged_rows;
mod deploys;
mod failures;
mod idle;
mod limits;
mod log;
mod moves;
mod outdated;
mod overload;
mod ownership;
mod prefixes;
mod projections;
mod quotas;
mod repairs;
mod reverse_ranges;
mod scans;
mod servers;
mod shelf;
mod slow_hosts;
mod state_versions;
mod stores;
mod trials;
mod views;
mod worlds;
