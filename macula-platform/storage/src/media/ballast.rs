//! File that reserves space on the volume of a voter.
//!
//! A deletion of keys is an entry of the log, so it needs space too. A write that finds the volume full takes its space
//! from this file. Only that much is released, because the program that has filled the volume may take the rest.

use std::io::{ErrorKind, Result};
use std::path::{Path, PathBuf};

use macula_core::os::{PRIVATE_MODE, create_file};
use parking_lot::Mutex;

use super::folder::options;
use crate::os;

/// Name of the file.
const FILE: &str = "ballast";

/// The file grows to at most this fraction of the space that its voter can use.
const VOLUME_PARTS: u64 = 8;

/// Fraction of the file that only the log may use.
const LOG_PARTS: u64 = 4;

/// Space that a write may need beside its data, in bytes.
const OVERHEAD_LEN: u64 = 64 << 10;

/// Maximum number of releases for one write. A volume without free inodes stays full.
const RELEASES_MAX: usize = 4;

/// Space on the volume of a voter, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VolumeUsage {
    /// Free space, including the ballast.
    pub free_len: u64,
    /// Part of the free space that should stay in the ballast.
    pub reserved_len: u64,
    /// Space that the open databases take.
    pub databases_len: u64,
    /// Space that all open files take.
    pub files_len: u64,
}

impl VolumeUsage {
    /// Returns the part of the ballast that databases leave to the log.
    #[must_use]
    pub const fn log_reserve_len(&self) -> u64 {
        self.reserved_len / LOG_PARTS
    }
}

/// Returns true if a file is a database, and no part of a log.
pub(super) fn is_database(name: &str) -> bool {
    name.contains(".redb")
}

#[derive(Debug)]
pub(super) struct Ballast {
    folder: PathBuf,
    len_max: u64,
    /// Locked while the length of the file changes. Has the length that databases leave to the log.
    log_reserve_len: Mutex<u64>,
}

impl Ballast {
    pub(super) fn new(folder: &Path, len_max: u64) -> Self {
        let len = folder.join(FILE).metadata().map_or(0, |file| file.len());
        Self { folder: folder.to_owned(), len_max, log_reserve_len: Mutex::new(len / LOG_PARTS) }
    }

    fn len(&self) -> u64 {
        let file = self.folder.join(FILE).metadata().ok();
        file.filter(std::fs::Metadata::is_file).map_or(0, |file| file.len())
    }

    fn open(&self) -> Result<std::fs::File> {
        create_file(options().truncate(false), &self.folder.join(FILE), PRIVATE_MODE)
    }

    /// Measures the volume with these open files. Returns `None` if there is to be no ballast.
    pub(super) fn usage(&self, names: &[String]) -> Option<VolumeUsage> {
        let _unchanged = (self.len_max > 0).then(|| self.log_reserve_len.lock())?;
        let len = self.len();
        let free_len = os::disk_space(&self.folder)?.0.saturating_add(len);
        let mut usage = VolumeUsage { free_len, ..VolumeUsage::default() };
        for name in names {
            let len = os::status_at(&self.folder.join(name)).map_or(0, |file| file.allocated_len);
            usage.files_len += len;
            usage.databases_len += if is_database(name) { len } else { 0 };
        }
        let share = free_len.saturating_add(usage.files_len) / VOLUME_PARTS;
        usage.reserved_len = (share - share % OVERHEAD_LEN).max(len).min(self.len_max);
        Some(usage)
    }

    /// Gives the file its length, if the volume has the space.
    pub(super) fn restore(&self, usage: VolumeUsage) -> Result<()> {
        let mut log_reserve_len = self.log_reserve_len.lock();
        *log_reserve_len = usage.log_reserve_len();
        let (len, wanted) = (self.len(), usage.reserved_len);
        if len > wanted {
            self.open()?.set_len(wanted)?;
        } else if len < wanted && usage.free_len > wanted + OVERHEAD_LEN {
            os::allocate(self.open()?, wanted)?;
        }
        Ok(())
    }

    /// Runs a write of `len` bytes to a file. On a full volume, releases that much, and repeats the write.
    pub(super) fn spend<T>(
        &self,
        name: &str,
        len: usize,
        write: impl Fn() -> Result<T>,
    ) -> Result<T> {
        for _ in 0..RELEASES_MAX {
            match write() {
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                    ) && self.release(name, len as u64 + OVERHEAD_LEN) => {}
                written => return written,
            }
        }
        write()
    }

    /// Shortens the file. Returns false if nothing was released.
    fn release(&self, name: &str, len: u64) -> bool {
        let log_reserve_len = self.log_reserve_len.lock();
        let (before, kept) = (self.len(), if is_database(name) { *log_reserve_len } else { 0 });
        let after = before.saturating_sub(len).max(kept);
        // File systems with a journal reuse the blocks only after a sync.
        let shorten = |file: std::fs::File| file.set_len(after).and_then(|()| file.sync_all());
        self.len_max > 0 && after < before && self.open().and_then(shorten).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Files;

    #[test]
    fn write_takes_only_its_space_and_databases_leave_a_part_to_the_log() {
        let files = Files::new("ballast");
        std::fs::create_dir_all(&files.0).unwrap();
        let ballast = Ballast::new(&files.0, 4 << 20);
        let restore = || ballast.restore(ballast.usage(&[]).unwrap()).unwrap();
        let fits_below =
            |len| if ballast.len() < len { Ok(()) } else { Err(ErrorKind::StorageFull.into()) };
        restore();
        ballast.spend("raft", 512, || fits_below(4 << 20)).unwrap();
        assert_eq!(ballast.len(), (4 << 20) - 512 - OVERHEAD_LEN);
        ballast.spend("snapshots.redb", 2 << 20, || fits_below(1)).unwrap_err();
        assert_eq!(ballast.len(), 1 << 20);
        ballast.spend("raft", 2 << 20, || fits_below(1)).unwrap();
        restore();
        assert_eq!(ballast.len(), 4 << 20);
    }
}
