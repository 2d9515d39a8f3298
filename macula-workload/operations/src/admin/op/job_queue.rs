//! Operations on queues. Their responses have neither the content of a job nor an error that may quote it.

use macula_core::error_code::ErrorCode;
use macula_platform::entity::{EntityRuntimeInternals as _, Error, check_name};
pub use macula_platform::jobs::QUEUE_KIND;
use macula_platform::jobs::{QueueOptionStatus, QueueRef, QueueStatus, ScheduleStatus};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::node::FindingFields;
use crate::admin::context::NodeContext;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::Handler;
use crate::admin::scope::DataResource;
use crate::health::{NodeFinding, queues};

/// Queues of jobs, read from the store. The queue of a tenant has the name `TENANT/QUEUE`.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QueueList {
    /// Only queues whose names begin with this text; by default all.
    pub prefix: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct QueueListing {
    pub queues: Vec<QueueFields>,
}

/// Queue, with the number of its jobs in each state. With the finding `queue_undecodable`, the numbers are unknown.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct QueueFields {
    pub queue: String,
    pub paused: bool,
    pub ready: u64,
    pub running: u64,
    pub delayed: u64,
    /// Delayed jobs that have never failed; null while the owner still counts them.
    pub scheduled: Option<u64>,
    /// Delayed jobs that wait for a retry; null at the same times.
    pub retrying: Option<u64>,
    /// Jobs that wait for earlier ones with their key.
    pub blocked: u64,
    pub dead: u64,
    pub done: u64,
    pub bytes: u64,
    pub bytes_max: u64,
    /// Time for which the next ready job has waited for a worker, in seconds.
    pub backlog_s: Option<u64>,
    /// Longest time for which a due job has waited for the earlier ones of its key, in seconds.
    pub blocked_s: Option<u64>,
    pub schedules: Vec<ScheduleFields>,
    /// Options for the whole queue.
    #[serde(default)]
    pub options: Vec<QueueOptionFields>,
    #[schemars(with = "Vec<NodeFinding>")]
    pub findings: Vec<FindingFields>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ScheduleFields {
    pub name: String,
    /// The expression, with its time zone in parentheses.
    pub cron: String,
    /// Next tick, in milliseconds since the Unix epoch. A past one means that no node has the schedule, or the queue is full.
    pub next_ms: u64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct QueueOptionFields {
    pub name: String,
    /// The value, as a text for people.
    pub value: String,
    /// False if no node has set the option, so that its default applies.
    pub set: bool,
    /// Name or id of the node that has set the value, if that is known.
    pub node: Option<String>,
    /// Time at which the value was set, in milliseconds since the Unix epoch.
    pub set_ms: Option<u64>,
}

impl From<QueueOptionStatus> for QueueOptionFields {
    fn from(option: QueueOptionStatus) -> Self {
        let QueueOptionStatus { name, value, is_set, node, set_ms, .. } = option;
        Self { name, value, set: is_set, node, set_ms }
    }
}

impl From<QueueStatus> for QueueFields {
    fn from(status: QueueStatus) -> Self {
        let schedule = |schedule: ScheduleStatus| ScheduleFields {
            cron: schedule.cron.to_string(),
            name: schedule.name,
            next_ms: schedule.next_ms,
        };
        Self {
            findings: queues::findings(&status).iter().map(FindingFields::from).collect(),
            backlog_s: status.ready_since_ms.map(queues::age_s),
            blocked_s: status.blocked_since_ms.map(queues::age_s),
            queue: status.name,
            paused: status.is_paused,
            ready: status.ready,
            running: status.running,
            delayed: status.delayed,
            scheduled: status.scheduled,
            retrying: status.retrying,
            blocked: status.blocked,
            dead: status.dead,
            done: status.done,
            bytes: status.bytes,
            bytes_max: status.bytes_max,
            schedules: status.schedules.into_iter().map(schedule).collect(),
            options: status.options.into_iter().map(QueueOptionFields::from).collect(),
        }
    }
}

impl Handler for QueueList {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let queues = call.node.jobs.queues(&self.prefix.unwrap_or_default()).await?;
        Ok(QueueListing { queues: queues.into_iter().map(QueueFields::from).collect() })
    }
}

/// Counts, schedules and findings of a queue.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QueueGet {
    /// The queue.
    pub queue: String,
}

impl Handler for QueueGet {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let (_, status) = open(call.node, &self.queue).await?;
        Ok(status.into())
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Entity { kind: QUEUE_KIND, id: &self.queue }]
    }
}

/// Pause or resume a queue.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QueuePause {
    /// The queue.
    pub queue: String,
    /// True if no further job starts. Running jobs finish, and producers and schedules go on.
    pub paused: bool,
}

impl Handler for QueuePause {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let (queue, mut status) = open(call.node, &self.queue).await?;
        if self.paused {
            queue.pause().await?;
        } else {
            queue.resume().await?;
        }
        status.is_paused = self.paused;
        Ok(status.into())
    }
}

/// Give an option of a queue its default. A running node that has the option sets it again.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QueueUnset {
    /// The queue.
    pub queue: String,
    /// Name of the option, such as `rate_max`.
    pub option: String,
}

impl Handler for QueueUnset {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let (queue, _) = open(call.node, &self.queue).await?;
        queue.unset(&self.option).await?;
        let status = status_after(&queue, "the option was unset").await?;
        Ok(status.into())
    }
}

/// Remove an empty queue, and respond with its last state. A node that has spawned the queue creates it again.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QueueRemove {
    /// The queue.
    pub queue: String,
}

impl Handler for QueueRemove {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let (queue, status) = open(call.node, &self.queue).await?;
        queue.remove().await?;
        Ok(status.into())
    }
}

/// Delete the rows of a queue that cannot be decoded, and count the others again. The jobs in deleted rows are lost.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QueueRebuild {
    /// The queue.
    pub queue: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RebuiltQueue {
    pub queue: String,
    /// Number of rows that were deleted.
    pub deleted: u64,
    /// True if no job starts. A queue whose record was replaced is paused.
    pub paused: bool,
}

impl Handler for QueueRebuild {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let queue = reachable(call.node, &self.queue).await?;
        let deleted = queue.rebuild().await.map_err(failure_of)?;
        let status = status_after(&queue, &format!("{deleted} rows were deleted")).await?;
        Ok(RebuiltQueue { queue: self.queue, deleted, paused: status.is_paused })
    }
}

/// Returns the status of a queue after a change. An error names the change, because that stays in effect.
async fn status_after(queue: &QueueRef, change: &str) -> Result<QueueStatus, Error> {
    queue.status().await.map_err(|error| Error::Unknown(format!("{change}, and then: {error}")))
}

/// Returns a queue that exists, with its status.
pub(super) async fn open(
    node: &NodeContext,
    name: &str,
) -> Result<(QueueRef, QueueStatus), RequestFailure> {
    let queue = reachable(node, name).await?;
    let status = queue.status().await.map_err(failure_of)?;
    Ok((queue, status))
}

/// Returns a queue, if its name is valid, and a request to it would not wait for a host.
async fn reachable(node: &NodeContext, name: &str) -> Result<QueueRef, RequestFailure> {
    check_name("the name of a queue", name)?;
    if !node.entities.has_host(QUEUE_KIND).await? {
        // This node stands in for the host, so it needs the same right.
        node.entities.check_kind_access(QUEUE_KIND)?;
        let stored = node.jobs.queues(name).await?;
        if stored.iter().all(|queue| queue.name != name) {
            let reason = format!(
                "no node hosts queues, and the store has no queue {name:?}: see `macula job list`"
            );
            return Err(Error::Unavailable(reason).into());
        }
    }
    Ok(node.jobs.queue(name))
}

/// Refuses an operation that only the owner of a queue can do, if no node can become that owner.
pub(super) async fn require_host(node: &NodeContext) -> Result<(), Error> {
    if node.entities.has_host(QUEUE_KIND).await? {
        return Ok(());
    }
    Err(Error::Unavailable("no node hosts queues: start a program that spawns one".to_owned()))
}

/// Converts the error of a request without arguments, which is invalid only if its queue does not exist.
fn failure_of(error: Error) -> RequestFailure {
    match error {
        Error::Invalid(reason) => RequestFailure::new(ErrorCode::NotFound, reason),
        error => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, ErrorCode, failure_of, status_after};
    use crate::tests::node_with;

    #[tokio::test(start_paused = true)]
    async fn queue_change_without_status_is_reported_as_made() {
        let node = node_with("consensus.role = 'client'").await;
        let status = status_after(&node.jobs().queue("mail"), "3 rows were deleted").await;
        let Err(Error::Unknown(reason)) = &status else { panic!("{status:?}") };
        assert!(reason.starts_with("3 rows were deleted, and then: "), "{reason}");
    }

    #[test]
    fn queue_is_not_found_only_after_an_invalid_request() {
        assert_eq!(failure_of(Error::Invalid("no queue".to_owned())).code, ErrorCode::NotFound);
        assert_eq!(
            failure_of(Error::Unavailable("no host".to_owned())).code,
            ErrorCode::Unavailable
        );
    }
}
