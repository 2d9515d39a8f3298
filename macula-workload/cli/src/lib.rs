//! The `macula` command: commands for operators, the demo and the benchmarks.
//!
//! Programs use [`macula_workload`]. This library exists for the binary and its tests.

mod bench;
mod commands;
mod demo;
mod log;
mod os;
mod output;
mod process;
mod term;

use std::process::ExitCode;

/// Runs the command that the arguments of this process name.
#[must_use]
pub fn main() -> ExitCode {
    os::process::run(commands::main)
}
