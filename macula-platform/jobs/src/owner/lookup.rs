//! Search for a job by its number.

use std::collections::{BTreeMap, BTreeSet};

use macula_platform_entity::Error;

use super::repair::{self, stored};
use super::txn::{QueueTxn, UnindexedJobs};
use super::view::{MissingRows, StepStop};
use super::{indexing, retention};
use crate::index::{groups, page_of, slot_of};
use crate::limits::{AWAITED_JOBS_MAX, BATCH_LEN};
use crate::rows::{self, DEAD, JobEntry, RESULT, decode_jobs};
use crate::status::{JobState, StoredJob};
use crate::wire::{EndedJob, EndedJobsReply, JobRepair};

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

/// Knowledge of the index about one job.
enum IndexEntry {
    Row(String),
    Removed,
    /// While the index is built, the job may be in a row that the pass has not reached.
    Absent,
}

/// Finds a job or its result; `None` if the queue has neither. The step that calls this has left no move so far.
///
/// Fails with [`Error::Overloaded`] if the job may be in the part of a large queue that is not indexed yet.
pub(super) fn locate(txn: &mut QueueTxn, number: u64) -> Result<Option<LocatedJob>, StepStop> {
    let Some(row) = row_of(txn, number)? else { return Ok(None) };
    let jobs = read_jobs(txn, &row)?;
    Ok(jobs.into_iter().find(|job| job.id == number).and_then(|job| located(txn, row, job)))
}

/// Returns a job as operators see it.
pub(super) fn get(txn: &mut QueueTxn, number: u64) -> Result<Option<StoredJob>, StepStop> {
    let found = locate(txn, number)?;
    Ok(found.map(|found| shown(txn, found)))
}

/// Retries or deletes a job. Returns false if the queue has at most its result.
pub(super) fn change(txn: &mut QueueTxn, repair: JobRepair, number: u64) -> Result<bool, StepStop> {
    let found = locate(txn, number)?.filter(|found| found.job.result.is_none());
    let Some(LocatedJob { state, row, job }) = found else { return Ok(false) };
    if let Some(reason) = repair.refusal(state, job.failures.is_reported) {
        let id = rows::job_id(&txn.name, number);
        return Err(Error::Conflict(format!("the job {id} {reason}")).into());
    }

    let Some(job) = txn.take(state, &row, |job| job.id == number)? else { return Ok(false) };
    repair::apply(txn, repair, state, job)?;
    Ok(true)
}

/// Returns those of some jobs that have ended. A job that waits or runs costs no read beside the index.
pub(super) fn ended(txn: &mut QueueTxn, numbers: &[u64]) -> Result<EndedJobsReply, StepStop> {
    if numbers.len() > AWAITED_JOBS_MAX {
        let reason = format!("a request may ask for at most {AWAITED_JOBS_MAX} jobs");
        return Err(Error::Invalid(reason).into());
    }
    indexing::prefetch(txn, numbers.iter().copied().map(page_of))?;

    let mut reply = EndedJobsReply::default();
    let mut by_row = BTreeMap::<String, Vec<u64>>::new();
    for number in numbers.iter().copied() {
        match row_of(txn, number)? {
            Some(row) if row.starts_with(RESULT) || row.starts_with(DEAD) => {
                by_row.entry(row).or_default().push(number);
            }
            Some(_) => {}
            None => {
                let is_dropped = txn.record.retention.may_have_dropped(number, txn.now_ms);
                reply.jobs.push(EndedJob { number, job: Ok(None), is_dropped });
            }
        }
    }
    txn.rows.prefetch(by_row.keys().take(ENDED_ROWS_MAX).cloned().collect())?;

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

fn read_jobs(txn: &QueueTxn, row: &str) -> Result<Vec<JobEntry>, StepStop> {
    let Some(value) = txn.rows.get(row)? else { return Ok(Vec::new()) };
    Ok(decode_jobs(row, &value)?)
}

/// Adds the state to a job. The result of a deleted entity counts as absent, also before the pass has removed it.
fn located(txn: &mut QueueTxn, row: String, job: JobEntry) -> Option<LocatedJob> {
    let state = match &job.result {
        Some(_) if txn.record.erasures.of(&job).is_some() => return None,
        Some(result) if result.is_cancelled => JobState::Cancelled,
        Some(_) => JobState::Done,
        None => rows::state_of(&row)?,
    };

    let is_running = state == JobState::Ready
        && txn.window.get(rows::number_of(&row), job.id).is_some_and(|job| job.is_claimed);
    Some(LocatedJob { state: if is_running { JobState::Running } else { state }, row, job })
}

fn row_of(txn: &mut QueueTxn, number: u64) -> Result<Option<String>, StepStop> {
    // Ready jobs and results of this request get their rows only now.
    txn.flush()?;
    retention::write_results(txn);
    stored_row_of(txn, number)
}

/// Returns the row of a job. If this request has ended the job or made it ready, that may be its former row, or none.
pub(super) fn stored_row_of(txn: &mut QueueTxn, number: u64) -> Result<Option<String>, StepStop> {
    match look_in_index(txn, number)? {
        IndexEntry::Row(row) => Ok(Some(row)),
        IndexEntry::Removed => Ok(None),
        IndexEntry::Absent => search(txn, number),
    }
}

/// Reads the rows of jobs that have not ended, as far as the index has them and the window does not.
pub(super) fn prefetch_jobs(txn: &mut QueueTxn, numbers: &[u64]) -> Result<(), MissingRows> {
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
    txn.rows.prefetch(Vec::from_iter(unread))
}

fn look_in_index(txn: &mut QueueTxn, number: u64) -> Result<IndexEntry, MissingRows> {
    let entry = |row: &[u8]| IndexEntry::Row(String::from_utf8_lossy(row).into_owned());
    let changes = txn.record.index.changes.get(&page_of(number));
    if let Some(row) = changes.and_then(|changes| changes.get(&slot_of(number))) {
        return Ok(if row.is_empty() { IndexEntry::Removed } else { entry(row) });
    }

    let page = indexing::read(txn, page_of(number))?;
    let groups = groups(&page).unwrap_or_else(|| {
        indexing::reset(&mut txn.record);
        txn.unindexed = None;
        Vec::new()
    });
    let group = groups.iter().find(|group| group.slots.contains(&slot_of(number)));
    Ok(group.map_or(IndexEntry::Absent, |group| entry(group.row)))
}

/// Looks for a job in the rows that the index lacks. The transaction keeps the progress for the next run of the step.
fn search(txn: &mut QueueTxn, number: u64) -> Result<Option<String>, StepStop> {
    let index = &txn.record.index;
    let mut seen = txn.unindexed.take().unwrap_or_else(|| {
        let cursor = if index.is_stale() { Some(RESULT.to_owned()) } else { index.cursor.clone() };
        UnindexedJobs { rows: BTreeMap::new(), cursor, pages: 0 }
    });

    let row = seen.find(txn, number);
    txn.unindexed = Some(seen);
    row
}

impl UnindexedJobs {
    fn find(&mut self, txn: &mut QueueTxn, number: u64) -> Result<Option<String>, StepStop> {
        while !self.rows.contains_key(&number)
            && let Some(cursor) = &self.cursor
        {
            if self.pages >= SEARCH_PAGES_MAX {
                let name = &txn.name;
                let reason = format!("the queue {name:?} still indexes its jobs: try again later");
                return Err(Error::Overloaded(reason).into());
            }

            let page = indexing::read_from(txn, cursor)?;
            self.pages += usize::from(page.has_more);
            self.cursor = rows::after_page(&page).or_else(|| indexing::next_table(cursor));
            for (row, value) in page.rows {
                let jobs = txn.decode(&row, &value, decode_jobs).unwrap_or_default();
                self.rows.extend(jobs.iter().map(|job| (job.id, row.clone())));
            }
        }
        Ok(self.rows.get(&number).cloned())
    }
}
