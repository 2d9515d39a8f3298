//! Changes of one request to a queue, and the ready rows that its owner has in memory.
//!
//! A row that cannot be decoded is named in the record, and is neither overwritten nor taken for an absent one. The request
//! goes on without that row, because it also serves other jobs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use macula_platform_entity::limits::FREED_LEN;
use macula_platform_entity::{EntityAddress, Error, TurnActions, TurnSignals};
use serde::Serialize;

use super::sections::{self, BySection, ReadySection, serial_of};
use super::view::{MissingRows, QueueRowView};
use crate::batch::{KEY_OVERHEAD, request_rows};
use crate::limits::{BATCH_LEN, RESULTS_LEN, ROW_KEYS_LEN, STEP_ROWS_MAX, WIDE_REPORTS};
use crate::priority::{OvertakenCounts, Priority};
use crate::record::{JobClaim, QueueRecord};
use crate::rows::{self, JobEntry, KeyTurns, READY, decode_jobs, encode, encode_jobs};
use crate::status::JobState;

/// Length of a row from which it takes no further job, in bytes. The end of a job writes the rest of its row again.
pub(super) const ROW_LEN: usize = 16 << 10;

/// Approximate length of the key of a row in the store, in bytes.
pub(super) const ROW_KEY_LEN: usize = 128;

/// Number of ready rows that the owner reads at a time, and holds beyond those with claims in each section.
const WINDOW_ROWS: usize = 64;

/// Maximum number of undecodable rows that the record and the log name.
const NAMED_ROWS_MAX: usize = 8;

/// Function that decodes a row from its key and its value.
type RowDecoder<T> = fn(&str, &[u8]) -> Result<T, Error>;

/// Function that checks whether the access rules of this node allow a report to an entity.
pub(super) type ReportAccess = Arc<dyn Fn(&EntityAddress) -> Result<(), Error> + Send + Sync>;

/// Change that a step has decided, and that may need further rows. The owner completes it before the next step.
pub(super) enum JobMove {
    /// Stores a job behind all others with its key.
    JoinKey {
        key: String,
        job: JobEntry,
    },
    /// Passes on the turn of a job that has ended.
    EndTurn {
        key: String,
    },
    /// Unblocks the next jobs of a key until `active_max` have their turn, and stores the row of the key.
    GiveTurns {
        key: String,
        turns: KeyTurns,
        active_max: usize,
    },
    /// Stores a job for a later attempt. The job keeps its key's turn.
    Delay {
        job: JobEntry,
        delay_ms: u64,
    },
    DeadLetter(JobEntry),
    /// Frees a key of `once`, unless a later job than this one has taken it.
    FreeOnce {
        key: Box<str>,
        job: u64,
    },
    /// Frees a key of `unique`, unless a later job than this one has taken it.
    FreeUnique {
        key: String,
        job: u64,
    },
}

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
struct AppendedRow {
    priority: Priority,
    jobs: Vec<JobEntry>,
    len: usize,
}

/// Ready job in the window.
pub(super) struct WindowJob<'a> {
    /// `None` if the row has no number yet.
    pub(super) row: Option<u64>,
    pub(super) job: &'a mut JobEntry,
    /// Bytes that a change of the job adds to the commit.
    pub(super) written_len: usize,
}

/// Ready job whose turn it is to start.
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
    fn push(&mut self, row: u64, jobs: Vec<JobEntry>) {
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
    pub(super) fn search(&mut self, id: u64) -> Option<WindowJob<'_>> {
        let mut appended = self.appended.iter_mut().flat_map(|row| &mut row.jobs);
        if let Some(job) = appended.find(|job| job.id == id) {
            return Some(WindowJob { row: None, job, written_len: 0 });
        }

        self.rows.iter_mut().find_map(|(row, jobs)| {
            let index = position_of(jobs, id)?;
            let is_written = self.dirty.contains(row);
            let written_len = if is_written { 0 } else { row_len(jobs.make_contiguous()) };
            Some(WindowJob { row: Some(*row), job: &mut jobs[index], written_len })
        })
    }

    /// Returns the priority of a job that the current request has made ready, and that has no row yet.
    pub(super) fn appended_priority(&self, id: u64) -> Option<Priority> {
        let mut jobs = self.appended.iter().flat_map(|row| &row.jobs);
        jobs.find(|job| job.id == id).map(|job| job.priority)
    }

    pub(super) fn set_claimed(&mut self, claim: JobClaim, is_claimed: bool) {
        if let Some(job) = self.get(claim.row, claim.job) {
            job.is_claimed = is_claimed;
        }
    }
}

/// Finds a job in its row. Jobs that arrive together have consecutive numbers, so most need no search.
fn position_of(jobs: &VecDeque<JobEntry>, id: u64) -> Option<usize> {
    let offset = id.wrapping_sub(jobs.front()?.id);
    let has_job = |index: &usize| jobs.get(*index).is_some_and(|job| job.id == id);
    usize::try_from(offset).ok().filter(has_job).or_else(|| (0..jobs.len()).find(has_job))
}

/// Results of the current request that have no row yet.
#[derive(Default)]
pub(super) struct UnwrittenResults {
    pub(super) jobs: Vec<JobEntry>,
    pub(super) len: usize,
}

/// Rows of the jobs that the current request has read because the index lacks them.
pub(super) struct UnindexedJobs {
    pub(super) rows: BTreeMap<u64, String>,
    pub(super) cursor: Option<String>,
    pub(super) pages: usize,
}

pub(super) struct QueueTxn {
    pub(super) check_access: ReportAccess,
    pub(super) name: String,
    /// Time of the wall clock at the beginning of the request.
    pub(super) now_ms: u64,
    pub(super) record: QueueRecord,
    pub(super) window: ReadyWindow,
    pub(super) rows: QueueRowView,
    pub(super) moves: VecDeque<JobMove>,
    pub(super) actions: TurnActions,
    /// Signals to workers, by their ids.
    pub(super) signals: TurnSignals,
    /// False if the request empties the queue.
    pub(super) keeps_results: bool,
    pub(super) results: UnwrittenResults,
    pub(super) unindexed: Option<UnindexedJobs>,
    /// True if the request adds rows that can wait while the store is full.
    pub(super) needs_space: bool,
    pub(super) report_count: usize,
    pub(super) reports_len: usize,
    /// Bytes that the request adds beside jobs: errors, their rows, and keys of `once`.
    pub(super) added_len: usize,
    /// Length of the jobs and results that the request has deleted.
    pub(super) freed_len: usize,
    /// True if the queue had a record before the request.
    pub(super) is_stored: bool,
    /// Value of [`QueueRequest::waiting_since_ms`](super::QueueRequest::waiting_since_ms).
    pub(super) waiting_since_ms: Option<u64>,
    /// True if the store or the tenant's quota is full. Then ticks wait, and jobs that are set aside share rows.
    pub(super) saves_space: bool,
    /// True if the request may write as many rows as a wide commit takes.
    pub(super) is_wide: bool,
    /// Number of the handled messages beside the first one. The commit deletes their rows.
    pub(super) further_messages: usize,
}

impl QueueTxn {
    /// Returns true if the commit can take one more step, such as the end of a job.
    pub(super) fn has_capacity(&self) -> bool {
        let unwritten_rows = self.window.dirty.len() + self.window.appended.len();
        let derived_rows = self.record.index.changes.len() + usize::from(self.results.len > 0);
        let row_count =
            self.rows.writes().len() + unwritten_rows + derived_rows + self.message_rows();
        let rows_len = self.rows.written_len() + self.window.unwritten_len;
        let keys_len = self.rows.keys_len() + row_count * (self.name.len() + KEY_OVERHEAD);

        let takes_rows = row_count < request_rows(self.is_wide)
            && rows_len < 2 * BATCH_LEN
            && self.freed_len < FREED_LEN
            && keys_len < ROW_KEYS_LEN;
        takes_rows && self.report_count < WIDE_REPORTS && self.reports_len < RESULTS_LEN
    }

    const fn message_rows(&self) -> usize {
        self.report_count + self.further_messages
    }

    /// Returns the number of rows that the commit can still take after its last step.
    pub(super) fn spare_rows(&self) -> usize {
        (request_rows(self.is_wide) + STEP_ROWS_MAX)
            .saturating_sub(self.rows.writes().len() + self.message_rows())
    }

    pub(super) fn get<T>(
        &mut self,
        key: &str,
        decoder: RowDecoder<T>,
    ) -> Result<QueueRow<T>, MissingRows> {
        let Some(value) = self.rows.get(key)? else { return Ok(QueueRow::Absent) };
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

    /// Writes a row, and notes its jobs in the index.
    pub(super) fn put_jobs(&mut self, key: String, jobs: &[JobEntry]) {
        self.record.index.insert(&key, jobs.iter().map(|job| job.id));
        self.rewrite_jobs(key, jobs);
    }

    /// Writes a row whose jobs the index already has there.
    pub(super) fn rewrite_jobs(&mut self, key: String, jobs: &[JobEntry]) {
        self.note_senders(jobs);
        self.rows.set(key, encode_jobs(jobs));
    }

    pub(super) fn note_senders(&mut self, jobs: &[JobEntry]) {
        for entity in jobs.iter().filter_map(JobEntry::entity) {
            self.record.senders.insert(&self.name, entity);
        }
    }

    pub(super) fn put(&mut self, key: String, value: &impl Serialize) {
        self.rows.set(key, Some(encode(value)));
    }

    /// Returns the first row of a section beyond the window; `None` if the window has the whole section.
    fn first_unread(&self, section: ReadySection) -> Option<u64> {
        let end = self.window.ends[section];
        (end < serial_of(self.record.end_row)).then(|| section.row(end))
    }

    /// Returns true if a claimed job of a section, or its next job to start, is in a row beyond the window.
    fn needs_more_rows(&self, section: ReadySection) -> bool {
        let Some(unread) = self.first_unread(section) else { return false };
        self.record.next_claimed_row(unread).is_some_and(|row| ReadySection::of(row) == section)
            || self.window.unclaimed_in(section).next().is_none()
    }

    /// Returns the jobs without a claim in the order of their starts, up to the first one that is beyond the window.
    pub(super) fn next_jobs(&self) -> impl Iterator<Item = NextJob> {
        let mut overtaken = self.record.overtaken;
        let mut jobs = BySection(
            ReadySection::ALL.map(|section| self.window.unclaimed_in(section).peekable()),
        );

        std::iter::from_fn(move || {
            let mut section_with = |priority| {
                let mut own = ReadySection::ALL.into_iter().filter(|it| it.priority() == priority);
                own.find(|it| jobs[*it].peek().is_some() || self.first_unread(*it).is_some())
            };
            let priority = overtaken.advance(|priority| section_with(priority).is_some())?;
            let section = section_with(priority)?;

            let (row, job) = jobs[section].next()?;
            Some(NextJob { row, job: job.id, overtaken })
        })
    }

    /// Reads as many ready rows as the window needs. A second run goes on at the end of the window.
    pub(super) fn load(&mut self) -> Result<(), MissingRows> {
        ReadySection::ALL.into_iter().try_for_each(|section| self.load_section(section))
    }

    fn load_section(&mut self, section: ReadySection) -> Result<(), MissingRows> {
        let QueueRecord { first_row, end_row, .. } = self.record;
        let end = &mut self.window.ends[section];
        if section == ReadySection::of(first_row) {
            *end = serial_of(first_row).max(*end);
        } else if !(first_row..end_row).contains(&section.row(0)) {
            *end = serial_of(end_row);
        }

        while self.needs_more_rows(section) {
            let end = &mut self.window.ends[section];
            let from = rows::numbered(READY, section.row(*end));
            let page = self.rows.range(&section.prefix(), &from, WINDOW_ROWS)?;
            *end = match page.rows.last() {
                Some((last, _)) if page.has_more => serial_of(rows::number_of(last)) + 1,
                _ => serial_of(end_row),
            };

            for (key, value) in page.rows {
                if let Some(jobs) = self.decode(&key, &value, decode_jobs) {
                    self.window.rows.insert(rows::number_of(&key), jobs.into());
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
            let jobs = self.window.rows.get(&row).into_iter().flatten();
            self.window.unwritten_len += jobs.map(JobEntry::encoded_len).sum::<usize>();
        }
    }

    /// Stores a job that has its key's turn: as delayed until its `due_ms`, or as the last ready one of its priority.
    pub(super) fn place(&mut self, mut job: JobEntry) {
        if let Some(due_ms) = job.due_ms.filter(|due_ms| *due_ms > self.now_ms) {
            let key = rows::aside(Some(due_ms), job.id);
            self.count_aside(&key);
            self.record.retries.add(&key, &job, 1);
            return self.put_jobs(key, &[job]);
        }

        job.due_ms = Some(self.now_ms);
        job.is_claimed = false;
        let job_len = job.encoded_len();
        self.record.index.reserve(job.id);

        let priority = job.priority;
        let is_open = |row: &mut AppendedRow| row.priority == priority && row.len < ROW_LEN;
        let open = self.window.appended.extract_if(.., is_open).next();
        let mut row = open.unwrap_or_else(|| AppendedRow { priority, ..AppendedRow::default() });
        row.jobs.push(job);
        row.len += job_len;
        self.window.appended.push(row);
        self.window.unwritten_len += job_len;
        self.record.count(JobState::Ready, 1);
    }

    /// Counts a job that joins a row of delayed jobs or of dead letters.
    pub(super) fn count_aside(&mut self, key: &str) {
        if key.starts_with(rows::DEAD) {
            return self.record.count(JobState::Dead, 1);
        }
        lower_to(&mut self.record.next_delayed, key);
        self.record.count(JobState::Delayed, 1);
    }

    /// Removes a job from a row of the window.
    pub(super) fn take_ready(&mut self, row: u64, id: u64) -> Option<JobEntry> {
        let jobs = self.window.rows.get_mut(&row)?;
        let job = jobs.remove(position_of(jobs, id)?)?;
        self.touch(row);
        self.record.count(JobState::Ready, -1);
        Some(job)
    }

    /// Removes a ready job that has no row yet.
    pub(super) fn take_appended(&mut self, id: u64) -> Option<JobEntry> {
        let job = self.window.appended.iter_mut().find_map(|row| {
            let index = row.jobs.iter().position(|job| job.id == id)?;
            Some(row.jobs.remove(index))
        })?;

        // The row keeps its length, because a full row that opens again would take jobs out of their order.
        self.window.appended.retain(|row| !row.jobs.is_empty());
        self.window.unwritten_len -= job.encoded_len();
        self.record.count(JobState::Ready, -1);
        Some(job)
    }

    /// Returns true if the commit already writes this row of jobs.
    pub(super) fn has_changed(&self, state: JobState, key: &str) -> bool {
        let is_dirty =
            state == JobState::Ready && self.window.dirty.contains(&rows::number_of(key));
        is_dirty || self.rows.writes().contains_key(key)
    }

    /// Removes a job that does not run from any row.
    pub(super) fn take(
        &mut self,
        state: JobState,
        key: &str,
        is_wanted: impl Fn(&JobEntry) -> bool,
    ) -> Result<Option<JobEntry>, MissingRows> {
        // The window is newer than the stored form of its rows, and only it knows the claims.
        let row = rows::number_of(key);
        if state == JobState::Ready && self.window.covers(row) {
            let found = self.window.unclaimed().find(|(at, job)| *at == row && is_wanted(job));
            return Ok(found.map(|(_, job)| job.id).and_then(|id| self.take_ready(row, id)));
        }

        let QueueRow::Found(mut jobs) = self.get(key, decode_jobs)? else { return Ok(None) };
        let Some(index) = jobs.iter().position(is_wanted) else { return Ok(None) };
        let job = jobs.remove(index);
        self.rewrite_jobs(key.to_owned(), &jobs);
        self.record.count(state, -1);
        self.record.retries.add(key, &job, -1);
        Ok(Some(job))
    }

    /// Writes the ready rows that have changed, and completes the window. A second run finds nothing left to write.
    pub(super) fn flush(&mut self) -> Result<(), MissingRows> {
        for row in std::mem::take(&mut self.window.dirty) {
            let mut jobs = self.window.rows.remove(&row).unwrap_or_default();
            self.rewrite_jobs(rows::numbered(READY, row), jobs.make_contiguous());
            if !jobs.is_empty() {
                self.window.rows.insert(row, jobs);
            }
        }

        for AppendedRow { priority, jobs, .. } in std::mem::take(&mut self.window.appended) {
            let row = sections::next_row(self.record.end_row, priority);
            self.put_jobs(rows::numbered(READY, row), &jobs);
            self.record.first_row = self.record.first_row.min(row);
            self.record.end_row = sections::end_after(self.record.end_row, row);
            self.window.push(row, jobs);
        }
        self.window.unwritten_len = 0;

        self.load()?;
        self.record.first_row =
            self.window.rows.keys().next().map_or(self.record.end_row, |first| *first);
        // The owner wakes a parked worker only if this time is set. After `load`, the window has a job without a claim if
        // any decodable ready row has one.
        let next =
            ReadySection::ALL.into_iter().filter_map(|it| self.window.unclaimed_in(it).next());
        self.record.ready_since_ms = next.map(|(_, job)| job.due_ms.unwrap_or(job.at_ms)).min();
        Ok(())
    }
}

/// Moves the cursor of a table back to a new key.
pub(super) fn lower_to(cursor: &mut Option<String>, key: &str) {
    if cursor.as_deref().is_none_or(|first| key < first) {
        *cursor = Some(key.to_owned());
    }
}

pub(super) fn row_len(jobs: &[JobEntry]) -> usize {
    jobs.iter().map(JobEntry::encoded_len).sum()
}
