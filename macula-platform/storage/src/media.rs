//! Storage of the files.
//!
//! Snapshots and CRDT buckets are in [redb](https://www.redb.org) databases. All commits have two phases: new
//! data is on disk before the header points to it. So a header that points to damaged data indicates
//! damage, not an interrupted write. Such a file is refused, instead of reverting to its earlier
//! state. That state would be wrong: more was acknowledged since.

mod ballast;
mod folder;
mod guarded;
mod interface;
mod mark;
mod mirrored;
mod store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use parking_lot::Mutex;
use redb::StorageBackend;
use redb::backends::InMemoryBackend;

pub(crate) use self::interface::BackendResult;
pub use crate::os::disk_space;
pub use ballast::VolumeUsage;
pub use folder::Folder;
pub use guarded::GuardedFolder;
pub use interface::{FileStorage, SimulatedLatency, archive};
pub use mark::CopyDetector;
pub use store::{DatabaseFile, FACTS, Facts, StoreError};

/// Delay before a write to a full disk is tried again for the first time.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Maximum delay before a write to a full disk is tried again.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Growing delay between attempts to write to a full disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pause {
    failures: u32,
}

impl Pause {
    /// Waits, longer with each call.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Returns the time to wait, which is longer with each call.
    #[doc(hidden)]
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        exponential_delay(RETRY_DELAY, RETRY_DELAY_MAX, self.failures)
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
    fn len(&self) -> BackendResult<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> BackendResult<()> {
        self.0.read(offset, out)
    }

    fn set_len(&self, len: u64) -> BackendResult<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> BackendResult<()> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> BackendResult<()> {
        self.0.write(offset, data)
    }
}
