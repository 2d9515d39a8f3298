//! Changes of one request to a queue, and the ready rows that its owner has in memory.

use std::collections::{BTreeMap, BTreeSet};

use macula_platform_entity::{EntityRuntime, Error, JobActions, OwnRows};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::limits::{BATCH_LEN, REQUEST_ROWS, RESULTS_LEN};
use crate::record::{JobClaim, QueueRecord};
use crate::rows::{self, JobEntry, READY, decode, encode};
use crate::status::JobState;

/// Length of a ready row from which it takes no further job, in bytes. The end of a job writes the rest of its row again.
const ROW_LEN: usize = 16 << 10;

/// Number of ready rows that the owner reads at a time, and holds beyond those with claims.
const WINDOW_ROWS: usize = 64;

/// First ready rows of a queue: all with claims, and at least one job without a claim if there is any.
#[derive(Debug, Default)]
pub(super) struct ReadyWindow {
    rows: BTreeMap<u64, Vec<JobEntry>>,
    /// Number of the first row that was not read. Reads go on from here, so they never pass over deleted rows again.
    end: u64,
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
    /// Rows of the window that have changed.
    dirty: BTreeSet<u64>,
    /// New ready rows, each with its length.
    appended: Vec<(Vec<JobEntry>, usize)>,
    /// Length of both.
    unwritten_len: usize,
}

impl QueueTxn {
    pub(super) fn new(
        entities: EntityRuntime,
        name: String,
        now_ms: u64,
        record: QueueRecord,
        window: ReadyWindow,
        rows: OwnRows,
    ) -> Self {
        let (actions, reports, dirty, appended, unwritten_len) = Default::default();
        Self {
            entities,
            name,
            now_ms,
            record,
            window,
            rows,
            actions,
            reports,
            dirty,
            appended,
            unwritten_len,
        }
    }

    /// Returns true if the commit can take one more step, such as the end of a job.
    pub(super) fn has_capacity(&self) -> bool {
        let ((count, len), (reports, reports_len)) = (self.rows.written(), self.reports);
        count + self.dirty.len() + self.appended.len() + reports < REQUEST_ROWS
            && len + self.unwritten_len < 2 * BATCH_LEN
            && reports_len < RESULTS_LEN
    }

    pub(super) async fn get<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, Error> {
        self.rows.get(key).await?.map(|value| decode(key, &value)).transpose()
    }

    pub(super) fn put(&mut self, key: String, value: &impl Serialize) {
        self.rows.set(key, Some(encode(value)));
    }

    /// Reads as many ready rows as the window needs.
    pub(super) async fn load(&mut self) -> Result<(), Error> {
        let Self { record, window, .. } = self;
        let last_claim = record.workers.values().filter_map(|worker| worker.claims.last()).max();
        window.end = window.end.max(record.first_row);
        while window.end < record.end_row
            && (last_claim.is_some_and(|claim| claim.0 >= window.end)
                || window.unclaimed().next().is_none())
        {
            let page =
                self.rows.range(READY, &rows::numbered(READY, window.end), WINDOW_ROWS).await?;
            let last = page.rows.last().filter(|_| page.has_more);
            window.end = last.map_or(record.end_row, |(key, _)| rows::number_of(key) + 1);
            for (key, value) in page.rows {
                window.rows.insert(rows::number_of(&key), decode(&key, &value)?);
            }
            record
                .workers
                .values()
                .flat_map(|worker| &worker.claims)
                .for_each(|claim| window.set_claimed(*claim, true));
        }
        Ok(())
    }

    /// Notes that a row of the window has changed.
    pub(super) fn touch(&mut self, row: u64) {
        if self.dirty.insert(row) {
            self.unwritten_len += self
                .window
                .rows
                .get(&row)
                .into_iter()
                .flatten()
                .map(JobEntry::encoded_len)
                .sum::<usize>();
        }
    }

    /// Stores a job that has its key's turn: as delayed until its `due_ms`, or as the last ready one.
    pub(super) fn place(&mut self, mut job: JobEntry) {
        if let Some(due_ms) = job.due_ms.filter(|due_ms| *due_ms > self.now_ms) {
            let key = format!("{}-{:016x}", rows::numbered(rows::DELAYED, due_ms), job.id);
            lower_to(&mut self.record.next_delayed, &key);
            self.record.count(JobState::Delayed, 1);
            return self.put(key, &[job]);
        }
        (job.due_ms, job.is_claimed) =
            (Some(self.now_ms).filter(|now_ms| *now_ms != job.at_ms), false);
        let (mut jobs, len) = self.appended.pop_if(|(_, len)| *len < ROW_LEN).unwrap_or_default();
        let job_len = job.encoded_len();
        jobs.push(job);
        self.appended.push((jobs, len + job_len));
        self.unwritten_len += job_len;
        self.record.count(JobState::Ready, 1);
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
            let found = self
                .window
                .rows
                .get(&row)
                .into_iter()
                .flatten()
                .find(|job| !job.is_claimed && is_wanted(job));
            return Ok(found.map(|job| job.id).and_then(|id| self.take_ready(row, id)));
        }
        let mut jobs: Vec<JobEntry> = self.get(&key).await?.unwrap_or_default();
        let Some(job) = jobs.iter().position(is_wanted).map(|at| jobs.remove(at)) else {
            return Ok(None);
        };
        self.rows.set(key, (!jobs.is_empty()).then(|| encode(&jobs)));
        self.record.count(state, -1);
        Ok(Some(job))
    }

    /// Writes the ready rows that have changed, and completes the window.
    pub(super) async fn flush(&mut self) -> Result<(), Error> {
        for row in std::mem::take(&mut self.dirty) {
            let jobs = self.window.rows.remove(&row).filter(|jobs| !jobs.is_empty());
            self.rows.set(rows::numbered(READY, row), jobs.as_ref().map(encode));
            self.window.rows.extend(jobs.map(|jobs| (row, jobs)));
        }
        for (jobs, _) in std::mem::take(&mut self.appended) {
            let row = self.record.end_row;
            self.put(rows::numbered(READY, row), &jobs);
            self.record.end_row += 1;
            if self.window.end == row
                && self
                    .window
                    .unclaimed()
                    .next()
                    .is_none_or(|(first, _)| row - first < WINDOW_ROWS as u64)
            {
                self.window.rows.insert(row, jobs);
                self.window.end += 1;
            }
        }
        self.unwritten_len = 0;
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
