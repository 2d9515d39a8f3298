//! Merging of jobs with the same key of `unique`, and jobs that stand for their duplicates.
//!
//! A job has its key while it waits, so that its next attempt begins after each enqueue that it stands for. A job that stands
//! for several producers, by `unique` or by `once`, belongs to no entity, whose deletion would take it from the others.

use super::lookup::stored_row_of;
use super::sections::{ReadySection, lowest_priority};
use super::txn::{QueueRow, QueueTxn, ROW_KEY_LEN, WindowJob, row_len};
use super::view::{MissingRows, StepStop};
use crate::rows::{self, JobEntry, decode_jobs};
use crate::status::JobState;

/// Result of the attempt to let an earlier job stand for a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobSharing {
    /// The earlier job has ended, or no deletion of another entity can remove it.
    Shared,
    /// The entity of the earlier job is deleted, so that job does not run.
    Erased,
    /// The index cannot tell yet where the earlier job is.
    Unindexed,
    /// The commit has no space for the row of the earlier job.
    NoSpace,
}

/// Gives a waiting job the time and the priority of a new one, where these are more urgent. Returns false if this request cannot.
///
/// The move writes no more rows than the new job would. `spare_len` has the bytes that it may write beyond that job.
pub(super) fn merge(
    txn: &mut QueueTxn,
    waiting: u64,
    new: &JobEntry,
    spare_len: &mut usize,
) -> Result<bool, StepStop> {
    if share(txn, waiting, new, spare_len)? != JobSharing::Shared {
        return Ok(false);
    }

    if let Some(priority) = txn.window.appended_priority(waiting) {
        if new.priority.outranks(priority)
            && let Some(job) = txn.take_appended(waiting)
        {
            txn.place(JobEntry { priority: new.priority, ..job });
        }
        return Ok(true);
    }

    let aside = txn.record.count_of(JobState::Delayed) + txn.record.count_of(JobState::Blocked);
    if aside == 0 && !new.priority.outranks(lowest_priority(txn.record.end_row)) {
        return Ok(true);
    }
    let Some(row) = indexed_row(txn, waiting)? else { return Ok(false) };
    let outranks_row = || new.priority.outranks(ReadySection::of(rows::number_of(&row)).priority());
    let state = match rows::state_of(&row) {
        Some(state @ (JobState::Delayed | JobState::Blocked)) => state,
        Some(JobState::Ready) if outranks_row() => JobState::Ready,
        _ => return Ok(true),
    };

    let QueueRow::Found(mut jobs) = txn.get(&row, decode_jobs)? else { return Ok(true) };
    let written_len = if txn.has_changed(state, &row) { 0 } else { row_len(&jobs) };
    let Some(job) = jobs.iter_mut().find(|job| job.id == waiting) else { return Ok(true) };
    // A back-off holds, because otherwise frequent enqueues would use up all attempts during an outage.
    let is_earlier = job.attempts() == 0 && job.due_ms.is_some_and(|due_ms| new.at_ms < due_ms);
    let is_higher = new.priority.outranks(job.priority);
    if !is_earlier && !is_higher {
        return Ok(true);
    }

    if !spend(spare_len, written_len, new) {
        return Ok(false);
    }

    let hasten = |job: &mut JobEntry| {
        if is_earlier {
            job.due_ms = Some(new.at_ms);
            job.at_ms = job.at_ms.min(new.at_ms);
        }
        if is_higher {
            job.priority = new.priority;
        }
    };
    let keeps_row = state == JobState::Blocked || (state == JobState::Delayed && !is_earlier);
    if keeps_row {
        hasten(job);
        txn.rewrite_jobs(row, &jobs);
    } else if let Some(mut job) = txn.take(state, &row, |job| job.id == waiting)? {
        hasten(&mut job);
        txn.place(job);
    }
    Ok(true)
}

/// Takes a job from its entity if another producer relies on it too.
///
/// A second run of the step finds the job without an entity, and changes nothing.
pub(super) fn share(
    txn: &mut QueueTxn,
    earlier: u64,
    new: &JobEntry,
    spare_len: &mut usize,
) -> Result<JobSharing, StepStop> {
    // The window is newer than the stored form of its rows.
    if let Some(WindowJob { row, job, written_len }) = txn.window.search(earlier) {
        if txn.record.erasures.of(job).is_some() {
            return Ok(JobSharing::Erased);
        }
        if !has_other_sender(job, new) {
            return Ok(JobSharing::Shared);
        }
        if !spend(spare_len, written_len, new) {
            return Ok(JobSharing::NoSpace);
        }

        detach(job);
        if let Some(row) = row {
            txn.touch(row);
        }
        return Ok(JobSharing::Shared);
    }

    if txn.record.senders.are_none() {
        return Ok(JobSharing::Shared);
    }
    let Some(row) = indexed_row(txn, earlier)? else { return Ok(JobSharing::Unindexed) };
    let Some(state) = rows::state_of(&row) else { return Ok(JobSharing::Shared) };
    let QueueRow::Found(mut jobs) = txn.get(&row, decode_jobs)? else {
        return Ok(JobSharing::Shared);
    };
    let written_len = if txn.has_changed(state, &row) { 0 } else { row_len(&jobs) };
    let Some(job) = jobs.iter_mut().find(|job| job.id == earlier) else {
        return Ok(JobSharing::Shared);
    };
    if txn.record.erasures.of(job).is_some() {
        return Ok(JobSharing::Erased);
    }
    if !has_other_sender(job, new) {
        return Ok(JobSharing::Shared);
    }
    if !spend(spare_len, written_len, new) {
        return Ok(JobSharing::NoSpace);
    }

    detach(job);
    txn.rewrite_jobs(row, &jobs);
    Ok(JobSharing::Shared)
}

fn has_other_sender(earlier: &JobEntry, new: &JobEntry) -> bool {
    earlier.sender.is_some() && earlier.entity() != new.entity()
}

fn detach(job: &mut JobEntry) {
    job.sender = None;
    job.once = None;
}

/// Returns the row of a job, which is empty if it has none; `None` if the index cannot tell yet.
fn indexed_row(txn: &mut QueueTxn, job: u64) -> Result<Option<String>, StepStop> {
    match stored_row_of(txn, job) {
        // The index is incomplete, which must not fail the other jobs of the batch.
        Err(StepStop::Failed(_)) => Ok(None),
        found => Ok(Some(found?.unwrap_or_default())),
    }
}

/// Takes the bytes that a request writes in place of a new job from `spare_len`. Returns false if that has too few.
fn spend(spare_len: &mut usize, written_len: usize, new: &JobEntry) -> bool {
    let further_len = written_len.saturating_sub(new.encoded_len());
    let Some(left_len) = spare_len.checked_sub(further_len) else { return false };
    *spare_len = left_len;
    true
}

/// Gives a job that waits for another attempt its key again, unless a job that came during the last attempt has it.
pub(super) fn retake(txn: &mut QueueTxn, job: &mut JobEntry) -> Result<(), MissingRows> {
    // A job that workers cannot decode must not stand for one that they can.
    if txn.saves_space || job.failures.undecoded > 0 {
        return Ok(());
    }
    let Some(key) = job.freed.as_deref() else { return Ok(()) };

    let row = rows::unique(key);
    if txn.rows.get(&row)?.is_none() {
        txn.added_len += ROW_KEY_LEN + key.len();
        txn.put(row, &job.id);
        job.unique = job.freed.take().map(String::from);
    }
    Ok(())
}
