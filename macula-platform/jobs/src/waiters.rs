//! Waits of this node for the ends of jobs. All waits for one queue share a task and a follower.
//!
//! The follower's reply changes whenever a job ends. The task then asks for all awaited jobs, many in each request, and in
//! between only for the new ones. Each such question follows the reply that has caused it, so no end is missed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_platform_entity::{EncodedFollower, EntityAddress, EntityMessage, Error};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::client::Jobs;
use crate::limits::AWAITED_JOBS_MAX;
use crate::rows::encode;
use crate::status::StoredJob;
use crate::wire::{EndedJob, EndedJobsReply, IDLE_QUEUE_REQUEST, Request, TIMEOUT};

/// Pause after a round of questions, for each job in it, in microseconds. The pause bounds the load on the owner.
const PAUSE_US: u64 = 20;

/// Time after which a question is repeated that no owner has answered.
const RETRY_DELAY: Duration = Duration::from_secs(1);

type WaitAnswer = Result<AwaitedEnd, Error>;

/// Answer of a queue for a job that neither waits nor runs.
#[derive(Debug, Clone)]
pub(crate) enum AwaitedEnd {
    Ended(Box<StoredJob>),
    /// The queue lacks the job, and may have dropped its result for lack of space.
    Dropped,
    Unknown,
}

/// Awaited jobs of one queue. The value exists while a task asks for them.
#[derive(Debug, Default)]
pub(crate) struct QueueWaiters {
    jobs: BTreeMap<u64, JobWaiters>,
    changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct JobWaiters {
    answer: watch::Sender<Option<WaitAnswer>>,
    count: usize,
    is_asked: bool,
}

/// Guard that counts one wait until it is dropped.
struct JobWaitGuard<'a> {
    jobs: &'a Jobs,
    to: EntityAddress,
    number: u64,
    answer: watch::Receiver<Option<WaitAnswer>>,
}

pub(crate) async fn until_answered(jobs: &Jobs, to: EntityAddress, number: u64) -> WaitAnswer {
    let mut wait = JobWaitGuard::new(jobs, to, number);

    let answer = wait.answer.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
    answer.unwrap_or_else(|| Err(Error::Conflict("this node has stopped".to_owned())))
}

impl<'a> JobWaitGuard<'a> {
    fn new(jobs: &'a Jobs, to: EntityAddress, number: u64) -> Self {
        let mut all = jobs.0.waiters.lock();
        let is_first = !all.contains_key(&to);
        let queue = all.entry(to.clone()).or_default();
        let changed = Arc::clone(&queue.changed);
        let job = queue.jobs.entry(number).or_default();
        job.count += 1;
        let answer = job.answer.subscribe();
        drop(all);

        changed.notify_one();
        if is_first {
            let watcher = JobEndWatcher { jobs: jobs.clone(), to: to.clone(), changed };
            jobs.0.runtime.spawn(watcher.run());
        }
        Self { jobs, to, number, answer }
    }
}

impl Drop for JobWaitGuard<'_> {
    fn drop(&mut self) {
        let mut all = self.jobs.0.waiters.lock();
        let Some(queue) = all.get_mut(&self.to) else { return };

        // An answer removes the entry, so one that exists afterwards belongs to later waits.
        if self.answer.borrow().is_none()
            && let Some(job) = queue.jobs.get_mut(&self.number)
        {
            job.count -= 1;
            if job.count == 0 {
                queue.jobs.remove(&self.number);
            }
        }
        if queue.jobs.is_empty() {
            queue.changed.notify_one();
        }
    }
}

/// Task that asks one queue for its awaited jobs.
struct JobEndWatcher {
    jobs: Jobs,
    to: EntityAddress,
    changed: Arc<Notify>,
}

impl JobEndWatcher {
    async fn run(self) {
        // Only a request with this name may follow a queue.
        let name = IDLE_QUEUE_REQUEST.to_owned();
        let message = EntityMessage { name, body: encode(&Request::LastEnd) };
        let mut follower = EncodedFollower::new(&self.jobs.0.entities, self.to.clone(), &message);

        let mut asks_all = false;
        while let Some(numbers) = self.next_round(asks_all) {
            match self.ask(&numbers).await {
                Ok(()) => sleep(Duration::from_micros(PAUSE_US * numbers.len() as u64)).await,
                Err(
                    Error::Unavailable(_)
                    | Error::Overloaded(_)
                    | Error::Unknown(_)
                    | Error::Full(_),
                ) => {
                    sleep(RETRY_DELAY).await;
                    asks_all = true;
                    continue;
                }
                Err(error) => {
                    for number in numbers {
                        self.answer(number, Err(error.clone()));
                    }
                }
            }

            asks_all = tokio::select! {
                biased;
                reply = follower.next_reply(TIMEOUT) => {
                    // The follower of a stopped node fails at once.
                    if reply.is_err() {
                        sleep(RETRY_DELAY).await;
                    }
                    true
                }
                () = self.changed.notified() => false,
            };
        }
    }

    /// Returns the jobs to ask for; `None` if no job is awaited, which ends the task.
    fn next_round(&self, asks_all: bool) -> Option<Vec<u64>> {
        let mut all = self.jobs.0.waiters.lock();
        let awaited = &mut all.get_mut(&self.to)?.jobs;
        if awaited.is_empty() {
            all.remove(&self.to);
            return None;
        }

        let mut numbers = Vec::new();
        for (number, job) in awaited.iter_mut().filter(|(_, job)| asks_all || !job.is_asked) {
            job.is_asked = true;
            numbers.push(*number);
        }
        Some(numbers)
    }

    async fn ask(&self, numbers: &[u64]) -> Result<(), Error> {
        for chunk in numbers.chunks(AWAITED_JOBS_MAX) {
            let mut open = chunk.to_vec();
            loop {
                let request = Request::Ended(open.clone());
                let reply = request.send(&self.jobs.0.entities, &self.to, TIMEOUT);
                let EndedJobsReply { jobs, has_more, .. } = Box::pin(reply).await?;
                for EndedJob { number, job, is_dropped } in jobs {
                    open.retain(|other| *other != number);
                    let answer = job.map(|job| match job {
                        Some(job) => AwaitedEnd::Ended(Box::new(job)),
                        None if is_dropped => AwaitedEnd::Dropped,
                        None => AwaitedEnd::Unknown,
                    });
                    self.answer(number, answer);
                }
                if !has_more {
                    break;
                }
            }
        }
        Ok(())
    }

    fn answer(&self, number: u64, answer: WaitAnswer) {
        let mut all = self.jobs.0.waiters.lock();
        if let Some(job) = all.get_mut(&self.to).and_then(|queue| queue.jobs.remove(&number)) {
            job.answer.send_replace(Some(answer));
        }
    }
}

impl Drop for JobEndWatcher {
    /// Ends the waits if the runtime of the node drops the task.
    fn drop(&mut self) {
        let mut all = self.jobs.0.waiters.lock();
        if all.get(&self.to).is_some_and(|queue| Arc::ptr_eq(&queue.changed, &self.changed)) {
            all.remove(&self.to);
        }
    }
}
