//! Simulation, scenarios and tidiness checks of Macula.

#[cfg(doctest)]
mod api_examples;
pub mod builds;
pub mod examples;
pub mod fuzz;
pub mod fuzz_peers;
pub mod nodes;
pub mod process;
pub mod seeds;
pub mod sources;
pub mod world;
