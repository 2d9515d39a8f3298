//! Temporary files on Windows.

use std::fs::File;
use std::io;
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::Path;

const FILE_FLAG_DELETE_ON_CLOSE: u32 = 0x0400_0000;
const ERROR_TOO_MANY_OPEN_FILES: i32 = 4;

/// Returns true if the process has too many open files.
pub(crate) fn is_out_of_files(error: &io::Error) -> bool {
    error.raw_os_error() == Some(ERROR_TOO_MANY_OPEN_FILES)
}

/// Checks that a folder is there. Only a write would show whether this process may write to it.
pub(crate) fn check_writable(folder: &Path) -> io::Result<()> {
    folder.metadata().map(drop)
}

/// Creates a file that ends with its handle.
pub(crate) fn temporary_file(folder: &Path, name: &str) -> io::Result<File> {
    // The name of a deleted file stays taken while a virus scanner has the file open.
    let name = format!("{:08x}.{name}", getrandom::u32().map_err(io::Error::other)?);
    File::options()
        .write(true)
        .create_new(true)
        .custom_flags(FILE_FLAG_DELETE_ON_CLOSE)
        .open(folder.join(name))
}
