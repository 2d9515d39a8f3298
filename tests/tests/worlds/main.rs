//! Whole nodes on a faulty network in virtual time, each world from one seed.
//!
//! `MACULA_SEED=7` replays a seed, and `MACULA_SEEDS=200` runs more of them.

mod addresses;
mod calls;
mod clocks;
mod crdt;
mod discovery;
mod pubsub;
mod relay;
mod rpc;
