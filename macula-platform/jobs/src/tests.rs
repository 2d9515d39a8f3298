//! Queues in simulated clusters, in virtual time.

mod audit;
mod cluster;
mod defects;
mod deploys;
mod format;
mod history;
mod input;
mod limits;
mod operators;
mod program;
mod reported;
mod worlds;
