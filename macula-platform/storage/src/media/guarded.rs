//! Folder whose open files stay where the next start looks for them.
//!
//! A process can still write and sync a file that was deleted, replaced or moved. So each sync also checks that the
//! name leads to the open file. If not, the open file is copied to its name. If that is impossible, no sync of any file
//! in the folder succeeds, and so nothing is acknowledged.
//!
//! A moved folder is not written again, because the next start may use either path.

mod file;

use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use macula_core::os::{FolderHandle, create_private_dir, create_private_dir_all};
use parking_lot::Mutex;
use redb::StorageBackend;

use super::ballast::{Ballast, VolumeUsage, is_database};
use super::folder::Folder;
use super::interface::{FileStorage, archive};
use super::mark::CopyDetector;
use crate::os::{self, FileIdentity};
use file::{GuardedBackend, GuardedFile};

/// Suffix of the files that another program has put in the place of open ones.
const REPLACED: &str = "replaced";

/// Reason why the next start would not find the data of a folder.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Displacement {
    #[error("the folder {} was moved or unmounted, or deleted with its parent", .0.display())]
    Folder(PathBuf),
    #[error("{} was overwritten or shortened by another program", .0.display())]
    Overwritten(PathBuf),
    #[error("{} was deleted, replaced or moved, and cannot be written again: {}", .0.display(), .1)]
    NotRewritten(PathBuf, String),
}

/// Files in a folder, which are written again if another program removes them. Clones share them.
#[derive(Debug, Clone)]
pub struct GuardedFolder(Arc<FolderGuard>);

#[derive(Debug)]
struct FolderGuard {
    folder: Folder,
    ballast: Ballast,
    /// Lock this before the state of a file.
    open: Mutex<OpenFolder>,
    /// Loss of data that only the disk had.
    loss: OnceLock<Displacement>,
}

#[derive(Debug, Default)]
struct OpenFolder {
    /// The folder, from its first open file on.
    location: Option<FolderLocation>,
    files: Vec<Weak<GuardedFile>>,
    has_failed_check: bool,
}

#[derive(Debug)]
struct FolderLocation {
    handle: File,
    identity: FileIdentity,
    parent: Option<FileIdentity>,
}

impl FolderLocation {
    fn of(path: &Path) -> Result<Self> {
        let handle = os::open_folder(path)?;
        let identity = os::status_of(&handle)?.identity;
        let parent = path.parent().and_then(identity_at);
        Ok(Self { handle, identity, parent })
    }

    /// Creates a deleted folder again. Another parent may belong to another node.
    fn restore(&mut self, path: &Path) -> Option<()> {
        let parent = path.parent().filter(|parent| identity_at(parent) == self.parent)?;
        if !os::status_of(&self.handle).ok()?.is_deleted {
            return None;
        }

        // The program that has deleted the folder may have created it again.
        drop(create_private_dir(path));
        FolderHandle::open(parent).and_then(|parent| parent.sync()).ok()?;
        *self = Self::of(path).ok()?;
        Some(())
    }
}

fn identity_at(path: &Path) -> Option<FileIdentity> {
    os::status_at(path).ok().map(|status| status.identity)
}

impl OpenFolder {
    fn files(&self) -> impl Iterator<Item = Arc<GuardedFile>> {
        self.files.iter().filter_map(Weak::upgrade)
    }

    fn names(&self) -> Vec<String> {
        self.files().map(|file| file.name()).collect()
    }

    /// Ends the checks of a file. Returns false if they have ended before.
    fn remove(&mut self, file: &Arc<GuardedFile>) -> bool {
        let index = self.files.iter().position(|open| open.as_ptr() == Arc::as_ptr(file));
        let Some(index) = index else { return false };
        self.files.remove(index);
        true
    }
}

impl GuardedFolder {
    /// Guards a folder, which is created with its first file. Up to `ballast_len` bytes of its volume are reserved.
    #[must_use]
    pub fn new(path: PathBuf, ballast_len: u64) -> Self {
        let path = std::path::absolute(&path).unwrap_or(path);
        let ballast = Ballast::new(&path, ballast_len);
        Self(Arc::new(FolderGuard {
            folder: Folder(path),
            ballast,
            open: Mutex::default(),
            loss: OnceLock::new(),
        }))
    }

    /// Gives the ballast its length, if the volume has the space.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn restore_ballast(&self) -> Result<()> {
        self.usage().map_or(Ok(()), |usage| self.0.ballast.restore(usage))
    }
}

impl FolderGuard {
    /// Checks that the folder and all open files are at their paths, and writes those again that are not.
    fn check(&self, open: &mut OpenFolder) -> std::result::Result<(), Displacement> {
        let path = &self.folder.0;
        // Each early return leaves this set.
        open.has_failed_check = true;
        if let Some(loss) = self.loss.get() {
            return Err(loss.clone());
        }

        if let Some(location) = &mut open.location
            && identity_at(path) != Some(location.identity)
        {
            // Without open files, nothing is left to write.
            let is_restored = !open.files.is_empty() && location.restore(path).is_some();
            if !is_restored {
                return Err(Displacement::Folder(path.clone()));
            }
        }

        // Databases come last, because their copies are the most likely not to fit.
        let mut files: Vec<_> = open.files().collect();
        files.sort_by_key(|file| is_database(&file.first_name));
        for file in files {
            file.check_content_if_idle()?;
            if !file.is_at_path() {
                let rewritten =
                    self.archive_replacement(open, &file.name()).and_then(|()| file.rewrite());
                rewritten
                    .map_err(|error| Displacement::NotRewritten(file.path(), error.to_string()))?;
                tracing::warn!(
                    path = %file.path().display(),
                    "wrote a file again that another program has deleted, replaced or moved. No data was lost. Exclude this folder from cleanups, and stop the node before a restore"
                );
            }
        }

        open.has_failed_check = false;
        Ok(())
    }

    /// Sets aside the file that has taken a name, if there is one. A backup that was copied over the folder may also have
    /// brought files of a numbered series, with any extension, which the open ones do not continue.
    fn archive_replacement(&self, open: &OpenFolder, name: &str) -> Result<()> {
        if !self.folder.has(name)? {
            return Ok(());
        }

        let series = |name: &str| {
            let stem = Path::new(name).file_stem()?.to_str()?;
            let prefix = stem.trim_end_matches(|letter: char| letter.is_ascii_digit());
            (prefix != stem).then(|| prefix.to_owned())
        };

        let own = open.names();
        let mut foreign = self.folder.names()?;
        let own_series: Vec<_> = own.iter().filter_map(|name| series(name)).collect();
        foreign.retain(|found| {
            let is_in_series = series(found).is_some_and(|series| own_series.contains(&series));
            found == name || (is_in_series && !own.contains(found))
        });
        archive(&self.folder, foreign.iter().map(String::as_str), REPLACED)
    }

    /// Checks the folder, and keeps its names from changing while the result exists.
    fn checked(&self) -> Result<parking_lot::MutexGuard<'_, OpenFolder>> {
        let mut open = self.open.lock();
        self.check(&mut open).map_err(Error::other)?;
        Ok(open)
    }

    /// Checks that the next start would find a file that was just synced.
    fn confirm(&self, file: &GuardedFile) -> Result<()> {
        let is_sound = !self.open.lock().has_failed_check && self.loss.get().is_none();
        if is_sound && file.is_at_path() { Ok(()) } else { self.checked().map(drop) }
    }

    /// Ends the checks of a file, after a last one. The data of a deleted file ends with its handle.
    fn close(&self, file: &Arc<GuardedFile>) {
        let mut open = self.open.lock();
        let checked = if file.is_at_path() { Ok(()) } else { self.check(&mut open) };
        let was_open = open.remove(file);
        if was_open && let Err(loss @ Displacement::NotRewritten(..)) = checked {
            self.loss.get_or_init(|| loss);
        }
    }
}

impl FileStorage for GuardedFolder {
    fn has(&self, name: &str) -> Result<bool> {
        let open = self.0.checked()?;
        Ok(open.files().any(|file| file.name() == name) || self.0.folder.has(name)?)
    }

    fn file(&self, name: &str) -> Result<Box<dyn StorageBackend>> {
        let mut open = self.0.checked()?;
        let path = &self.0.folder.0;
        if open.location.is_none() {
            create_private_dir_all(path)?;
            open.location = Some(FolderLocation::of(path)?);
        }

        let file = Arc::new(self.0.ballast.spend(name, 0, || GuardedFile::open(&self.0, name))?);
        open.files.push(Arc::downgrade(&file));
        Ok(Box::new(GuardedBackend(file)))
    }

    fn rename(&self, name: &str, to: Option<&str>) -> Result<()> {
        let mut open = self.0.checked()?;
        let Folder(path) = &self.0.folder;
        let Some(file) = open.files().find(|file| file.name() == name) else {
            return self.0.folder.rename(name, to);
        };

        match to {
            Some(to) if self.0.folder.has(to)? => return Err(ErrorKind::AlreadyExists.into()),
            Some(to) => self.0.ballast.spend(name, 0, || file.rename(to))?,
            None => {
                std::fs::remove_file(file.path())?;
                open.remove(&file);
            }
        }
        drop(open);
        FolderHandle::open(path)?.sync()
    }

    fn rename_over(&self, name: &str, to: &str) -> Result<()> {
        let _unchanged = self.0.checked()?;
        self.0.folder.rename_over(name, to)
    }

    fn names(&self) -> Result<Vec<String>> {
        self.check_files()?;
        self.0.folder.names()
    }

    fn again(&self) -> Arc<dyn FileStorage> {
        Arc::new(self.clone())
    }

    fn copies(&self) -> Option<Arc<dyn CopyDetector>> {
        self.0.folder.copies()
    }

    fn probe(&self, len: usize) -> Result<()> {
        self.check_files()?;
        if self.0.ballast.len() >= len as u64 { Ok(()) } else { self.0.folder.probe(len) }
    }

    fn check_files(&self) -> Result<()> {
        self.0.checked().map(drop)
    }

    fn keeps_reserve(&self) -> bool {
        self.0.ballast.is_configured()
    }

    fn reserve(&self, len: u64) {
        self.0.ballast.set_snapshot_len(len);
        // The node's check of its files reports a lasting error.
        drop(self.restore_ballast());
    }

    fn usage(&self) -> Option<VolumeUsage> {
        let open = self.0.open.lock();
        if open.has_failed_check || open.files.is_empty() {
            return None;
        }
        let names = open.names();
        drop(open);
        self.0.ballast.usage(&names)
    }
}

#[cfg(test)]
mod tests;
