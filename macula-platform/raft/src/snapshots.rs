//! Snapshots on disk. Each is a number of chunks, and one snapshot is the current one.
//!
//! A snapshot is built, or received, under the next number while the current one can still be read.
//! It becomes the current one in a single step, once it is complete. An older one is removed once
//! it has no reader.

mod thread;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use macula_platform_storage::checksummed::{self, Damage};
use macula_platform_storage::media::{DatabaseFile, FACTS, Facts, FileStorage, StoreError};
use parking_lot::Mutex;
use redb::{ReadableTable as _, TableDefinition};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use self::thread::SnapshotThread;
use super::types::{LogId, SnapshotMeta};

/// Name of the file.
pub(super) const FILE: &str = "snapshots.redb";

/// Chunks by the number of their snapshot and their own.
const CHUNKS: TableDefinition<'_, (u64, u64), &[u8]> = TableDefinition::new("chunks");

/// Name of the current snapshot's header.
const CURRENT: &str = "current";

/// Name of the mark of the last complete scrub. Releases up to 0.3.0 ignore this value.
const SCRUBBED: &str = "scrubbed";

/// Maximum size of a chunk, in bytes.
pub const CHUNK_LEN_MAX: usize = 4 << 20;

/// Size of the chunks that are committed together, in bytes. Each commit waits for the disk twice.
const WRITE_BATCH_LEN: usize = 4 << 20;

/// Memory for pages of the file, in bytes. Chunks are written once, and rarely read.
const CACHE_LEN: usize = 2 << 20;

/// Description of a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct SnapshotHeader {
    number: u64,
    chunks: u64,
    meta: SnapshotMeta,
}

/// Snapshots of a member. Clones share them.
#[derive(Debug, Clone)]
pub struct Snapshots(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    store: DatabaseFile,
    state: Mutex<State>,
    durability: watch::Sender<SnapshotDurability>,
    /// Held during an installation, so that the last snapshot in memory is the last one on disk.
    installing: Mutex<()>,
    /// Signal that a snapshot is no longer in use, while the file waits to be shortened.
    released: Notify,
    thread: SnapshotThread,
}

/// Entries that a snapshot on disk covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SnapshotDurability {
    last: Option<LogId>,
    /// Size of the snapshot, in bytes.
    len: u64,
    /// True if no further snapshot is made.
    has_failed: bool,
}

#[derive(Debug, Default)]
struct State {
    current: Option<SnapshotHeader>,
    /// Number of the next snapshot.
    next: u64,
    /// Number of readers and writers of each snapshot.
    users: BTreeMap<u64, usize>,
    /// Size of the largest snapshot since the file was last shortened, in bytes.
    peak_len: u64,
    /// True if the file is to be shortened once no other snapshot than the current one is in use.
    is_shrink_postponed: bool,
    /// Mark of the last complete scrub, or 0.
    scrubbed: u64,
}

/// Snapshot that can be read as long as this value exists. Clones share it.
#[derive(Debug, Clone)]
pub struct SnapshotReader {
    used: SnapshotInUse,
    chunks: u64,
    /// Size of all chunks, in bytes.
    len: u64,
}

/// Number of a snapshot that is not removed as long as this value exists.
#[derive(Debug)]
struct SnapshotInUse {
    snapshots: Snapshots,
    number: u64,
}

impl State {
    /// Returns true if no other snapshot than the current one is read or written.
    fn uses_only_current(&self) -> bool {
        let current = self.current.as_ref().map(|header| header.number);
        self.users.keys().all(|number| Some(*number) == current)
    }

    /// Keeps a snapshot from being removed.
    fn register(&mut self, snapshots: &Snapshots, number: u64) -> SnapshotInUse {
        *self.users.entry(number).or_default() += 1;
        SnapshotInUse { snapshots: snapshots.clone(), number }
    }
}

impl Clone for SnapshotInUse {
    fn clone(&self) -> Self {
        self.snapshots.0.state.lock().register(&self.snapshots, self.number)
    }
}

impl Drop for SnapshotInUse {
    fn drop(&mut self) {
        let mut state = self.snapshots.0.state.lock();
        if let Some(users) = state.users.get_mut(&self.number) {
            *users -= 1;
            if *users == 0 {
                state.users.remove(&self.number);
                if state.is_shrink_postponed {
                    self.snapshots.0.released.notify_one();
                }
            }
        }
    }
}

impl SnapshotReader {
    /// Returns the number of chunks.
    #[must_use]
    pub const fn chunks(&self) -> u64 {
        self.chunks
    }

    /// Returns the id of the snapshot in openraft.
    pub(super) fn id(&self) -> String {
        self.used.number.to_string()
    }

    /// Reads a chunk from disk.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if it is damaged or missing.
    pub fn chunk(&self, at: u64) -> Result<Bytes, StoreError> {
        let key = (self.used.number, at);
        let what = || format!("chunk {at} of snapshot {}", self.used.number);
        self.used.snapshots.0.store.read(|read| {
            let row = read.open_table(CHUNKS)?.get_owned(key)?;
            let row = row.ok_or_else(|| Damage::Missing { what: what() })?;
            let chunk = checksummed::open_bytes(&what(), &key_of(key), row.value())?;
            Ok(Bytes::copy_from_slice(chunk))
        })
    }
}

/// Returns the key of a checksum, which makes a chunk or a batch valid only at its own position in a snapshot or file.
pub(super) fn key_of((number, at): (u64, u64)) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&number.to_be_bytes());
    key[8..].copy_from_slice(&at.to_be_bytes());
    key
}

impl Snapshots {
    /// Opens the file, and checks all of the current snapshot. Removes incomplete ones.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if anything is damaged or missing.
    pub fn open(storage: &dyn FileStorage) -> Result<Self, StoreError> {
        let file_len = || if storage.has(FILE)? { storage.file(FILE)?.len() } else { Ok(0) };
        let file_len = file_len().map_err(|error| StoreError::from(error).in_file(FILE))?;
        let store = DatabaseFile::open_with_cache(storage, FILE, CACHE_LEN)?;

        // Nothing is written to a file that exists, so that it can be opened on a full disk.
        let found =
            store.read(|read| Facts::open(read)?.map(|facts| facts.get(CURRENT)).transpose())?;
        let current: Option<SnapshotHeader> = match found {
            Some(current) => current,
            None => store.write(|write| {
                write.open_table(CHUNKS)?;
                write.open_table(FACTS)?;
                Ok(None)
            })?,
        };

        let scrubbed: Option<u64> =
            store.read(|read| Facts::open(read)?.map_or(Ok(None), |facts| facts.get(SCRUBBED)))?;
        let scrubbed = scrubbed.unwrap_or(0);

        let next = current.as_ref().map_or(0, |header| header.number + 1);
        let last = current.as_ref().and_then(|header| header.meta.last_log_id);
        let durability = watch::Sender::new(SnapshotDurability { last, len: 0, has_failed: false });
        // The file has held two snapshots at once.
        let state = Mutex::new(State {
            current,
            next,
            scrubbed,
            peak_len: file_len / 2,
            ..State::default()
        });
        let snapshots = Self(Arc::new(Shared {
            store,
            state,
            durability,
            installing: Mutex::new(()),
            released: Notify::new(),
            thread: SnapshotThread::default(),
        }));

        match snapshots.sweep() {
            // Incomplete snapshots can be removed later.
            Err(error) if error.is_full() => {}
            swept => swept?,
        }

        // Reading each chunk verifies its checksum.
        if let Some((_, reader)) = snapshots.current() {
            let lens = (0..reader.chunks).map(|at| Ok(reader.chunk(at)?.len() as u64));
            let len = lens.sum::<Result<u64, StoreError>>()?;
            snapshots.0.durability.send_modify(|durability| durability.len = len);
        }
        Ok(snapshots)
    }

    /// Waits as long as the next commit takes in virtual time.
    pub(super) async fn lag(&self) {
        self.0.store.lag().await;
    }

    /// Returns the current snapshot, with its description.
    #[must_use]
    pub fn current(&self) -> Option<(SnapshotMeta, SnapshotReader)> {
        let mut state = self.0.state.lock();
        let header = state.current.clone()?;
        let used = state.register(self, header.number);
        drop(state);
        Some((header.meta, SnapshotReader { used, chunks: header.chunks, len: self.current_len() }))
    }

    /// Copies a snapshot to this file, unless it is in this file.
    pub(super) fn adopt(&self, reader: &SnapshotReader) -> Result<SnapshotReader, StoreError> {
        if Arc::ptr_eq(&self.0, &reader.used.snapshots.0) {
            return Ok(reader.clone());
        }
        let mut writer = self.begin();
        for at in 0..reader.chunks {
            writer.add(reader.chunk(at)?)?;
        }
        writer.end()
    }

    /// Runs a job on a whole snapshot, such as its creation. One such job runs at a time, on a thread of its own.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        self.0.thread.spawn(Box::new(job))
    }

    /// Writes a new snapshot, with one chunk in memory at a time. The snapshot is not the current one yet.
    pub(super) fn write(
        &self,
        source: &mut dyn Iterator<Item = Bytes>,
    ) -> Result<SnapshotReader, StoreError> {
        let mut written = SnapshotReader { used: self.begin().used, chunks: 0, len: 0 };
        // Remove abandoned snapshots before this one needs their space.
        self.sweep()?;

        loop {
            let batch_end = written.len + WRITE_BATCH_LEN as u64;
            let is_complete = self.0.store.write(|write| {
                let mut table = write.open_table(CHUNKS)?;
                while written.len < batch_end {
                    let Some(chunk) = source.next() else { return Ok(true) };
                    let key = (written.used.number, written.chunks);
                    table.insert(key, checksummed::seal_bytes(&key_of(key), &chunk).as_slice())?;
                    written.chunks += 1;
                    written.len += chunk.len() as u64;
                }
                Ok(false)
            })?;
            if is_complete {
                return Ok(written);
            }
        }
    }

    /// Begins a new snapshot.
    #[must_use]
    pub fn begin(&self) -> SnapshotWriter {
        let mut state = self.0.state.lock();
        let number = state.next;
        state.next += 1;
        let used = state.register(self, number);
        drop(state);
        SnapshotWriter { used, chunks: 0, len: 0, waiting: Vec::new(), waiting_len: 0 }
    }

    /// Removes the snapshots that are neither current nor in use.
    fn sweep(&self) -> Result<(), StoreError> {
        self.0.store.write(|write| {
            // No other write is active now, so each snapshot that was written is registered as
            // used.
            let used: Vec<u64> = {
                let state = self.0.state.lock();
                let current = state.current.as_ref().map(|header| header.number);
                state.users.keys().copied().chain(current).collect()
            };
            write.open_table(CHUNKS)?.retain(|(number, _), _| used.contains(&number))?;
            Ok(())
        })
    }

    /// Removes unused snapshots. Returns free space to the file system, if the current snapshot is much smaller than an
    /// earlier one.
    fn reclaim(&self) -> Result<(), StoreError> {
        let len = self.current_len();
        let mut state = self.0.state.lock();
        state.peak_len = state.peak_len.max(len);
        let is_due = has_shrunk(len, state.peak_len);
        let is_alone = state.uses_only_current();
        state.is_shrink_postponed = is_due && !is_alone;
        drop(state);

        self.sweep()?;
        if is_due && is_alone {
            match self.0.store.shrink() {
                Ok(()) => self.0.state.lock().peak_len = len,
                Err(error) => {
                    tracing::warn!(%error, "failed to return the free space of the snapshots; the next snapshot tries again");
                }
            }
        }
        Ok(())
    }

    /// Returns all free space of the file to the file system, as soon as no earlier snapshot is in use.
    pub(super) fn shrink(&self) -> Result<(), StoreError> {
        self.0.state.lock().peak_len = u64::MAX;
        self.reclaim()
    }

    /// Replaces the file by one that has only the current snapshot, and the mark of a scrub. Returns false, and keeps
    /// the file, while another snapshot is in use.
    pub(super) fn scrub(&self, mark: u64) -> Result<bool, StoreError> {
        if !self.0.state.lock().uses_only_current() {
            return Ok(false);
        }
        // The copy takes the space of the previous snapshot.
        self.shrink()?;

        let is_rewritten = self.0.store.rewrite(|old, new| {
            // No write is active now, so a snapshot that begins after this check has no chunk in the old file.
            let state = self.0.state.lock();
            if !state.uses_only_current() {
                return Ok(false);
            }
            let header = state.current.clone();
            drop(state);
            let Some(header) = header else { return Ok(false) };

            let old_chunks = old.open_table(CHUNKS)?;
            let mut new_chunks = new.open_table(CHUNKS)?;
            for at in 0..header.chunks {
                let key = (header.number, at);
                let missing = || Damage::Missing { what: format!("chunk {at} of the snapshot") };
                let row = old_chunks.get(key)?.ok_or_else(missing)?;
                new_chunks.insert(key, row.value())?;
            }
            Facts::put(new, CURRENT, &header)?;
            Facts::put(new, SCRUBBED, &mark)?;
            Ok(true)
        })?;

        if is_rewritten {
            self.0.state.lock().scrubbed = mark;
        }
        Ok(is_rewritten)
    }

    /// Returns the mark of the last complete scrub, or 0.
    pub(super) fn scrubbed(&self) -> u64 {
        self.0.state.lock().scrubbed
    }

    /// Returns the space of each large snapshot that was still being sent when a small one replaced it. Never ends.
    pub async fn reclaim_when_released(self) {
        loop {
            self.0.released.notified().await;
            let snapshots = self.clone();
            // The next snapshot reports a file that has failed.
            drop(self.spawn(move || snapshots.reclaim()).await);
        }
    }

    /// Closes the file. A pending write is on disk then, and later ones fail.
    pub(super) fn close(&self) {
        self.0.store.close();
        self.fail();
    }

    /// Returns the last entry that the current snapshot covers.
    pub(super) fn last_included(&self) -> Option<LogId> {
        self.0.durability.borrow().last
    }

    /// Returns the size of the current snapshot, in bytes.
    pub(super) fn current_len(&self) -> u64 {
        self.0.durability.borrow().len
    }

    /// Reports that a new snapshot will not become the current one, so that no caller waits for it
    /// any longer.
    pub(super) fn fail(&self) {
        self.0.durability.send_modify(|durability| durability.has_failed = true);
    }

    /// Waits until the current snapshot covers the entries up to one.
    ///
    /// # Errors
    ///
    /// [`StoreError::Failed`] if no further snapshot is made.
    pub(super) async fn wait_covering(&self, last: LogId) -> Result<(), StoreError> {
        let mut durability = self.0.durability.subscribe();
        let covers = |durability: &SnapshotDurability| {
            durability.last.is_some_and(|covered| covered >= last)
        };
        let now =
            durability.wait_for(|durability| durability.has_failed || covers(durability)).await;
        match now.map(|now| covers(&now)) {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(StoreError::Failed { file: FILE }),
        }
    }
}

/// Incomplete snapshot. Removed when dropped.
#[derive(Debug)]
pub struct SnapshotWriter {
    used: SnapshotInUse,
    chunks: u64,
    len: u64,
    waiting: Vec<Bytes>,
    waiting_len: usize,
}

impl SnapshotWriter {
    /// Returns the number of chunks.
    #[must_use]
    pub fn chunks(&self) -> u64 {
        self.chunks + self.waiting.len() as u64
    }

    /// Adds a chunk. Some calls wait for the disk.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn add(&mut self, chunk: Bytes) -> Result<(), StoreError> {
        self.len += chunk.len() as u64;
        self.waiting_len += chunk.len();
        self.waiting.push(chunk);
        if self.waiting_len >= WRITE_BATCH_LEN { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        if self.chunks == 0 {
            // Remove abandoned snapshots before another one needs their space.
            self.used.snapshots.sweep()?;
        }
        self.used.snapshots.0.store.write(|write| {
            let mut table = write.open_table(CHUNKS)?;
            for (at, chunk) in (self.chunks..).zip(&self.waiting) {
                let key = (self.used.number, at);
                table.insert(key, checksummed::seal_bytes(&key_of(key), chunk).as_slice())?;
            }
            Ok(())
        })?;

        // On a full disk, the chunks wait for the next attempt.
        self.chunks += self.waiting.len() as u64;
        self.waiting.clear();
        self.waiting_len = 0;
        Ok(())
    }

    /// Completes the snapshot. It can be read, and is not the current one yet.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn end(mut self) -> Result<SnapshotReader, StoreError> {
        self.flush()?;
        Ok(SnapshotReader { used: self.used, chunks: self.chunks, len: self.len })
    }
}

impl SnapshotReader {
    /// Makes this the current snapshot, with the description `meta`. Does nothing if the current
    /// one is newer.
    ///
    /// # Errors
    ///
    /// [`StoreError`]; the current snapshot is unchanged.
    pub fn install(&self, meta: &SnapshotMeta) -> Result<(), StoreError> {
        let snapshots = &self.used.snapshots;
        let installing = snapshots.0.installing.lock();
        // A sweep locks the state within a write, so no write may begin while the state is locked.
        if snapshots.last_included() > meta.last_log_id {
            return Ok(());
        }

        let header =
            SnapshotHeader { number: self.used.number, chunks: self.chunks, meta: meta.clone() };
        snapshots.0.store.write(|write| Facts::put(write, CURRENT, &header))?;
        snapshots.0.state.lock().current = Some(header);
        snapshots.0.durability.send_modify(|durability| {
            durability.last = meta.last_log_id;
            durability.len = self.len;
        });
        drop(installing);

        snapshots.reclaim()
    }
}

/// Minimum number of bytes that a snapshot of a smaller state has to free.
const FREED_LEN_MIN: u64 = 4 << 20;

/// Returns true if `len` is so far below an earlier size that the difference should be freed.
pub(super) fn has_shrunk(len: u64, peak_len: u64) -> bool {
    peak_len.saturating_sub(len) >= FREED_LEN_MIN.max(peak_len / 3)
}
