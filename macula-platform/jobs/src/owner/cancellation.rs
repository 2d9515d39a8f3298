//! Cancellation of jobs.
//!
//! A job that waits ends at once. A job that runs only gets a mark, and ends when its claim does: by a result, by its return, or
//! with the lease. So the job keeps its key's turn and its share of the limits while its handler may run, and ends only once.

use macula_platform_entity::Error;

use super::lookup::{LocatedJob, locate};
use super::txn::QueueTxn;
use super::view::StepStop;
use super::{early_cancels, lifecycle};
use crate::record::JobClaim;
use crate::rows::{self, JobEntry};
use crate::status::JobState;

/// Error in the report and the result of a cancelled job.
const CANCELLED: &str = "the job was cancelled";

pub(super) struct CancelOperation {
    pub(super) job: u64,
    pub(super) is_call: bool,
}

impl CancelOperation {
    /// Returns false if the job has ended before.
    pub(super) fn step(&self, txn: &mut QueueTxn) -> Result<bool, StepStop> {
        let found = match locate(txn, self.job) {
            // A refused message would hold up all later ones, and a job in an undecodable row does not run.
            Err(StepStop::Failed(Error::Undecodable(error))) if !self.is_call => {
                let job = rows::job_id(&txn.name, self.job);
                tracing::warn!(job, error, "dropped the cancellation of an undecodable job");
                None
            }
            found => found?,
        };
        let Some(LocatedJob { state, row, .. }) = found else {
            // A caller waits for the arrival of the job, which a message cannot do.
            if !self.is_call {
                early_cancels::mark(txn, self.job)?;
            }
            return Ok(false);
        };

        match state {
            JobState::Dead | JobState::Done | JobState::Cancelled => return Ok(false),
            JobState::Running => self.mark(txn, rows::number_of(&row)),
            JobState::Ready | JobState::Delayed | JobState::Blocked => {
                let Some(job) = txn.take(state, &row, |job| job.id == self.job)? else {
                    return Ok(false);
                };
                lifecycle::cancel(txn, state, job, CANCELLED)?;
            }
        }
        Ok(true)
    }

    fn mark(&self, txn: &mut QueueTxn, row: u64) {
        if let Some(job) = txn.window.get(row, self.job) {
            job.is_cancelled = true;
        }
        txn.touch(row);
        notify_workers(txn);
    }
}

/// Ends a new job whose cancellation has arrived before it.
pub(super) fn end_on_arrival(txn: &mut QueueTxn, job: JobEntry) -> Result<(), Error> {
    // The end frees the size that an admission would have counted. Like a blocked job, this one has no turn of its key.
    txn.record.bytes += job.len() as u64;
    lifecycle::cancel(txn, JobState::Blocked, job, CANCELLED)
}

/// Ends a [revoked](is_revoked) job whose claim has ended.
pub(super) fn end_revoked(txn: &mut QueueTxn, claim: JobClaim) -> Result<(), Error> {
    let Some(job) = txn.take_ready(claim.row, claim.job) else { return Ok(()) };
    if txn.record.erasures.of(&job).is_some() {
        lifecycle::discard(txn, JobState::Running, job);
        return Ok(());
    }
    lifecycle::cancel(txn, JobState::Running, job, CANCELLED)
}

/// Returns true if a ready job must not run any further, because it is cancelled or its entity is deleted.
pub(super) fn is_revoked(txn: &QueueTxn, claim: JobClaim) -> bool {
    let job = txn.window.find(claim.row, claim.job);
    job.is_some_and(|job| job.is_cancelled || txn.record.erasures.of(job).is_some())
}

/// Wakes the workers that run such jobs.
pub(super) fn notify_workers(txn: &mut QueueTxn) {
    for (id, worker) in &txn.record.workers {
        if worker.claims.iter().any(|claim| is_revoked(txn, *claim)) {
            txn.signals.raised.push(*id);
        }
    }
}

/// Returns true if one of a worker's attempts has to end. Otherwise the call waits for a signal to that worker.
pub(super) fn watch(txn: &mut QueueTxn, worker: u64, running: &[JobClaim]) -> bool {
    let has_revoked = running.iter().any(|claim| is_revoked(txn, *claim));
    if !has_revoked {
        txn.signals.awaited = Some(worker);
    }
    has_revoked
}
