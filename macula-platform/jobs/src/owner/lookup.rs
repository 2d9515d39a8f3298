//! Search for a job by its number.
//!
//! The *index* maps the number of a job to its row, and a *pass* builds it if it is incomplete. The *window* is the first ready
//! rows, in memory. A result is *dropped* if the queue had no space to keep it for its whole time.

use std::collections::{BTreeMap, BTreeSet};

use macula_platform_entity::{Error, RowPage};

use super::indexing;
use super::repair::{self, stored};
use super::step::{OwnerStep, ReadPreparation, StepProgress, StepStop, TxnReader};
use super::txn::{FoundJob, QueueTxn, UnindexedJobs};
use crate::index::{groups, page_of, slot_of};
use crate::limits::{AWAITED_JOBS_MAX, BATCH_LEN};
use crate::rows::{self, DEAD, JobEntry, RESULT, decode_jobs};
use crate::status::{JobState, StoredJob};
use crate::wire::{ClaimedJob, EndedJob, EndedJobsReply, JobRepair};

/// Number of full pages of rows that one request reads in place of an incomplete index.
const SEARCH_PAGES_MAX: usize = 4;

/// Maximum number of rows that one request reads for awaited jobs.
const ENDED_ROWS_MAX: usize = 32;

/// Copy of a job, with its place.
pub(super) struct LocatedJob {
    /// For a job that is `Done` or `Cancelled`, the row has only its result.
    pub(super) state: JobState,
    pub(super) row: String,
    pub(super) job: JobEntry,
}

/// Retry or deletion of one job. The reply is false if the queue has at most its result.
pub(super) struct ChangeOneOperation {
    pub(super) repair: JobRepair,
    pub(super) number: u64,
}

/// Knowledge of the index about one job.
enum IndexEntry {
    Row(String),
    Removed,
    /// While the index is built, the job may be in a row that the pass has not reached.
    Absent,
}

/// Finds a job or its result; `None` if the queue has neither.
///
/// Fails with [`Error::Overloaded`] if the job may be in the part of a large queue that is not indexed yet.
pub(super) fn locate(txn: &TxnReader<'_>, number: u64) -> Result<Option<LocatedJob>, StepStop> {
    debug_assert!(
        txn.window.unwritten_rows() == 0 && txn.results.jobs.is_empty(),
        "the index lacks the jobs that this request has moved"
    );
    let Some(row) = row_of(txn, number)? else { return Ok(None) };

    // A job at the front of the queue costs no read, however often a program asks for it.
    let is_ready = row.starts_with(rows::READY);
    let job = match txn.window.find(rows::number_of(&row), number) {
        Some(job) if is_ready => Some(job.clone()),
        _ => read_jobs(txn, &row)?.into_iter().find(|job| job.id == number),
    };
    Ok(job.and_then(|job| located(txn, row, job)))
}

/// Returns a job as operators see it.
pub(super) fn get(txn: &TxnReader<'_>, number: u64) -> Result<Option<StoredJob>, StepStop> {
    let found = locate(txn, number)?;
    Ok(found.map(|found| shown(txn, found)))
}

impl OwnerStep for ChangeOneOperation {
    type Read = Option<FoundJob>;
    type Reply = bool;

    fn read(&self, txn: &TxnReader<'_>) -> Result<Option<FoundJob>, StepStop> {
        let Some(LocatedJob { state, row, job }) = locate(txn, self.number)? else {
            return Ok(None);
        };
        if job.result.is_some() {
            return Ok(None);
        }
        if let Some(reason) = self.repair.refusal(state, job.failures.is_reported) {
            let id = rows::job_id(txn.name(), self.number);
            return Err(Error::Conflict(format!("the job {id} {reason}")).into());
        }
        txn.find_job(&row, self.number)
    }

    fn change(
        &mut self,
        txn: &mut QueueTxn,
        found: Self::Read,
    ) -> Result<StepProgress<bool>, Error> {
        let Some(found) = found else { return Ok(StepProgress::Done(false)) };
        repair::apply(txn, self.repair, found)?;
        Ok(StepProgress::Done(true))
    }
}

/// Returns those of some jobs that run or have ended. A job that waits or runs costs no read beside the index.
pub(super) fn ended(txn: &TxnReader<'_>, numbers: &[u64]) -> Result<EndedJobsReply, StepStop> {
    if numbers.len() > AWAITED_JOBS_MAX {
        let reason = format!("a request may ask for at most {AWAITED_JOBS_MAX} jobs");
        return Err(Error::Invalid(reason).into());
    }
    indexing::prefetch(txn, numbers.iter().copied().map(page_of))?;

    let mut reply = EndedJobsReply::default();
    let mut running = Vec::new();
    let mut by_row = BTreeMap::<String, Vec<u64>>::new();
    for number in numbers.iter().copied() {
        match row_of(txn, number)? {
            Some(row) if row.starts_with(RESULT) || row.starts_with(DEAD) => {
                by_row.entry(row).or_default().push(number);
            }
            Some(row) if row.starts_with(rows::READY) => {
                let claim = txn.record.claim_to(rows::number_of(&row), number);
                running.extend(claim.map(|(_, worker)| ClaimedJob { number, node: worker.node }));
            }
            // The job is delayed or blocked.
            Some(_) => {}
            None => {
                let is_dropped = txn.record.retention.may_have_dropped(number, txn.now_ms());
                reply.jobs.push(EndedJob { number, job: Ok(None), is_dropped });
            }
        }
    }
    reply.running = Some(running);
    txn.prefetch(by_row.keys().take(ENDED_ROWS_MAX).cloned())?;

    let mut len = 0;
    for (count, (row, numbers)) in by_row.into_iter().enumerate() {
        if count >= ENDED_ROWS_MAX || len >= BATCH_LEN {
            reply.has_more = true;
            break;
        }

        // An undecodable row fails only the waits for its own jobs.
        let mut jobs = match read_jobs(txn, &row) {
            Err(StepStop::Failed(error)) => Err(error),
            read => Ok(read?),
        };
        for number in numbers {
            let job = jobs.as_mut().map_err(|error| error.clone()).map(|jobs| {
                let job = jobs.swap_remove(jobs.iter().position(|job| job.id == number)?);
                len += job.encoded_len();
                let found = located(txn, row.clone(), job)?;
                Some(shown(txn, found))
            });
            reply.jobs.push(EndedJob { number, job, is_dropped: false });
        }
    }
    Ok(reply)
}

fn shown(txn: &QueueTxn, found: LocatedJob) -> StoredJob {
    stored(txn, found.state, found.row, found.job)
}

fn read_jobs(txn: &TxnReader<'_>, row: &str) -> Result<Vec<JobEntry>, StepStop> {
    let Some(value) = txn.value(row)? else { return Ok(Vec::new()) };
    Ok(decode_jobs(row, &value)?)
}

/// Adds the state to a job. The result of a deleted entity counts as absent, also before the pass has removed it.
fn located(txn: &QueueTxn, row: String, job: JobEntry) -> Option<LocatedJob> {
    let state = match &job.result {
        Some(_) if txn.record.erasures.of(&job).is_some() => return None,
        Some(result) if result.is_cancelled => JobState::Cancelled,
        Some(_) => JobState::Done,
        None => rows::state_of(&row)?,
    };

    let is_running =
        state == JobState::Ready && txn.window.is_claimed(rows::number_of(&row), job.id);
    Some(LocatedJob { state: if is_running { JobState::Running } else { state }, row, job })
}

/// Returns the row of a job. If this request has ended the job or made it ready, that may be its former row, or none.
pub(super) fn row_of(txn: &TxnReader<'_>, number: u64) -> Result<Option<String>, StepStop> {
    match look_in_index(txn, number)? {
        IndexEntry::Row(row) => Ok(Some(row)),
        IndexEntry::Removed => Ok(None),
        IndexEntry::Absent => search(txn, number),
    }
}

/// Reads the rows of jobs that have not ended, as far as the index has them and the window does not.
pub(super) fn prefetch_jobs(txn: &TxnReader<'_>, numbers: &[u64]) -> Result<(), StepStop> {
    indexing::prefetch(txn, numbers.iter().copied().map(page_of))?;

    let mut unread = BTreeSet::new();
    for number in numbers.iter().copied() {
        let IndexEntry::Row(row) = look_in_index(txn, number)? else { continue };
        let Some(state) = rows::state_of(&row) else { continue };
        let is_in_window = state == JobState::Ready && txn.window.covers(rows::number_of(&row));
        if !is_in_window {
            unread.insert(row);
        }
    }
    txn.prefetch(unread)
}

fn look_in_index(txn: &TxnReader<'_>, number: u64) -> Result<IndexEntry, StepStop> {
    let entry = |row: &[u8]| IndexEntry::Row(String::from_utf8_lossy(row).into_owned());
    let changes = txn.record.index.changes.get(&page_of(number));
    if let Some(row) = changes.and_then(|changes| changes.get(&slot_of(number))) {
        return Ok(if row.is_empty() { IndexEntry::Removed } else { entry(row) });
    }

    let page = indexing::read(txn, page_of(number))?;
    let groups = groups(&page).ok_or(StepStop::Unprepared(ReadPreparation::ResetIndex))?;
    let group = groups.iter().find(|group| group.slots.contains(&slot_of(number)));
    Ok(group.map_or(IndexEntry::Absent, |group| entry(group.row)))
}

/// Looks for a job in the rows that the index lacks. The transaction keeps the pages that it has read for that.
fn search(txn: &TxnReader<'_>, number: u64) -> Result<Option<String>, StepStop> {
    let seen = txn.unindexed.as_ref();
    let row = seen.and_then(|seen| seen.rows.get(&number));
    if row.is_some() || unindexed_cursor(txn).is_none() {
        return Ok(row.cloned());
    }

    if seen.is_some_and(|seen| seen.pages >= SEARCH_PAGES_MAX) {
        let reason = format!("the queue {:?} still indexes its jobs: try again later", txn.name());
        return Err(Error::Overloaded(reason).into());
    }
    Err(StepStop::Unprepared(ReadPreparation::SearchUnindexed))
}

/// Returns the first key that neither the index nor the search of this request has reached; `None` if no row is left.
pub(super) fn unindexed_cursor(txn: &QueueTxn) -> Option<&str> {
    match &txn.unindexed {
        Some(seen) => seen.cursor.as_deref(),
        None if txn.record.index.is_stale() => Some(RESULT),
        None => txn.record.index.cursor.as_deref(),
    }
}

/// Notes the jobs of the page at that key.
pub(super) fn add_unindexed(txn: &mut QueueTxn, page: &RowPage) {
    let next_table = unindexed_cursor(txn).and_then(indexing::next_table);
    let mut seen: UnindexedJobs = txn.unindexed.take().unwrap_or_default();
    seen.pages += usize::from(page.has_more);
    seen.cursor = rows::after_page(page).or(next_table);

    for (row, value) in &page.rows {
        let jobs = txn.decode(row, value, decode_jobs).unwrap_or_default();
        seen.rows.extend(jobs.iter().map(|job| (job.id, row.clone())));
    }
    txn.unindexed = Some(seen);
}
