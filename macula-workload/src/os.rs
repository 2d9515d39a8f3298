//! Code that depends on the operating system. [`macula_core::os`] has that for file permissions and folders.
//!
//! The modules `unix` and `windows` have the same functions, and so have `procfs` and `portable`.

#[cfg(not(target_os = "linux"))]
mod portable;
#[cfg(target_os = "linux")]
mod procfs;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(not(target_os = "linux"))]
pub(crate) use portable::{open_files, process_usage};
#[cfg(target_os = "linux")]
pub(crate) use procfs::{open_files, process_usage};
#[cfg(unix)]
pub(crate) use unix::{disk, process, socket};
#[cfg(windows)]
pub(crate) use windows::{disk, process, socket};

/// Maximum length of a socket's path that is used as it is, in bytes. Linux takes 107 and macOS 103, and the name of a
/// new socket ends with `.<process id>.new`.
pub(crate) const SOCKET_PATH_LEN_MAX: usize = 92;

/// Signal to the process, or the console event that stands for it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ProcessSignal {
    Terminate,
    Interrupt,
    Hangup,
}

/// Resources that the process uses. A field is `None` if the system does not report it.
#[derive(Debug)]
pub(crate) struct ProcessUsage {
    pub(crate) cpu_s: u64,
    pub(crate) threads: Option<u64>,
    pub(crate) virtual_bytes: u64,
    pub(crate) resident_bytes: u64,
    /// Start of the process, in seconds since the Unix epoch.
    pub(crate) started_s: Option<u64>,
}
