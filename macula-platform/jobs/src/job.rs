//! Types that a program implements, and that its handlers get and return.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use macula_core::stopping::HandlerOutput;
use macula_core::wire;
use macula_platform_entity::Error;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::limits::{ERROR_LEN_MAX, ceil_ms};
use crate::output::AttemptOutput;
use crate::signal::AttemptSignal;
use crate::wire::{AttemptEnd, check_body};

/// Work that is stored until a handler has done it. For several kinds of work in one queue, use an enum.
///
/// A job is stored with the names of its fields. Give a new field `#[serde(default)]`.
///
#[cfg_attr(not(doctest), doc = include_str!("../doc/job.md"))]
///
/// A [`Queue`](crate::Queue) with a handler runs the jobs.
#[doc(alias("Oban", "Sidekiq", "background job"))]
pub trait Job: Serialize + DeserializeOwned + Send + 'static {
    /// Name of the queue: 1 to 256 bytes. Stored data depends on it.
    const QUEUE: &str;

    /// Result of the handler, which a [report](crate::EntityEnqueue::report) brings to an entity, and
    /// [`result`](crate::Jobs::result) to a program.
    type Output: Serialize + DeserializeOwned + Send + 'static;
}

/// Receipt for a job that is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Enqueued {
    /// Id of the job. For a duplicate, this is the id of the earlier job.
    pub id: String,
    /// True if no job was added, because of a key of `once` or `unique`.
    pub is_duplicate: bool,
}

/// End of a job, for the entity that has enqueued it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
#[non_exhaustive]
pub struct Finished<J: Job> {
    /// Id of the job, as its handler has seen it.
    pub id: String,
    /// The job.
    pub job: J,
    /// Output of the handler, or the last error. A failed attempt may have had outside effects.
    pub result: Result<J::Output, String>,
}

/// Request to the entities of kind `E` that is encoded as the [`Finished`] job `F`. `#[request(report)]` implements this.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is no request of `{E}` that takes a `{F}`",
    note = "give the method `#[request(report)]`, and one parameter of that type"
)]
pub trait JobReport<E, F> {
    /// Stored name of the request.
    const NAME: &str;
}

/// Context of one attempt of a job.
#[derive(Debug, Clone)]
pub struct JobContext {
    pub(crate) id: String,
    pub(crate) attempt: u32,
    pub(crate) due_ms: u64,
    pub(crate) signal: AttemptSignal,
    pub(crate) output: Arc<AttemptOutput>,
}

impl JobContext {
    /// Returns the id of the job, which is the same in each attempt. Use it as the idempotency key of outside effects.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the number of this attempt, from 1. Failures count, and so do lost workers until they return.
    ///
    /// Snoozes, outages and stops do not count. The number can repeat, but does not go back.
    #[must_use]
    pub const fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the time for which the job was enqueued, in each attempt. For a schedule, that is the first tick not yet fired.
    #[must_use]
    pub fn scheduled_at(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.due_ms)
    }

    /// Adds an item to the output of this attempt, such as its progress or a token of an answer. The method never waits.
    ///
    /// [Followers](crate::Jobs::output) get the items in order. Output is only in the memory of this node, which keeps the
    /// [latest MiB](crate::limits::OUTPUT_LEN_MAX). An item after the end of the attempt is dropped.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for an item that cannot be encoded, or has more than 100 KiB.
    #[doc(alias("progress", "update_progress"))]
    pub fn emit<T: Serialize + ?Sized>(&self, item: &T) -> Result<(), Error> {
        let item = wire::encode(&item).map_err(|error| {
            Error::Invalid(format!("the item cannot be encoded: {}", describe(&error)))
        })?;
        check_body("the item", &item)?;
        self.output.push(&item);
        Ok(())
    }

    /// Returns true once the attempt should end, because the job is cancelled or may soon run elsewhere. A blocking handler checks this.
    ///
    /// After `true`, the handler may return anything, because its job neither succeeds nor fails in this attempt. The job runs
    /// again, unless someone has cancelled it. An attempt beyond its [time limit](crate::Queue::timeout) has already failed.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.signal.check()
    }

    /// Waits until the attempt should end, or has ended. This method is cancel safe.
    ///
    /// The cancellation of a job drops its async handler at once, unless the handler has awaited this method. Then it has
    /// [10 s](crate::limits::CANCEL_GRACE) to clean up, and its result is ignored. A stop of the node, the end of the lease and the
    /// time limit leave no such time, and the job runs again.
    pub async fn cancelled(&self) {
        self.signal.listen().await;
    }
}

/// End of an attempt without a result. `?` converts any error or text into a failure, after which the job is repeated.
///
#[cfg_attr(not(doctest), doc = include_str!("../doc/job_error.md"))]
#[derive(Debug, Clone)]
pub struct JobError(pub(crate) AttemptEnd);

impl JobError {
    /// Repeats the job after a delay of at least 10 ms, and counts no attempt.
    #[must_use]
    pub fn snooze(delay: Duration) -> Self {
        Self(AttemptEnd::Snoozed(ceil_ms(delay)))
    }

    /// Gives the job up. The error goes to the entity that has asked for a report, or else into a dead letter.
    #[doc(alias = "discard")]
    pub fn permanent(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self(AttemptEnd::GivenUp(describe(&*error.into())))
    }
}

impl<E: Into<Box<dyn std::error::Error + Send + Sync>>> From<E> for JobError {
    fn from(error: E) -> Self {
        Self(AttemptEnd::Failed(describe(&*error.into())))
    }
}

/// Returns the result of a handler, or gives the job back if the handler may have taken a drain for an order to stop.
pub(crate) fn unless_drained<T>(output: HandlerOutput<Result<T, JobError>>) -> Result<T, JobError> {
    let is_snooze = matches!(output.value, Err(JobError(AttemptEnd::Snoozed(_))));
    if output.has_noticed_drain && !is_snooze {
        return Err(JobError(AttemptEnd::Lost));
    }
    output.value
}

/// Returns the beginning of an error with its causes.
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        if !text.contains(&cause.to_string()) {
            text = format!("{text}: {cause}");
        }
    }
    crate::rows::shortened(&text, ERROR_LEN_MAX)
}

/// Encodes a job or its output.
pub(crate) fn encode<T: Serialize + DeserializeOwned>(
    what: &str,
    value: &T,
) -> Result<bytes::Bytes, Error> {
    let body = wire::encode_lossless(value, None).map_err(|error| {
        Error::Invalid(format!("{what} cannot be encoded: {}", describe(&error)))
    })?;
    check_body(what, &body).map(|()| body)
}
