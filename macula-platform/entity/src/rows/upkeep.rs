//! Upkeep of the rows of an entity: all work on them that needs more than one commit.
//!
//! The record says which work is left, so the next owner continues it. Each task is a *pass*: the host reads a range of rows page
//! by page, and turns each row into writes, which use the spare rows of the entity's commits. A pass can be repeated.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::wire::BodyError;

use crate::address::EntityAddress;
use crate::limits::{COMMIT_ROWS_MAX, REQUEST_LEN_MAX, SESSION_TTL, WIDE_COMMIT_ROWS_MAX, millis};
use crate::rows::own::RowWrite;
use crate::rows::record::EntityRecord;
use crate::rows::record::inventory::{ALL_ENTRIES, JournalPhase};
use crate::rows::reference::{self, CollectionRef, CollectionType, entry_key, index_key};
use crate::rows::{self, journal};
use crate::store::RowPage;

/// Time after which a failed read is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Number of rows in a commit after the store has refused a larger one. The embedded store may limit the bytes that a commit
/// replaces, and this many of the longest rows fit beside the record.
pub(crate) const SMALL_COMMIT_ROWS: usize = 3;

/// Maximum length of a row in a wide commit, in bytes. The embedded store refuses such a commit if a row has about twice that.
const WIDE_ROW_LEN_MAX: usize = 28 << 10;

/// Maximum number of the upkeep's rows in a wide commit. The rest is left for the record and its indices.
const WIDE_ROWS_MAX: usize = WIDE_COMMIT_ROWS_MAX - COMMIT_ROWS_MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpkeepTask {
    /// Moves the writes of a valid journal to their rows, and deletes the journal.
    Journal(JournalPhase),
    /// Removes the content of stored replies, after the deletion of the entity.
    EraseReplies,
    /// Deletes the stored replies that had expired at a time. With `is_last`, all of them had.
    ExpireReplies { at_ms: u64, is_last: bool },
    /// Deletes the entries of a collection before an index.
    Garbage { id: u64, end: u64 },
}

impl UpkeepTask {
    /// Returns the task for which turns have to wait.
    pub(crate) const fn urgent(record: &EntityRecord) -> Option<Self> {
        match record.rows.journal {
            Some(phase) => Some(Self::Journal(phase)),
            None if record.rows.erases_replies => Some(Self::EraseReplies),
            None => None,
        }
    }

    /// Returns the task that follows another one.
    pub(crate) fn next(record: &EntityRecord, last: Option<Self>, wall_ms: u64) -> Option<Self> {
        if let Some(urgent) = Self::urgent(record) {
            return Some(urgent);
        }
        if let Some(overflow) = record.overflow
            && overflow.collect_ms <= wall_ms
        {
            let is_last = overflow.until_ms <= wall_ms;
            return Some(Self::ExpireReplies { at_ms: wall_ms, is_last });
        }

        // The collections rotate, because a busy log can have new garbage after each pass.
        let first = if let Some(Self::Garbage { id, .. }) = last { id.wrapping_add(1) } else { 0 };
        let garbage = &record.rows.garbage;
        let (&id, &end) = garbage.range(first..).chain(garbage).next()?;
        Some(Self::Garbage { id, end })
    }

    /// Removes the task from the record, after its last write.
    pub(crate) fn finish(self, record: &mut EntityRecord, wall_ms: u64) {
        match self {
            Self::Journal(_) => record.rows.journal = None,
            Self::EraseReplies => {
                record.rows.erases_replies = false;
                // Only sessions are left, and the record must not outlast them by the longer life of keys.
                if let Some(rows) = &mut record.overflow {
                    rows.until_ms = rows.until_ms.min(wall_ms + millis(SESSION_TTL));
                    rows.collect_ms = rows.until_ms;
                }
            }
            Self::ExpireReplies { at_ms, .. } => {
                record.overflow = record.overflow.and_then(|rows| rows.after_pass(at_ms, wall_ms));
            }
            Self::Garbage { id, end } => {
                // The log may have dropped more entries during the pass.
                if record.rows.garbage.get(&id) == Some(&end) {
                    record.rows.garbage.remove(&id);
                }
            }
        }
    }

    fn keys(self, address: &EntityAddress) -> Range<String> {
        let prefix = match self {
            Self::Journal(_) => rows::own_rows(address) + journal::PREFIX,
            Self::EraseReplies | Self::ExpireReplies { .. } => rows::replies(address),
            Self::Garbage { id, .. } => rows::own_rows(address) + &entry_key(id, ""),
        };
        let end = match self {
            Self::Garbage { end, .. } if end != ALL_ENTRIES => prefix.clone() + &index_key(end),
            _ => rows::end_of(&prefix),
        };
        prefix..end
    }
}

#[derive(Debug)]
pub(crate) struct UpkeepPass {
    pub(crate) task: UpkeepTask,
    /// Maximum number of writes in one commit.
    pub(crate) rows_max: usize,
    /// Number of commits that have to end before the first read, because they may add rows to the range.
    earlier_commits: usize,
    /// Keys that are still to be read; `None` after the last page.
    unread: Option<Range<String>>,
    is_reading: bool,
    /// Time of the next read, if the last one has failed.
    retry_at: Option<Instant>,
    writes: VecDeque<RowWrite>,
    /// Rows that are newer than the current page shows.
    rewritten: BTreeSet<String>,
}

impl UpkeepPass {
    pub(crate) fn new(task: UpkeepTask, address: &EntityAddress, earlier_commits: usize) -> Self {
        Self {
            task,
            rows_max: COMMIT_ROWS_MAX,
            earlier_commits,
            unread: Some(task.keys(address)),
            is_reading: false,
            retry_at: None,
            writes: VecDeque::new(),
            rewritten: BTreeSet::new(),
        }
    }

    pub(crate) const fn is_reading(&self) -> bool {
        self.is_reading
    }

    pub(crate) fn is_done(&self) -> bool {
        self.unread.is_none() && self.writes.is_empty()
    }

    pub(crate) const fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(crate) const fn note_commit(&mut self) {
        self.earlier_commits = self.earlier_commits.saturating_sub(1);
    }

    pub(crate) fn note_write(&mut self, key: &str) {
        self.rewritten.insert(key.to_owned());
    }

    pub(crate) fn poll_write(&mut self) -> Option<RowWrite> {
        std::iter::from_fn(|| self.writes.pop_front())
            .find(|(key, _)| !self.rewritten.contains(key))
    }

    /// Returns the next writes with which a commit of these rows becomes wide. No turn runs until a journal has moved, and the
    /// journal of a converted `Vec` can have 100,000 entries.
    ///
    /// The store may refuse a wide commit that has a long row, or replaces long ones. So only short, new entries qualify, and the
    /// commit must not have the record. The end of a pass changes the record, but its last write deletes a row of the journal, which
    /// is no new entry. The keys differ from those in the commit, because no two writes of a journal have the same key.
    pub(crate) fn poll_wide_writes(
        &mut self,
        address: &EntityAddress,
        record: &EntityRecord,
        commit: &[RowWrite],
    ) -> Vec<RowWrite> {
        let len_of = |(key, value): &RowWrite| key.len() + value.as_ref().map_or(0, Bytes::len);
        let is_short = |write: &RowWrite| len_of(write) <= WIDE_ROW_LEN_MAX;
        let has_journal_writes =
            self.task == UpkeepTask::Journal(JournalPhase::Valid) && !self.writes.is_empty();
        let was_refused = self.rows_max < COMMIT_ROWS_MAX;
        if !has_journal_writes || was_refused || !commit.iter().all(is_short) {
            return Vec::new();
        }

        let prefixes = prefixes_of_new_entries(address, record);
        let is_new = |(key, value): &RowWrite| {
            value.is_some() && prefixes.iter().any(|prefix| key.starts_with(prefix))
        };

        let mut len: usize = commit.iter().map(len_of).sum();
        let mut writes = Vec::new();
        while commit.len() + writes.len() < WIDE_ROWS_MAX
            && len <= REQUEST_LEN_MAX
            && let Some(write) = self.writes.pop_front_if(|write| is_new(write) && is_short(write))
        {
            if !self.rewritten.contains(&write.0) {
                len += len_of(&write);
                writes.push(write);
            }
        }
        writes
    }

    /// Returns the keys of which a page has to be read now.
    pub(crate) fn poll_read<'a>(
        &mut self,
        now: Instant,
        uncommitted: impl Iterator<Item = &'a RowWrite>,
    ) -> Option<Range<String>> {
        self.retry_at.take_if(|at| *at <= now);
        let waits = self.is_reading || self.earlier_commits > 0 || self.retry_at.is_some();
        if waits || !self.writes.is_empty() {
            return None;
        }

        let keys = self.unread.clone()?;
        // The page may show the old value of a row whose new value is not committed yet.
        self.rewritten = uncommitted.map(|(key, _)| key.clone()).collect();
        self.is_reading = true;
        Some(keys)
    }

    pub(crate) fn fail_read(&mut self, now: Instant) {
        self.is_reading = false;
        self.retry_at = Some(now + RETRY_DELAY);
        self.writes.clear();
    }

    /// Turns a page into writes. Fails if a journal is damaged.
    pub(crate) fn finish_read(
        &mut self,
        address: &EntityAddress,
        page: RowPage,
    ) -> Result<(), BodyError> {
        let next = page.next_key();
        for (key, value) in page.rows {
            self.visit(address, key, &value)?;
        }

        self.is_reading = false;
        self.unread = next.zip(self.unread.take()).map(|(next, keys)| next..keys.end);
        Ok(())
    }

    fn visit(
        &mut self,
        address: &EntityAddress,
        key: String,
        row: &Bytes,
    ) -> Result<(), BodyError> {
        let new_value = match self.task {
            UpkeepTask::Journal(JournalPhase::Valid) => {
                let prefix = rows::own_rows(address);
                for (key, value) in journal::unpack(row)? {
                    self.writes.push_back((prefix.clone() + &key, value));
                }
                None
            }
            UpkeepTask::Journal(JournalPhase::Incomplete) | UpkeepTask::Garbage { .. } => None,
            UpkeepTask::EraseReplies => {
                EntityRecord::from_reply_row(row).and_then(|mut replies| {
                    replies.erase_replies();
                    replies.to_row(address)
                })
            }
            UpkeepTask::ExpireReplies { at_ms, is_last } => {
                let is_expired = match EntityRecord::from_reply_row(row) {
                    Some(replies) => replies.replies_until_ms().is_none_or(|until| until <= at_ms),
                    // A row that cannot be decoded may have a valid reply for as long as any other row.
                    None => is_last,
                };
                if !is_expired {
                    return Ok(());
                }
                None
            }
        };
        self.writes.push_back((key, new_value));
        Ok(())
    }
}

/// Returns the prefixes of the collections in which the last turn has replaced no entry: all logs, and the maps that it has created.
fn prefixes_of_new_entries(address: &EntityAddress, record: &EntityRecord) -> Vec<String> {
    let only_adds = |found: &CollectionRef| found.of == CollectionType::Log || found.revision == 1;
    let collections = reference::all_in(record.state.as_deref()).into_iter().filter(only_adds);
    collections.map(|found| rows::own_rows(address) + &entry_key(found.id, "")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::record::encode;

    #[test]
    fn erasure_of_replies_ends_in_a_record_without_their_rows() {
        let mut record = EntityRecord::default();
        record.rows.erases_replies = true;
        UpkeepTask::EraseReplies.finish(&mut record, 1);
        assert_eq!(record, EntityRecord::default());
    }

    #[test]
    fn wide_commit_leaves_out_a_row_that_is_newer_than_the_journal() {
        let address = EntityAddress::new("cart", "a").unwrap();
        let mut record = EntityRecord::default();
        record.state = Some(encode(&"$macula.rows/log/0000000000000001/start=0/len=2/revision=1"));
        let full_key = |key: &str| rows::own_rows(&address) + key;
        let entry = |index| entry_key(1, &index_key(index));

        let value = Some(Bytes::from("entry"));
        let packed = journal::pack([(entry(0), value.clone()), (entry(1), value.clone())].into());
        let stored = packed.into_iter().map(|(key, row)| (full_key(&key), row.unwrap()));
        let mut pass = UpkeepPass::new(UpkeepTask::Journal(JournalPhase::Valid), &address, 0);
        pass.finish_read(&address, RowPage { rows: stored.collect(), has_more: false }).unwrap();

        pass.note_write(&full_key(&entry(0)));
        assert_eq!(pass.poll_wide_writes(&address, &record, &[]), [(full_key(&entry(1)), value)]);
    }
}
