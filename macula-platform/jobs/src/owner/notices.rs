//! Changes of jobs that the log reports. Their lines wait for the commit, because a full store may refuse it again and again.

use crate::limits::LOSSES_MAX;

/// Change of the job with the id `job`.
pub(crate) enum JobNotice {
    TakenBack { job: String, attempt: u32, worker: u64, losses: u32, is_suspect: bool },
    GivenUp { job: String, failures: u32, losses: u32, error: String },
}

impl JobNotice {
    pub(crate) fn log(&self) {
        match self {
            Self::TakenBack { job, attempt, worker, losses, is_suspect } => tracing::warn!(
                job,
                attempt,
                worker,
                losses,
                losses_max = LOSSES_MAX,
                is_suspect,
                "took back a job, because its worker was silent for a whole lease"
            ),
            Self::GivenUp { job, failures, losses, error } => tracing::warn!(
                job,
                failures,
                losses,
                error,
                "gave up a job, which is now a dead letter"
            ),
        }
    }
}
