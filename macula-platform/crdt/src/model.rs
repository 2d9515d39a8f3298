//! Data of a replica: states and their deltas, under keys of a bucket with one causal context.

pub mod bucket;
pub mod context;
mod delta_builder;
pub mod dot;
pub mod kind;
pub mod stamps;
pub mod state;
pub mod store;
pub mod traits;
pub mod write;

pub use delta_builder::DeltaBuilder;
