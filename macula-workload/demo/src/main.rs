//! The demo without the rest of the `macula` command, and without a log.

use std::process::ExitCode;

use clap::Parser;
use macula_demo::DemoArgs;
use macula_terminal::os;
use macula_terminal::process::{CommandFailure, exit_code};

#[derive(Debug, Parser)]
#[command(version, about)]
struct Args {
    #[command(flatten)]
    demo: DemoArgs,
}

fn main() -> ExitCode {
    os::process::run(|| {
        exit_code(&macula_demo::run(&Args::parse().demo).map_err(CommandFailure::Runtime))
    })
}
