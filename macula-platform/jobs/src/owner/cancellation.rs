//! Cancellation of jobs.
//!
//! A job that waits ends at once. A job that runs only gets a mark, and ends when its claim does: by a result, by its return, or
//! with the lease. So the job stays active for its key and keeps its share of the limits while its handler may run, and ends only once.

use macula_platform_entity::Error;

use super::lookup::{LocatedJob, locate};
use super::step::{OwnerStep, StepProgress, StepStop, TxnReader};
use super::txn::{FoundJob, QueueTxn};
use super::{early_cancels, lifecycle};
use crate::record::JobClaim;
use crate::rows::{self, JobEntry};
use crate::status::JobState;

/// Error in the report and the result of a cancelled job.
const CANCELLED: &str = "the job was cancelled";

/// Cancellation of one job. The reply is false if the job has ended before.
pub(super) struct CancelOperation {
    pub(super) job: u64,
    pub(super) is_call: bool,
}

/// State in which a cancellation finds its job.
pub(super) enum CancelledJob {
    /// The job waits or runs.
    Open(Box<FoundJob>),
    /// The job may still be a message.
    MayArrive,
    Ended,
}

impl OwnerStep for CancelOperation {
    type Read = CancelledJob;
    type Reply = bool;

    fn read(&self, txn: &TxnReader<'_>) -> Result<CancelledJob, StepStop> {
        let found = match locate(txn, self.job) {
            // A refused message would delay all later ones, and a job in an undecodable row does not run.
            Err(StepStop::Failed(Error::Undecodable(error))) if !self.is_call => {
                let job = rows::job_id(txn.name(), self.job);
                tracing::warn!(job, error, "dropped the cancellation of an undecodable job");
                None
            }
            found => found?,
        };
        let Some(LocatedJob { state, row, .. }) = found else {
            // A caller waits for the arrival of the job, which a message cannot do.
            let needs_mark = !self.is_call && early_cancels::needs_mark(txn, self.job)?;
            return Ok(if needs_mark { CancelledJob::MayArrive } else { CancelledJob::Ended });
        };

        if matches!(state, JobState::Dead | JobState::Done | JobState::Cancelled) {
            return Ok(CancelledJob::Ended);
        }
        let found = txn.find_job(&row, self.job)?;
        Ok(found.map(Box::new).map_or(CancelledJob::Ended, CancelledJob::Open))
    }

    fn change(
        &mut self,
        txn: &mut QueueTxn,
        job: CancelledJob,
    ) -> Result<StepProgress<bool>, Error> {
        let is_open = matches!(job, CancelledJob::Open(_));
        match job {
            CancelledJob::Open(found) if found.state() == JobState::Running => {
                txn.edit(*found, |job| job.is_cancelled = true);
                notify_workers(txn);
            }
            CancelledJob::Open(found) => {
                let state = found.state();
                let job = txn.take(*found);
                lifecycle::cancel(txn, state, job, CANCELLED)?;
            }
            CancelledJob::MayArrive => early_cancels::mark(txn, self.job),
            CancelledJob::Ended => {}
        }
        Ok(StepProgress::Done(is_open))
    }
}

/// Ends a new job whose cancellation has arrived before it.
pub(super) fn end_on_arrival(txn: &mut QueueTxn, job: JobEntry) -> Result<(), Error> {
    // The end frees the size that an admission would have counted. Like a blocked job, this one is not active for its key.
    txn.record.bytes += job.len() as u64;
    lifecycle::cancel(txn, JobState::Blocked, job, CANCELLED)
}

/// Ends a [revoked](is_revoked) job whose claim has ended. A claim outlasts a row that was undecodable, and then has no job.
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
            txn.wakes.signals.push(*id);
        }
    }
}
