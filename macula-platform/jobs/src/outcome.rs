//! Wait for the result of a job.

use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::format_duration;
use macula_core::network::BoxedFuture;
use macula_core::wire;
use macula_platform_entity::Error;
use serde::de::DeserializeOwned;

use crate::arrival;
use crate::client::{Jobs, address};
use crate::job::{Job, describe};
use crate::operator::QueueRef;
use crate::rows::encode;
use crate::status::{JobState, StoredJob};
use crate::waiters::{self, AwaitedEnd};

/// Way in which a job has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum JobOutcome<T> {
    /// The handler has returned this output.
    Done(T),
    /// The job was given up after this error.
    Failed(String),
    /// The job was cancelled or deleted.
    Cancelled,
    /// The queue has neither the job nor its result: the id is wrong, or the job has ended longer ago than the
    /// [`result_ttl`](crate::Queue::result_ttl).
    NotFound,
    /// The job has ended in an unknown way, because the queue had no space for its result: the store or the tenant was at its
    /// quota, or the results have exceeded [`bytes_max`](crate::Queue::bytes_max).
    ///
    /// The queue remembers only the range of such ids. So an id in that range has this outcome in place of `NotFound`.
    Dropped,
}

/// Wait for the end of a job, which begins when this is awaited. Dropping the future leaves the job as it is.
#[derive(Debug)]
#[must_use = "nothing is read unless this is awaited"]
pub struct ResultWait<T> {
    queue: QueueRef,
    id: String,
    timeout: Duration,
    decode: fn(Option<Bytes>) -> Result<T, String>,
}

impl Jobs {
    /// Waits for the end of a job, on any node. The queue needs a [`result_ttl`](crate::Queue::result_ttl).
    ///
    /// The wait outlasts retries, outages and changes of the queue's owner. It fails with [`Error::Invalid`] for an id of
    /// another queue, and with [`Error::Undecodable`] if the job has succeeded and its output is no `J::Output`.
    #[doc(alias("wait_until_finished", "await_job"))]
    pub fn result<J: Job>(&self, id: &str) -> ResultWait<J::Output> {
        // The id of a tenant's job begins with that tenant.
        let named = id.rsplit_once('-').map_or("", |(queue, _)| queue);
        let is_of_tenant = named.split_once('/').is_some_and(|(_, queue)| queue == J::QUEUE);
        let queue = self.queue(if is_of_tenant { named } else { J::QUEUE });
        ResultWait { queue, id: id.to_owned(), timeout: Duration::MAX, decode: decode_output }
    }
}

impl<T> ResultWait<T> {
    /// Sets the time after which the wait fails with [`Error::Unavailable`]. The job goes on. By default there is no limit.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    fn outcome(&self, job: StoredJob) -> Result<JobOutcome<T>, Error> {
        if job.state == JobState::Cancelled {
            return Ok(JobOutcome::Cancelled);
        }
        if let Some(error) = job.error {
            return Ok(JobOutcome::Failed(error));
        }

        (self.decode)(job.output).map(JobOutcome::Done).map_err(|reason| {
            let id = &self.id;
            Error::Undecodable(format!("the job {id} has succeeded, but {reason}"))
        })
    }
}

impl<T: Send + 'static> IntoFuture for ResultWait<T> {
    type Output = Result<JobOutcome<T>, Error>;
    type IntoFuture = BoxedFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let ended = until_ended(&self.queue, &self.id);
            let Ok(job) = tokio::time::timeout(self.timeout, ended).await else {
                return Err(Error::Unavailable(format!(
                    "no result of the job {} within {}: it may still run, see `macula job show`",
                    self.id,
                    format_duration(self.timeout)
                )));
            };
            match job? {
                AwaitedEnd::Ended(job) => self.outcome(*job),
                AwaitedEnd::Dropped => Ok(JobOutcome::Dropped),
                AwaitedEnd::Unknown => Ok(JobOutcome::NotFound),
            }
        })
    }
}

impl arrival::JobAnswer for AwaitedEnd {
    fn is_missing(&self) -> bool {
        !matches!(self, Self::Ended(_))
    }
}

async fn until_ended(queue: &QueueRef, id: &str) -> Result<AwaitedEnd, Error> {
    let number = queue.number_of(id)?;
    let to = address(None, &queue.name)?;
    let wait = || waiters::until_answered(&queue.jobs, to.clone(), number);
    arrival::ask(&queue.jobs, &to, number, Duration::MAX, wait).await
}

const NO_OUTPUT: &str = "its output was not kept: it began before the queue had a `result_ttl`";

fn decode_output<T: DeserializeOwned>(output: Option<Bytes>) -> Result<T, String> {
    // A type without data has only one value, so no output is needed to know it.
    let output = output.or_else(|| (size_of::<T>() == 0).then(|| encode(&()))).ok_or(NO_OUTPUT)?;
    wire::decode(&output)
        .map_err(|error| format!("its output cannot be decoded: {}", describe(&error)))
}
