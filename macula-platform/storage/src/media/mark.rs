//! Mark of a folder, which new copies of the folder do not have.
//!
//! The mark needs no other voter, but misses files that were overwritten or reset, and needs creation
//! times. [Generations](macula_platform_raft::generations) detect the other copies.

use std::fmt::Debug;
use std::fs::OpenOptions;
use std::io::{ErrorKind, Result, Write as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use macula_core::os::{self, FolderHandle, PRIVATE_MODE};

/// Detects that the files of a storage are a copy.
pub trait CopyDetector: Debug + Send + Sync + 'static {
    /// Returns true if the files are a copy of those that were [accepted](Self::accept).
    fn is_copy(&self) -> bool;

    /// Marks the files as the ones that are used from now on.
    fn accept(&self);
}

/// Name of the file with the mark, and its name until the mark is on disk.
const FILE: &str = "origin";
const NEW_FILE: &str = "origin.tmp";

/// Mark of a folder: a file that contains the time of its own creation. A copy of the file was
/// created later.
#[derive(Debug, Clone)]
pub(super) struct FolderMark(pub(super) PathBuf);

/// Returns the time at which a file was created.
fn created(path: &Path) -> Result<SystemTime> {
    std::fs::metadata(path)?.created()
}

fn text(time: SystemTime) -> String {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().to_string()
}

impl FolderMark {
    fn is_marked(&self) -> Result<bool> {
        let path = self.0.join(FILE);
        let mark = std::fs::read_to_string(&path)?;
        Ok(created(&path).is_ok_and(|created| text(created) == mark))
    }

    fn mark(&self) -> Result<()> {
        let new = self.0.join(NEW_FILE);
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true);
        let mut file = os::create_file(&options, &new, PRIVATE_MODE)?;
        let created = created(&new)?;
        file.write_all(text(created).as_bytes())?;
        file.sync_all()?;
        os::rename_keeping_creation_time(&file, &new, &self.0.join(FILE), created)?;
        FolderHandle::open(&self.0)?.sync()
    }
}

impl CopyDetector for FolderMark {
    /// Folders without a mark are no copies: earlier releases wrote none.
    fn is_copy(&self) -> bool {
        match self.is_marked() {
            Ok(is_marked) => !is_marked,
            Err(error) => error.kind() != ErrorKind::NotFound,
        }
    }

    fn accept(&self) {
        if matches!(self.is_marked(), Ok(true)) {
            return;
        }
        if let Err(error) = self.mark() {
            // Without a mark, the accepted files are not taken for a copy.
            for name in [FILE, NEW_FILE] {
                drop(std::fs::remove_file(self.0.join(name)));
            }
            tracing::debug!(%error, folder = %self.0.display(), "failed to mark the folder of this voter, so only other voters detect a copy of it");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CopyDetector as _, FILE, FolderMark};
    use crate::harness::Files;

    #[test]
    fn folder_mark_detects_copied_folder_until_it_is_accepted() {
        let files = Files::new("mark");
        let [old, new] = ["old", "new"].map(|name| FolderMark(files.0.join(name)));
        for folder in [&old, &new] {
            std::fs::create_dir_all(&folder.0).unwrap();
            assert!(!folder.is_copy(), "a folder without a mark is no copy");
        }
        old.accept();
        assert!(!old.is_copy());
        // The clock of the file system has steps of some milliseconds.
        while !new.is_copy() {
            drop(std::fs::remove_file(new.0.join(FILE)));
            std::fs::copy(old.0.join(FILE), new.0.join(FILE)).unwrap();
        }
        new.accept();
        assert!(!new.is_copy() && !old.is_copy());
        // A folder that is moved is the same.
        let moved = FolderMark(files.0.join("moved"));
        std::fs::rename(&new.0, &moved.0).unwrap();
        assert!(!moved.is_copy());
    }

    #[cfg(unix)]
    #[test]
    fn folder_mark_is_private_with_any_umask() {
        use std::os::unix::fs::PermissionsExt as _;
        let files = Files::new("mark-mode");
        std::fs::create_dir_all(&files.0).unwrap();
        FolderMark(files.0.clone()).accept();
        let mode = std::fs::metadata(files.0.join(FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn accepted_folder_is_no_copy_when_its_mark_cannot_be_written() {
        let files = Files::new("unwritable-mark");
        std::fs::create_dir_all(files.0.join(super::NEW_FILE)).unwrap();
        std::fs::write(files.0.join(FILE), "0").unwrap();
        let folder = FolderMark(files.0.clone());
        assert!(folder.is_copy());
        folder.accept();
        assert!(!folder.is_copy());
    }
}
