//! Operations on one queue, by its name.

use std::time::Duration;

use bytes::Bytes;
use macula_platform_entity::{Error, SystemAccess, UnhostedCall};
use serde::de::DeserializeOwned;

use crate::arrival;
use crate::behavior::QueueBehavior;
use crate::client::{Jobs, address};
use crate::enqueue::Enqueue;
use crate::rows;
use crate::status::JobState::{self, Blocked, Dead, Delayed, Ready, Running};
use crate::status::{JobPage, QueueStatus, StoredJob};
use crate::wire::{JobChangeReply, JobRepair, RebuildReply, Request, TIMEOUT};

/// Maximum number of jobs on a page.
const PAGE_JOBS_MAX: usize = 10_000;

/// Time limit of one step of a rebuild, which reads the whole queue.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(45);

/// Reference to a queue, for operators.
///
/// Each method can fail as a call to an entity does, and with [`Error::Invalid`] if the cluster has no such queue.
/// While no node hosts queues, a node with the right to all of them works on the store itself, for example after a restore.
///
#[cfg_attr(not(doctest), doc = include_str!("../doc/queue_ref.md"))]
#[derive(Debug, Clone)]
pub struct QueueRef {
    pub(crate) jobs: Jobs,
    pub(crate) name: String,
}

impl Jobs {
    /// Returns a reference to a queue. The queue of a tenant has the name `TENANT/QUEUE`.
    #[must_use]
    pub fn queue(&self, name: &str) -> QueueRef {
        QueueRef { jobs: self.clone(), name: name.to_owned() }
    }
}

#[expect(clippy::missing_errors_doc, reason = "the type describes them")]
impl QueueRef {
    /// Reads the counts and the schedules.
    pub async fn status(&self) -> Result<QueueStatus, Error> {
        self.send(Request::Status).await
    }

    /// Reads at most `max` jobs with a state, after the cursor of the page before.
    pub async fn list(
        &self,
        state: JobState,
        after: Option<&str>,
        max: usize,
    ) -> Result<JobPage, Error> {
        let after = after.unwrap_or_default().to_owned();
        self.send(Request::List(state, after, max.min(PAGE_JOBS_MAX))).await
    }

    /// Finds a job by its id; `None` if the queue has neither the job nor its [result](crate::Queue::result_ttl).
    pub async fn get(&self, id: &str) -> Result<Option<StoredJob>, Error> {
        let number = self.number_of(id)?;
        match self.get_without_scan(id).await {
            Err(error) => self.find_without_index(number, error).await.map(Some),
            found => found,
        }
    }

    /// As [`get`](Self::get), but fails while the owner has no index. So no client of a gateway causes a read of a whole queue.
    #[doc(hidden)]
    pub async fn get_without_scan(&self, id: &str) -> Result<Option<StoredJob>, Error> {
        let number = self.number_of(id)?;
        let to = address(None, &self.name)?;
        let get = || self.send(Request::Get(number));
        arrival::ask(&self.jobs, &to, number, TIMEOUT, get).await
    }

    pub(crate) fn number_of(&self, id: &str) -> Result<u64, Error> {
        let number =
            id.strip_prefix(&self.name).and_then(|rest| rest.strip_prefix('-')?.parse().ok());
        number.ok_or_else(|| {
            Error::Invalid(format!("{id:?} is no id of a job in the queue {:?}", self.name))
        })
    }

    /// Reads the lists of an owner that has refused a search, because it still builds its index.
    async fn find_without_index(&self, number: u64, refusal: Error) -> Result<StoredJob, Error> {
        match refusal {
            Error::Overloaded(_) => self.scan(number).await?.ok_or(refusal),
            _ => Err(refusal),
        }
    }

    /// Looks for a job in all lists. The search misses results, and can miss a job that moves.
    async fn scan(&self, number: u64) -> Result<Option<StoredJob>, Error> {
        let find = |jobs: Vec<StoredJob>| jobs.into_iter().find(|job| job.position.job == number);

        // The row of a dead letter usually has the number of its job.
        let cursor = format!("0.{}", rows::numbered(rows::DEAD, number));
        if let Some(job) = find(self.list(Dead, Some(&cursor), 1).await?.jobs) {
            return Ok(Some(job));
        }

        // The states are in the order in which jobs move. Dead letters from a full store have no row of their own.
        for state in [Running, Blocked, Delayed, Ready, Running, Dead] {
            let mut next = Some(String::new());
            while let Some(after) = next {
                let page = self.list(state, Some(&after), PAGE_JOBS_MAX).await?;
                if let Some(job) = find(page.jobs) {
                    return Ok(Some(job));
                }
                next = page.next;
            }
        }
        Ok(None)
    }

    /// Runs a delayed job now, or gives a dead letter all of its attempts again. Returns false if there is no such job.
    ///
    /// The error is [`Error::Conflict`] for a job in another state, and for a dead letter whose entity has got its report.
    pub async fn retry(&self, id: &str) -> Result<bool, Error> {
        self.change_one(JobRepair::Retry, id).await
    }

    /// Deletes a job that does not run. An entity that waits for it gets an error. Returns false if there is no such job.
    pub async fn delete(&self, id: &str) -> Result<bool, Error> {
        self.change_one(JobRepair::Delete, id).await
    }

    /// Starts no further job. Running jobs finish, and producers and schedules go on.
    pub async fn pause(&self) -> Result<(), Error> {
        self.send(Request::Pause(true)).await
    }

    /// Undoes a [pause](Self::pause).
    pub async fn resume(&self) -> Result<(), Error> {
        self.send(Request::Pause(false)).await
    }

    /// Gives an option for the whole queue its default, by the name of its method. A running node that has it sets it again.
    pub async fn unset(&self, option: &str) -> Result<(), Error> {
        self.send(Request::Unset(option.to_owned())).await
    }

    /// Removes a queue without jobs, and its results. A node that has spawned the queue creates it again.
    ///
    /// A job that creates the queue again within 30 s finds its options, which stay only if a running node has them.
    pub async fn remove(&self) -> Result<(), Error> {
        while self.send::<bool>(Request::Purge).await? {}
        self.send::<()>(Request::Remove).await?;

        // Deleted entities may have waited for the jobs of this queue. After a failure, the next deletion answers them.
        let to = address(None, &self.name)?;
        drop(Box::pin(SystemAccess(&self.jobs.0.entities).answer_deletions(&to)).await);
        Ok(())
    }

    /// Deletes the stored rows that the owner cannot decode, and counts the others again. Returns the number of deleted rows.
    ///
    /// The jobs in such rows are lost, and send no report. A record that cannot be decoded is replaced, and then the queue is
    /// [paused](Self::pause). Other requests wait while the owner reads the whole queue.
    pub async fn rebuild(&self) -> Result<u64, Error> {
        let mut deleted = 0;
        let mut has_begun = false;
        loop {
            let step = self.send_within(Request::Rebuild, REBUILD_TIMEOUT);
            let reply: RebuildReply = match Box::pin(step).await {
                Err(error) if has_begun => {
                    let reason = format!("{deleted} rows were deleted, and then: {error}");
                    return Err(Error::Unknown(reason));
                }
                reply => reply?,
            };

            has_begun = true;
            deleted += reply.deleted;
            if !reply.has_more {
                return Ok(deleted);
            }
        }
    }

    async fn change_one(&self, repair: JobRepair, id: &str) -> Result<bool, Error> {
        let number = self.number_of(id)?;
        let to = address(None, &self.name)?;
        let change = || self.send(Request::ChangeOne(repair, number));
        let job = match arrival::ask(&self.jobs, &to, number, TIMEOUT, change).await {
            Err(error) => self.find_without_index(number, error).await?,
            changed => return changed,
        };

        let refusal = repair.refusal(job.state, job.report_to.is_some());
        let change = Request::Change(repair, vec![job.position]);
        if refusal.is_none() && self.send::<JobChangeReply>(change).await?.changed > 0 {
            return Ok(true);
        }

        let reason = refusal.unwrap_or("has just changed its state: try again");
        Err(Error::Conflict(format!("the job {id} {reason}")))
    }

    pub(crate) async fn send<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        Box::pin(self.send_within(request, TIMEOUT)).await
    }

    async fn send_within<T: DeserializeOwned>(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<T, Error> {
        let to = address(None, &self.name)?;
        let entities = &self.jobs.0.entities;

        let unhosted = UnhostedCall {
            behavior: &QueueBehavior(entities.clone()),
            to: &to,
            message: request.message(),
            is_read: matches!(
                request,
                Request::Status | Request::List(..) | Request::Get(_) | Request::Ended(_)
            ),
            timeout,
        };
        match unhosted.run(entities).await? {
            Some(reply) => rows::decode("the reply", &reply),
            None => request.send(entities, &to, timeout).await,
        }
    }
}

/// Adds a job in MessagePack, for a caller without its type.
pub fn enqueue_encoded(queue: &QueueRef, body: Bytes) -> Enqueue {
    Enqueue::new(queue.jobs.clone(), queue.name.clone().into(), Ok(body))
}
