//! Types and limits that all systems share.

/// Maximum length of a socket's path that is used as it is, in bytes. Linux takes 107 and macOS 103, and the name of a
/// new socket ends with `.<process id>.new`.
pub const SOCKET_PATH_LEN_MAX: usize = 92;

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
