//! Files and folders, as far as operating systems differ. Only the crates of Macula use this module.
//!
//! Permissions are Unix modes everywhere. On Windows, a mode without bits for the group and for others stands for an
//! access control list with only the user, the administrators and the system.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

#[cfg(unix)]
use unix as native;
#[cfg(windows)]
use windows as native;
#[cfg(windows)]
pub use windows::restrict_pipe;

/// Mode of a file that only its owner may use.
pub const PRIVATE_MODE: u32 = 0o600;

/// Opens a file with options that create it. A new file has at most the permissions of `mode`.
pub fn create_file(options: &OpenOptions, path: &Path, mode: u32) -> io::Result<File> {
    native::create_file(options.clone(), path, mode)
}

/// Gives a mode to a file, which is open at `path`.
pub use native::set_mode;

/// Returns the mode of the file with this path and metadata.
pub use native::mode;

/// Returns the shell command that makes a file private.
pub use native::restrict_command;

/// Creates a folder that only its owner may list.
pub use native::create_private_dir;

/// Creates such a folder and its parents, unless they exist.
pub use native::create_private_dir_all;

/// Creates a folder and its parents, unless they exist. Other users may list them, but not change them.
pub(crate) use native::create_public_dir_all;

/// Renames a file, which is open for writing, and keeps the time at which it was created.
pub use native::rename_keeping_creation_time;

/// Returns the number of the device with a file or folder.
pub use native::device;

/// Folder that is open for a sync.
#[derive(Debug)]
pub struct FolderHandle(File);

impl FolderHandle {
    /// Opens a folder.
    pub fn open(path: &Path) -> io::Result<Self> {
        native::open_folder(path).map(Self)
    }

    /// Makes the names in the folder durable.
    pub fn sync(&self) -> io::Result<()> {
        native::sync_folder(&self.0)
    }
}

/// Value that changes when a file is written or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileVersion {
    /// Number of the file in its file system.
    index: u64,
    len: u64,
    /// Time of the last change, in the unit of the system.
    changed: i128,
}

impl FileVersion {
    /// Returns the version of a file, or of a link's target.
    pub fn of(path: &Path) -> io::Result<Self> {
        native::version(path)
    }
}
