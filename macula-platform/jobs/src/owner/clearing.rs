//! Deletion of all jobs and results of a queue, when its tenant is deleted.

use macula_platform_entity::Error;

use super::repair::{self, ChangeOperation, ChangeStep};
use super::retention;
use super::step::{OwnerStep, StepProgress, StepStop, TxnReader};
use super::txn::QueueTxn;
use crate::status::{JobPage, JobState};
use crate::wire::JobRepair;

/// Maximum number of jobs that one request deletes.
const JOBS_MAX: usize = 64;

/// Deletion of some jobs that do not run, as by an operator. The reply tells how much the queue had before.
pub(super) struct ClearOperation {
    /// Number that falls with each deletion, and is zero for an empty queue.
    left_before: u64,
    /// State whose jobs the next step lists.
    unlisted: Option<JobState>,
    change: ChangeOperation,
}

pub(super) enum ClearStep {
    Listed(JobPage),
    Change(ChangeStep),
}

impl ClearOperation {
    pub(super) fn begin(txn: &mut QueueTxn) -> Self {
        let status = txn.record.status(String::new());

        // Blocked jobs come first, because the deletion of another job would unblock them.
        let counts = [
            (JobState::Blocked, status.blocked),
            (JobState::Delayed, status.delayed),
            (JobState::Ready, status.ready),
            (JobState::Dead, status.dead),
        ];
        let first = counts.iter().find(|(_, count)| *count > 0);
        let jobs = status.running + counts.iter().map(|(_, count)| count).sum::<u64>();
        let results =
            txn.record.retention.results_len + u64::from(retention::has_rows(&txn.record));

        // Only running jobs and results are left.
        if first.is_none() {
            retention::purge(txn);
        }
        Self {
            left_before: jobs + results,
            unlisted: first.map(|(state, _)| *state),
            change: ChangeOperation::new(JobRepair::Delete, Vec::new()),
        }
    }
}

impl OwnerStep for ClearOperation {
    type Read = ClearStep;
    type Reply = u64;

    fn read(&self, txn: &TxnReader<'_>) -> Result<ClearStep, StepStop> {
        match self.unlisted {
            Some(state) => repair::list(txn, state, "", JOBS_MAX).map(ClearStep::Listed),
            None => self.change.read(txn).map(ClearStep::Change),
        }
    }

    fn change(&mut self, txn: &mut QueueTxn, step: ClearStep) -> Result<StepProgress<u64>, Error> {
        match step {
            ClearStep::Listed(page) => {
                let jobs = page.jobs.into_iter().map(|job| job.position).collect();
                self.change = ChangeOperation::new(JobRepair::Delete, jobs);
                self.unlisted = None;
                Ok(StepProgress::Continue)
            }
            ClearStep::Change(step) => Ok(self.change.change(txn, step)?.map(|_| self.left_before)),
        }
    }
}
