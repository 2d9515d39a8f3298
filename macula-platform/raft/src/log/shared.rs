//! State that the handles of a log share with its writer, and waits for the disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use macula_platform_storage::media::StoreError;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::files::LogFiles;
use super::record::LogRecord;
use super::segment::FILE;
use super::tail::Tail;
use crate::types::{LogId, MemberId, Vote};

/// Maximum size of entries that wait for the disk, in bytes, which the last append may exceed.
/// Further ones wait, and openraft with them.
const WAITING_LEN_MAX: u64 = 64 << 20;

/// Data that is on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Flushed {
    /// Number of writes, in their order.
    writes: u64,
    /// Size of all appended entries in bytes, including those that the log had when it was opened.
    len: u64,
    /// Index of the first entry that is not on disk.
    before: u64,
    /// A write has failed, and nothing more comes to disk.
    has_failed: bool,
}

/// State of a log.
#[derive(Debug)]
pub(crate) struct SharedLog {
    pub(super) files: LogFiles,
    member: MemberId,
    pub(super) tail: Mutex<Tail>,
    flushed: watch::Sender<Flushed>,
    /// Signal of a failed write, for a task that the other writes should not wake.
    failure: Notify,
    /// Reason why nothing can be written now, if the disk is full. The writer waits for free space.
    disk_full: watch::Sender<Option<Arc<str>>>,
    /// True once the writer no longer waits for free space.
    has_given_up: AtomicBool,
    #[cfg(any(test, feature = "harness"))]
    bug: std::sync::OnceLock<crate::bug::RaftDefect>,
}

impl SharedLog {
    pub(super) fn new(files: LogFiles, member: MemberId, tail: Tail) -> Self {
        let flushed =
            Flushed { before: tail.flushed, len: tail.appended_len, ..Flushed::default() };
        Self {
            files,
            member,
            tail: Mutex::new(tail),
            flushed: watch::Sender::new(flushed),
            failure: Notify::new(),
            disk_full: watch::Sender::default(),
            has_given_up: AtomicBool::new(false),
            #[cfg(any(test, feature = "harness"))]
            bug: std::sync::OnceLock::new(),
        }
    }

    /// Returns the member that the log belongs to.
    pub(crate) const fn member(&self) -> MemberId {
        self.member
    }

    /// Returns the cluster of the log, named by the member that founded it. A cluster that this
    /// member was about to found does not count while the log is empty.
    pub(crate) fn group(&self) -> Option<MemberId> {
        let tail = self.tail.lock();
        tail.group.filter(|group| tail.last.is_some() || *group != self.member)
    }

    /// Returns the last entry that is committed, as far as the log knows.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.tail.lock().committed
    }

    /// Returns the last vote.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.tail.lock().vote
    }

    /// Returns the position of the last entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.tail.lock().last
    }

    /// Returns the size of all appended entries in bytes, including those that the log had when it
    /// was opened.
    pub(crate) fn appended_len(&self) -> u64 {
        self.tail.lock().appended_len
    }

    /// Returns the index of the last entry that was evicted from the cache, or 0.
    pub(crate) fn last_uncached(&self) -> u64 {
        let tail = self.tail.lock();
        let (first, _end) = tail.range();
        match tail.cached_from() {
            Some(cached_from) if cached_from > first => cached_from - 1,
            _ => 0,
        }
    }

    /// Closes the files. A pending write is on disk then, and later ones fail.
    pub(crate) fn close(&self) {
        self.files.close();
    }

    /// Lets the next write begin a new file, so that a purge can remove the current one.
    pub(crate) fn end_file(&self) {
        self.files.end_file();
    }

    /// Gives the files of an earlier release the names of this one. Waits for the disk.
    pub(crate) fn rename_legacy_files(&self) -> Result<(), StoreError> {
        self.files.rename_legacy()
    }

    /// Records that these writes are on disk.
    pub(super) fn on_written<'a>(&self, writes: impl Iterator<Item = &'a LogRecord>) {
        let mut tail = self.tail.lock();
        let mut count = 0;
        let mut len = 0;
        for write in writes {
            match write {
                LogRecord::Append(entries) => {
                    if let Some(last) = entries.last() {
                        tail.flushed = last.log_id.index + 1;
                    }
                }
                LogRecord::Truncate(from, _) => tail.flushed = *from,
                LogRecord::Purge(to) => tail.flushed = tail.flushed.max(to.index + 1),
                _ => {}
            }
            count += 1;
            len += write.len() as u64;
        }

        tail.trim();
        self.flushed.send_modify(|flushed| {
            flushed.writes += count;
            flushed.len += len;
            flushed.before = tail.flushed;
        });
    }

    /// Records that a write has failed, so that nothing more comes to disk.
    pub(super) fn on_failed(&self) {
        self.flushed.send_modify(|flushed| flushed.has_failed = true);
        self.failure.notify_waiters();
    }

    /// Waits until all that was written before is on disk.
    ///
    /// # Errors
    ///
    /// [`StoreError::Failed`] if it will not be.
    pub(crate) async fn flushed(&self) -> Result<(), StoreError> {
        let sent = self.tail.lock().sent;
        self.wait_until(|flushed| flushed.writes >= sent).await
    }

    /// Waits until entries that this member is about to acknowledge are on disk: those up to an
    /// index, which it has now. An entry that another leader truncates meanwhile does not block it.
    ///
    /// # Errors
    ///
    /// [`StoreError::Failed`] if they will not be.
    pub(crate) async fn acknowledged(&self, index: Option<u64>) -> Result<(), StoreError> {
        let Some(index) = index else { return Ok(()) };
        if index < self.tail.lock().flushed {
            return Ok(());
        }
        self.flushed().await
    }

    /// Waits until the entries up to an index are on disk. If they are truncated meanwhile, the
    /// wait applies to those that replace them.
    ///
    /// # Errors
    ///
    /// [`StoreError::Failed`] if they will not be.
    pub(crate) async fn flushed_to(&self, index: u64) -> Result<(), StoreError> {
        self.wait_until(|flushed| flushed.before > index).await
    }

    /// Waits until few enough entries wait for the disk to append another one.
    ///
    /// # Errors
    ///
    /// [`StoreError::Failed`] if nothing more comes to disk.
    pub(super) async fn appendable(&self) -> Result<(), StoreError> {
        if self.flushed.borrow().has_failed {
            return Err(StoreError::Failed { file: FILE });
        }
        let appended = self.tail.lock().appended_len;
        self.wait_until(|flushed| appended - flushed.len < WAITING_LEN_MAX).await
    }

    async fn wait_until(&self, is_reached: impl Fn(&Flushed) -> bool) -> Result<(), StoreError> {
        let mut flushed = self.flushed.subscribe();
        let now = flushed.wait_for(|now| now.has_failed || is_reached(now)).await;
        match now.map(|now| *now) {
            Ok(now) if is_reached(&now) => Ok(()),
            Ok(_) | Err(_) => Err(StoreError::Failed { file: FILE }),
        }
    }

    /// Waits until a write has failed, or until the disk has made no progress for `timeout` though
    /// writes wait and it is not full. The latter is detected within twice that time.
    pub(crate) async fn failed(&self, timeout: Duration) -> StoreError {
        loop {
            let failure = self.failure.notified();
            let before = *self.flushed.borrow();
            if before.has_failed {
                return StoreError::Failed { file: FILE };
            }

            let had_waiting = self.tail.lock().sent > before.writes;
            drop(tokio::time::timeout(timeout, failure).await);
            let is_unchanged = *self.flushed.borrow() == before;
            if had_waiting && is_unchanged && self.disk_full().is_none() {
                let reason = format!("the disk has made no progress for {timeout:?}");
                return StoreError::Io { file: FILE, why: reason };
            }
        }
    }

    /// Returns the first index whose entry is not on disk.
    pub(crate) fn flushed_before(&self) -> u64 {
        self.flushed.borrow().before
    }

    /// Returns the reason why nothing can be written now, if the disk is full.
    pub(crate) fn disk_full(&self) -> Option<Arc<str>> {
        self.disk_full.borrow().clone()
    }

    /// Waits until the disk is full, and returns the reason why nothing can be written.
    pub(crate) async fn disk_filled(&self) -> Arc<str> {
        let mut full = self.disk_full.subscribe();
        loop {
            let found = full.borrow_and_update().clone();
            if let Some(reason) = found {
                return reason;
            }
            // The sender is a field of this state, so this never fails.
            drop(full.changed().await);
        }
    }

    /// Records that the disk is full, or has free space again. Returns true if that is a change.
    pub(super) fn set_disk_full(&self, reason: Option<&StoreError>) -> bool {
        self.disk_full.send_if_modified(|full| {
            let is_change = full.is_some() != reason.is_some();
            if is_change {
                *full = reason.map(|reason| reason.to_string().into());
            }
            is_change
        })
    }

    /// Stops the writer from waiting for free space: pending writes fail.
    pub(crate) fn give_up(&self) {
        self.has_given_up.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_given_up(&self) -> bool {
        self.has_given_up.load(Ordering::Relaxed)
    }

    /// Plants a bug, unless there is one.
    #[cfg(any(test, feature = "harness"))]
    pub(crate) fn plant(&self, bug: crate::bug::RaftDefect) {
        let _: &crate::bug::RaftDefect = self.bug.get_or_init(|| bug);
    }

    /// Returns the planted bug.
    #[cfg(any(test, feature = "harness"))]
    pub(crate) fn bug(&self) -> Option<crate::bug::RaftDefect> {
        self.bug.get().copied()
    }
}
