//! Paths of sockets that are longer than the system takes.

use std::io;
use std::path::{Path, PathBuf};

use crate::os::common::SOCKET_PATH_LEN_MAX;

/// Path to the same file that is short enough for a socket. The path leads through an alias of the folder. So the
/// socket stays at the configured path, however long that is, and every user finds it there.
#[derive(Debug)]
pub(super) struct Short {
    path: PathBuf,
    _alias: Option<FolderAlias>,
}

impl Short {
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
    #[cfg(target_os = "linux")]
    _open: std::fs::File,
}

impl FolderAlias {
    #[cfg(target_os = "linux")]
    fn new(folder: &Path) -> io::Result<Self> {
        use std::os::fd::AsRawFd as _;
        let open = std::fs::File::open(folder)?;
        Ok(Self { path: format!("/proc/self/fd/{}", open.as_raw_fd()).into(), _open: open })
    }

    /// Creates a link in `/tmp`, where only its owner can replace it. `TMPDIR` is too long on macOS.
    #[cfg(not(target_os = "linux"))]
    fn new(folder: &Path) -> io::Result<Self> {
        let path = format!("/tmp/macula-{:016x}", getrandom::u64().map_err(io::Error::other)?);
        std::os::unix::fs::symlink(folder.canonicalize()?, &path)?;
        Ok(Self { path: path.into() })
    }
}

#[cfg(not(target_os = "linux"))]
impl Drop for FolderAlias {
    fn drop(&mut self) {
        drop(std::fs::remove_file(&self.path));
    }
}
