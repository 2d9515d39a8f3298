//! Identities and disk space of files on Windows.

use std::fs::File;
use std::io;
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::Path;

use super::FileStatus;

/// Flag without which no folder can be opened.
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;

/// Returns the space that this process may still use at a folder, and the size of the file system, in bytes.
#[must_use]
pub fn disk_space(folder: &Path) -> Option<(u64, u64)> {
    let disk =
        fs4::statvfs(folder.canonicalize().ok()?).ok().filter(|disk| disk.total_space() > 0)?;
    Some((disk.available_space(), disk.total_space()))
}

/// Opens a folder or file without access rights, so that no other program is hindered.
pub(crate) fn open_folder(path: &Path) -> io::Result<File> {
    File::options().access_mode(0).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

pub(crate) fn status_at(path: &Path) -> io::Result<FileStatus> {
    status_of(&open_folder(path)?)
}

pub(crate) fn status_of(file: &File) -> io::Result<FileStatus> {
    let file = winapi_util::file::information(file)?;
    let identity = (file.volume_serial_number(), file.file_index());
    Ok(FileStatus {
        identity,
        allocated_len: file.file_size(),
        is_deleted: file.number_of_links() == 0,
    })
}

/// Extends a file, and gives it its blocks. A file is only sparse on request.
pub(crate) fn allocate(file: File, len: u64) -> io::Result<()> {
    file.set_len(len)
}
