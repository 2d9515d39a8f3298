//! Ready rows that the owner has in memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use super::sections::{BySection, ReadySection, serial_of};
use super::view::TableRange;
use crate::priority::{OvertakenCounts, Priority};
use crate::record::{JobClaim, QueueRecord};
use crate::rows::{self, JobEntry, READY};

/// Length of a row from which it takes no further job, in bytes. The end of a job writes the rest of its row again.
pub(super) const ROW_LEN: usize = 16 << 10;

/// Number of ready rows that the owner reads at a time, and keeps beyond those with claims in each section.
const WINDOW_ROWS: usize = 64;

/// First ready rows of each section: all with claims, and at least one job without a claim if there is any.
#[derive(Debug, Default)]
pub(super) struct ReadyWindow {
    /// Most jobs leave their row at its front.
    rows: BTreeMap<u64, VecDeque<JobEntry>>,
    /// Serial of the first unread row of each section. Reads go on from here, so they never pass over deleted rows again.
    ends: BySection<u64>,
    /// Rows that the current request has changed.
    dirty: BTreeSet<u64>,
    /// New rows of that request.
    appended: Vec<AppendedRow>,
    /// Length of both.
    unwritten_len: usize,
}

/// Ready row that has no number yet.
#[derive(Debug, Default)]
pub(super) struct AppendedRow {
    pub(super) priority: Priority,
    pub(super) jobs: Vec<JobEntry>,
    len: usize,
}

/// Ready job in the window.
pub(super) struct WindowJob<'a> {
    /// `None` if the row has no number yet.
    pub(super) row: Option<u64>,
    pub(super) job: &'a JobEntry,
}

/// Ready job that starts next.
#[derive(Debug, Clone, Copy)]
pub(super) struct NextJob {
    pub(super) row: u64,
    pub(super) job: u64,
    /// Counts of the record after that start.
    pub(super) overtaken: OvertakenCounts,
}

impl ReadyWindow {
    /// Returns true if the window has this row, or knows that the row is absent.
    pub(super) fn covers(&self, row: u64) -> bool {
        serial_of(row) < self.ends[ReadySection::of(row)]
    }

    fn unclaimed_in(&self, section: ReadySection) -> impl Iterator<Item = (u64, &JobEntry)> {
        self.rows.range(section.rows_from(0)).flat_map(|(row, jobs)| {
            jobs.iter().filter(|job| !job.is_claimed).map(|job| (*row, job))
        })
    }

    /// Notes a new row. A section has no gaps, and a limited size. A row that does not fit now is read when its time comes.
    pub(super) fn push(&mut self, row: u64, jobs: Vec<JobEntry>) {
        let own = ReadySection::of(row);
        let first = self.unclaimed_in(own).next().map_or(row, |(first, _)| first.min(row));
        let fits = self.rows.range(first..row).count() < WINDOW_ROWS;

        // No other section has a row with this serial.
        for (section, end) in ReadySection::ALL.into_iter().zip(&mut self.ends.0) {
            if *end == serial_of(row) && (section != own || fits) {
                *end += 1;
            }
        }
        if self.covers(row) {
            self.rows.insert(row, jobs.into());
        }
    }

    /// Returns the jobs without a claim, each with the number of its row.
    pub(super) fn unclaimed(&self) -> impl Iterator<Item = (u64, &JobEntry)> {
        ReadySection::ALL.into_iter().flat_map(|section| self.unclaimed_in(section))
    }

    pub(super) fn find(&self, row: u64, id: u64) -> Option<&JobEntry> {
        let jobs = self.rows.get(&row)?;
        jobs.get(position_of(jobs, id)?)
    }

    pub(super) fn get(&mut self, row: u64, id: u64) -> Option<&mut JobEntry> {
        let jobs = self.rows.get_mut(&row)?;
        jobs.get_mut(position_of(jobs, id)?)
    }

    /// Finds a job whose row is not known.
    pub(super) fn search(&self, id: u64) -> Option<WindowJob<'_>> {
        let mut appended = self.appended.iter().flat_map(|row| &row.jobs);
        if let Some(job) = appended.find(|job| job.id == id) {
            return Some(WindowJob { row: None, job });
        }

        self.rows.iter().find_map(|(row, jobs)| {
            let job = jobs.get(position_of(jobs, id)?)?;
            Some(WindowJob { row: Some(*row), job })
        })
    }

    pub(super) fn get_appended(&mut self, id: u64) -> Option<&mut JobEntry> {
        self.appended.iter_mut().flat_map(|row| &mut row.jobs).find(|job| job.id == id)
    }

    pub(super) fn is_claimed(&self, row: u64, id: u64) -> bool {
        self.find(row, id).is_some_and(|job| job.is_claimed)
    }

    pub(super) fn set_claimed(&mut self, claim: JobClaim, is_claimed: bool) {
        if let Some(job) = self.get(claim.row, claim.job) {
            job.is_claimed = is_claimed;
        }
    }

    /// Returns the number of the rows that the current request has changed or added, and not written yet.
    pub(super) fn unwritten_rows(&self) -> usize {
        self.dirty.len() + self.appended.len()
    }

    pub(super) const fn unwritten_len(&self) -> usize {
        self.unwritten_len
    }

    /// Returns the bytes that a change of a row adds to the commit.
    pub(super) fn touched_len(&self, row: u64) -> usize {
        if self.dirty.contains(&row) {
            return 0;
        }
        self.rows.get(&row).into_iter().flatten().map(JobEntry::encoded_len).sum()
    }

    /// Notes that a row has changed.
    pub(super) fn touch(&mut self, row: u64) {
        self.unwritten_len += self.touched_len(row);
        self.dirty.insert(row);
    }

    /// Adds a job as the last one of its priority.
    pub(super) fn append(&mut self, job: JobEntry) {
        let job_len = job.encoded_len();
        let priority = job.priority;
        let is_open = |row: &mut AppendedRow| row.priority == priority && row.len < ROW_LEN;
        let open = self.appended.extract_if(.., is_open).next();

        let mut row = open.unwrap_or_else(|| AppendedRow { priority, ..AppendedRow::default() });
        row.jobs.push(job);
        row.len += job_len;
        self.appended.push(row);
        self.unwritten_len += job_len;
    }

    pub(super) fn remove(&mut self, row: u64, id: u64) -> Option<JobEntry> {
        let jobs = self.rows.get_mut(&row)?;
        let job = jobs.remove(position_of(jobs, id)?)?;
        self.touch(row);
        Some(job)
    }

    /// Removes a job that has no row yet.
    pub(super) fn remove_appended(&mut self, id: u64) -> Option<JobEntry> {
        let job = self.appended.iter_mut().find_map(|row| {
            let index = row.jobs.iter().position(|job| job.id == id)?;
            Some(row.jobs.remove(index))
        })?;

        // The row keeps its length, because a full row that opens again would take jobs out of their order.
        self.appended.retain(|row| !row.jobs.is_empty());
        self.unwritten_len = self.unwritten_len.saturating_sub(job.encoded_len());
        Some(job)
    }

    /// Calls `write` for each changed row, and returns the new rows. All of them count as written from then on.
    pub(super) fn drain_unwritten(
        &mut self,
        mut write: impl FnMut(u64, &[JobEntry]),
    ) -> Vec<AppendedRow> {
        for row in mem::take(&mut self.dirty) {
            let mut jobs = self.rows.remove(&row).unwrap_or_default();
            write(row, jobs.make_contiguous());
            if !jobs.is_empty() {
                self.rows.insert(row, jobs);
            }
        }

        self.unwritten_len = 0;
        mem::take(&mut self.appended)
    }

    pub(super) fn first_row(&self) -> Option<u64> {
        self.rows.keys().next().copied()
    }

    /// Returns the time since which the next job of any section has been ready.
    pub(super) fn ready_since_ms(&self) -> Option<u64> {
        let next = ReadySection::ALL.into_iter().filter_map(|it| self.unclaimed_in(it).next());
        next.map(|(_, job)| job.due_ms.unwrap_or(job.at_ms)).min()
    }

    /// Returns the jobs without a claim in the order of their starts, up to the first one that is beyond the window.
    pub(super) fn next_jobs(&self, record: &QueueRecord) -> impl Iterator<Item = NextJob> {
        let mut overtaken = record.overtaken;
        let mut jobs =
            BySection(ReadySection::ALL.map(|section| self.unclaimed_in(section).peekable()));

        std::iter::from_fn(move || {
            let mut section_with = |priority| {
                let mut own = ReadySection::ALL.into_iter().filter(|it| it.priority() == priority);
                own.find(|it| {
                    jobs[*it].peek().is_some() || self.first_unread(record, *it).is_some()
                })
            };
            let priority = overtaken.advance(|priority| section_with(priority).is_some())?;
            let section = section_with(priority)?;

            let (row, job) = jobs[section].next()?;
            Some(NextJob { row, job: job.id, overtaken })
        })
    }

    /// Passes over the rows that are absent according to the record.
    pub(super) fn skip_absent(&mut self, record: &QueueRecord) {
        let QueueRecord { first_row, end_row, .. } = *record;
        for (section, end) in ReadySection::ALL.into_iter().zip(&mut self.ends.0) {
            if section == ReadySection::of(first_row) {
                *end = serial_of(first_row).max(*end);
            } else if !(first_row..end_row).contains(&section.row(0)) {
                *end = serial_of(end_row);
            }
        }
    }

    /// Returns the first section in which a claimed job, or the next job to start, is in a row beyond the window.
    pub(super) fn incomplete_section(&self, record: &QueueRecord) -> Option<ReadySection> {
        ReadySection::ALL.into_iter().find(|section| {
            let Some(unread) = self.first_unread(record, *section) else { return false };
            let claimed_row = record.next_claimed_row(unread);
            claimed_row.is_some_and(|row| ReadySection::of(row) == *section)
                || self.unclaimed_in(*section).next().is_none()
        })
    }

    /// Returns the next rows of a section.
    pub(super) fn unread_range(&self, section: ReadySection) -> TableRange {
        let from = rows::numbered(READY, section.row(self.ends[section]));
        TableRange::new(&section.prefix(), &from, WINDOW_ROWS)
    }

    /// Adds the rows of a section up to the serial `end`, and marks the jobs that have a claim.
    pub(super) fn extend(
        &mut self,
        record: &QueueRecord,
        section: ReadySection,
        rows: BTreeMap<u64, VecDeque<JobEntry>>,
        end: u64,
    ) {
        self.ends[section] = end;
        self.rows.extend(rows);
        for claim in record.workers.values().flat_map(|worker| &worker.claims) {
            self.set_claimed(*claim, true);
        }
    }

    /// Returns the first row of a section beyond the window; `None` if the window has the whole section.
    fn first_unread(&self, record: &QueueRecord, section: ReadySection) -> Option<u64> {
        let end = self.ends[section];
        (end < serial_of(record.end_row)).then(|| section.row(end))
    }
}

/// Finds a job in its row. Jobs that arrive together have consecutive numbers, so most need no search.
fn position_of(jobs: &VecDeque<JobEntry>, id: u64) -> Option<usize> {
    let offset = id.wrapping_sub(jobs.front()?.id);
    let has_job = |index: &usize| jobs.get(*index).is_some_and(|job| job.id == id);
    usize::try_from(offset).ok().filter(has_job).or_else(|| (0..jobs.len()).find(has_job))
}
