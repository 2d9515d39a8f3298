//! Storage of the files.
//!
//! Snapshots and CRDT buckets are in [redb](https://www.redb.org) databases. All commits have two phases: new
//! data is on disk before the header points to it. So a header that points to damaged data indicates
//! damage, not an interrupted write. Such a file is refused, instead of reverting to its earlier
//! state. That state would be wrong: more was acknowledged since.

mod ballast;
mod folder;
mod guarded;
mod mark;
mod mirrored;
mod store;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::network::BoxedFuture;
use parking_lot::Mutex;
use redb::StorageBackend;
use redb::backends::InMemoryBackend;

pub use crate::os::disk_space;
pub use ballast::VolumeUsage;
pub use folder::Folder;
pub use guarded::GuardedFolder;
pub use mark::CopyDetector;
pub use store::{DatabaseFile, FACTS, Facts, StoreError};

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

/// Delay before a write to a full disk is tried again: the first one, and the longest.
const RETRY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));

/// Growing delay between attempts to write to a full disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pause {
    failures: u32,
}

impl Pause {
    /// Waits, longer with each call.
    pub async fn wait(&mut self) {
        let (first, max) = RETRY;
        self.failures = self.failures.saturating_add(1);
        tokio::time::sleep(exponential_delay(first, max, self.failures)).await;
    }
}

/// Storage in memory, which lasts until its last clone is dropped. So a member that is restarted in
/// the same process has its files.
#[derive(Debug, Clone, Default)]
pub struct Memory(Arc<Mutex<BTreeMap<String, Arc<InMemoryBackend>>>>);

impl FileStorage for Memory {
    fn file(&self, name: &str) -> std::io::Result<Box<dyn StorageBackend>> {
        let mut files = self.0.lock();
        let file = files.entry(name.to_owned()).or_insert_with(|| Arc::new(InMemoryBackend::new()));
        Ok(Box::new(MemoryFile(Arc::clone(file))))
    }

    fn has(&self, name: &str) -> std::io::Result<bool> {
        Ok(self.0.lock().contains_key(name))
    }

    fn names(&self) -> std::io::Result<Vec<String>> {
        Ok(self.0.lock().keys().cloned().collect())
    }

    fn again(&self) -> Arc<dyn FileStorage> {
        Arc::new(self.clone())
    }

    fn rename(&self, name: &str, to: Option<&str>) -> std::io::Result<()> {
        let mut files = self.0.lock();
        let file = files.remove(name);
        let file = file.ok_or_else(|| std::io::Error::from(std::io::ErrorKind::NotFound))?;
        if let Some(to) = to {
            files.insert(to.to_owned(), file);
        }
        Ok(())
    }
}

/// A file in memory that outlives its database.
#[derive(Debug)]
struct MemoryFile(Arc<InMemoryBackend>);

impl StorageBackend for MemoryFile {
    fn len(&self) -> Result<u64, std::io::Error> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), std::io::Error> {
        self.0.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), std::io::Error> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> Result<(), std::io::Error> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), std::io::Error> {
        self.0.write(offset, data)
    }
}
