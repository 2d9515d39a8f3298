//! Log of a member, with its vote and its identity.
//!
//! Appended entries can be read at once. Writes that arrive while the disk is busy are committed
//! together, in order (Hagmann, *Reimplementing the Cedar File System Using Logging and Group
//! Commit*, 1987).
//!
//! openraft 0.9 waits for each append, one command after the other, and processes no messages
//! meanwhile. So the log reports an entry as written at once, and code that acts upon the entry
//! waits for the disk instead:
//!
//! - a [service](super::service) does not acknowledge entries before they are [on
//!   disk](SharedLog::acknowledged),
//! - a leader accepts no acknowledgement of others for entries that are not on its own disk, and
//!   reports none of these as committed ([network](super::network)),
//! - a [state](super::machine) applies no entry that is not on its own disk.
//!
//! So an entry is committed, applied and answered only once it is on the disks of a majority, the
//! leader's among them. The disks of the leader and of the others work in parallel (Ongaro,
//! *Consensus: Bridging Theory and Practice*, 2014, section 10.2.1). Other operations that depend
//! on entries on disk:
//!
//! - *Votes* are awaited, and all writes have one order. So a member that has voted, or is a
//!   candidate, has on disk all entries that it had at that time. Entries that it has lost were
//!   never acknowledged.
//! - *Terms* have one incarnation of a leader. A leader may lose entries of its term that others
//!   have. If it continued to lead in that term, as openraft would, it would give the same ids to
//!   other entries. It would also no longer know which entries of the term were committed, and
//!   would answer reads with old data. So its vote is [not considered won](opening) when the log is
//!   opened again, and it must win a later term.
//! - *The commit index* is a hint for the next start, written after the entries that it covers.
//! - *Truncation* is awaited. *Purging* is not: entries that remain do no harm, and later writes
//!   follow later. But no entry is purged before the snapshot that covers it is on disk: openraft
//!   installs the snapshot and purges the entries at the same time.
//! - *Membership changes* take effect when they are appended, as in Raft. openraft considers one
//!   committed early only if its leader is the only voter, and what follows waits until it is
//!   applied.
//! - *Reads* wait for the state, which has no entry early.
//!
//! The log is in [files](files) to which records are only appended. Opening it checks each record, and there
//! may be no gap between the entries.

mod files;
pub(super) mod import;
mod opening;
mod record;
mod segment;
mod shared;
mod tail;
mod writer;

use std::fmt::Debug;
use std::ops::{Bound, Deref, RangeBounds};
use std::sync::{Arc, OnceLock};

use macula_core::identity::NodeId;
use macula_platform_storage::media::{FileStorage, StoreError};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader, StorageIOError};
use tokio::sync::{mpsc, oneshot};

use super::snapshots::Snapshots;
use super::types::{LogId, MemberId, RaftEntry, StorageError, Types, Vote};
pub(super) use opening::names;
use record::LogRecord;
pub(super) use segment::{FILE, missing};
use shared::SharedLog;
use writer::{OnWritten, PendingLogWrite, WRITES_MAX};

/// Maximum size of entries that are read together, in bytes, unless the first alone is longer.
const READ_LEN: usize = 1 << 20;

/// Handle of a log. Clones share it.
#[derive(derive_more::Debug, Clone)]
#[debug("LogStore {{ member: {:?}, .. }}", self.member())]
pub(super) struct LogStore {
    shared: Arc<SharedLog>,
    writes: mpsc::Sender<PendingLogWrite>,
    /// Snapshots that cover the purged entries.
    snapshots: Arc<OnceLock<Snapshots>>,
}

impl Deref for LogStore {
    type Target = SharedLog;

    fn deref(&self) -> &SharedLog {
        &self.shared
    }
}

fn failed<T>(_closed: T) -> StoreError {
    StoreError::Failed { file: FILE }
}

/// Opens the log of a node. A new log belongs to a new member, with the incarnation `new_incarnation`.
///
/// # Errors
///
/// [`StoreError`] if anything is damaged or missing, or if it is another node's.
pub(super) fn open(
    storage: &dyn FileStorage,
    node: NodeId,
    new_incarnation: u64,
) -> Result<LogStore, StoreError> {
    let (files, member, tail) = opening::open(storage, node, new_incarnation)?;
    let shared = Arc::new(SharedLog::new(files, member, tail));
    let (writes, incoming) = mpsc::channel(WRITES_MAX);
    writer::start(Arc::clone(&shared), incoming)?;
    Ok(LogStore { shared, writes, snapshots: Arc::default() })
}

impl LogStore {
    /// Assigns the log to this cluster.
    pub(super) async fn set_cluster_id(&self, group: MemberId) -> Result<(), StoreError> {
        if self.tail.lock().group == Some(group) {
            return Ok(());
        }
        self.write_synced(LogRecord::Group(group)).await
    }

    /// Sets the snapshots of the log: nothing is purged that they do not have on disk.
    ///
    /// # Errors
    ///
    /// [`StoreError::Damaged`] if they lack what is purged.
    pub(super) fn attach_snapshots(&self, snapshots: &Snapshots) -> Result<(), StoreError> {
        let purged = self.tail.lock().purged;
        if purged > snapshots.last_included() {
            let what = format!("the snapshot of the purged entries, up to {purged:?},");
            return Err(missing(what));
        }
        // A log is opened for one member, which has one set of snapshots.
        let _: &Snapshots = self.snapshots.get_or_init(|| snapshots.clone());
        Ok(())
    }

    /// Continues in a new file. All earlier writes are in the files up to the returned number.
    pub(super) async fn begin_file(&self) -> Result<u64, StoreError> {
        self.flushed().await?;
        let ended = self.shared.files.newest()?;
        while self.shared.files.newest()? == ended {
            self.end_file();
            self.write_synced(LogRecord::Append(Vec::new())).await?;
        }
        Ok(ended)
    }

    /// Returns true if the log has no entry up to an index.
    pub(super) fn is_purged_to(&self, index: u64) -> bool {
        self.tail.lock().purged.is_some_and(|purged| purged.index >= index)
    }

    /// Removes the files up to a number, whose entries must be purged.
    pub(super) async fn remove_files_to(&self, number: u64) -> Result<(), StoreError> {
        self.flushed().await?;
        let log = Arc::clone(&self.shared);
        macula_core::threads::spawn_blocking(move || log.files.remove_to(number))
            .await
            .map_err(failed)?
    }

    /// Returns all entries from an index on.
    pub(super) async fn entries_from(&self, from: u64) -> Result<Vec<RaftEntry>, StoreError> {
        self.entries(from, u64::MAX, usize::MAX).await
    }

    /// Changes the state in memory, and passes the change to the writer. The state is locked meanwhile, so
    /// that both have one order.
    async fn write(&self, record: LogRecord, done: Option<OnWritten>) -> Result<(), StoreError> {
        let permit = self.writes.reserve().await.map_err(failed)?;
        let mut tail = self.tail.lock();
        tail.apply(&record);
        tail.sent += 1;
        permit.send(PendingLogWrite { hint: tail.unsent_hint.take(), record, done });
        drop(tail);
        Ok(())
    }

    /// Makes a [change](Self::write), and waits until it is on disk.
    async fn write_synced(&self, record: LogRecord) -> Result<(), StoreError> {
        let (done, written) = oneshot::channel();
        self.write(record, Some(done)).await?;
        written.await.map_err(failed)?
    }

    /// Returns the entries from an index on, up to another, as far as they exist and may be read
    /// together: the first in any case.
    async fn entries(
        &self,
        from: u64,
        to: u64,
        len_max: usize,
    ) -> Result<Vec<RaftEntry>, StoreError> {
        let mut found = Vec::new();
        let mut len = 0;
        let mut next = from;
        let mut is_missing = false;
        loop {
            // The latest entries are in memory. Earlier ones are read from disk without the lock, so the log may change
            // between two passes.
            let until = {
                let tail = self.tail.lock();
                let (first, end) = tail.range();
                if next < first {
                    // The next entry is purged, and the result must not have a gap.
                    if !found.is_empty() {
                        return Ok(found);
                    }
                    next = first;
                }

                let end = end.min(to);
                let cached = tail.cached_from().unwrap_or(end).min(end);
                if next >= cached {
                    for (entry, entry_len) in tail.cached(next..end.max(next)) {
                        if !found.is_empty() && len + entry_len > len_max {
                            break;
                        }
                        len += entry_len;
                        found.push(entry.clone());
                    }
                    return Ok(found);
                }
                cached
            };

            let log = Arc::clone(&self.shared);
            let left = len_max.saturating_sub(len);
            let read = move || log.files.entries(next, until, left);
            let rows = macula_core::threads::spawn_blocking(read).await.map_err(failed)??;
            if rows.is_empty() {
                // An entry that was purged or truncated meanwhile is not missing. The next pass of
                // the loop detects that.
                if is_missing {
                    return Err(missing(format!("entry {next}")));
                }
                is_missing = true;
            }

            for (entry, entry_len) in rows {
                next = entry.log_id.index + 1;
                len += entry_len;
                found.push(entry);
            }
            if len >= len_max {
                return Ok(found);
            }
        }
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

fn read_error(error: StoreError) -> StorageError {
    StorageIOError::read_logs(&error).into()
}

fn write_error(error: StoreError) -> StorageError {
    StorageIOError::write_logs(&error).into()
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<RaftEntry>, StorageError> {
        let (from, to) = bounds(&range);
        self.entries(from, to, usize::MAX).await.map_err(read_error)
    }

    async fn limited_get_log_entries(
        &mut self,
        from: u64,
        to: u64,
    ) -> Result<Vec<RaftEntry>, StorageError> {
        let mut found = self.entries(from, to, READ_LEN).await.map_err(read_error)?;
        // A replication that has ended unnoticed may request purged entries. The first remaining
        // entry does not follow the one that the request names as the previous one. A member that
        // accepted it would have a gap in its log.
        if found.first().is_some_and(|first| first.log_id.index != from) {
            found.clear();
        }
        Ok(found)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let tail = self.tail.lock();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last.or(tail.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let written = self.write_synced(LogRecord::Vote(*vote));
        written.await.map_err(|error| StorageIOError::write_vote(&error).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.vote())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        // The commit index is a hint that may be old, so it waits for the next write.
        let hint = LogRecord::Committed(committed);
        let mut tail = self.tail.lock();
        tail.apply(&hint);
        tail.unsent_hint = Some(hint);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.committed())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<Types>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.appendable().await.map_err(write_error)?;
        let record = LogRecord::Append(entries.into_iter().collect());
        self.write(record, None).await.map_err(write_error)?;
        // The entries are not on disk yet: code that acts upon them waits.
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, from: LogId) -> Result<(), StorageError> {
        let before = match from.index.checked_sub(1) {
            Some(before) => {
                self.entries(before, from.index, usize::MAX).await.map_err(read_error)?
            }
            None => Vec::new(),
        };
        let before = before.first().map(|entry| entry.log_id);
        self.write_synced(LogRecord::Truncate(from.index, before)).await.map_err(write_error)
    }

    async fn purge(&mut self, to: LogId) -> Result<(), StorageError> {
        if let Some(snapshots) = self.snapshots.get() {
            snapshots.wait_covering(to).await.map_err(write_error)?;
        }
        // Do not wait for the purge itself: entries that remain do no harm.
        self.write(LogRecord::Purge(to), None).await.map_err(write_error)
    }
}
