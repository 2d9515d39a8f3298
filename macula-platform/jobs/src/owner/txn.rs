//! Changes of one request to a queue, and the ready rows that its owner has in memory.
//!
//! A row that cannot be decoded is named in the record, and is neither overwritten nor taken for an absent one. The request
//! goes on without that row, because it also serves other jobs.

use std::collections::{BTreeMap, BTreeSet};

use macula_platform_entity::{EntityRuntime, Error, JobActions, OwnRows};
use serde::Serialize;

use crate::limits::{BATCH_LEN, REQUEST_ROWS, RESULTS_LEN};
use crate::record::{JobClaim, QueueRecord};
use crate::rows::{self, JobEntry, READY, decode_jobs, encode, encode_jobs};
use crate::status::JobState;

/// Length of a row from which it takes no further job, in bytes. The end of a job writes the rest of its row again.
const ROW_LEN: usize = 16 << 10;

/// Approximate length of the key of a row in the store, in bytes.
pub(super) const ROW_KEY_LEN: usize = 128;

/// Maximum length of the only error in a row that jobs share in a full store, in bytes.
const SHARED_ERROR_LEN_MAX: usize = 128;

/// Shortest step between the times of such rows, in milliseconds.
const SHARED_STEP_MIN_MS: u64 = 1_024;

/// Number of ready rows that the owner reads at a time, and holds beyond those with claims.
const WINDOW_ROWS: usize = 64;

/// Maximum number of undecodable rows that the record and the log name.
const NAMED_ROWS_MAX: usize = 8;

/// Function that decodes a row from its key and its value.
type RowDecoder<T> = fn(&str, &[u8]) -> Result<T, Error>;

/// Result of reading a row.
pub(super) enum QueueRow<T> {
    Found(T),
    Absent,
    Undecodable,
}

impl<T: Default> QueueRow<T> {
    /// Returns the value that a request may change and write back; `None` if the row is undecodable.
    pub(super) fn writable(self) -> Option<T> {
        match self {
            Self::Found(value) => Some(value),
            Self::Absent => Some(T::default()),
            Self::Undecodable => None,
        }
    }
}

/// First ready rows of a queue: all with claims, and at least one job without a claim if there is any.
#[derive(Debug, Default)]
pub(super) struct ReadyWindow {
    rows: BTreeMap<u64, Vec<JobEntry>>,
    /// Number of the first row that was not read. Reads go on from here, so they never pass over deleted rows again.
    end: u64,
    /// Rows that the current request has changed.
    dirty: BTreeSet<u64>,
    /// New rows of that request, each with its length.
    appended: Vec<(Vec<JobEntry>, usize)>,
    /// Length of both.
    unwritten_len: usize,
}

impl ReadyWindow {
    /// Returns the jobs without a claim, each with the number of its row.
    pub(super) fn unclaimed(&self) -> impl Iterator<Item = (u64, &JobEntry)> {
        self.rows.iter().flat_map(|(row, jobs)| {
            jobs.iter().filter(|job| !job.is_claimed).map(|job| (*row, job))
        })
    }

    pub(super) fn get(&mut self, row: u64, id: u64) -> Option<&mut JobEntry> {
        self.rows.get_mut(&row)?.iter_mut().find(|job| job.id == id)
    }

    pub(super) fn set_claimed(&mut self, JobClaim(row, id, _): JobClaim, is_claimed: bool) {
        self.get(row, id).into_iter().for_each(|job| job.is_claimed = is_claimed);
    }
}

pub(super) struct QueueTxn {
    pub(super) entities: EntityRuntime,
    pub(super) name: String,
    pub(super) now_ms: u64,
    pub(super) record: QueueRecord,
    pub(super) window: ReadyWindow,
    pub(super) rows: OwnRows,
    pub(super) actions: JobActions,
    /// Number and length of the reports.
    pub(super) reports: (usize, usize),
    /// Bytes that the request adds beside jobs: errors, their rows, and keys of `once`.
    pub(super) added_len: usize,
    /// True if the queue had a record before the request.
    pub(super) is_stored: bool,
}

impl QueueTxn {
    /// Returns true if the commit can take one more step, such as the end of a job.
    pub(super) fn has_capacity(&self) -> bool {
        let ((count, len), (reports, reports_len)) = (self.rows.written(), self.reports);
        count + self.window.dirty.len() + self.window.appended.len() + reports < REQUEST_ROWS
            && len + self.window.unwritten_len < 2 * BATCH_LEN
            && reports_len < RESULTS_LEN
    }

    pub(super) async fn get<T>(
        &mut self,
        key: &str,
        decoder: RowDecoder<T>,
    ) -> Result<QueueRow<T>, Error> {
        let Some(value) = self.rows.get(key).await? else { return Ok(QueueRow::Absent) };
        Ok(self.decode(key, &value, decoder).map_or(QueueRow::Undecodable, QueueRow::Found))
    }

    /// Decodes a row, or names it for the operator.
    pub(super) fn decode<T>(
        &mut self,
        key: &str,
        value: &[u8],
        decoder: RowDecoder<T>,
    ) -> Option<T> {
        let error = match decoder(key, value) {
            Ok(decoded) => return Some(decoded),
            Err(error) => error,
        };

        let named = &mut self.record.undecodable_rows;
        if named.len() < NAMED_ROWS_MAX && named.insert(key.to_owned()) {
            tracing::warn!(queue = self.name, row = key, %error, "skipped an undecodable row of a queue");
        }
        None
    }

    pub(super) fn put_jobs(&mut self, key: String, jobs: &[JobEntry]) {
        self.rows.set(key, encode_jobs(jobs));
    }

    pub(super) fn put(&mut self, key: String, value: &impl Serialize) {
        self.rows.set(key, Some(encode(value)));
    }

    /// Reads as many ready rows as the window needs.
    pub(super) async fn load(&mut self) -> Result<(), Error> {
        self.window.end = self.window.end.max(self.record.first_row);
        while self.window.end < self.record.end_row
            && (self.record.last_claimed_row() >= Some(self.window.end)
                || self.window.unclaimed().next().is_none())
        {
            let from = rows::numbered(READY, self.window.end);
            let page = self.rows.range(READY, &from, WINDOW_ROWS).await?;
            let last = page.rows.last().filter(|_| page.has_more);
            self.window.end = last.map_or(self.record.end_row, |(key, _)| rows::number_of(key) + 1);

            for (key, value) in page.rows {
                if let Some(jobs) = self.decode(&key, &value, decode_jobs) {
                    self.window.rows.insert(rows::number_of(&key), jobs);
                }
            }
            for claim in self.record.workers.values().flat_map(|worker| &worker.claims) {
                self.window.set_claimed(*claim, true);
            }
        }
        Ok(())
    }

    /// Notes that a row of the window has changed.
    pub(super) fn touch(&mut self, row: u64) {
        if self.window.dirty.insert(row) {
            self.window.unwritten_len += self.window.rows.get(&row).map_or(0, |jobs| row_len(jobs));
        }
    }

    /// Stores a job that has its key's turn: as delayed until its `due_ms`, or as the last ready one.
    pub(super) fn place(&mut self, mut job: JobEntry) {
        if let Some(due_ms) = job.due_ms.filter(|due_ms| *due_ms > self.now_ms) {
            let key = rows::aside(Some(due_ms), job.id);
            self.count_aside(&key);
            return self.put_jobs(key, &[job]);
        }
        (job.due_ms, job.is_claimed) = (Some(self.now_ms), false);
        let (mut jobs, len) =
            self.window.appended.pop_if(|(_, len)| *len < ROW_LEN).unwrap_or_default();
        let job_len = job.encoded_len();
        jobs.push(job);
        self.window.appended.push((jobs, len + job_len));
        self.window.unwritten_len += job_len;
        self.record.count(JobState::Ready, 1);
    }

    /// Stores a job after an attempt: as delayed, or without a delay as a dead letter.
    ///
    /// In a full store, the job must not need more space than before. So it joins a row, of which only the first job has an error.
    pub(super) async fn set_aside(
        &mut self,
        mut job: JobEntry,
        delay_ms: Option<u64>,
    ) -> Result<(), Error> {
        let due_ms = delay_ms.map(|delay_ms| delay_ms.saturating_add(self.now_ms + 1));
        let (mut key, mut jobs) = (rows::aside(due_ms, job.id), Vec::new());
        if self.rows.is_store_full {
            let step_ms = (delay_ms.unwrap_or(0) / 8).next_power_of_two().max(SHARED_STEP_MIN_MS);
            let shared_ms = due_ms.map(|due_ms| due_ms | (step_ms - 1));
            jobs = loop {
                key = rows::aside(shared_ms, self.record.shared_row);
                match self.get(&key, decode_jobs).await?.writable() {
                    Some(jobs) => break jobs,
                    None => self.record.shared_row += 1,
                }
            };
            let len_max = if jobs.is_empty() { SHARED_ERROR_LEN_MAX } else { 0 };
            job.failures.last_error = rows::shortened(&job.failures.last_error, len_max);
            self.record.shared_row += u64::from(row_len(&jobs) + job.encoded_len() >= ROW_LEN);
        } else {
            self.added_len += ROW_KEY_LEN + job.failures.last_error.len();
        }
        jobs.push(JobEntry { due_ms: due_ms.or(Some(self.now_ms)), ..job });
        self.count_aside(&key);
        self.put_jobs(key, &jobs);
        Ok(())
    }

    fn count_aside(&mut self, key: &str) {
        if key.starts_with(rows::DEAD) {
            return self.record.count(JobState::Dead, 1);
        }
        lower_to(&mut self.record.next_delayed, key);
        self.record.count(JobState::Delayed, 1);
    }

    /// Removes a job from a row of the window.
    pub(super) fn take_ready(&mut self, row: u64, id: u64) -> Option<JobEntry> {
        let jobs = self.window.rows.get_mut(&row)?;
        let job = jobs.remove(jobs.iter().position(|job| job.id == id)?);
        self.touch(row);
        self.record.count(JobState::Ready, -1);
        Some(job)
    }

    /// Removes a job that does not run from any row.
    pub(super) async fn take(
        &mut self,
        state: JobState,
        key: String,
        is_wanted: impl Fn(&JobEntry) -> bool,
    ) -> Result<Option<JobEntry>, Error> {
        let row = rows::number_of(&key);
        if state == JobState::Ready && row < self.window.end {
            let found = self.window.unclaimed().find(|(at, job)| *at == row && is_wanted(job));
            return Ok(found.map(|(_, job)| job.id).and_then(|id| self.take_ready(row, id)));
        }
        let QueueRow::Found(mut jobs) = self.get(&key, decode_jobs).await? else { return Ok(None) };
        let Some(job) = jobs.iter().position(is_wanted).map(|at| jobs.remove(at)) else {
            return Ok(None);
        };
        self.put_jobs(key, &jobs);
        self.record.count(state, -1);
        Ok(Some(job))
    }

    /// Writes the ready rows that have changed, and completes the window.
    pub(super) async fn flush(&mut self) -> Result<(), Error> {
        for row in std::mem::take(&mut self.window.dirty) {
            let jobs = self.window.rows.remove(&row).filter(|jobs| !jobs.is_empty());
            self.rows.set(rows::numbered(READY, row), jobs.as_deref().and_then(encode_jobs));
            self.window.rows.extend(jobs.map(|jobs| (row, jobs)));
        }
        for (jobs, _) in std::mem::take(&mut self.window.appended) {
            let row = self.record.end_row;
            self.put_jobs(rows::numbered(READY, row), &jobs);
            self.record.end_row += 1;
            let first = self.window.unclaimed().next().map_or(row, |(first, _)| first);
            if self.window.end == row && row - first < WINDOW_ROWS as u64 {
                self.window.rows.insert(row, jobs);
                self.window.end += 1;
            }
        }
        self.window.unwritten_len = 0;
        self.load().await?;
        self.record.first_row =
            self.window.rows.keys().next().map_or(self.window.end, |first| *first);
        self.record.ready_since_ms =
            self.window.unclaimed().next().map(|(_, job)| job.due_ms.unwrap_or(job.at_ms));
        Ok(())
    }
}

/// Moves the cursor of a table back to a new key.
pub(super) fn lower_to(cursor: &mut Option<String>, key: &str) {
    if cursor.as_deref().is_none_or(|first| key < first) {
        *cursor = Some(key.to_owned());
    }
}

fn row_len(jobs: &[JobEntry]) -> usize {
    jobs.iter().map(JobEntry::encoded_len).sum()
}
