//! Identities and disk space of files on Unix.

use std::fs::{File, Metadata};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::FileStatus;

/// Unit of a file's blocks, in bytes.
const BLOCK_LEN: u64 = 512;

/// Returns the space that this process may still use at a folder, and the size of the file system, in bytes.
#[must_use]
pub fn disk_space(folder: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(folder).ok().filter(|disk| disk.f_blocks > 0)?;
    // Root may use the reserved blocks.
    let free = if rustix::process::geteuid().is_root() { disk.f_bfree } else { disk.f_bavail };
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    Some((bytes(free), bytes(disk.f_blocks)))
}

pub(crate) fn open_folder(path: &Path) -> io::Result<File> {
    File::open(path)
}

pub(crate) fn status_at(path: &Path) -> io::Result<FileStatus> {
    #[cfg(target_os = "linux")]
    if let Some(status) = status_without_times(path) {
        return Ok(status);
    }

    path.metadata().map(status)
}

/// Returns `None` after any error, since old kernels and some sandboxes refuse the call.
///
/// Once a program has asked for the times of a file, Linux 6.13 and later give its next write a new time. The sync of that
/// write then also writes the inode, which can take half as long again.
#[cfg(target_os = "linux")]
fn status_without_times(path: &Path) -> Option<FileStatus> {
    use rustix::fs::{AtFlags, CWD, StatxFlags};

    let fields = StatxFlags::INO | StatxFlags::BLOCKS | StatxFlags::NLINK;
    let file = rustix::fs::statx(CWD, path, AtFlags::empty(), fields).ok()?;
    let device = rustix::fs::makedev(file.stx_dev_major, file.stx_dev_minor);
    Some(FileStatus {
        identity: (device, file.stx_ino),
        allocated_len: file.stx_blocks * BLOCK_LEN,
        is_deleted: file.stx_nlink == 0,
    })
}

pub(crate) fn status_of(file: &File) -> io::Result<FileStatus> {
    file.metadata().map(status)
}

fn status(file: Metadata) -> FileStatus {
    FileStatus {
        identity: (file.dev(), file.ino()),
        allocated_len: file.blocks() * BLOCK_LEN,
        is_deleted: file.nlink() == 0,
    }
}

/// Extends a file, and gives it its blocks. A sparse file would reserve nothing.
pub(crate) fn allocate(mut file: File, len: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if let result @ (Ok(()) | Err(rustix::io::Errno::FBIG)) =
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, len)
    {
        return Ok(result?);
    }

    let missing = len.saturating_sub(file.seek(SeekFrom::End(0)).unwrap_or(0));
    io::copy(&mut io::repeat(1).take(missing), &mut file).map(drop)
}

#[cfg(test)]
mod tests {
    #[test]
    fn allocation_writes_the_bytes_if_the_file_cannot_reserve_them() {
        let (read, write) = std::io::pipe().unwrap();
        super::allocate(std::os::fd::OwnedFd::from(write).into(), 3).unwrap();
        assert_eq!(std::io::read_to_string(read).unwrap().len(), 3);
    }
}
