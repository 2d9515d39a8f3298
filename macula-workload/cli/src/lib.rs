//! The `macula` command: commands for operators, the demo and the benchmarks.
//!
//! Programs use [`macula_workload`]. This library exists for the binary and its tests.

mod commands;
mod log;
mod os;

use std::process::ExitCode;

use macula_terminal::{output, process, term};

/// Runs the command that the arguments of this process name.
#[must_use]
pub fn main() -> ExitCode {
    os::process::run(commands::main)
}
