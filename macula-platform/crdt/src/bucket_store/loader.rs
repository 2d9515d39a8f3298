//! Reading of durable buckets from disk, one at a time.

use std::sync::Arc;

use macula_platform_storage::media::{FileStorage, StoreError};
use parking_lot::{Mutex, MutexGuard};

use super::disk::BucketFile;
use crate::error::Error;
use crate::replication::SavedBucket;

/// File of the durable buckets, with the state of the reads from it.
pub(super) struct BucketLoader {
    /// The file, or the reason why it cannot be used. `None` without a folder.
    disk: Option<Result<BucketFile, StoreError>>,
    /// Held while a bucket is read from disk, by a thread that may block.
    one_at_a_time: Mutex<()>,
    /// Buckets that are being read or wait for that, once for each caller.
    loading: Mutex<Vec<Arc<str>>>,
    /// Latest bucket that could not be read, with the error.
    unreadable: Mutex<Option<(Arc<str>, String)>>,
}

impl BucketLoader {
    /// Opens and verifies the file. A failure is logged, and reported when a durable bucket is used.
    pub(super) fn new(storage: Option<&dyn FileStorage>) -> Self {
        let disk = storage.map(BucketFile::open);
        if let Some(Err(error)) = &disk {
            tracing::error!(%error, "failed to open the replicated data on disk, durable buckets are not available; to use another folder, set crdt.folder");
        }

        Self {
            disk,
            one_at_a_time: Mutex::default(),
            loading: Mutex::default(),
            unreadable: Mutex::default(),
        }
    }

    /// Returns the buckets that have data on disk.
    pub(super) fn stored_buckets(&self) -> Vec<Arc<str>> {
        let Some(Ok(disk)) = &self.disk else { return Vec::new() };
        disk.buckets().unwrap_or_else(|error| {
            tracing::error!(%error, "failed to list the buckets on disk, each is opened on first use");
            Vec::new()
        })
    }

    /// Returns the reason why durable buckets cannot be read or written.
    pub(super) fn failure(&self) -> Option<String> {
        let unreadable = self.unreadable.lock().clone();
        match self.disk.as_ref()? {
            Ok(disk) => disk
                .failure()
                .or_else(|| unreadable.map(|(name, error)| format!("{name}: {error}"))),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Writes the file again if the next start would not find it.
    pub(super) fn check_file(&self) -> Result<(), StoreError> {
        let Some(Ok(disk)) = &self.disk else { return Ok(()) };
        disk.check()
    }

    /// Returns `true` if a bucket is being read, or waits for that.
    pub(super) fn is_loading(&self, bucket: &str) -> bool {
        self.loading.lock().iter().any(|name| **name == *bucket)
    }

    /// Blocks until no other bucket is being read. The bucket counts as loading until the guard is dropped.
    pub(super) fn wait_for_turn<'a>(&'a self, name: &'a Arc<str>) -> BucketLoadGuard<'a> {
        self.loading.lock().push(Arc::clone(name));
        BucketLoadGuard { loader: self, name, _one_at_a_time: self.one_at_a_time.lock() }
    }
}

/// Exclusive right to read a bucket from disk.
pub(super) struct BucketLoadGuard<'a> {
    loader: &'a BucketLoader,
    name: &'a Arc<str>,
    _one_at_a_time: MutexGuard<'a, ()>,
}

impl BucketLoadGuard<'_> {
    /// Returns the file, and the data of the bucket in it.
    pub(super) fn load(&self) -> Result<(BucketFile, SavedBucket), Error> {
        let Self { loader, name, .. } = *self;
        let disk = match &loader.disk {
            Some(Ok(disk)) => disk.clone(),
            Some(Err(error)) => return Err(Error::closed(name, error)),
            None => return Err(Error::closed(name, "no folder is configured")),
        };

        match disk.load(name) {
            Ok(saved) => {
                loader.unreadable.lock().take_if(|(bucket, _)| bucket == name);
                Ok((disk, saved))
            }
            Err(error) => {
                tracing::error!(%error, bucket = &**name, "failed to load the bucket from disk");
                *loader.unreadable.lock() = Some((Arc::clone(name), error.to_string()));
                Err(Error::closed(name, error))
            }
        }
    }
}

impl Drop for BucketLoadGuard<'_> {
    fn drop(&mut self) {
        let mut loading = self.loader.loading.lock();
        if let Some(index) = loading.iter().position(|name| name == self.name) {
            loading.swap_remove(index);
        }
    }
}
