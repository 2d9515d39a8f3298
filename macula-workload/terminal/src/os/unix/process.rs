//! Processes on Unix.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::{Child, ExitCode};

use rustix::fs::{FileType, fstat};
use rustix::process::{Pid, Resource, Rlimit, Signal, getpid, getrlimit, kill_process, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

/// Prepares the process, and runs the command.
pub fn run(command: fn() -> ExitCode) -> ExitCode {
    disable_core_dumps();
    // The command also works without the handler.
    drop(handle_file_size_signal());
    command()
}

/// Lets SIGINT and SIGTERM end the first process of a container, for which the kernel ignores signals without a handler.
///
/// # Errors
///
/// If the handlers or their thread cannot be created.
pub fn exit_on_stop_signal() -> io::Result<()> {
    if !getpid().is_init() {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _entered = runtime.enter();
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let received = async move {
        tokio::select! {
            biased;
            _ = interrupt.recv() => Signal::INT,
            _ = terminate.recv() => Signal::TERM,
        }
    };
    #[expect(clippy::exit, reason = "the default action of these signals ends the process too")]
    let exit = move || std::process::exit(128 + runtime.block_on(received).as_raw());
    std::thread::Builder::new().name("signals".to_owned()).spawn(exit).map(drop)
}

/// Returns the folder for the state of the user's programs. `variable` reads a path from the environment.
pub fn state_folder(variable: impl Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    // As the XDG Base Directory Specification has it: a relative path is passed over.
    let explicit = variable("XDG_STATE_HOME").filter(|path| path.is_absolute());
    explicit.or_else(|| variable("HOME").map(|home| home.join(".local/state")))
}

/// Returns true if another process writes standard input.
pub fn stdin_is_pipe() -> bool {
    let kind = fstat(io::stdin()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    matches!(kind, Ok(FileType::Fifo | FileType::Socket))
}

/// Returns standard input, if it is a regular file.
pub fn stdin_file() -> Option<File> {
    let file = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    file.metadata().ok()?.is_file().then_some(file)
}

/// Returns the limit of open files, if there is one.
pub fn open_files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Asks a process to stop in order.
///
/// # Errors
///
/// If the signal cannot be sent.
pub fn terminate(process: &Child) -> io::Result<()> {
    Ok(kill_process(Pid::from_child(process), Signal::TERM)?)
}

/// Makes a write beyond the limit on file size fail. By default, SIGXFSZ ends the process.
fn handle_file_size_signal() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _entered = runtime.enter();
    // The handler outlasts its receiver and the runtime.
    signal(SignalKind::from_raw(Signal::XFSZ.as_raw())).map(drop)
}

/// Switches core dumps off, because they would contain keys. An administrator can allow them again with
/// `prlimit --core=unlimited --pid PID`.
fn disable_core_dumps() {
    let limit = getrlimit(Resource::Core);
    // A lower limit is always allowed.
    setrlimit(Resource::Core, Rlimit { current: Some(0), ..limit }).ok();
}

#[cfg(test)]
mod tests {
    use rustix::process::{Resource, getrlimit};

    #[test]
    fn core_dumps_are_disabled_and_can_be_allowed_again() {
        let before = getrlimit(Resource::Core);
        super::disable_core_dumps();
        let after = getrlimit(Resource::Core);
        assert_eq!((after.current, after.maximum), (Some(0), before.maximum));
    }
}
