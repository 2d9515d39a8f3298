//! Paths of sockets that are longer than the system takes.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use crate::os::common::SOCKET_PATH_LEN_MAX;

/// Path to the same file that is short enough for a socket. The path leads through an alias of the folder. So the
/// socket stays at the configured path, however long that is, and every user finds it there.
#[derive(Debug)]
pub(super) struct ShortPath {
    path: PathBuf,
    _alias: Option<FolderAlias>,
}

impl ShortPath {
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        let (folder, name) = match (path.parent(), path.file_name()) {
            (Some(folder), Some(name)) if path.as_os_str().len() > SOCKET_PATH_LEN_MAX => {
                (folder, name)
            }
            _ => return Ok(Self { path: path.to_owned(), _alias: None }),
        };
        let alias = FolderAlias::new(folder)?;
        Ok(Self { path: alias.path.join(name), _alias: Some(alias) })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

/// Short path of a folder, which is valid until the drop.
#[derive(Debug)]
struct FolderAlias {
    path: PathBuf,
    /// The open folder for a path in `/proc`, or `None` for a link.
    open: Option<File>,
}

impl FolderAlias {
    fn new(folder: &Path) -> io::Result<Self> {
        if cfg!(target_os = "linux") && Path::new("/proc/self/fd").exists() {
            let open = File::open(folder)?;
            return Ok(Self {
                path: format!("/proc/self/fd/{}", open.as_raw_fd()).into(),
                open: Some(open),
            });
        }

        // In `/tmp` only its owner can replace the link. `TMPDIR` is too long on macOS.
        let path = format!("/tmp/macula-{:016x}", getrandom::u64().map_err(io::Error::other)?);
        std::os::unix::fs::symlink(folder.canonicalize()?, &path).map_err(|error| {
            io::Error::other(format!(
                "a path above {SOCKET_PATH_LEN_MAX} bytes needs /proc or a link in /tmp ({error}): set admin.socket to a shorter path"
            ))
        })?;
        Ok(Self { path: path.into(), open: None })
    }
}

impl Drop for FolderAlias {
    fn drop(&mut self) {
        if self.open.is_none() {
            drop(std::fs::remove_file(&self.path));
        }
    }
}
