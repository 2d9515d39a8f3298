//! Code that depends on the operating system. Both modules have the same functions.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
use unix as native;
#[cfg(windows)]
use windows as native;

pub use native::disk_space;
pub(crate) use native::{allocate, open_folder, status_at, status_of};

/// Device of a file or folder, and its number there.
pub(crate) type FileIdentity = (u64, u64);

/// Properties of a file or folder.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FileStatus {
    pub(crate) identity: FileIdentity,
    /// Space on the disk, in bytes. A sparse file takes less than its length.
    pub(crate) allocated_len: u64,
    pub(crate) is_deleted: bool,
}
