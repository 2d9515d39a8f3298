//! File of a log: batches of records. Each batch is written at once, and synced before the next one.
//!
//! A file has a fixed length, and consists of sectors of 512 bytes. Disks write a sector completely or not
//! at all. The first byte of a sector is not zero once the sector was written. So a batch with an empty
//! sector was interrupted by a power failure, and was never acknowledged. Any other difference to its
//! checksum is damage.

use std::fmt::{Debug, Display};
use std::ops::Bound;

use macula_core::wire::decode_next;
use macula_platform_storage::checksummed::{self, Damage, SUM_LEN};
use macula_platform_storage::media::{FileStorage, StoreError};
use redb::{BackendError, StorageBackend};

use super::record::LogRecord;
use crate::snapshots::key_of;

/// Name of the log in errors.
pub(crate) const FILE: &str = "Raft log";

const SECTOR_LEN: usize = 512;

/// First byte of the first sector of a batch, and of the others.
const FIRST: u8 = 1;
const NEXT: u8 = 2;

/// Size of the data in a sector, in bytes.
const DATA_LEN: usize = SECTOR_LEN - 1;

/// Size of a batch's header in bytes: the length and the checksum of the records, with a checksum of both.
const HEADER_LEN: usize = checksummed::OVERHEAD + size_of::<u64>() + SUM_LEN;

/// Size of the parts in which the end of a file is read, in bytes.
const PART_LEN: usize = 128 * SECTOR_LEN;

/// Size of the steps in which a file gets its blocks on disk, in bytes.
pub(super) const ALLOCATION_LEN: usize = 256 << 10;

/// Name of a file of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentName {
    pub(super) number: u64,
    /// True for the extension of releases up to 0.2.0, which cleanups of text logs match.
    pub(super) is_legacy: bool,
}

impl SegmentName {
    pub(super) const FIRST: Self = Self { number: 1, is_legacy: false };

    /// Returns `None` for a file that is no part of a log.
    pub(super) fn parse(file: &str) -> Option<Self> {
        let (number, extension) = file.strip_prefix("raft-")?.split_once('.')?;
        let name = Self { number: number.parse().ok()?, is_legacy: extension == "log" };
        (name.to_string() == file).then_some(name)
    }

    pub(super) const fn next(self) -> Self {
        Self { number: self.number + 1, ..self }
    }
}

impl Display for SegmentName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "raft-{:010}.{}", self.number, if self.is_legacy { "log" } else { "seg" })
    }
}

/// Returns the size of a batch on disk, for records of `len` bytes.
pub(super) const fn space(len: usize) -> u64 {
    ((HEADER_LEN + len).div_ceil(DATA_LEN) * SECTOR_LEN) as u64
}

/// Encodes the records of a batch.
pub(super) fn encode<'a>(
    records: impl Iterator<Item = &'a LogRecord> + Clone,
) -> Result<Vec<u8>, StoreError> {
    let mut body =
        Vec::with_capacity(records.clone().map(|record| record.len() + SECTOR_LEN).sum());
    for record in records {
        let encoded = rmp_serde::encode::write(&mut body, record);
        encoded.map_err(|error| invalid("a record", error))?;
    }
    Ok(body)
}

pub(super) fn damaged(damage: Damage) -> StoreError {
    StoreError::Damaged { file: FILE, damage }
}

/// Returns the error for a part of the log that has a valid checksum, and makes no sense.
pub(super) fn invalid(what: &str, reason: impl Display) -> StoreError {
    damaged(Damage::Meaning { what: what.to_owned(), why: reason.to_string() })
}

/// Returns the error for a missing part of the log.
pub(crate) fn missing(what: impl Into<String>) -> StoreError {
    damaged(Damage::Missing { what: what.into() })
}

pub(super) fn io(error: impl Into<redb::Error>) -> StoreError {
    StoreError::from(error).in_file(FILE)
}

/// Open file of a log.
#[derive(Debug)]
pub(super) struct LogSegment {
    pub(super) name: SegmentName,
    file: Box<dyn StorageBackend>,
    /// Length of the file, in bytes.
    len: u64,
}

impl Drop for LogSegment {
    /// Releases the lock. Closing the file is not enough: a child process shares it, with its lock, until its `exec`.
    fn drop(&mut self) {
        drop(self.file.close());
    }
}

/// A batch, and the position after it.
pub(super) struct LogBatch {
    pub(super) body: Vec<u8>,
    pub(super) end: u64,
}

impl LogSegment {
    /// Creates a file with a first batch. Another attempt to create it may have been interrupted.
    pub(super) fn create(
        storage: &dyn FileStorage,
        name: SegmentName,
        len: u64,
        first: &[u8],
    ) -> Result<Self, StoreError> {
        // An incomplete file cannot be distinguished from a damaged one, so it has another name until it is
        // complete.
        let temporary = format!("{name}.new");
        let complete = name.to_string();
        for left_over in [&temporary, &complete] {
            if storage.has(left_over).map_err(io)? {
                // The lock shows that the file is not that of another process.
                drop(Self::open_at(storage, left_over, name)?);
                storage.rename(left_over, None).map_err(io)?;
            }
        }

        let mut created = Self::open_at(storage, &temporary, name)?;
        created.file.set_len(len).map_err(io)?;
        created.len = len;
        created.write(0, first)?;
        storage.rename(&temporary, Some(&complete)).map_err(io)?;
        Ok(created)
    }

    /// Opens a file, which no other process may have open.
    pub(super) fn open(storage: &dyn FileStorage, name: SegmentName) -> Result<Self, StoreError> {
        Self::open_at(storage, &name.to_string(), name)
    }

    fn open_at(storage: &dyn FileStorage, at: &str, name: SegmentName) -> Result<Self, StoreError> {
        let file = storage.file(at).map_err(io)?;
        let reason = match file.try_lock_range(Bound::Unbounded, Bound::Unbounded) {
            // Files in memory cannot be locked.
            Ok(true) | Err(BackendError::Unsupported) => {
                let len = file.len().map_err(io)?;
                return Ok(Self { name, file, len });
            }
            Ok(false) => "a node of this program or of another process has the file open: stop that node first".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(StoreError::Io { file: FILE, why: reason })
    }

    pub(super) const fn len(&self) -> u64 {
        self.len
    }

    fn what(&self, at: u64) -> String {
        format!("{} at byte {at}", self.name)
    }

    fn damaged(&self, at: u64) -> StoreError {
        damaged(Damage::Checksum { what: self.what(at) })
    }

    /// Writes a batch to disk. Returns the position after it.
    pub(super) fn write(&self, at: u64, body: &[u8]) -> Result<u64, StoreError> {
        let mut header = [0; size_of::<u64>() + SUM_LEN];
        let (body_len, sum) = header.split_at_mut(size_of::<u64>());
        body_len.copy_from_slice(&(body.len() as u64).to_be_bytes());
        sum.copy_from_slice(&checksummed::sum(&[], body));

        let len = space(body.len());
        let (first, rest) = body.split_at(body.len().min(DATA_LEN - HEADER_LEN));
        let mut sectors = Vec::with_capacity(len_of(len));
        sectors.push(FIRST);
        checksummed::seal_into(&mut sectors, &key_of((self.name.number, at)), &header);
        sectors.extend_from_slice(first);
        for part in rest.chunks(DATA_LEN) {
            sectors.push(NEXT);
            sectors.extend_from_slice(part);
        }
        sectors.resize(len_of(self.written_end(at, len) - at), 0);

        self.file.write(at, &sectors).map_err(io)?;
        self.file.sync_data().map_err(io)?;
        Ok(at + len)
    }

    /// Returns the position up to which a batch of `len` bytes is followed by empty sectors.
    ///
    /// A sync that allocates blocks also commits the journal of the file system, which takes twice as long. So a batch that
    /// begins the next step of [`ALLOCATION_LEN`] bytes fills it, and the batches after it overwrite existing blocks.
    fn written_end(&self, at: u64, len: u64) -> u64 {
        let step = ALLOCATION_LEN as u64;
        let end = at + len;
        let begins_step = end > at.next_multiple_of(step);
        // Few batches of this size would share the step, and the disk would get their bytes twice.
        let is_long = len > step / 4;
        if begins_step && !is_long {
            end.next_multiple_of(step).min(self.len).max(end)
        } else {
            end
        }
    }

    /// Reads the batch at a position; none if there is none, or if it was interrupted.
    pub(super) fn read(&self, at: u64) -> Result<Option<LogBatch>, StoreError> {
        let mut first = [0; SECTOR_LEN];
        if at + SECTOR_LEN as u64 > self.len {
            return Ok(None);
        }
        self.file.read(at, &mut first).map_err(io)?;
        if is_empty(&first) {
            return Ok(None);
        }

        // The header is within one sector, which is written completely or not at all. So a bad header is damage.
        let header = first.get(1..=HEADER_LEN).unwrap_or_default();
        let header =
            checksummed::open_bytes(&self.what(at), &key_of((self.name.number, at)), header);
        let header = header.map_err(damaged)?;
        let (len, sum) = header.split_first_chunk::<8>().ok_or_else(|| self.damaged(at))?;
        let len = usize::try_from(u64::from_be_bytes(*len)).map_err(|_len| self.damaged(at))?;
        let end = at + space(len);
        if end > self.len {
            return Err(self.damaged(at));
        }

        let mut sectors = vec![0; len_of(end - at)];
        self.file.read(at, &mut sectors).map_err(io)?;
        let mut body = Vec::with_capacity(sectors.len());
        let mut kinds = Vec::new();
        for sector in sectors.chunks(SECTOR_LEN) {
            if let Some((kind, part)) = sector.split_first() {
                kinds.push(*kind);
                body.extend_from_slice(part);
            }
        }
        drop(body.drain(..HEADER_LEN));
        body.truncate(len);

        let expected = |at| if at == 0 { FIRST } else { NEXT };
        let has_kinds = kinds.iter().enumerate().all(|(at, kind)| *kind == expected(at));
        if has_kinds && checksummed::sum(&[], &body) == *sum {
            return Ok(Some(LogBatch { body, end }));
        }
        let was_interrupted = sectors.chunks(SECTOR_LEN).any(is_empty);
        if was_interrupted { Ok(None) } else { Err(self.damaged(at)) }
    }

    /// Removes what remains of an interrupted batch at a position, where the file ends.
    ///
    /// # Errors
    ///
    /// [`StoreError::Damaged`] if a batch follows: then the one at this position was on disk.
    pub(super) fn clear(&self, at: u64) -> Result<(), StoreError> {
        let mut next = at;
        let mut written = Vec::new();
        let mut part = vec![0; PART_LEN];
        while next < self.len {
            part.truncate(len_of(self.len - next));
            self.file.read(next, &mut part).map_err(io)?;
            for sector in part.chunks(SECTOR_LEN) {
                if !is_empty(sector) {
                    if next > at && sector.first() == Some(&FIRST) {
                        return Err(missing(self.what(at)));
                    }
                    written.push(next);
                }
                next += sector.len() as u64;
            }
        }

        if !written.is_empty() {
            tracing::warn!(
                at = self.what(at),
                "dropped an incomplete last batch of the Raft log. After a power failure, the batch was never acknowledged. Otherwise check the disk"
            );
        }
        for at in written {
            self.file.write(at, &[0; SECTOR_LEN]).map_err(io)?;
        }
        Ok(())
    }
}

impl LogBatch {
    /// Decodes the records.
    pub(super) fn records(&self) -> Result<Vec<LogRecord>, StoreError> {
        let mut rest = self.body.as_slice();
        let mut records = Vec::new();
        while !rest.is_empty() {
            let record = decode_next(&mut rest);
            // The checksum is right, so these are the bytes that were written.
            let what = "a record, which another version of Macula may have written,";
            records.push(record.map_err(|error| invalid(what, error))?);
        }
        Ok(records)
    }
}

fn is_empty(sector: &[u8]) -> bool {
    sector.iter().all(|byte| *byte == 0)
}

/// Converts the length of a part that is read at once, which always fits into memory.
fn len_of(len: u64) -> usize {
    usize::try_from(len).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::ops::Bound::Unbounded;

    use macula_platform_storage::harness::Files;
    use macula_platform_storage::media::Folder;
    use redb::StorageBackend as _;
    use redb::backends::{FileBackend, InMemoryBackend};

    use super::{ALLOCATION_LEN, LogBatch, LogSegment, SegmentName};

    #[test]
    fn dropped_segment_is_unlocked_while_child_process_shares_its_file() {
        let files = Files::new("inherited");
        std::fs::create_dir_all(&files.0).unwrap();
        let inherited = File::create(files.0.join(SegmentName::FIRST.to_string())).unwrap();
        let file = FileBackend::new(inherited.try_clone().unwrap());
        assert!(file.try_lock_range(Unbounded, Unbounded).unwrap());
        let segment = LogSegment { name: SegmentName::FIRST, file: Box::new(file), len: 0 };
        let open = || LogSegment::open(&Folder(files.0.clone()), SegmentName::FIRST);
        assert!(open().unwrap_err().to_string().contains("another process"));
        drop(segment);
        open().unwrap();
    }

    #[test]
    fn only_short_batch_that_begins_a_step_fills_it() {
        let step = ALLOCATION_LEN as u64;
        let file = Box::new(InMemoryBackend::new());
        let segment = LogSegment { name: SegmentName::FIRST, file, len: 2 * step + 4_096 };

        assert_eq!(segment.written_end(0, 512), step);
        assert_eq!(segment.written_end(step - 512, 512), step);
        assert_eq!(segment.written_end(step - 512, 1_024), 2 * step);
        assert_eq!(segment.written_end(step + 512, 512), step + 1_024);
        assert_eq!(segment.written_end(step, step / 2), step + step / 2);
        assert_eq!(segment.written_end(2 * step, 512), segment.len);
    }

    #[test]
    fn batch_with_unknown_record_is_damage() {
        let error = LogBatch { body: b"\xa5Later".to_vec(), end: 0 }.records().unwrap_err();
        assert!(error.is_damage() && error.to_string().contains("another version"), "{error}");
    }
}
