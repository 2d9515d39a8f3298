//! Deletion of all jobs of a queue, when its tenant is deleted.

use super::repair::{self, ChangeOperation};
use super::txn::QueueTxn;
use super::view::StepStop;
use crate::status::JobState;
use crate::wire::JobRepair;

/// Maximum number of jobs that one request deletes.
const JOBS_MAX: usize = 64;

/// Deletion of some jobs that do not run, as by an operator.
pub(super) struct ClearOperation {
    jobs_before: u64,
    state: JobState,
    change: Option<ChangeOperation>,
}

impl ClearOperation {
    pub(super) fn begin(txn: &QueueTxn) -> Self {
        let status = txn.record.status(String::new());

        // Blocked jobs come first, because the deletion of another job would give them its turn.
        let counts = [
            (JobState::Blocked, status.blocked),
            (JobState::Delayed, status.delayed),
            (JobState::Ready, status.ready),
            (JobState::Dead, status.dead),
        ];
        let first = counts.iter().find(|(_, count)| *count > 0);
        Self {
            jobs_before: status.running + counts.iter().map(|(_, count)| count).sum::<u64>(),
            state: first.map_or(JobState::Dead, |(state, _)| *state),
            change: None,
        }
    }

    /// Does one step. The last one returns the number of jobs that the queue had before.
    pub(super) fn step(&mut self, txn: &mut QueueTxn) -> Result<Option<u64>, StepStop> {
        if let Some(change) = &mut self.change {
            return Ok(change.step(txn)?.and(Some(self.jobs_before)));
        }

        let page = repair::list(txn, self.state, "", JOBS_MAX)?;
        let jobs = page.jobs.into_iter().map(|job| job.position).collect();
        self.change = Some(ChangeOperation::new(JobRepair::Delete, jobs));
        Ok(None)
    }
}
