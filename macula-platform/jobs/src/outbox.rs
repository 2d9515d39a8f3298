//! Jobs of this node on their way to a queue. Those that wait during one call share the next one.
//!
//! The task that sends them runs on the runtime of their producers. So neither a job nor its receipt changes to another runtime.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock, deadline_after};
use macula_core::supervision::wake_batch::spawn_stealable;
use macula_platform_entity::{EntityAddress, Error};
use tokio::runtime::{self, Handle};
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use crate::batch::JobBatchSize;
use crate::client::Jobs;
use crate::job::Enqueued;
use crate::rows::job_id;
use crate::wire::{EnqueueReply, NewJob, Request};

/// Time for which an outbox sends only narrow batches, after its queue has refused a wide one.
const NARROW_TIME: Duration = Duration::from_secs(5);

/// Time after which a batch is sent again that its queue could not handle.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Jobs of one queue that are not sent yet. An outbox exists while a task sends them.
pub(crate) type JobOutbox = VecDeque<UnsentJob>;

/// Queue, and the runtime of its producers. A runtime that is blocked, is not driven, or ends affects only its own jobs.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct JobOutboxKey {
    to: EntityAddress,
    runtime: runtime::Id,
}

type ReceiptSender = oneshot::Sender<Result<Enqueued, Error>>;

#[derive(Debug)]
pub(crate) struct UnsentJob {
    job: NewJob,
    queued: Instant,
    deadline: Instant,
    /// True while the job is in a call. A timeout then leaves open whether the job is stored.
    is_sent: Arc<AtomicBool>,
    receipt: ReceiptSender,
}

impl UnsentJob {
    /// Returns true if the job has spent most of its time here, and a reply would hardly come within the rest.
    fn is_late(&self, now: Instant, call_time: Duration) -> bool {
        let waited = now.saturating_duration_since(self.queued);
        self.deadline.saturating_duration_since(now) <= (call_time * 3 / 2).min(waited / 4)
    }
}

/// Jobs of one call.
struct JobBatch {
    jobs: Vec<UnsentJob>,
    /// True if the jobs need a wide commit.
    is_wide: bool,
    timeout: Duration,
}

impl JobBatch {
    /// Returns the request. Only a wide batch keeps its jobs, because no other one is sent again.
    fn request(&mut self) -> Request {
        let jobs = self.jobs.iter_mut().map(|unsent| {
            if self.is_wide { unsent.job.clone() } else { std::mem::take(&mut unsent.job) }
        });
        Request::Enqueue(jobs.collect())
    }
}

pub(crate) async fn enqueue(
    jobs: Jobs,
    to: EntityAddress,
    job: NewJob,
    timeout: Duration,
) -> Result<Enqueued, Error> {
    let key = JobOutboxKey { to, runtime: Handle::current().id() };
    let queued = TokioClock.now();
    let deadline = deadline_after(queued, timeout);
    let (receipt, received) = oneshot::channel();
    let is_sent = Arc::new(AtomicBool::new(false));
    push(&jobs, &key, UnsentJob { job, queued, deadline, is_sent: Arc::clone(&is_sent), receipt });

    if let Ok(Ok(result)) = timeout_at(deadline.into(), received).await {
        return result;
    }

    // The receipt is closed now, so the job is not taken after this lock.
    if let Some(outbox) = jobs.0.outboxes.lock().get_mut(&key) {
        while outbox.pop_front_if(|first| first.receipt.is_closed()).is_some() {}
    }

    let reason = format!("no reply from the queue {:?} in time: see `macula doctor`", key.to.id());
    let is_sent = is_sent.load(Ordering::Relaxed);
    Err(if is_sent { Error::Unknown(reason) } else { Error::Unavailable(reason) })
}

/// Adds a job to its outbox. The first one starts the sender.
fn push(jobs: &Jobs, key: &JobOutboxKey, unsent: UnsentJob) {
    let mut outboxes = jobs.0.outboxes.lock();
    if let Some(outbox) = outboxes.get_mut(key) {
        return outbox.push_back(unsent);
    }
    outboxes.insert(key.clone(), JobOutbox::from([unsent]));

    // A runtime that has ended drops the sender at once, and that takes the lock.
    drop(outboxes);
    spawn_stealable(JobSender { jobs: jobs.clone(), key: key.clone(), has_ended: false }.run());
}

/// Task that sends the jobs of one outbox, until that is empty.
struct JobSender {
    jobs: Jobs,
    key: JobOutboxKey,
    has_ended: bool,
}

impl JobSender {
    async fn run(mut self) {
        send_all(&self.jobs, &self.key).await;
        self.has_ended = true;
    }
}

impl Drop for JobSender {
    fn drop(&mut self) {
        if !self.has_ended {
            self.jobs.0.outboxes.lock().remove(&self.key);
        }
    }
}

async fn send_all(jobs: &Jobs, key: &JobOutboxKey) {
    let to = &key.to;
    let mut local = jobs.0.local.subscribe();
    drop(local.wait_for(|all| all.get(to).is_none_or(|queue| !queue.is_starting)).await);

    // The shorter one of the last two calls counts, because a single call may have waited for a takeover.
    let mut last_time = Duration::ZERO;
    let mut call_time = Duration::ZERO;
    let mut narrow_until = TokioClock.now();
    while let Some(mut batch) = next_batch(jobs, key, call_time, narrow_until) {
        let began = TokioClock.now();
        let request = batch.request();
        let reply = send_batch(jobs, to, &request, batch.timeout).await;

        // An owner whose store takes no wide commit finds the batch invalid. A quota may take a part.
        if batch.is_wide && matches!(reply, Err(Error::Invalid(_) | Error::Full(_))) {
            narrow_until = TokioClock.now() + NARROW_TIME;
            put_back(jobs, key, batch.jobs);
            continue;
        }

        let took = TokioClock.now().saturating_duration_since(began);
        call_time = took.min(last_time);
        last_time = took;

        for (index, UnsentJob { receipt, .. }) in batch.jobs.into_iter().enumerate() {
            let result = match &reply {
                Ok(reply) => result_of(reply, to.id(), index),
                Err(error) => Err(error.clone()),
            };
            drop(receipt.send(result));
        }
    }
}

/// Calls a queue. A batch with keys fails if the owner cannot read their rows, so it is repeated within its time limit.
async fn send_batch(
    jobs: &Jobs,
    to: &EntityAddress,
    request: &Request,
    timeout: Duration,
) -> Result<EnqueueReply, Error> {
    let began = TokioClock.now();
    let time_left = || timeout.saturating_sub(TokioClock.now().saturating_duration_since(began));
    loop {
        let reply = request.send(&jobs.0.entities, to, time_left()).await;

        // The last call has to end in time, or the callers would not learn that nothing is stored.
        let can_repeat = time_left() > 2 * RETRY_DELAY;
        if !can_repeat || !matches!(reply, Err(Error::Unavailable(_))) {
            return reply;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the jobs of a call that had no effect to the front of their outbox.
fn put_back(jobs: &Jobs, key: &JobOutboxKey, refused: Vec<UnsentJob>) {
    let mut outboxes = jobs.0.outboxes.lock();
    let outbox = outboxes.entry(key.clone()).or_default();
    for unsent in refused.into_iter().rev() {
        unsent.is_sent.store(false, Ordering::Relaxed);
        outbox.push_front(unsent);
    }
}

/// Returns the result for one job of a batch.
fn result_of(reply: &EnqueueReply, queue: &str, index: usize) -> Result<Enqueued, Error> {
    let position = reply.skipped.binary_search_by_key(&index, |skipped| skipped.index);
    let skipped = position.ok().and_then(|position| reply.skipped.get(position));
    let number = match skipped {
        Some(skipped) => skipped.duplicate_of.ok_or_else(|| reply.error(queue, index))?,
        None => reply.first_id + index as u64,
    };
    Ok(Enqueued { id: job_id(queue, number), is_duplicate: skipped.is_some() })
}

/// Takes the first jobs that fit into one commit, or ends the outbox.
fn next_batch(
    jobs: &Jobs,
    key: &JobOutboxKey,
    call_time: Duration,
    narrow_until: Instant,
) -> Option<JobBatch> {
    let to = &key.to;
    let now = TokioClock.now();
    let mut outboxes = jobs.0.outboxes.lock();
    let outbox = outboxes.get_mut(key)?;

    let mut batch = Vec::new();
    let mut deadline = None;
    let mut size = JobBatchSize::default();
    let may_be_wide = narrow_until <= now;
    while let Some(next) =
        outbox.pop_front_if(|next| size.with_job(&next.job).fits(to.id(), may_be_wide))
    {
        // In a lasting overload, each job would otherwise leave at its last moment, and have an unknown outcome.
        if next.is_late(now, call_time) {
            let reason = format!(
                "the queue {:?} has not taken the earlier jobs of this node in time: use `enqueue_all` for many jobs, or see `macula doctor`",
                to.id()
            );
            drop(next.receipt.send(Err(Error::Unavailable(reason))));
            continue;
        }

        // A caller that has given up may have reported that its job was not sent, so that job is dropped.
        if !next.receipt.is_closed() {
            next.is_sent.store(true, Ordering::Relaxed);
            size = size.with_job(&next.job);
            deadline = deadline.max(Some(next.deadline));
            batch.push(next);
        }
    }

    if batch.is_empty() {
        outboxes.remove(key);
        return None;
    }
    // The latest deadline counts, so that no caller cuts the call of another one short.
    let timeout = deadline?.saturating_duration_since(now);
    Some(JobBatch { jobs: batch, is_wide: !size.rows_fit(to.id(), false), timeout })
}
