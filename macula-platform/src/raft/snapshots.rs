//! Snapshots on disk. Each is a number of chunks, and one snapshot is the current one.
//!
//! A snapshot is built, or received, under the next number while the current one can still be read.
//! It becomes the current one in a single step, once it is complete. An older one is removed once
//! it has no reader.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use redb::TableDefinition;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::checksummed::{self, Damage};
use super::media::{DatabaseFile, FACTS, Facts, FileStorage, StoreError};
use super::types::{LogId, SnapshotMeta};

/// Name of the file.
pub(super) const FILE: &str = "snapshots.redb";

/// Chunks by the number of their snapshot and their own.
const CHUNKS: TableDefinition<'_, (u64, u64), &[u8]> = TableDefinition::new("chunks");

/// Name of the current snapshot's header.
const CURRENT: &str = "current";

/// Maximum size of a chunk, in bytes.
pub const CHUNK_LEN_MAX: usize = 4 << 20;

/// Size of the chunks that are written to disk together, in bytes.
const TOGETHER_LEN: usize = 4 << 20;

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
    kept: watch::Sender<SnapshotDurability>,
}

/// Entries that a snapshot on disk covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SnapshotDurability {
    last: Option<LogId>,
    /// Size of the snapshot, in bytes.
    len: u64,
    /// No further snapshot is made.
    has_failed: bool,
}

#[derive(Debug, Default)]
struct State {
    current: Option<SnapshotHeader>,
    /// The number of the next one.
    next: u64,
    /// Number of readers and writers of each snapshot.
    users: BTreeMap<u64, usize>,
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

impl SnapshotInUse {
    fn new(snapshots: &Snapshots, number: u64) -> Self {
        *snapshots.0.state.lock().users.entry(number).or_default() += 1;
        Self { snapshots: snapshots.clone(), number }
    }
}

impl Clone for SnapshotInUse {
    fn clone(&self) -> Self {
        Self::new(&self.snapshots, self.number)
    }
}

impl Drop for SnapshotInUse {
    fn drop(&mut self) {
        let mut state = self.snapshots.0.state.lock();
        if let Some(users) = state.users.get_mut(&self.number) {
            *users -= 1;
            if *users == 0 {
                state.users.remove(&self.number);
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
            let row = read.open_table(CHUNKS)?.get(key)?;
            let row = row.ok_or_else(|| Damage::Missing { what: what() })?;
            let chunk = checksummed::open_bytes(&what(), &key_of(key), row.value())?;
            Ok(Bytes::copy_from_slice(chunk))
        })
    }
}

fn key_of((number, at): (u64, u64)) -> [u8; 16] {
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
    pub fn open(medium: &dyn FileStorage) -> Result<Self, StoreError> {
        let store = DatabaseFile::open(medium, FILE)?;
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
        let next = current.as_ref().map_or(0, |header| header.number + 1);
        let last = current.as_ref().and_then(|header| header.meta.last_log_id);
        let kept = watch::Sender::new(SnapshotDurability { last, len: 0, has_failed: false });
        let state = Mutex::new(State { current, next, users: BTreeMap::new() });
        let snapshots = Self(Arc::new(Shared { store, state, kept }));
        match snapshots.sweep() {
            // Incomplete snapshots can be removed later.
            Err(error) if error.is_full() => {}
            swept => swept?,
        }
        if let Some((_, reader)) = snapshots.current() {
            let lens = (0..reader.chunks).map(|at| Ok(reader.chunk(at)?.len() as u64));
            let len = lens.sum::<Result<u64, StoreError>>()?;
            snapshots.0.kept.send_modify(|kept| kept.len = len);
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
        let header = self.0.state.lock().current.clone()?;
        let used = SnapshotInUse::new(self, header.number);
        Some((header.meta, SnapshotReader { used, chunks: header.chunks, len: self.kept_len() }))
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

    /// Begins a new snapshot.
    #[must_use]
    pub fn begin(&self) -> SnapshotWriter {
        let number = {
            let mut state = self.0.state.lock();
            state.next += 1;
            state.next - 1
        };
        let used = SnapshotInUse::new(self, number);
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

    /// Closes the file. A pending write is on disk then, and later ones fail.
    pub(super) fn close(&self) {
        self.0.store.close();
        self.fail();
    }

    /// Returns the last entry that the current snapshot covers.
    pub(super) fn kept(&self) -> Option<LogId> {
        self.0.kept.borrow().last
    }

    /// Returns the size of the current snapshot, in bytes.
    pub(super) fn kept_len(&self) -> u64 {
        self.0.kept.borrow().len
    }

    /// Reports that a new snapshot will not become the current one, so that no caller waits for it
    /// any longer.
    pub(super) fn fail(&self) {
        self.0.kept.send_modify(|kept| kept.has_failed = true);
    }

    /// Waits until the current snapshot covers the entries up to one.
    ///
    /// # Errors
    ///
    /// [`StoreError::Failed`] if no further snapshot is made.
    pub(super) async fn kept_to(&self, last: LogId) -> Result<(), StoreError> {
        let mut kept = self.0.kept.subscribe();
        let has = |kept: &SnapshotDurability| kept.last >= Some(last);
        let now = kept.wait_for(|kept| kept.has_failed || has(kept)).await;
        match now.map(|now| has(&now)) {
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
        if self.waiting_len >= TOGETHER_LEN { self.flush() } else { Ok(()) }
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
        {
            // Held over the commit, so that the last one in memory is the last one on disk.
            let mut state = snapshots.0.state.lock();
            let is_older = |current: &SnapshotHeader| current.meta.last_log_id > meta.last_log_id;
            if state.current.as_ref().is_some_and(is_older) {
                return Ok(());
            }
            let header = SnapshotHeader {
                number: self.used.number,
                chunks: self.chunks,
                meta: meta.clone(),
            };
            snapshots.0.store.write(|write| Facts::put(write, CURRENT, &header))?;
            state.current = Some(header);
            snapshots
                .0
                .kept
                .send_modify(|kept| (kept.last, kept.len) = (meta.last_log_id, self.len));
        }
        snapshots.sweep()
    }
}
