//! All that workers and owners of release 0.4.0 need. No other module decides what a peer can do.
//!
//! Jobs work beside the previous release only. Each field that this release adds has a default that means "as before".
//!
//! A pull of release 0.4.0 never waits. Its worker parks two further calls, and pulls again when one of them ends:
//! [`Request::WaitAs`] for a job, and [`Request::Watch`] for a cancellation.
//!
//! - An owner of this release [parks](park_wait) those calls. It reserves no job for such a worker, whose pull chooses its own.
//! - A worker of this release makes those calls [in place of](SeparateWaits) the wait that such an owner has left out. So its
//!   state machine sees one kind of owner.
//!
//! The data of earlier releases stays readable in these ways:
//!
//! | release 0.3.0 has stored | so an owner |
//! |---|---|
//! | a record without an index, results, counts of retries or senders | derives them from the rows |
//! | options without their sources | takes each value other than the default as set |
//! | a job with an entity's number and no `arrival` | orders it before all deletions |
//! | a job without a report that does not name its entity | cannot delete it with that entity |

use std::future::pending;
use std::time::Duration;

use macula_core::network::BoxedFuture;
use macula_platform_entity::{CallParking, EntityAddress, EntityClient, EntityRuntime, Error};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::limits::{PULL_INTERVAL, RUNNING_MAX};
use crate::status::{JobPage, JobState};
use crate::wire::{ClaimedJob, JobPull, PullReply, Request, TIMEOUT};

/// Time for which a parked call that has failed still delays the next pull.
const FAILURE_DELAY: Duration = Duration::from_millis(250);

/// Ability of each worker since release 0.4.0, on which an owner relies.
#[derive(Debug, Clone, Copy, derive_more::Display)]
enum WorkerCapability {
    #[display("takes no reserved jobs")]
    Reservations,
    #[display("does not name its options")]
    NamedOptions,
    #[display("waits without its id")]
    IdentifiedWaits,
}

impl WorkerCapability {
    /// Returns a capability without which a worker has made a call.
    fn missing_in(request: &Request) -> Option<Self> {
        match request {
            Request::Pull(pull) if !pull.takes_reserved.0 => Some(Self::Reservations),
            Request::Declare(declared)
                if declared.options.is_some() && declared.named.is_empty() =>
            {
                Some(Self::NamedOptions)
            }
            Request::Empty => Some(Self::IdentifiedWaits),
            _ => None,
        }
    }
}

/// Capability of the sender of a pull or a reply. This release sets all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct CapabilityFlag(bool);

impl CapabilityFlag {
    /// Returns the value for a message without the field.
    pub(crate) const fn absent() -> Self {
        Self(false)
    }
}

impl Default for CapabilityFlag {
    fn default() -> Self {
        Self(true)
    }
}

/// Refuses the call of a worker that lacks a capability. Its jobs stay, and go to other workers after its lease.
pub(crate) fn check_caller(queue: &str, request: &Request) -> Result<(), Error> {
    let Some(lack) = WorkerCapability::missing_in(request) else { return Ok(()) };
    Err(Error::Unsupported(format!(
        "the queue {queue:?} refuses this worker, which {lack}. The jobs stay in the queue: upgrade all nodes to 0.4.0 first"
    )))
}

/// Returns true if an owner may reserve jobs for the worker of a pull. A parked [`Request::WaitAs`] would not notice them.
pub(crate) const fn may_reserve(pull: &JobPull) -> bool {
    pull.waits_in_pulls.0
}

/// Returns the wait of a [`Request::WaitAs`]. Like a pull with free slots, that call is not parked while a job can start.
pub(crate) const fn park_wait(worker: u64) -> CallParking {
    CallParking { signal: worker, takes_any: true, wait: PULL_INTERVAL }
}

/// Returns the wait of a [`Request::Watch`].
pub(crate) const fn park_watch(worker: u64, has_revoked: bool) -> Option<CallParking> {
    if has_revoked {
        return None;
    }
    Some(CallParking { signal: worker, takes_any: false, wait: PULL_INTERVAL })
}

/// Parked calls of one worker to an owner of release 0.4.0.
pub(crate) struct SeparateWaits {
    entities: EntityRuntime,
    queue: EntityAddress,
    /// The open [`Request::WaitAs`]. It outlasts its pull, because the owner would spend the wake for a job on an abandoned call.
    job_wait: Mutex<Option<BoxedFuture<'static, ()>>>,
    /// The open [`Request::Watch`], which any cancellation for this worker ends. Abandoned ones would pile up at the owner.
    watch: Mutex<Option<BoxedFuture<'static, ()>>>,
}

impl SeparateWaits {
    pub(crate) fn new(entities: EntityRuntime, queue: EntityAddress) -> Self {
        Self { entities, queue, job_wait: Mutex::default(), watch: Mutex::default() }
    }

    /// Makes the reply of such an owner look like one of this release, and keeps it back for as long. The next pull gets the news.
    pub(crate) async fn adapt(&self, pull: &JobPull, reply: &mut PullReply) {
        if reply.parks_pulls.0 {
            return;
        }

        // That owner lists the revoked claims as closed too.
        reply.closed.retain(|claim| !reply.revoked.contains(claim));
        if pull.wait().is_zero() || reply.has_news(pull) {
            return;
        }

        let news = async {
            tokio::select! {
                biased;
                () = self.until_job(pull) => {}
                () = self.until_revoked(pull) => {}
            }
        };
        Box::pin(timeout(pull.wait(), news)).await.unwrap_or_default();
    }

    async fn until_job(&self, pull: &JobPull) {
        if pull.slots == 0 {
            return pending().await;
        }

        let mut open = self.job_wait.lock().await;
        open.get_or_insert_with(|| self.park(&Request::WaitAs(pull.worker))).await;
        *open = None;
    }

    async fn until_revoked(&self, pull: &JobPull) {
        let mut running = pull.held.clone();
        running.retain(|claim| !pull.ending.contains(claim));
        if running.is_empty() {
            return pending().await;
        }

        let mut open = self.watch.lock().await;
        open.get_or_insert_with(|| self.park(&Request::Watch { worker: pull.worker, running }))
            .await;
        *open = None;
    }

    fn park(&self, request: &Request) -> BoxedFuture<'static, ()> {
        let entities = self.entities.clone();
        let queue = self.queue.clone();
        let message = request.message();
        Box::pin(async move {
            let client = EntityClient::for_parked_calls(&entities, PULL_INTERVAL);
            if client.call_idempotent(queue, message, PULL_INTERVAL).await.is_err() {
                sleep(FAILURE_DELAY).await;
            }
        })
    }
}

/// Lists the running jobs of an owner of release 0.4.0, whose reply to [`Request::Ended`] lacks them.
pub(crate) async fn running_jobs(
    entities: &EntityRuntime,
    queue: &EntityAddress,
) -> Result<Vec<ClaimedJob>, Error> {
    let mut running = Vec::new();
    let mut next = Some(String::new());
    while let Some(after) = next {
        let request = Request::List(JobState::Running, after, RUNNING_MAX);
        let page: JobPage = request.send(entities, queue, TIMEOUT).await?;
        let jobs = page.jobs.into_iter();
        running.extend(jobs.map(|job| ClaimedJob { number: job.position.job, node: job.node }));
        next = page.next;
    }
    Ok(running)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;
    use crate::rows::{decode, encode};

    #[derive(Deserialize)]
    #[serde(untagged)]
    enum FieldValue {
        Flag(bool),
        Other(serde::de::IgnoredAny),
    }

    fn is_set(value: &impl Serialize, field: &str) -> bool {
        let fields: BTreeMap<String, FieldValue> = decode("a message", &encode(value)).unwrap();
        matches!(fields[field], FieldValue::Flag(true))
    }

    #[test]
    fn pulls_and_replies_have_the_flags_of_the_previous_release() {
        assert!(is_set(&JobPull::default(), "takes_reserved"));
        assert!(is_set(&PullReply::default(), "reserves"));
    }
}
