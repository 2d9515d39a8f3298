//! Inheritance of priorities within a key: a job takes the priority of a more urgent one that is blocked behind it.
//!
//! The row of a key names its latest active job, and its last urgent blocked ones. Both are only hints, because jobs are
//! cancelled without a look at that row, and an owner of release 0.4.0 leaves the hints as they are. So each use reads the job.
//!
//! A job inherits when it is unblocked or delayed. A job that is already active when the urgent one arrives is *outranked*: the
//! record notes it, and the reminder raises it. The commit of the enqueue could not take the rows of all such jobs.
//!
//! With a `per_key_max` above one, only the latest active job is raised. Its end unblocks the next job, which inherits too.

use macula_platform_entity::Error;

use super::lookup::{self, row_of};
use super::step::{OwnerStep, QueueRow, StepProgress, StepStop, TxnReader};
use super::txn::{FoundJob, QueueTxn};
use crate::priority::Priority;
use crate::record::JobClaim;
use crate::rows::{self, ActiveJob, JobEntry, KeyRow, decode_jobs};
use crate::status::JobState;

/// Maximum number of outranked jobs in the record. A further one keeps its priority until the next urgent job of its key.
const OUTRANKED_MAX: usize = 4_096;

/// Number of outranked jobs whose rows are read together.
const PREFETCHED: usize = 16;

/// Part of the reminder that raises the outranked jobs, as far as the commit takes them.
#[derive(Default)]
pub(super) struct RaiseOperation {
    /// Number of the jobs that this request has looked at.
    seen: usize,
}

/// Findings about the first outranked job.
pub(super) enum RaiseStep {
    /// The job is ready or delayed, and gets this priority.
    Raise { found: Box<FoundJob>, key: KeyedRow, priority: Priority },
    /// A merge has raised the blocked job with this number, so the jobs before it inherit.
    NoteBlocked { key: KeyedRow, number: u64, priority: Priority },
    /// The job runs or has ended, or no urgent job is behind it any more.
    Skip,
    /// No job is left, the commit is full, or the index cannot find the job yet.
    Stop,
}

/// Row of a key, with its name in the store.
pub(super) struct KeyedRow {
    name: String,
    row: KeyRow,
}

/// Returns the highest priority among a job and the blocked jobs of its key.
pub(super) fn inherited(
    txn: &TxnReader<'_>,
    key: &str,
    row: &KeyRow,
    own: Priority,
) -> Result<Priority, StepStop> {
    // The field of the priority would need space.
    if txn.saves_space() {
        return Ok(own);
    }

    let urgent_rows = || row.urgent_numbers(own).map(|number| rows::blocked(key, number));
    txn.prefetch(urgent_rows())?;

    let mut highest = own;
    for name in urgent_rows() {
        if let QueueRow::Found(jobs) = txn.get(&name, decode_jobs)? {
            highest = jobs.iter().map(|job| job.priority).fold(highest, Priority::higher);
        }
    }
    Ok(highest)
}

/// As [`inherited`], for a job of any kind whose key has not been read.
pub(super) fn inherited_by(txn: &TxnReader<'_>, job: &JobEntry) -> Result<Priority, StepStop> {
    let Some(key) = &job.key else { return Ok(job.priority) };
    match txn.get(&rows::key_row(key), KeyRow::decode)? {
        QueueRow::Found(row) => inherited(txn, key, &row, job.priority),
        QueueRow::Absent | QueueRow::Undecodable => Ok(job.priority),
    }
}

/// Stores a job that is no longer blocked, and notes it in the row of its key.
pub(super) fn activate(txn: &mut QueueTxn, row: &mut KeyRow, job: JobEntry) {
    row.active += 1;
    // A full store has no space for a further field.
    if row.latest.is_some() || !txn.saves_space() {
        row.latest = Some(ActiveJob { job: job.id, priority: job.priority });
    }
    txn.place(job);
}

/// Has the active job of a key raised, if a blocked job with this priority outranks it.
pub(super) fn raise_for(txn: &mut QueueTxn, row: &KeyRow, blocked: Priority) {
    if let Some(latest) = row.latest
        && blocked.outranks(latest.priority)
    {
        review(txn, latest.job);
    }
}

/// Ends a claim whose job keeps its place. An urgent job that has arrived during the claim has not raised it.
pub(super) fn unclaim(txn: &mut QueueTxn, claim: JobClaim) {
    txn.window.set_claimed(claim, false);

    let has_key = txn.window.find(claim.row, claim.job).is_some_and(|job| job.key.is_some());
    if has_key && txn.record.count_of(JobState::Blocked) > 0 && !txn.saves_space() {
        review(txn, claim.job);
    }
}

/// Has the reminder compare a job with the others of its key.
pub(super) fn review(txn: &mut QueueTxn, job: u64) {
    if txn.record.outranked.len() < OUTRANKED_MAX {
        txn.record.outranked.insert(job);
    }
}

impl OwnerStep for RaiseOperation {
    type Read = RaiseStep;
    type Reply = ();

    fn read(&self, txn: &TxnReader<'_>) -> Result<RaiseStep, StepStop> {
        let outranked = &txn.record.outranked;
        let Some(job) = outranked.first().copied() else { return Ok(RaiseStep::Stop) };
        // A job that moves to a row of its own would need space.
        if txn.saves_space() {
            return Ok(RaiseStep::Skip);
        }
        if !txn.has_capacity() {
            return Ok(RaiseStep::Stop);
        }

        if self.seen.is_multiple_of(PREFETCHED) {
            lookup::prefetch_jobs(
                txn,
                &Vec::from_iter(outranked.iter().copied().take(PREFETCHED)),
            )?;
        }
        match find(txn, job) {
            Ok(Some(found)) => compare(txn, found),
            Ok(None) => Ok(RaiseStep::Skip),
            // The reminder also builds the index, and then finds the job.
            Err(StepStop::Failed(Error::Overloaded(_))) => Ok(RaiseStep::Stop),
            Err(stop) => Err(stop),
        }
    }

    fn change(&mut self, txn: &mut QueueTxn, step: RaiseStep) -> Result<StepProgress<()>, Error> {
        if matches!(step, RaiseStep::Stop) {
            return Ok(StepProgress::Done(()));
        }
        txn.record.outranked.pop_first();
        self.seen += 1;

        match step {
            RaiseStep::Raise { found, mut key, priority } => {
                key.row.latest = Some(ActiveJob { job: found.job().id, priority });
                txn.set_row(key.name, key.row.to_value());
                raise(txn, *found, priority);
            }
            RaiseStep::NoteBlocked { mut key, number, priority } => {
                key.row.note_blocked(number, priority);
                raise_for(txn, &key.row, priority);
                txn.set_row(key.name, key.row.to_value());
            }
            RaiseStep::Skip | RaiseStep::Stop => {}
        }
        Ok(StepProgress::Continue)
    }
}

fn find(txn: &TxnReader<'_>, job: u64) -> Result<Option<FoundJob>, StepStop> {
    // The window is newer than the index.
    if let Some(found) = txn.find_in_window(job) {
        return Ok(Some(found));
    }
    let Some(row) = row_of(txn, job)? else { return Ok(None) };
    txn.find_job(&row, job)
}

/// Compares a job with the others of its key.
fn compare(txn: &TxnReader<'_>, found: FoundJob) -> Result<RaiseStep, StepStop> {
    let own = found.job().priority;
    let Some(key) = &found.job().key else { return Ok(RaiseStep::Skip) };
    let name = rows::key_row(key);
    let QueueRow::Found(row) = txn.get(&name, KeyRow::decode)? else { return Ok(RaiseStep::Skip) };

    if let Some(number) = found.blocked_number() {
        return Ok(RaiseStep::NoteBlocked { key: KeyedRow { name, row }, number, priority: own });
    }

    // A job that runs inherits if it is delayed for another attempt, or given back.
    let priority = inherited(txn, key, &row, own)?;
    let waits = matches!(found.state(), JobState::Ready | JobState::Delayed);
    if waits && priority.outranks(own) {
        return Ok(RaiseStep::Raise {
            found: Box::new(found),
            key: KeyedRow { name, row },
            priority,
        });
    }
    Ok(RaiseStep::Skip)
}

fn raise(txn: &mut QueueTxn, found: FoundJob, priority: Priority) {
    // The key of a ready row has the priority of its jobs.
    if found.state() == JobState::Ready {
        let job = txn.take(found);
        txn.place(JobEntry { priority, ..job });
    } else {
        txn.edit(found, |job| job.priority = priority);
    }
}
