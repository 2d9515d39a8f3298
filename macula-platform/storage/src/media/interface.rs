//! Interface of a storage of files.

use std::fmt::Debug;
use std::sync::Arc;

use macula_core::network::BoxedFuture;
use redb::{BackendError, StorageBackend};

use super::ballast::VolumeUsage;
use super::mark::CopyDetector;

/// Result of an operation of a file.
pub(crate) type BackendResult<T> = Result<T, BackendError>;

/// Storage of files.
pub trait FileStorage: Debug + Send + Sync + 'static {
    /// Returns true if there is a file of this name.
    ///
    /// # Errors
    ///
    /// If that cannot be determined.
    fn has(&self, name: &str) -> std::io::Result<bool>;

    /// Opens a file, and creates it if it does not exist.
    ///
    /// # Errors
    ///
    /// If it cannot be opened.
    fn file(&self, name: &str) -> std::io::Result<Box<dyn StorageBackend>>;

    /// Renames a file, or removes it if there is no new name. The change is on disk when this returns.
    ///
    /// # Errors
    ///
    /// If it cannot, for instance because a file has the new name. The file then has one of both names.
    fn rename(&self, name: &str, to: Option<&str>) -> std::io::Result<()>;

    /// Puts a file in the place of another one, in one step. Neither may be open. The change is on disk when this returns.
    ///
    /// The default suits a storage whose [`rename`](Self::rename) overwrites files.
    ///
    /// # Errors
    ///
    /// If it cannot. One of both files then has the name `to`.
    fn rename_over(&self, name: &str, to: &str) -> std::io::Result<()> {
        self.rename(name, Some(to))
    }

    /// Returns the simulated latency of writes to disk. Real disks have their own.
    fn lag(&self) -> Option<Arc<dyn SimulatedLatency>> {
        None
    }

    /// Returns the names of all files. Earlier changes of the names are on disk when this returns.
    ///
    /// # Errors
    ///
    /// If the storage cannot be read.
    fn names(&self) -> std::io::Result<Vec<String>>;

    /// Returns the same storage, to open further files, or one of them again.
    fn again(&self) -> Arc<dyn FileStorage>;

    /// Returns the detector of copied files; none if the files do not outlive the process.
    fn copies(&self) -> Option<Arc<dyn CopyDetector>> {
        None
    }

    /// Checks whether there is free space for `_len` bytes.
    ///
    /// # Errors
    ///
    /// The error of the operating system if there is none.
    fn probe(&self, _len: usize) -> std::io::Result<()> {
        Ok(())
    }

    /// Checks that the next start would find all open files, and writes those again that it would not.
    ///
    /// # Errors
    ///
    /// If a file cannot be written again. No sync succeeds meanwhile.
    fn check_files(&self) -> std::io::Result<()> {
        Ok(())
    }

    /// Returns true if the storage reserves space on its volume.
    fn keeps_reserve(&self) -> bool {
        false
    }

    /// Restores the reserve, with `_len` bytes for the next snapshot. Waits for the disk.
    fn reserve(&self, _len: u64) {}

    /// Returns the usage of the volume; none if the storage keeps no reserve there.
    fn usage(&self) -> Option<VolumeUsage> {
        None
    }
}

/// Disk latency in virtual time, in which real operations take none.
pub trait SimulatedLatency: Debug + Send + Sync + 'static {
    /// Waits as long as it takes to bring something to disk once.
    fn wait(&self) -> BoxedFuture<'static, ()>;
}

/// Appends a suffix to the names of files, so that no member opens them. Files that do not exist are skipped.
///
/// # Errors
///
/// If one of them cannot be renamed; those before it are.
pub fn archive<'a>(
    storage: &dyn FileStorage,
    names: impl IntoIterator<Item = &'a str>,
    suffix: &str,
) -> std::io::Result<()> {
    for name in names {
        if storage.has(name)? {
            storage.rename(name, Some(&free_name(storage, name, suffix)?))?;
        }
    }
    Ok(())
}

/// Maximum number of archived copies of a file with the same suffix.
const ARCHIVES_MAX: u32 = 100;

fn free_name(storage: &dyn FileStorage, name: &str, suffix: &str) -> std::io::Result<String> {
    let first = std::iter::once(format!("{name}.{suffix}"));
    for free in first.chain((2..=ARCHIVES_MAX).map(|number| format!("{name}.{suffix}-{number}"))) {
        if !storage.has(&free)? {
            return Ok(free);
        }
    }
    let reason = format!(
        "{name} was set aside {ARCHIVES_MAX} times as {suffix}: delete the copies that are not needed"
    );
    Err(std::io::Error::other(reason))
}
