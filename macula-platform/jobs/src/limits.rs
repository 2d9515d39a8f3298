//! Fixed limits of jobs.

use std::time::Duration;

pub(crate) use macula_platform_entity::limits::millis as ceil_ms;
use macula_platform_entity::limits::{WIDE_MESSAGES_MAX, WIDE_TURN_ROWS_MAX};

/// Maximum length of an encoded job, of a reported result, and of the jobs of all schedules of a queue, in bytes.
pub const JOB_LEN_MAX: usize = 100 << 10;

/// Length of the output that an attempt keeps, in bytes. Beyond it, the oldest items go. An item counts 32 further bytes.
pub const OUTPUT_LEN_MAX: usize = 1 << 20;

/// Length of all output on a node, in bytes. Beyond it, ended attempts lose theirs, and a running one keeps [`JOB_LEN_MAX`].
pub const NODE_OUTPUT_LEN_MAX: usize = 64 << 20;

/// Time for which the output of an attempt stays after its end.
pub const OUTPUT_TTL: Duration = Duration::from_secs(60);

/// Maximum length of the id of a job's user, in bytes. No user of a gateway has a longer one.
pub(crate) const JOB_USER_LEN_MAX: usize = 2 << 10;

/// Maximum number of jobs of a queue that run at the same time.
pub const RUNNING_MAX: usize = 4_096;

/// Maximum number of schedules of a queue.
pub const SCHEDULES_MAX: usize = 64;

/// Number of workers that may end while they have a job. Then the job is a dead letter.
pub const LOSSES_MAX: u32 = 5;

/// Maximum length of a stored error, in bytes.
pub const ERROR_LEN_MAX: usize = 1_024;

/// Number of the latest entries that the history of a job keeps.
pub const HISTORY_MAX: usize = 10;

/// Maximum length of an error in the history of a job, in bytes.
pub const HISTORY_ERROR_LEN_MAX: usize = 200;

/// Time in which the async handler of a cancelled job can clean up, if it [waits](crate::JobContext::cancelled) for that.
pub const CANCEL_GRACE: Duration = Duration::from_secs(10);

/// Maximum number of awaited jobs that one request asks for.
pub(crate) const AWAITED_JOBS_MAX: usize = 512;

/// Number of losses from which a job is suspected of ending its process. A pull gets at most one such job.
pub(crate) const SUSPECT_LOSSES: u32 = 3;

/// Number of losses in a row that the return of their workers voids. A job with more may be what blocks these workers.
pub(crate) const RETURNS_MAX: u32 = 20;

/// Seconds of a worker's silence that an owner counts without a look for its voter lease. Healthy workers pull within that time.
pub(crate) const UNCHECKED_SILENCE_S: u64 = 2;

/// Number of rows and messages from which a request begins no further step. A step writes at most 12, and a request 64.
pub(crate) const REQUEST_ROWS: usize = 52;

/// Maximum number of rows and messages that one step adds.
pub(crate) const STEP_ROWS_MAX: usize = 12;

/// As [`REQUEST_ROWS`], for an enqueue or a pull in a store that takes wide commits.
pub(crate) const WIDE_REQUEST_ROWS: usize = WIDE_TURN_ROWS_MAX * 3 / 4;

/// Number of reports from which such a request begins no further step.
pub(crate) const WIDE_REPORTS: usize = WIDE_MESSAGES_MAX - STEP_ROWS_MAX;

/// Length of the keys of its rows in the store from which a request begins no further step, in bytes.
pub(crate) const ROW_KEYS_LEN: usize = 256 << 10;

/// Length of the jobs in a request or a reply from which it takes no further one, in bytes.
pub(crate) const BATCH_LEN: usize = 128 << 10;

/// Length of the results or reports in a request from which it takes no further one, in bytes.
pub(crate) const RESULTS_LEN: usize = 48 << 10;

/// Longest time between two pulls of a worker that does not rest, and so the longest wait of a pull.
pub(crate) const PULL_INTERVAL: Duration = Duration::from_secs(2);

/// Time after a pull for which an owner may reserve jobs for its worker.
pub(crate) const STANDBY_TTL: Duration = Duration::from_secs(60);
