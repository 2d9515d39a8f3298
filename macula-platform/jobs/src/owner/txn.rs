//! Changes of one request to a queue. A transaction cannot read the store: only the [read phase](super::step) of a step can.
//!
//! A row that cannot be decoded is named in the record, and is neither overwritten nor taken for an absent one. The request
//! goes on without that row, because it also serves other jobs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_platform_entity::limits::FREED_LEN;
use macula_platform_entity::{
    EntityAddress, EntityMessage, Error, RowPage, TurnActions, TurnWakes,
};
use serde::Serialize;

use super::follow_up::{FollowUp, PagePass};
use super::notices::JobNotice;
use super::sections::{self, ReadySection, serial_of};
use super::view::{QueueRows, WrittenRows};
use super::window::{AppendedRow, NextJob, ReadyWindow, WindowJob};
use crate::batch::{KEY_OVERHEAD, request_rows};
use crate::limits::{BATCH_LEN, RESULTS_LEN, ROW_KEYS_LEN, STEP_ROWS_MAX, WIDE_REPORTS};
use crate::record::QueueRecord;
use crate::rows::{self, JobEntry, READY, decode_jobs, encode, encode_jobs};
use crate::status::JobState;
use crate::wire::Request;

/// Approximate length of the key of a row in the store, in bytes.
pub(super) const ROW_KEY_LEN: usize = 128;

/// Maximum number of undecodable rows that the record and the log name.
const NAMED_ROWS_MAX: usize = 8;

/// Function that decodes a row from its key and its value.
pub(super) type RowDecoder<T> = fn(&str, &[u8]) -> Result<T, Error>;

/// Function that checks whether the access rules of this node allow a report to an entity.
pub(super) type ReportAccess = Arc<dyn Fn(&EntityAddress) -> Result<(), Error> + Send + Sync>;

pub(super) struct QueueTxn {
    pub(super) record: QueueRecord,
    pub(super) window: ReadyWindow,
    pub(super) results: UnwrittenResults,
    /// `None` until the request has missed a job in the index.
    pub(super) unindexed: Option<UnindexedJobs>,
    /// Parked calls that the request wakes, and its own wait. The signal of a worker is its id.
    pub(super) wakes: TurnWakes,
    pub(super) notices: Vec<JobNotice>,
    facts: RequestFacts,
    writes: WrittenRows,
    follow_ups: VecDeque<FollowUp>,
    actions: TurnActions,
    tally: CommitTally,
}

/// Circumstances of a request, which no step changes.
pub(super) struct RequestFacts {
    pub(super) check_access: ReportAccess,
    pub(super) name: String,
    /// Time of the wall clock at the beginning of the request.
    pub(super) now_ms: u64,
    /// True if the queue had a record before the request.
    pub(super) is_stored: bool,
    /// Time of the oldest other message to the queue, if the request needs that.
    pub(super) waiting_since_ms: Option<u64>,
    pub(super) is_store_full: bool,
    /// True if the tenant's quota has just refused the same request.
    pub(super) is_over_quota: bool,
    /// True if the request deletes the jobs of a deleted tenant.
    pub(super) is_clearing: bool,
    /// True if the request may write as many rows as a wide commit takes.
    pub(super) is_wide: bool,
    /// Number of the handled messages beside the first one. The commit deletes their rows.
    pub(super) further_messages: usize,
}

/// Sums over the changes of a request, beside its rows.
#[derive(Default)]
pub(super) struct CommitTally {
    /// True if the request adds rows that can wait while the store is full.
    pub(super) needs_space: bool,
    /// Bytes that the request adds beside jobs: errors, their rows, and keys of `once`.
    pub(super) added_len: usize,
    /// Length of the jobs and results that the request has deleted.
    pub(super) freed_len: usize,
    /// Number and length of the reports and receipts.
    message_count: usize,
    messages_len: usize,
}

/// Parts of a transaction after its last step.
pub(super) struct FinishedTxn {
    pub(super) record: QueueRecord,
    pub(super) window: ReadyWindow,
    pub(super) writes: QueueRows,
    pub(super) actions: TurnActions,
    pub(super) wakes: TurnWakes,
    pub(super) notices: Vec<JobNotice>,
    pub(super) tally: CommitTally,
}

/// Results of the current request that have no row yet.
#[derive(Default)]
pub(super) struct UnwrittenResults {
    pub(super) jobs: Vec<JobEntry>,
    pub(super) len: usize,
}

/// Rows of the jobs that the current request has read because the index lacks them.
#[derive(Default)]
pub(super) struct UnindexedJobs {
    pub(super) rows: BTreeMap<u64, String>,
    pub(super) cursor: Option<String>,
    pub(super) pages: usize,
}

/// Copy of a job that a read phase has found, with all that the change phase of the same step needs to move the job.
pub(super) struct FoundJob {
    job: JobEntry,
    place: JobPlace,
}

pub(super) enum JobPlace {
    /// The job is ready, and has no row yet.
    Appended,
    /// The window has the job in the ready row with this number.
    Window(u64),
    Stored {
        state: JobState,
        key: String,
        jobs: Vec<JobEntry>,
    },
}

impl FoundJob {
    pub(super) const fn new(job: JobEntry, place: JobPlace) -> Self {
        Self { job, place }
    }

    pub(super) const fn job(&self) -> &JobEntry {
        &self.job
    }

    /// Returns the position of a blocked job among those of its key.
    pub(super) fn blocked_number(&self) -> Option<u64> {
        match &self.place {
            JobPlace::Stored { state: JobState::Blocked, key, .. } => rows::blocked_number(key),
            _ => None,
        }
    }

    pub(super) const fn state(&self) -> JobState {
        match &self.place {
            JobPlace::Stored { state, .. } => *state,
            JobPlace::Window(_) if self.job.is_claimed => JobState::Running,
            JobPlace::Window(_) | JobPlace::Appended => JobState::Ready,
        }
    }
}

impl QueueTxn {
    pub(super) fn new(facts: RequestFacts, record: QueueRecord, window: ReadyWindow) -> Self {
        Self {
            record,
            window,
            results: UnwrittenResults::default(),
            unindexed: None,
            wakes: TurnWakes::default(),
            notices: Vec::new(),
            writes: WrittenRows::default(),
            follow_ups: VecDeque::new(),
            actions: TurnActions::of_keeper(facts.is_wide),
            tally: CommitTally::default(),
            facts,
        }
    }

    pub(super) fn finish(self) -> FinishedTxn {
        debug_assert!(self.follow_ups.is_empty(), "a request has ended before its follow-ups");
        debug_assert_eq!(
            self.window.unwritten_rows(),
            0,
            "a request has left ready rows unwritten"
        );
        debug_assert!(self.results.jobs.is_empty(), "a request has left results unwritten");

        let Self { record, window, writes, actions, wakes, notices, tally, .. } = self;
        FinishedTxn { record, window, writes: writes.into_rows(), actions, wakes, notices, tally }
    }

    pub(super) fn name(&self) -> &str {
        &self.facts.name
    }

    pub(super) const fn now_ms(&self) -> u64 {
        self.facts.now_ms
    }

    pub(super) const fn is_stored(&self) -> bool {
        self.facts.is_stored
    }

    pub(super) const fn is_wide(&self) -> bool {
        self.facts.is_wide
    }

    pub(super) const fn waiting_since_ms(&self) -> Option<u64> {
        self.facts.waiting_since_ms
    }

    pub(super) const fn further_messages(&self) -> usize {
        self.facts.further_messages
    }

    /// Returns true if the commit must not grow. Then ticks wait, and jobs that are set aside share rows.
    pub(super) const fn saves_space(&self) -> bool {
        self.facts.is_store_full || self.facts.is_over_quota
    }

    /// Returns true if a job that ends leaves a result.
    pub(super) const fn keeps_results(&self) -> bool {
        self.record.options.result_ttl_ms > 0 && !self.facts.is_clearing
    }

    /// Checks whether the access rules of this node allow a message to an entity.
    pub(super) fn check_access(&self, entity: &EntityAddress) -> Result<(), Error> {
        (self.facts.check_access)(entity)
    }

    /// Returns true if the commit can take one more step, such as the end of a job.
    pub(super) fn has_capacity(&self) -> bool {
        let own_rows = self.writes().len() + self.window.unwritten_rows();
        let derived_rows = self.record.index.changes.len() + usize::from(self.results.len > 0);
        let row_count = own_rows + derived_rows + self.message_rows();
        let rows_len = self.writes.values_len() + self.window.unwritten_len();
        let keys_len = self.writes.keys_len() + row_count * (self.name().len() + KEY_OVERHEAD);

        let takes_rows = row_count < request_rows(self.is_wide())
            && rows_len < 2 * BATCH_LEN
            && self.tally.freed_len < FREED_LEN
            && keys_len < ROW_KEYS_LEN;
        takes_rows
            && self.tally.message_count < WIDE_REPORTS
            && self.tally.messages_len < RESULTS_LEN
    }

    const fn message_rows(&self) -> usize {
        self.tally.message_count + self.facts.further_messages
    }

    /// Returns the number of rows that the commit can still take after its last step.
    pub(super) fn spare_rows(&self) -> usize {
        (request_rows(self.is_wide()) + STEP_ROWS_MAX)
            .saturating_sub(self.writes().len() + self.message_rows())
    }

    /// Counts bytes beside jobs against the quota.
    pub(super) const fn count_added(&mut self, len: usize) {
        self.tally.added_len += len;
    }

    /// Counts the length of deleted jobs or results.
    pub(super) const fn count_freed(&mut self, len: usize) {
        self.tally.freed_len += len;
    }

    /// Lets a full store refuse the commit, because its rows can wait.
    pub(super) const fn require_space(&mut self) {
        self.tally.needs_space = true;
    }

    /// Sends a report or a receipt.
    pub(super) fn tell(&mut self, to: EntityAddress, message: EntityMessage) -> Result<(), Error> {
        self.tally.message_count += 1;
        self.tally.messages_len += message.body.len();
        self.actions.tell(to, message)
    }

    pub(super) fn set_reminder(&mut self, at_ms: u64) -> Result<(), Error> {
        self.record.timer_ms = Some(at_ms);
        self.actions.remind("timer", Duration::from_millis(at_ms), None, Request::Timer.message())
    }

    /// Deletes the entity of the queue after this commit.
    pub(super) fn delete_queue(&mut self) {
        self.actions.expire_now();
    }

    /// Leaves work for the time after this step, behind the other follow-ups.
    pub(super) fn follow_up(&mut self, work: impl Into<FollowUp>) {
        self.follow_ups.push_back(work.into());
    }

    /// As [`follow_up`](Self::follow_up), but before all others.
    pub(super) fn follow_up_first(&mut self, work: impl Into<FollowUp>) {
        self.follow_ups.push_front(work.into());
    }

    pub(super) fn next_follow_up(&mut self) -> Option<FollowUp> {
        self.follow_ups.pop_front()
    }

    /// Decodes a row, or names it for the operator.
    pub(super) fn decode<T>(
        &mut self,
        key: &str,
        value: &[u8],
        decoder: RowDecoder<T>,
    ) -> Option<T> {
        decoder(key, value).inspect_err(|error| self.name_undecodable(key, error)).ok()
    }

    pub(super) fn name_undecodable(&mut self, key: &str, error: &Error) {
        let named = &mut self.record.undecodable_rows;
        if named.len() < NAMED_ROWS_MAX && named.insert(key.to_owned()) {
            tracing::warn!(queue = self.name(), row = key, %error, "skipped an undecodable row of a queue");
        }
    }

    pub(super) const fn writes(&self) -> &QueueRows {
        self.writes.rows()
    }

    /// Returns the length of the written values.
    pub(super) const fn written_len(&self) -> usize {
        self.writes.values_len()
    }

    /// Writes a row, or deletes it.
    pub(super) fn set_row(&mut self, key: String, value: Option<Bytes>) {
        self.writes.set(key, value);
    }

    /// Writes a row, and notes its jobs in the index.
    pub(super) fn put_jobs(&mut self, key: String, jobs: &[JobEntry]) {
        self.record.index.insert(&key, jobs.iter().map(|job| job.id));
        self.rewrite_jobs(key, jobs);
    }

    /// Writes a row whose jobs the index already has there.
    pub(super) fn rewrite_jobs(&mut self, key: String, jobs: &[JobEntry]) {
        self.note_senders(jobs);
        self.writes.set(key, encode_jobs(jobs));
    }

    pub(super) fn note_senders(&mut self, jobs: &[JobEntry]) {
        for entity in jobs.iter().filter_map(JobEntry::entity) {
            self.record.senders.insert(&self.facts.name, entity);
        }
    }

    pub(super) fn put(&mut self, key: String, value: &impl Serialize) {
        self.writes.set(key, Some(encode(value)));
    }

    /// Returns the jobs without a claim in the order of their starts, up to the first one that is beyond the window.
    pub(super) fn next_jobs(&self) -> impl Iterator<Item = NextJob> {
        self.window.next_jobs(&self.record)
    }

    /// Notes that a row of the window has changed.
    pub(super) fn touch(&mut self, row: u64) {
        self.window.touch(row);
    }

    /// Stores a job that is not blocked: as delayed until its `due_ms`, or as the last ready one of its priority.
    pub(super) fn place(&mut self, mut job: JobEntry) {
        if let Some(due_ms) = job.due_ms
            && due_ms > self.now_ms()
        {
            let key = rows::aside(Some(due_ms), job.id);
            self.count_aside(&key);
            self.record.retries.add(&key, &job, 1);
            return self.put_jobs(key, &[job]);
        }

        job.due_ms = Some(self.now_ms());
        job.is_claimed = false;
        self.record.index.reserve(job.id);
        self.window.append(job);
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

    /// Removes a job from a row of the window. The job of a claim is absent if its row was undecodable.
    pub(super) fn take_ready(&mut self, row: u64, id: u64) -> Option<JobEntry> {
        let job = self.window.remove(row, id)?;
        self.record.count(JobState::Ready, -1);
        Some(job)
    }

    /// Finds a job in the window, without knowing its row.
    pub(super) fn find_in_window(&self, id: u64) -> Option<FoundJob> {
        let WindowJob { row, job } = self.window.search(id)?;
        Some(FoundJob::new(job.clone(), row.map_or(JobPlace::Appended, JobPlace::Window)))
    }

    /// Returns the bytes that a change of a job adds to the commit.
    pub(super) fn change_len(&self, found: &FoundJob) -> usize {
        match &found.place {
            JobPlace::Appended => 0,
            JobPlace::Window(row) => self.window.touched_len(*row),
            JobPlace::Stored { key, .. } if self.writes().contains_key(key) => 0,
            JobPlace::Stored { jobs, .. } => row_len(jobs),
        }
    }

    /// Changes a job in its row.
    pub(super) fn edit(&mut self, found: FoundJob, edit: impl FnOnce(&mut JobEntry)) {
        let id = found.job.id;
        match found.place {
            JobPlace::Appended => edit(still_there(self.window.get_appended(id))),
            JobPlace::Window(row) => {
                edit(still_there(self.window.get(row, id)));
                self.window.touch(row);
            }
            JobPlace::Stored { key, mut jobs, .. } => {
                edit(still_there(jobs.iter_mut().find(|job| job.id == id)));
                self.rewrite_jobs(key, &jobs);
            }
        }
    }

    /// Removes a job that does not run from its row.
    pub(super) fn take(&mut self, found: FoundJob) -> JobEntry {
        debug_assert!(!found.job.is_claimed, "a job leaves its row only after its claim");
        self.record.count(found.state(), -1);

        let FoundJob { job, place } = found;
        match place {
            JobPlace::Appended => still_there(self.window.remove_appended(job.id)),
            JobPlace::Window(row) => still_there(self.window.remove(row, job.id)),
            JobPlace::Stored { key, mut jobs, .. } => {
                jobs.retain(|other| other.id != job.id);
                self.record.retries.add(&key, &job, -1);
                self.rewrite_jobs(key, &jobs);
                job
            }
        }
    }

    /// Has the changed ready rows written and the window completed, after this step and its other follow-ups.
    pub(super) fn flush(&mut self) {
        self.follow_up(FollowUp::Flush);
    }

    /// Does the first step of a [flush](Self::flush).
    pub(super) fn write_ready_rows(&mut self) {
        let appended = self.window.drain_unwritten(|row, jobs| {
            for entity in jobs.iter().filter_map(JobEntry::entity) {
                self.record.senders.insert(&self.facts.name, entity);
            }
            self.writes.set(rows::numbered(READY, row), encode_jobs(jobs));
        });

        for AppendedRow { priority, jobs, .. } in appended {
            let row = sections::next_row(self.record.end_row, priority);
            self.put_jobs(rows::numbered(READY, row), &jobs);
            self.record.first_row = self.record.first_row.min(row);
            self.record.end_row = sections::end_after(self.record.end_row, row);
            self.window.push(row, jobs);
        }

        self.window.skip_absent(&self.record);
        self.complete_window();
    }

    /// Adds the next page of a section to the window.
    pub(super) fn extend_window(&mut self, section: ReadySection, page: &RowPage) {
        let end = match page.rows.last() {
            Some((last, _)) if page.has_more => serial_of(rows::number_of(last)) + 1,
            _ => serial_of(self.record.end_row),
        };

        let mut decoded = BTreeMap::new();
        for (key, value) in &page.rows {
            if let Some(jobs) = self.decode(key, value, decode_jobs) {
                decoded.insert(rows::number_of(key), jobs.into());
            }
        }
        self.window.extend(&self.record, section, decoded, end);
        self.complete_window();
    }

    /// Has the next rows read that the window needs. Once it needs none, the record learns of the front of the queue.
    fn complete_window(&mut self) {
        if let Some(section) = self.window.incomplete_section(&self.record) {
            return self.follow_up_first(PagePass::LoadWindow(section));
        }

        self.record.first_row = self.window.first_row().unwrap_or(self.record.end_row);
        // The owner wakes a worker only if this time is set. A complete window has a job without a claim if any decodable
        // ready row has one.
        self.record.ready_since_ms = self.window.ready_since_ms();
    }
}

/// Returns the job that a [`FoundJob`] names.
fn still_there<T>(job: Option<T>) -> T {
    job.unwrap_or_else(|| unreachable!("a step moves a found job once, and before any other"))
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
