//! Metrics of the workers of jobs.

macula_core::metrics! {
    /// Attempts of jobs that have ended on this node, by queue and outcome (`ok`, `failed`, `given_up`, `snoozed`,
    /// `undecodable`, `cancelled`).
    pub(super) Counter ATTEMPTS = "macula_job_attempts_total";
    /// Duration of the attempts of jobs, by queue.
    pub(super) Histogram DURATION = "macula_job_duration_seconds";
}
