//! Files and folders on Unix.

use std::fs::{DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::Path;
use std::time::SystemTime;

use super::FileVersion;
use crate::escape;

/// Mode of a folder that only its owner may list.
const FOLDER_MODE: u32 = 0o700;
/// Mode of a folder that everyone may list, and only its owner may change.
const PUBLIC_FOLDER_MODE: u32 = 0o755;

pub(super) fn create_file(mut options: OpenOptions, path: &Path, mode: u32) -> io::Result<File> {
    options.mode(mode).open(path)
}

pub fn set_mode(file: &File, _path: &Path, mode: u32) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(mode))
}

pub fn mode(_path: &Path, metadata: &Metadata) -> io::Result<u32> {
    Ok(metadata.mode() & 0o7777)
}

pub fn restrict_command(path: &Path) -> String {
    format!("chmod 600 {}", escape::shell_path(path))
}

pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(FOLDER_MODE).create(path)
}

pub fn create_private_dir_all(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(FOLDER_MODE).recursive(true).create(path)
}

pub(crate) fn create_public_dir_all(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(PUBLIC_FOLDER_MODE).recursive(true).create(path)
}

pub fn rename_keeping_creation_time(
    _file: &File,
    from: &Path,
    to: &Path,
    _created: SystemTime,
) -> io::Result<()> {
    std::fs::rename(from, to)
}

pub fn device(path: &Path) -> io::Result<u64> {
    Ok(path.metadata()?.dev())
}

pub(super) fn open_folder(path: &Path) -> io::Result<File> {
    File::open(path)
}

pub(super) fn sync_folder(folder: &File) -> io::Result<()> {
    folder.sync_all()
}

pub(super) fn version(path: &Path) -> io::Result<FileVersion> {
    let file = path.metadata()?;
    let changed = i128::from(file.ctime()) * 1_000_000_000 + i128::from(file.ctime_nsec());
    Ok(FileVersion { index: file.ino(), len: file.len(), changed })
}
