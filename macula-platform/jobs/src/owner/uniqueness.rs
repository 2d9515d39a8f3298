//! Merging of jobs with the same key of `unique`, and jobs that stand for their duplicates.
//!
//! A job has its key while it waits, so that its next attempt begins after each enqueue that it stands for. A job that stands
//! for several producers, by `unique` or by `once`, belongs to no entity, whose deletion would take it from the others.
//!
//! The *window* is the first ready rows, in memory. The *senders* are the kinds of the entities that have jobs here. A job is
//! *blocked* while it waits for earlier jobs with its key.

use super::inheritance;
use super::lookup::row_of;
use super::sections::{ReadySection, lowest_priority};
use super::step::{StepStop, TxnReader};
use super::txn::{FoundJob, QueueTxn, ROW_KEY_LEN};
use crate::priority::Priority;
use crate::rows::{self, JobEntry};
use crate::status::JobState;

/// Result of the attempt to let an earlier job stand for a new one.
pub(super) enum JobSharing {
    /// The earlier job has ended, or stands for the new one. Often it needs no change for that.
    Shared(Option<Box<EarlierJobChange>>),
    /// The entity of the earlier job is deleted, so that job does not run.
    Erased,
    /// The index cannot tell yet where the earlier job is.
    Unindexed,
    /// The commit has no space for the row of the earlier job.
    NoSpace,
}

/// Change with which an earlier job stands for a new one. It writes no more rows than the new job would.
pub(super) struct EarlierJobChange {
    found: FoundJob,
    /// True if the job leaves its entity, because another producer relies on it too.
    detaches: bool,
    /// Time and priority of the new job, where these are more urgent.
    due_ms: Option<u64>,
    priority: Option<Priority>,
    /// Bytes that the change writes beyond those of the new job.
    pub(super) further_len: usize,
}

/// Result of the search for an earlier job.
enum EarlierJob {
    Found(Box<FoundJob>),
    /// The job has ended, or no change can be needed.
    Irrelevant,
    Unindexed,
}

/// Lets a job with the same key of `once` stand for a new one. `spare_len` has the bytes that this may write beyond that job.
pub(super) fn share(
    txn: &TxnReader<'_>,
    earlier: u64,
    new: &JobEntry,
    spare_len: usize,
) -> Result<JobSharing, StepStop> {
    let may_have_entity = !txn.record.senders.are_none();
    let earlier = find_earlier(txn, earlier, may_have_entity, |_| true)?;
    Ok(decide(txn, earlier, spare_len, |found| EarlierJobChange::sharing(txn, found, new)))
}

/// As [`share`], for a key of `unique`. The waiting job also gets the time and the priority of the new one, if these are more urgent.
pub(super) fn merge(
    txn: &TxnReader<'_>,
    waiting: u64,
    new: &JobEntry,
    spare_len: usize,
) -> Result<JobSharing, StepStop> {
    let record = &txn.record;
    let may_have_entity = !record.senders.are_none();
    let may_be_aside = record.count_of(JobState::Delayed) + record.count_of(JobState::Blocked) > 0;
    let may_be_lower = new.priority.outranks(lowest_priority(record.end_row));

    // The key of a ready row tells the priority of its jobs.
    let may_change = |row: &str| {
        let section = ReadySection::of(rows::number_of(row));
        may_have_entity
            || !row.starts_with(rows::READY)
            || new.priority.outranks(section.priority())
    };
    let earlier =
        find_earlier(txn, waiting, may_have_entity || may_be_aside || may_be_lower, may_change)?;
    Ok(decide(txn, earlier, spare_len, |found| {
        EarlierJobChange::sharing(txn, found, new).hastened(new)
    }))
}

/// Looks for a job in the window, and if `may_read` in the index. Its row is read only if that row `may_change`.
fn find_earlier(
    txn: &TxnReader<'_>,
    number: u64,
    may_read: bool,
    may_change: impl Fn(&str) -> bool,
) -> Result<EarlierJob, StepStop> {
    // The window is newer than the index.
    if let Some(found) = txn.find_in_window(number) {
        return Ok(EarlierJob::Found(Box::new(found)));
    }
    if !may_read {
        return Ok(EarlierJob::Irrelevant);
    }

    let found = match row_of(txn, number) {
        Ok(Some(row)) if may_change(&row) => txn.find_job(&row, number)?,
        Ok(_) => None,
        // The index is incomplete, which must not fail the other jobs of the batch.
        Err(StepStop::Failed(_)) => return Ok(EarlierJob::Unindexed),
        Err(stop) => return Err(stop),
    };
    Ok(found.map(Box::new).map_or(EarlierJob::Irrelevant, EarlierJob::Found))
}

fn decide(
    txn: &QueueTxn,
    earlier: EarlierJob,
    spare_len: usize,
    change_of: impl FnOnce(FoundJob) -> EarlierJobChange,
) -> JobSharing {
    let found = match earlier {
        EarlierJob::Found(found) => *found,
        EarlierJob::Irrelevant => return JobSharing::Shared(None),
        EarlierJob::Unindexed => return JobSharing::Unindexed,
    };
    if txn.record.erasures.of(found.job()).is_some() {
        return JobSharing::Erased;
    }

    let change = change_of(found);
    if !change.detaches && change.due_ms.is_none() && change.priority.is_none() {
        JobSharing::Shared(None)
    } else if change.further_len > spare_len {
        JobSharing::NoSpace
    } else {
        JobSharing::Shared(Some(Box::new(change)))
    }
}

impl EarlierJobChange {
    fn sharing(txn: &QueueTxn, found: FoundJob, new: &JobEntry) -> Self {
        let detaches = found.job().sender.is_some() && found.job().entity() != new.entity();
        let further_len = txn.change_len(&found).saturating_sub(new.encoded_len());
        Self { found, detaches, due_ms: None, priority: None, further_len }
    }

    fn hastened(mut self, new: &JobEntry) -> Self {
        let job = self.found.job();
        let is_higher = new.priority.outranks(job.priority);
        let can_hasten = match self.found.state() {
            JobState::Delayed | JobState::Blocked => true,
            JobState::Ready => is_higher,
            _ => false,
        };

        // A back-off stays, because otherwise frequent enqueues would use up all attempts during an outage.
        let is_earlier = job.attempts() == 0 && job.due_ms.is_some_and(|due_ms| new.at_ms < due_ms);
        if can_hasten {
            self.due_ms = is_earlier.then_some(new.at_ms);
            self.priority = is_higher.then_some(new.priority);
        }
        self
    }

    /// Changes the earlier job, and moves it to another row if its new time or priority needs that.
    pub(super) fn apply(self, txn: &mut QueueTxn) {
        let Self { found, detaches, due_ms, priority, .. } = self;
        let edit = |job: &mut JobEntry| {
            if detaches {
                job.sender = None;
                job.once = None;
            }
            if let Some(due_ms) = due_ms {
                job.due_ms = Some(due_ms);
                job.at_ms = job.at_ms.min(due_ms);
            }
            job.priority = priority.unwrap_or(job.priority);
        };

        // The jobs before a blocked one have to inherit its higher priority.
        if found.state() == JobState::Blocked && priority.is_some() {
            inheritance::review(txn, found.job().id);
        }

        // The key of a ready row has the priority, and that of a delayed row has the time.
        let leaves_row = match found.state() {
            JobState::Ready => priority.is_some(),
            JobState::Delayed => due_ms.is_some(),
            _ => false,
        };
        if leaves_row {
            let mut job = txn.take(found);
            edit(&mut job);
            txn.place(job);
        } else {
            txn.edit(found, edit);
        }
    }
}

/// Returns true if a job that waits for another attempt gets its key again. A job that came during the last attempt may have it.
pub(super) fn may_retake(txn: &TxnReader<'_>, job: &JobEntry) -> Result<bool, StepStop> {
    let Some(key) = job.freed.as_deref() else { return Ok(false) };

    // A job that workers cannot decode must not stand for one that they can.
    Ok(job.failures.undecoded == 0 && txn.value(&rows::unique(key))?.is_none())
}

/// Gives a job the key that the start of its attempt has freed.
pub(super) fn retake(txn: &mut QueueTxn, job: &mut JobEntry) {
    job.unique = job.freed.take().map(String::from);
    if let Some(key) = &job.unique {
        txn.count_added(ROW_KEY_LEN + key.len());
        txn.put(rows::unique(key), &job.id);
    }
}
