//! Jobs of this node on their way to a queue. Those that wait during one call share the next one.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_platform_entity::{EntityAddress, Error};
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use crate::client::Jobs;
use crate::job::Enqueued;
use crate::limits::{BATCH_LEN, REQUEST_ROWS};
use crate::rows::job_id;
use crate::wire::{EnqueueReply, NewJob, Request, full};

/// Jobs of one queue that are not sent yet. An outbox exists while a task sends them.
pub(crate) type JobOutbox = VecDeque<UnsentJob>;

type ReceiptSender = oneshot::Sender<Result<Enqueued, Error>>;

/// Part of the time that is left by which the deadlines in a batch may differ. The batch has the earliest one.
const DEADLINE_DIVISOR: u32 = 16;

#[derive(Debug)]
pub(crate) struct UnsentJob {
    job: NewJob,
    deadline: Instant,
    /// Channel that the sender closes when it takes the job.
    _unsent: oneshot::Receiver<()>,
    receipt: ReceiptSender,
}

pub(crate) async fn enqueue(
    jobs: Jobs,
    to: EntityAddress,
    job: NewJob,
    deadline: Instant,
) -> Result<Enqueued, Error> {
    let ((receipt, mut received), (taken, _unsent)) = (oneshot::channel(), oneshot::channel());
    let start = || {
        jobs.0.runtime.spawn(send_all(jobs.clone(), to.clone()));
        JobOutbox::new()
    };
    jobs.0.outboxes.lock().entry(to.clone()).or_insert_with(start).push_back(UnsentJob {
        job,
        deadline,
        _unsent,
        receipt,
    });
    let ended = |_| Err(Error::Unknown("this node has stopped".to_owned()));
    if let Ok(result) = timeout_at(deadline.into(), &mut received).await {
        return result.unwrap_or_else(ended);
    }
    if let Some(outbox) = jobs.0.outboxes.lock().get_mut(&to).filter(|_| !taken.is_closed()) {
        received.close();
        while outbox.pop_front_if(|first| first.receipt.is_closed()).is_some() {}
        return Err(Error::Unavailable(format!(
            "the queue {:?} has not responded to earlier requests of this node: see `macula status`",
            to.id()
        )));
    }
    received.await.unwrap_or_else(ended)
}

async fn send_all(jobs: Jobs, to: EntityAddress) {
    let mut local = jobs.0.local.subscribe();
    drop(local.wait_for(|all| all.get(&to).is_none_or(|queue| !queue.is_starting)).await);
    while let Some((batch, receipts, timeout)) = next_batch(&jobs, &to) {
        let reply =
            Request::Enqueue(batch).send::<EnqueueReply>(&jobs.0.entities, &to, timeout).await;
        for (index, receipt) in receipts.into_iter().enumerate() {
            drop(receipt.send(reply.as_ref().map_err(Clone::clone).and_then(|reply| {
                let skipped = reply.skipped.iter().find(|(at, _)| *at == index);
                let id =
                    skipped.map_or(Some(reply.first_id + index as u64), |(_, earlier)| *earlier);
                Ok(Enqueued {
                    id: job_id(to.id(), id.ok_or_else(|| full(to.id()))?),
                    is_duplicate: skipped.is_some(),
                })
            })));
        }
    }
}

/// Takes the first jobs that fit into one commit, or ends the outbox.
fn next_batch(
    jobs: &Jobs,
    to: &EntityAddress,
) -> Option<(Vec<NewJob>, Vec<ReceiptSender>, Duration)> {
    let (mut outboxes, now) = (jobs.0.outboxes.lock(), TokioClock.now());
    let mut outbox = outboxes.remove(to)?;
    while outbox.pop_front_if(|first| first.receipt.is_closed()).is_some() {}
    let mut timeout = outbox.front()?.deadline.saturating_duration_since(now);
    let similar = timeout - timeout / DEADLINE_DIVISOR..=timeout + timeout / DEADLINE_DIVISOR;
    let (mut batch, mut receipts, mut others, mut rows, mut len) =
        (Vec::new(), Vec::new(), Vec::new(), 0, 0);
    while let Some(next) =
        outbox.pop_front_if(|next| len < BATCH_LEN && rows + next.job.rows() <= REQUEST_ROWS)
    {
        let left = next.deadline.saturating_duration_since(now);
        if !similar.contains(&left) {
            others.push(next);
        } else if !next.receipt.is_closed() {
            (rows, len, timeout) =
                (rows + next.job.rows(), len + next.job.job.encoded_len(), timeout.min(left));
            batch.push(next.job);
            receipts.push(next.receipt);
        }
    }
    others.into_iter().rev().for_each(|other| outbox.push_front(other));
    outboxes.insert(to.clone(), outbox);
    Some((batch, receipts, timeout))
}
