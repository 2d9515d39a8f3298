//! Jobs that an entity has numbered. Their ids are known while they are still messages in the inbox of their queue.
//!
//! The commit that adds a job removes its message. So a job that is not in the inbox, and afterwards not in the queue, has ended.
//!
//! A queue takes its messages in their order. So of all waits of a node for such messages, only that for the oldest one asks.

use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock, deadline_after};
use macula_platform_entity::{EntityAddress, Error, InboxOrigin, OwnRows};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout_at};

use crate::arrival_waits::ArrivalWaitGuard;
use crate::client::Jobs;
use crate::rows::{ENTITY_NUMBERS, decode, job_id};
use crate::wire::{Request, TIMEOUT};

/// Number of messages that one request reads.
const PAGE_MESSAGES: usize = 256;

/// Limits of the time between two looks at a message that waits.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Result of the search for a job in one page of the inbox.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum InboxSearch {
    /// The message with this id has the job.
    Found(String),
    /// The search goes on from this id.
    Next(String),
    Absent,
}

/// End of the wait for a job that may be on its way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobArrival {
    NotOnItsWay,
    /// The search has failed, for example because another server of the store is down.
    Unknown,
}

/// Answer of a queue about one job.
pub(crate) trait JobAnswer {
    /// Returns true if the queue has not found the job.
    fn is_missing(&self) -> bool;
}

impl JobAnswer for bool {
    fn is_missing(&self) -> bool {
        !self
    }
}

impl<T> JobAnswer for Option<T> {
    fn is_missing(&self) -> bool {
        self.is_none()
    }
}

/// Asks a queue about a job. The answer "no such job" counts only once the job cannot be on its way.
pub(crate) async fn ask<T, F>(
    jobs: &Jobs,
    to: &EntityAddress,
    number: u64,
    timeout: Duration,
    question: impl Fn() -> F,
) -> Result<T, Error>
where
    T: JobAnswer,
    F: Future<Output = Result<T, Error>>,
{
    let is_missing = |answer: &Result<T, Error>| match answer {
        Ok(found) => found.is_missing(),
        // The job may be the one that creates its queue.
        Err(error) => matches!(error, Error::Invalid(_)),
    };
    let answer = Box::pin(question()).await;
    if !is_missing(&answer) || !ENTITY_NUMBERS.contains(&number) {
        return answer;
    }

    let deadline = deadline_after(TokioClock.now(), timeout);
    let mut pause = PAUSE_MIN;
    loop {
        let arrival = Box::pin(until_arrived(jobs, to, number, deadline)).await?;
        let answer = Box::pin(question()).await;

        // Without the result of a search, only an answer that has found the job counts.
        let is_open = is_missing(&answer)
            || matches!(answer, Err(Error::Unavailable(_) | Error::Overloaded(_)));
        if arrival == JobArrival::NotOnItsWay || !is_open {
            return answer;
        }
        sleep(pause).await;
        pause = PAUSE_MAX.min(2 * pause);
    }
}

/// Looks for a job in one page of the inbox, on the owner.
pub(crate) async fn search(
    rows: &OwnRows,
    queue: &EntityAddress,
    number: u64,
    from: &str,
) -> Result<InboxSearch, Error> {
    let Some(page) = rows.inbox(queue, from, PAGE_MESSAGES).await? else {
        let reason = "jobs may be on their way from another server of the store";
        return Err(Error::Unavailable(reason.to_owned()));
    };
    for (id, body) in &page.rows {
        if let Ok(Request::Enqueue(jobs)) = decode("a message", body)
            && jobs.iter().any(|new| new.job.id == number)
        {
            return Ok(InboxSearch::Found(id.clone()));
        }
    }
    Ok(crate::rows::after_page(&page).map_or(InboxSearch::Absent, InboxSearch::Next))
}

/// Reads the time at which the oldest message to a queue was sent, apart from the one that is being handled.
pub(crate) async fn oldest_ms(
    rows: &OwnRows,
    queue: &EntityAddress,
    handled: Option<&InboxOrigin>,
) -> Result<Option<u64>, Error> {
    // A server that is down may have a message of any age, and the queue must not wait for that server.
    let Some(page) = rows.inbox(queue, "", 2).await? else { return Ok(Some(0)) };
    let mut stamps = page.rows.iter().filter_map(|(id, _)| {
        let (stamp, sender) = id.split_once('-')?;
        let stamp = u64::from_str_radix(stamp, 16).ok()?;
        let is_handled =
            handled.is_some_and(|it| it.stamp == stamp && it.sender.to_string() == sender);
        (!is_handled).then_some(stamp)
    });
    Ok(stamps.next().map(|stamp_us| stamp_us / 1_000))
}

async fn until_arrived(
    jobs: &Jobs,
    to: &EntityAddress,
    job: u64,
    deadline: Instant,
) -> Result<JobArrival, Error> {
    let mut from = String::new();
    let mut pause = PAUSE_MIN;
    let mut wait = None;

    while TokioClock.now() < deadline {
        let request = Request::SearchInbox { job, from: from.clone() };
        match request.send(&jobs.0.entities, to, TIMEOUT).await {
            Ok(InboxSearch::Absent) => return Ok(JobArrival::NotOnItsWay),
            Ok(InboxSearch::Next(id)) => {
                from = id;
                continue;
            }
            Ok(InboxSearch::Found(id)) => {
                let wait =
                    wait.get_or_insert_with(|| ArrivalWaitGuard::new(&jobs.0.arrivals, to, &id));
                from = id;
                if !wait.is_first() {
                    // Either result leads to the next look, or to the end of the loop.
                    let _in_time = timeout_at(deadline.into(), wait.until_first()).await;
                    continue;
                }
            }
            Err(Error::Unavailable(_) | Error::Overloaded(_) | Error::Unknown(_)) => {
                return Ok(JobArrival::Unknown);
            }
            Err(error) => return Err(error),
        }

        sleep(pause).await;
        pause = PAUSE_MAX.min(2 * pause);
    }

    Err(Error::Unavailable(format!(
        "the job {} may still be on its way to its queue, which is full or busy, or lacks a server of its store: try again later",
        job_id(to.id(), job)
    )))
}
