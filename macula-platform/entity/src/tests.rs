//! Entities in simulated clusters, in virtual time.

mod account;
mod addresses;
mod balance;
mod batches;
mod causes;
pub(super) mod cluster;
mod deploys;
mod failures;
mod host_faults;
mod limits;
mod log;
mod moves;
mod ownership;
mod repairs;
mod stores;
mod worlds;
