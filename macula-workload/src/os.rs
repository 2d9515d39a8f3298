//! Code that depends on the operating system. [`macula_core::os`] has that for file permissions and folders.

mod signal;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

pub(crate) use signal::ProcessSignal;
#[cfg(unix)]
pub(crate) use unix::{HAS_ADVISORY_LOCKS, UnixSignals as Signals};
#[cfg(windows)]
pub(crate) use windows::{ConsoleEvents as Signals, HAS_ADVISORY_LOCKS};
