//! Queues and jobs as operators see them. Times are milliseconds since the Unix epoch.

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_platform_entity::EntityAddress;
use serde::{Deserialize, Serialize};

use crate::cron::Cron;
use crate::encoding::encoded_as_tuple;
use crate::history::JobHistoryEntry;
use crate::priority::Priority;

/// State of a stored job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobState {
    /// The job waits for a worker.
    Ready,
    /// A worker has the job.
    Running,
    /// The job waits for its time, or for its next attempt.
    Delayed,
    /// The job waits for earlier jobs with its key.
    Blocked,
    /// The job has failed for good, and stays until it is deleted or expires.
    Dead,
    /// The job has ended, and the queue keeps its [result](crate::Queue::result_ttl). With an error, the job has failed, and
    /// has no dead letter.
    Done,
    /// The job was cancelled or deleted, and the queue keeps that as its result.
    Cancelled,
}

/// Committed state of a queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct QueueStatus {
    /// Name of the queue.
    pub name: String,
    /// True if no job starts.
    pub is_paused: bool,
    /// Number of jobs that wait for a worker.
    pub ready: u64,
    /// Number of jobs that workers have.
    pub running: u64,
    /// Number of jobs that wait for their time.
    pub delayed: u64,
    /// Number of the delayed jobs that have never failed; `None` while the owner still counts them.
    pub scheduled: Option<u64>,
    /// Number of the other delayed jobs, which wait for a retry; `None` at the same times.
    pub retrying: Option<u64>,
    /// Number of jobs that wait for earlier ones with their key.
    pub blocked: u64,
    /// Number of dead letters.
    pub dead: u64,
    /// Number of jobs that have succeeded, or whose handlers have given up with a report.
    pub done: u64,
    /// Size of all jobs and dead letters, in bytes.
    pub bytes: u64,
    /// Size beyond which the queue refuses jobs, in bytes.
    pub bytes_max: u64,
    /// Time since which the next ready job waits for a worker.
    pub ready_since_ms: Option<u64>,
    /// Id of the blocked job that was due first. The owner searches for it about a minute after a change.
    pub longest_blocked: Option<String>,
    /// Time from which that job waits only for the earlier ones of its key.
    pub blocked_since_ms: Option<u64>,
    /// Time and error of the last job that a worker could not decode. Such a job is offered again within 72 s.
    pub undecodable: Option<(u64, String)>,
    /// The schedules.
    pub schedules: Vec<ScheduleStatus>,
    /// The options for the whole queue.
    pub options: Vec<QueueOptionStatus>,
    /// True if the stored record cannot be decoded. Then only the name is known, and the queue refuses all requests but a
    /// [rebuild](crate::QueueRef::rebuild).
    pub is_record_undecodable: bool,
    /// Keys of the first stored rows that the owner could not decode. Their jobs still count, and do not run.
    pub undecodable_rows: Vec<String>,
}

/// Option for a whole queue, with its source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QueueOptionStatus {
    /// Name of the method of [`Queue`](crate::Queue) that sets the option.
    pub name: String,
    /// The value, as a text for people.
    pub value: String,
    /// False if no node has set the option, so that its default applies.
    pub is_set: bool,
    /// Node that has set the value, if that is known.
    pub node: Option<String>,
    /// Time at which the value was set, if that is known.
    pub set_ms: Option<u64>,
}

/// Schedule of a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScheduleStatus {
    /// Name of the schedule.
    pub name: String,
    /// Times of its ticks.
    pub cron: Cron,
    /// Time of the next tick. A time in the past means that no node has the schedule, or that the queue is full.
    pub next_ms: u64,
    /// Time at which the schedule has begun, or has last fired.
    pub(crate) set_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replaced: Option<ReplacedTimes>,
}

/// Times under which a schedule has last fired, and their next tick, if a node has declared others since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplacedTimes {
    pub(crate) cron: Cron,
    pub(crate) next_ms: u64,
}

/// Job in a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoredJob {
    /// Id of the job.
    pub id: String,
    /// State of the job.
    pub state: JobState,
    /// The job, in MessagePack. Empty for a job that is done or cancelled.
    pub body: Bytes,
    /// Key for order and fairness.
    pub key: Option<String>,
    /// Priority of the job.
    #[serde(default)]
    pub priority: Priority,
    /// Time for which the job was enqueued.
    #[serde(default)]
    pub scheduled_ms: Option<u64>,
    /// Time from which the job may run. For a job that has ended, this is the time of its end.
    pub due_ms: u64,
    /// Number of attempts that have failed or lost their worker.
    pub attempts: u32,
    /// The last error, unless the job has succeeded.
    pub error: Option<String>,
    /// The last [`HISTORY_MAX`](crate::limits::HISTORY_MAX) failed attempts and retries by operators, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<JobHistoryEntry>,
    /// Output of a job that has succeeded, in MessagePack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<Bytes>,
    /// Entity that gets the result. The entity of a dead letter was told of the failure.
    pub report_to: Option<EntityAddress>,
    /// Entity that has enqueued the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entity: Option<EntityAddress>,
    /// Id of the [user](crate::Enqueue::for_user) whose job this is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Node on which the job runs. With a `result_ttl`, also that on which it has ended.
    #[serde(default)]
    pub node: Option<NodeId>,
    /// Time at which the running attempt has started, by the clock of the queue's owner.
    #[serde(default)]
    pub started_ms: Option<u64>,
    /// True if the job is cancelled, and its attempt has not ended yet.
    #[serde(default)]
    pub is_cancelling: bool,
    pub(crate) position: JobPosition,
}

/// Place of a job in its table. Lists are in this order.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct JobPosition {
    /// Key of the row.
    pub(crate) row: String,
    /// Number of the job.
    pub(crate) job: u64,
}
encoded_as_tuple!(JobPosition: row, job);

impl JobPosition {
    /// Returns the number of the job, a dot, and the key of its row with a slash in place of a tab.
    pub(crate) fn cursor(&self) -> String {
        format!("{}.{}", self.job, self.row.replace('\t', "/"))
    }
}

/// Jobs with one state, in the order of their queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobPage {
    /// The jobs. A page may be empty although more follow.
    pub jobs: Vec<StoredJob>,
    /// Cursor after which the next page begins; `None` on the last page.
    pub next: Option<String>,
}
