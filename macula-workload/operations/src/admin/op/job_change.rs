//! Changes of one job, or of all jobs with a state, a key or an error.

use macula_core::error_code::ErrorCode;
use macula_platform::entity::Error;
use macula_platform::jobs::{JobSelection, JobState, QueueRef, QueueStatus};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::job::{SELECTORS, in_state, missing, own_id, select};
use super::job_queue::open;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::Handler;
use crate::admin::scope::AdminScope;

/// Retry, cancel or delete jobs.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JobChange {
    /// `retry` runs delayed jobs now, and gives dead letters without a report their attempts again. `cancel` ends jobs that
    /// wait or run. `delete` takes jobs that do not run. An entity that waits for a cancelled or deleted job gets an error.
    pub repair: String,
    /// The queue.
    pub queue: String,
    /// Id of a job, a state such as `dead`, `scheduled` or `retrying`, or `all`. A retry of `all` takes only jobs that have failed.
    /// `delayed` is refused if it has scheduled jobs.
    pub jobs: String,
    /// Only jobs with this key; by default any. An id excludes this field and the next two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Only jobs whose last error contains this text; by default any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Only count the jobs that would be changed; by default false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ChangedJobs {
    pub queue: String,
    /// Number of jobs that were changed, or that a dry run has found.
    pub count: u64,
}

impl Handler for JobChange {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let (queue, status) = open(call.node, &self.queue).await?;
        let count = if self.jobs == "all" || SELECTORS.contains(&self.jobs.as_str()) {
            Box::pin(self.change_many(&queue, &status)).await?
        } else {
            Box::pin(self.change_one(&queue)).await?;
            1
        };
        Ok(ChangedJobs { queue: self.queue, count })
    }

    fn is_audited(&self, _scope: AdminScope) -> bool {
        !self.dry_run
    }
}

impl JobChange {
    async fn change_one(&self, queue: &QueueRef) -> Result<(), RequestFailure> {
        if self.key.is_some() || self.error.is_some() || self.dry_run {
            let reason = "`key`, `error` and `dry_run` need a state or `all` in place of an id";
            return Err(RequestFailure::invalid(reason));
        }

        let id = own_id(&self.queue, &self.jobs)?;
        let is_changed = match self.repair.as_str() {
            "retry" => queue.retry(id).await?,
            "cancel" => queue.cancel(id).await?,
            "delete" => queue.delete(id).await?,
            _ => return Err(unknown_repair()),
        };
        if is_changed { Ok(()) } else { Err(unchanged(queue, id).await) }
    }

    async fn change_many(
        &self,
        queue: &QueueRef,
        status: &QueueStatus,
    ) -> Result<u64, RequestFailure> {
        let mut jobs = select(queue, self.key.as_deref(), self.error.as_deref());
        if self.jobs != "all" {
            jobs = in_state(jobs, &self.jobs)?;
        }
        if self.dry_run {
            jobs = jobs.dry_run();
        }

        if self.jobs == "delayed" {
            // The check reads all delayed jobs.
            if status.scheduled != Some(0) {
                refuse_scheduled(&jobs).await?;
            }
            // A job may be scheduled between the check and the change.
            jobs = jobs.retrying();
        }

        Ok(match self.repair.as_str() {
            "retry" => jobs.retry().await?,
            "cancel" => jobs.cancel().await?,
            "delete" => jobs.delete().await?,
            _ => return Err(unknown_repair()),
        })
    }
}

/// Returns the failure for a job that a change has not found, with its end if the queue knows that.
async fn unchanged(queue: &QueueRef, id: &str) -> RequestFailure {
    let Ok(Some(job)) = queue.get(id).await else { return missing(id) };
    let end = match job.state {
        JobState::Cancelled => "was cancelled",
        JobState::Dead => "is a dead letter",
        JobState::Done if job.error.is_some() => "has failed",
        JobState::Done => "has succeeded",
        _ => return missing(id),
    };
    RequestFailure::new(ErrorCode::NotFound, format!("the job {id} has ended already: it {end}"))
}

/// Refuses to change scheduled jobs by the state `delayed`, because an operator who means the retries cannot undo that.
async fn refuse_scheduled(delayed: &JobSelection) -> Result<(), Error> {
    let scheduled = delayed.clone().scheduled().count().await?;
    if scheduled == 0 {
        return Ok(());
    }

    let retrying = delayed.clone().retrying().count().await?;
    Err(Error::Conflict(format!(
        "the state `delayed` has jobs that are scheduled for later, so nothing was changed: \
         choose the state `retrying` ({retrying} of the jobs) or `scheduled` ({scheduled})"
    )))
}

fn unknown_repair() -> RequestFailure {
    RequestFailure::invalid("repair must be `retry`, `cancel` or `delete`")
}
