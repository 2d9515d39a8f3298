//! The `macula` command: commands for operators, the demo and the benchmarks.

mod commands;
mod log;
mod os;

use std::process::ExitCode;

use macula_terminal::{output, process, term};

fn main() -> ExitCode {
    os::process::run(commands::main)
}
