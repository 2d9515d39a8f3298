//! Disk space, temporary files and locks on Unix.

use std::fs::File;
use std::io;
use std::path::Path;

use macula_core::os::{PRIVATE_MODE, create_file};
use rustix::io::Errno;

/// True if a locked file can still be read.
pub(crate) const HAS_ADVISORY_LOCKS: bool = true;

/// Returns the space that this process may still use at a folder, and the size of the file system, in bytes.
pub(crate) fn space(folder: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(folder).ok().filter(|disk| disk.f_blocks > 0)?;
    // Root may use the reserved blocks.
    let free = if rustix::process::geteuid().is_root() { disk.f_bfree } else { disk.f_bavail };
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    Some((bytes(free), bytes(disk.f_blocks)))
}

/// Returns true if the process has too many open files.
pub(crate) fn is_out_of_files(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::MFILE)
}

/// Creates a file that ends with its handle. Only file systems without unnamed files use `name`.
pub(crate) fn temporary_file(folder: &Path, name: &str) -> io::Result<File> {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{Mode, OFlags, open};
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        if let Ok(file) = open(folder, flags, Mode::RUSR | Mode::WUSR) {
            return Ok(file.into());
        }
    }
    let path = folder.join(name);
    let file =
        create_file(File::options().write(true).create(true).truncate(true), &path, PRIVATE_MODE)?;
    // A file that stays is used again.
    drop(std::fs::remove_file(path));
    Ok(file)
}

/// Gives an empty file its blocks. A sparse file would reserve nothing.
pub(crate) fn allocate(mut file: File, len: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if let result @ (Ok(()) | Err(Errno::FBIG)) =
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, len)
    {
        return Ok(result?);
    }
    io::copy(&mut io::Read::take(io::repeat(1), len), &mut file).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_writes_the_bytes_if_the_file_cannot_reserve_them() {
        let (read, write) = io::pipe().unwrap();
        allocate(std::os::fd::OwnedFd::from(write).into(), 3).unwrap();
        assert_eq!(io::read_to_string(read).unwrap().len(), 3);
    }

    #[test]
    fn temporary_file_reports_a_missing_folder() {
        let folder = crate::tests::TestFolder::new();
        let error = temporary_file(&folder.0.join("missing"), "probe").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
