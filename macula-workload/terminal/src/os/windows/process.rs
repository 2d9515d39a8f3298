//! Processes on Windows.

use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal as _};
use std::os::windows::io::AsHandle as _;
use std::path::PathBuf;
use std::process::{Child, ExitCode};

/// Stack of the command, in bytes: that of a main thread on Linux. A main thread on Windows may have only 1 MiB.
const STACK_LEN: usize = 8 << 20;

/// Prepares the process, and runs the command.
pub fn run(command: fn() -> ExitCode) -> ExitCode {
    // The query also makes the console interpret escape sequences.
    crossterm::ansi_support::supports_ansi();
    match std::thread::Builder::new()
        .name("command".to_owned())
        .stack_size(STACK_LEN)
        .spawn(command)
    {
        Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        Err(_no_thread) => command(),
    }
}

/// Does nothing: console events end each process that has no handler.
///
/// # Errors
///
/// Never.
pub const fn exit_on_stop_signal() -> io::Result<()> {
    Ok(())
}

/// Returns the folder for the state of the user's programs. `variable` reads a path from the environment.
pub fn state_folder(variable: impl Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    variable("LOCALAPPDATA")
}

/// Returns true if standard input is a pipe.
pub fn stdin_pipe_may_have_data() -> bool {
    let kind = winapi_util::file::typ(winapi_util::HandleRef::stdin());
    // The terminals of MSYS and Cygwin are pipes.
    kind.is_ok_and(|kind| kind.is_pipe()) && !io::stdin().is_terminal()
}

/// Returns standard input, if it is a regular file.
pub fn stdin_file() -> Option<File> {
    let file = File::from(io::stdin().as_handle().try_clone_to_owned().ok()?);
    winapi_util::file::typ(&file).ok()?.is_disk().then_some(file)
}

/// Returns `None`: a user has no limit of open files.
pub const fn open_files_max() -> Option<u64> {
    None
}

/// Fails, because Ctrl-C would reach all processes of the console.
///
/// # Errors
///
/// Always.
pub fn terminate(_process: &Child) -> io::Result<()> {
    let reason =
        "Windows cannot signal a single process to stop: run this benchmark on Linux or macOS";
    Err(io::Error::new(ErrorKind::Unsupported, reason))
}
