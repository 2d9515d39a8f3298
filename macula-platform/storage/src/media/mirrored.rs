//! File with a copy of its header.
//!
//! All of a redb file has checksums except one byte, which selects the valid one of its two
//! commits. A flipped bit there would silently revert the last commit. So a page before the file
//! has a copy of the header, with a checksum. Both are written before the same sync. If they
//! differ, the copy counts: it was the header once all data that it points to was on disk. If the
//! power failed before the sync, neither was acknowledged.

use std::fmt::Debug;
use std::io::Result;
use std::ops::Bound;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use redb::StorageBackend;

use super::super::checksummed::{self, Damage};
use super::interface::BackendResult;

/// Size of the page before the file, in bytes.
const PAGE_LEN: u64 = 4_096;

/// Size of the copied part of the file, in bytes.
const HEADER_LEN: usize = 512;

/// Size of the copy with its checksum, in bytes.
const ROW_LEN: usize = HEADER_LEN + checksummed::OVERHEAD;

const WHAT: &str = "the copy of the header";
const KEY: &[u8] = b"header";

/// Minimum size of a complete file, in bytes.
pub(super) const LEN_MIN: u64 = PAGE_LEN + HEADER_LEN as u64;

type RedbHeader = [u8; HEADER_LEN];

/// Backend of redb that keeps a copy of the header in a page before the data.
#[derive(Debug)]
pub(super) struct Mirrored {
    file: Box<dyn StorageBackend>,
    name: String,
    /// None until the file is used. Nothing is read or written before redb has locked the file: another process
    /// may have it.
    header: Mutex<Option<RedbHeader>>,
}

impl Mirrored {
    pub(super) fn new(file: Box<dyn StorageBackend>, name: &str) -> Self {
        Self { file, name: name.to_owned(), header: Mutex::default() }
    }

    /// Returns the header, after it was compared with its copy.
    fn header(&self) -> Result<MappedMutexGuard<'_, RedbHeader>> {
        let mut header = self.header.lock();
        if header.is_none() {
            *header = Some(self.repair()?);
        }
        Ok(MutexGuard::map(header, |header| header.get_or_insert([0; HEADER_LEN])))
    }

    /// Repairs the header if it differs from its copy.
    fn repair(&self) -> Result<RedbHeader> {
        let file = &self.file;
        let name = &self.name;
        let mut header = [0; HEADER_LEN];
        if file.len()? < LEN_MIN {
            return Ok(header);
        }

        file.read(PAGE_LEN, &mut header)?;
        let mut row = [0; ROW_LEN];
        file.read(0, &mut row)?;
        match checksummed::open_bytes(WHAT, KEY, &row) {
            Ok(copy) if *copy == header => {}
            Ok(copy) => {
                tracing::warn!(file = name, "restored a damaged file header from its copy");
                header.copy_from_slice(copy);
                file.write(PAGE_LEN, &header)?;
                file.sync_data()?;
            }
            // A later release has written the copy.
            Err(Damage::Version { .. }) => {}
            // A power failure has interrupted the write of the copy, or a bit has flipped.
            Err(error) => {
                tracing::warn!(file = name, %error, "replaced the damaged copy of a file header");
                file.write(0, &checksummed::seal_bytes(KEY, &header))?;
                file.sync_data()?;
            }
        }
        Ok(header)
    }
}

impl StorageBackend for Mirrored {
    fn len(&self) -> BackendResult<u64> {
        drop(self.header()?);
        Ok(self.file.len()?.saturating_sub(PAGE_LEN))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> BackendResult<()> {
        drop(self.header()?);
        self.file.read(offset + PAGE_LEN, out)
    }

    fn set_len(&self, len: u64) -> BackendResult<()> {
        drop(self.header()?);
        self.file.set_len(len + PAGE_LEN)
    }

    fn sync_data(&self) -> BackendResult<()> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> BackendResult<()> {
        drop(self.header()?);
        self.file.write(offset + PAGE_LEN, data)?;

        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        if from >= HEADER_LEN {
            return Ok(());
        }

        // The write has changed the header, so its copy follows before the next sync.
        let mut header = self.header()?;
        let len = data.len().min(HEADER_LEN - from);
        if let (Some(to), Some(data)) = (header.get_mut(from..from + len), data.get(..len)) {
            to.copy_from_slice(data);
        }
        self.file.write(0, &checksummed::seal_bytes(KEY, &*header))
    }

    fn close(&self) -> BackendResult<()> {
        self.file.close()
    }

    // The locked range matters only to processes that open the file in the same way.

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<bool> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<bool> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<()> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<()> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<()> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<bool> {
        self.file.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests;
