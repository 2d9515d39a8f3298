//! Entities in simulated clusters, in virtual time.

mod account;
mod addresses;
mod balance;
mod cluster;
mod failures;
mod limits;
mod moves;
mod ownership;
mod stores;
mod worlds;
