//! Files of a log, to which records are only appended.
//!
//! A full file is followed by the next one, with the next number. Files whose entries are all purged are
//! removed, the oldest first.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use macula_platform_storage::media::{FileStorage, SimulatedLatency, StoreError};
use parking_lot::{RwLock, RwLockUpgradableReadGuard};

use super::record::{LogMetadata, LogRecord};
use super::segment::{
    FILE, LogBatch, LogSegment, SegmentName, encode, invalid, io, missing, space,
};
use crate::pace::entries_len;
use crate::types::RaftEntry;

/// Length of a file in bytes: that of the first, and the maximum, which a long batch may exceed. Each file is
/// twice as long as the one before.
const LEN_FIRST: u64 = 64 << 10;
const LEN_MAX: u64 = 8 << 20;

/// Maximum size of the last record of a file, in bytes.
const END_LEN: usize = 16;

/// Open files of a log.
#[derive(Debug)]
pub(super) struct LogFiles {
    storage: Arc<dyn FileStorage>,
    lag: Option<Arc<dyn SimulatedLatency>>,
    /// Open files, until the log is closed.
    open: RwLock<Option<OpenLogFiles>>,
    /// True if the next batch begins a new file.
    is_file_ending: AtomicBool,
    /// True if the last batch has to be written again.
    is_write_pending: AtomicBool,
}

/// Position of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LogPosition {
    /// Number of the file.
    file: u64,
    /// First byte.
    at: u64,
}

#[derive(Debug)]
struct OpenLogFiles {
    files: BTreeMap<u64, LogSegment>,
    /// Number of the newest file, and the end of its last batch.
    end: LogPosition,
    metadata: LogMetadata,
    /// Batches with entries that the log has, by the index of their first one.
    positions: BTreeMap<u64, LogPosition>,
}

/// End of a file whose records were replayed.
struct ReplayedSegment {
    last_batch: LogBatch,
    last_batch_at: u64,
    /// True if the file ends with the record that announces the next one.
    has_next: bool,
}

impl OpenLogFiles {
    /// Adds a batch that is on disk.
    fn index_batch<'a>(
        &mut self,
        records: impl Iterator<Item = &'a LogRecord>,
        position: LogPosition,
    ) {
        for record in records {
            self.metadata.apply(record);
            match record {
                LogRecord::Append(entries) => {
                    let is_known =
                        self.positions.last_key_value().is_some_and(|(_, at)| *at == position);
                    if !is_known && let Some(first) = entries.first() {
                        self.positions.insert(first.log_id.index, position);
                    }
                }
                LogRecord::Truncate(from, _) => drop(self.positions.split_off(from)),
                LogRecord::Purge(to)
                    if self.metadata.last.is_none_or(|last| last.index <= to.index) =>
                {
                    self.positions.clear();
                }
                // The batch with the first entry that is left may begin before it.
                LogRecord::Purge(to) => {
                    let first = self.positions.range(..=to.index + 1).next_back();
                    if let Some(first) = first.map(|(first, _)| *first) {
                        self.positions = self.positions.split_off(&first);
                    }
                }
                _ => {}
            }
        }
    }

    /// Returns the number of the oldest file with entries that the log has.
    fn oldest(&self) -> u64 {
        self.positions.values().next().unwrap_or(&self.end).file
    }

    /// Checks the batches of the next file, adds them, and passes their records to `replay`.
    fn replay_file(
        &mut self,
        file: &LogSegment,
        replay: &mut impl FnMut(&LogRecord),
    ) -> Result<ReplayedSegment, StoreError> {
        let mut at = 0;
        let mut last = None;
        let mut has_next = false;
        while !has_next && let Some(batch) = file.read(at)? {
            let records = batch.records()?;
            if let Some(LogRecord::Begin(metadata, len)) = records.first() {
                self.check_beginning(file, metadata, *len)?;
            }

            records.iter().for_each(&mut *replay);
            has_next = records.iter().any(|record| matches!(record, LogRecord::End));
            self.index_batch(records.iter(), LogPosition { file: file.name.number, at });

            let last_batch_at = at;
            at = batch.end;
            last = Some(ReplayedSegment { last_batch: batch, last_batch_at, has_next });
        }
        last.ok_or_else(|| missing(file.name.to_string()))
    }

    /// Checks that a file has the length that its first record names, and begins where the previous file ends.
    fn check_beginning(
        &self,
        file: &LogSegment,
        metadata: &LogMetadata,
        len: u64,
    ) -> Result<(), StoreError> {
        if len != file.len() {
            let reason = format!("the file has {} bytes instead of {len}", file.len());
            return Err(invalid(&file.name.to_string(), reason));
        }

        let continues = metadata.last == self.metadata.last && metadata.vote == self.metadata.vote;
        if !self.files.is_empty() && !continues {
            return Err(discontinuous(file.name));
        }
        Ok(())
    }
}

impl LogFiles {
    /// Creates the first file of a log.
    pub(super) fn create(
        storage: &dyn FileStorage,
        metadata: LogMetadata,
    ) -> Result<Self, StoreError> {
        let (file, end) = create_file(storage, SegmentName::FIRST, LEN_FIRST, &metadata, &[])?;
        let number = SegmentName::FIRST.number;
        let open = OpenLogFiles {
            files: BTreeMap::from([(number, file)]),
            end: LogPosition { file: number, at: end },
            metadata,
            positions: BTreeMap::new(),
        };
        Ok(Self::new(storage, open))
    }

    fn new(storage: &dyn FileStorage, open: OpenLogFiles) -> Self {
        Self {
            storage: storage.again(),
            lag: storage.lag(),
            open: RwLock::new(Some(open)),
            is_file_ending: AtomicBool::new(false),
            is_write_pending: AtomicBool::new(false),
        }
    }

    /// Opens the files with these names, which are sorted, and passes all records to `replay`.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if one of them is damaged or missing.
    pub(super) fn open(
        storage: &dyn FileStorage,
        names: &[SegmentName],
        mut replay: impl FnMut(&LogRecord),
    ) -> Result<Self, StoreError> {
        let newest = names.last().map_or(0, |name| name.number);
        let mut open = OpenLogFiles {
            files: BTreeMap::new(),
            end: LogPosition { file: newest, at: 0 },
            metadata: LogMetadata::default(),
            positions: BTreeMap::new(),
        };
        // Ends of the files that lack their last record. That is written only after all files are checked.
        let mut unfinished: Vec<LogPosition> = Vec::new();
        // True if the previous file announces a next one.
        let mut is_continued = true;

        for name in names {
            let expected = open.files.values().next_back().map(|previous| previous.name.next());
            if let Some(expected) = expected
                && expected.number != name.number
            {
                let is_gap = is_continued && expected.number < name.number;
                return Err(if is_gap {
                    missing(expected.to_string())
                } else {
                    discontinuous(*name)
                });
            }

            let file = LogSegment::open(storage, *name)?;
            let ReplayedSegment { last_batch, last_batch_at, has_next } =
                open.replay_file(&file, &mut replay)?;

            if !has_next {
                file.clear(last_batch.end)?;
            }
            if name.number == newest {
                if has_next {
                    return Err(missing(name.next().to_string()));
                }
                for end in &unfinished {
                    if let Some(file) = open.files.get(&end.file) {
                        end_file(file, end.at)?;
                    }
                }
                // The sync of the last batch may have failed. Programs still read its data then, though it is
                // not on disk, and no further sync would write it.
                open.end.at = file.write(last_batch_at, &last_batch.body)?;
            } else if !has_next {
                unfinished.push(LogPosition { file: name.number, at: last_batch.end });
            }

            is_continued = has_next;
            open.files.insert(name.number, file);
        }
        Ok(Self::new(storage, open))
    }

    /// Closes the files. A pending write is on disk then, and later ones fail.
    pub(super) fn close(&self) {
        drop(self.open.write().take());
    }

    /// Waits as long as the next write takes in virtual time.
    pub(super) async fn lag(&self) {
        if let Some(lag) = &self.lag {
            lag.wait().await;
        }
    }

    /// Checks whether the disk has free space for `len` bytes.
    pub(super) fn probe(&self, len: usize) -> Result<(), StoreError> {
        self.storage.probe(len).map_err(io)
    }

    /// Appends records: all of them are on disk, or none, when this returns.
    ///
    /// # Errors
    ///
    /// [`StoreError`]. After a [retryable](StoreError::is_retryable) one, the same records can be appended again. After any other error
    /// the files must be opened again.
    pub(super) fn append<'a>(
        &self,
        records: impl Iterator<Item = &'a LogRecord> + Clone,
    ) -> Result<(), StoreError> {
        // Entries can be read meanwhile.
        let guard = self.open.upgradable_read();
        let open = guard.as_ref().ok_or(StoreError::Failed { file: FILE })?;
        let LogPosition { file: number, at } = open.end;
        let file = open.files.get(&number).ok_or(StoreError::Failed { file: FILE })?;

        let body = encode(records.clone())?;
        let is_purge = records.clone().any(|record| matches!(record, LogRecord::Purge(_)));
        let is_ending = self.is_file_ending.load(Ordering::Relaxed);
        // The next file must not follow the remains of a failed write.
        let is_ending = is_ending && !self.is_write_pending.load(Ordering::Relaxed);
        let fits = at + space(body.len()) + space(END_LEN) <= file.len();

        if fits && !is_ending {
            let end = file.write(at, &body);
            self.is_write_pending.store(end.is_err(), Ordering::Relaxed);
            let end = end?;

            let mut guard = RwLockUpgradableReadGuard::upgrade(guard);
            if let Some(open) = &mut *guard {
                open.index_batch(records, LogPosition { file: number, at });
                open.end = LogPosition { file: number, at: end };
            }
        } else {
            // The next file is complete before this one announces it. Otherwise a crash in between would look like a loss.
            let len = if is_ending { LEN_FIRST } else { (2 * file.len()).min(LEN_MAX) };
            let (next, end) =
                create_file(&*self.storage, file.name.next(), len, &open.metadata, &body)?;
            self.is_file_ending.store(false, Ordering::Relaxed);
            end_file(file, at)?;

            let mut guard = RwLockUpgradableReadGuard::upgrade(guard);
            if let Some(open) = &mut *guard {
                open.files.insert(number + 1, next);
                open.index_batch(records, LogPosition { file: number + 1, at: 0 });
                open.end = LogPosition { file: number + 1, at: end };
            }
        }

        if is_purge {
            self.remove_purged();
        }
        Ok(())
    }

    /// Lets the next batch begin a new file, so that a purge can remove the current one.
    pub(super) fn end_file(&self) {
        self.is_file_ending.store(true, Ordering::Relaxed);
    }

    /// Returns the number of the file that was written last.
    pub(super) fn newest(&self) -> Result<u64, StoreError> {
        let newest = self.open.read().as_ref().map(|open| open.end.file);
        newest.ok_or(StoreError::Failed { file: FILE })
    }

    /// Removes the files up to a number, whose entries must be purged, and the remains of attempts to create them.
    pub(super) fn remove_to(&self, number: u64) -> Result<(), StoreError> {
        self.remove_purged();

        let is_old =
            |name: &str| SegmentName::parse(name).is_some_and(|name| name.number <= number);
        for name in self.storage.names().map_err(io)? {
            if is_old(&name) {
                return Err(StoreError::Io { file: FILE, why: format!("{name} was not removed") });
            }
            if name.strip_suffix(".new").is_some_and(is_old) {
                self.storage.rename(&name, None).map_err(io)?;
            }
        }
        Ok(())
    }

    /// Gives the files of an earlier release the names of this one.
    pub(super) fn rename_legacy(&self) -> Result<(), StoreError> {
        let mut guard = self.open.write();
        let Some(open) = &mut *guard else { return Ok(()) };
        for file in open.files.values_mut().filter(|file| file.name.is_legacy) {
            let name = SegmentName { is_legacy: false, ..file.name };
            let from = file.name.to_string();
            let to = name.to_string();
            let renamed = self.storage.rename(&from, Some(&to));
            // The file has its new name if only the sync of the folder has failed.
            if renamed.is_ok() || self.storage.has(&from).is_ok_and(|has| !has) {
                file.name = name;
            }
            renamed.map_err(io)?;
        }
        Ok(())
    }

    /// Removes the files without any entry that the log has. Those that remain do no harm.
    fn remove_purged(&self) {
        let mut guard = self.open.write();
        let Some(open) = &mut *guard else { return };
        let oldest = open.oldest();
        // In order, and none is skipped: a log with a gap between its files is damaged.
        while let Some(file) = open.files.first_entry().filter(|file| *file.key() < oldest) {
            let name = file.get().name.to_string();
            let removed = match self.storage.has(&name) {
                Ok(true) => self.storage.rename(&name, None),
                has => has.map(drop),
            };
            if let Err(error) = removed {
                tracing::warn!(%error, "failed to remove a purged file of the Raft log, which is tried again later");
                return;
            }
            drop(file.remove());
        }
    }

    /// Reads the entries of a range of indexes, with their sizes: `len_max` bytes together, and the first in any
    /// case.
    pub(super) fn entries(
        &self,
        from: u64,
        to: u64,
        len_max: usize,
    ) -> Result<Vec<(RaftEntry, usize)>, StoreError> {
        let guard = self.open.read();
        let open = guard.as_ref().ok_or(StoreError::Failed { file: FILE })?;
        let mut entries = Vec::new();
        let mut len = 0;
        let mut next = from;
        while next < to {
            let Some((_, position)) = open.positions.range(..=next).next_back() else { break };
            // The batch may have truncated entries, which count only up to the first index of the next batch.
            let end =
                open.positions.range(next + 1..).next().map_or(to, |(first, _)| to.min(*first));
            let Some(file) = open.files.get(&position.file) else { break };
            let batch = file.read(position.at)?;
            let what = || format!("{} at byte {}", file.name, position.at);
            let batch = batch.ok_or_else(|| missing(what()))?;

            // Entries that replace earlier ones follow them.
            let mut found = BTreeMap::new();
            for record in batch.records()? {
                if let LogRecord::Append(entries) = record {
                    found.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
                }
            }

            let before = next;
            while next < end
                && let Some(entry) = found.remove(&next)
            {
                let entry_len = entries_len(std::slice::from_ref(&entry));
                if !entries.is_empty() && len + entry_len > len_max {
                    return Ok(entries);
                }
                next += 1;
                len += entry_len;
                entries.push((entry, entry_len));
            }
            if next == before {
                break;
            }
        }
        Ok(entries)
    }
}

/// Writes that another file follows, so that its loss is noticed. A full disk does not prevent the log from
/// being used: then this is written when the log is opened again.
fn end_file(file: &LogSegment, at: u64) -> Result<(), StoreError> {
    match file.write(at, &encode(std::iter::once(&LogRecord::End))?) {
        Err(error) if !error.is_retryable() => Err(error),
        _ => Ok(()),
    }
}

/// Creates a file with the state of the log, followed by encoded records. Returns the position after them.
fn create_file(
    storage: &dyn FileStorage,
    name: SegmentName,
    len: u64,
    metadata: &LogMetadata,
    records: &[u8],
) -> Result<(LogSegment, u64), StoreError> {
    let body = |len| {
        let begin = encode(std::iter::once(&LogRecord::Begin(Box::new(metadata.clone()), len)));
        begin.map(|begin| [begin.as_slice(), records].concat())
    };
    // The greatest length has the longest encoding.
    let len = len.max(space(body(u64::MAX)?.len()) + space(END_LEN));
    let body = body(len)?;
    Ok((LogSegment::create(storage, name, len, &body)?, space(body.len())))
}

/// Returns the error of a file that does not begin where the previous one ends.
fn discontinuous(name: SegmentName) -> StoreError {
    let reason = "the file does not continue the previous one. If a backup was copied over this folder, remove the folder, and restore the backup again";
    invalid(&name.to_string(), reason)
}
