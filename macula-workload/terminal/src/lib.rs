//! Output, exit codes and process setup that the `macula` command, its demo and its benchmarks share.
//!
//! The crate is a part of the command, and any release may change it. Programs use [`macula_workload`].

pub mod loads;
pub mod os;
pub mod output;
pub mod process;
pub mod term;
