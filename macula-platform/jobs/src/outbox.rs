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
use crate::wire::{EnqueueReply, NewJob, Request};

/// Jobs of one queue that are not sent yet. An outbox exists while a task sends them.
pub(crate) type JobOutbox = VecDeque<UnsentJob>;

type ReceiptSender = oneshot::Sender<Result<Enqueued, Error>>;

#[derive(Debug)]
pub(crate) struct UnsentJob {
    job: NewJob,
    deadline: Instant,
    sent: oneshot::Sender<()>,
    receipt: ReceiptSender,
}

pub(crate) async fn enqueue(
    jobs: Jobs,
    to: EntityAddress,
    job: NewJob,
    deadline: Instant,
) -> Result<Enqueued, Error> {
    let ((receipt, received), (sent, mut was_sent)) = (oneshot::channel(), oneshot::channel());
    let start = || {
        jobs.0.runtime.spawn(send_all(jobs.clone(), to.clone()));
        JobOutbox::new()
    };
    let unsent = UnsentJob { job, deadline, sent, receipt };
    jobs.0.outboxes.lock().entry(to.clone()).or_insert_with(start).push_back(unsent);
    if let Ok(Ok(result)) = timeout_at(deadline.into(), received).await {
        return result;
    }
    // The receipt is closed now, so the job is not taken after this lock.
    if let Some(outbox) = jobs.0.outboxes.lock().get_mut(&to) {
        while outbox.pop_front_if(|first| first.receipt.is_closed()).is_some() {}
    }
    let reason = format!("no reply from the queue {:?} in time: see `macula doctor`", to.id());
    let is_sent = was_sent.try_recv().is_ok();
    Err(if is_sent { Error::Unknown(reason) } else { Error::Unavailable(reason) })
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
                let id = job_id(to.id(), id.ok_or_else(|| reply.error(to.id(), index))?);
                Ok(Enqueued { id, is_duplicate: skipped.is_some() })
            })));
        }
    }
}

/// Takes the first jobs that fit into one commit, or ends the outbox.
fn next_batch(
    jobs: &Jobs,
    to: &EntityAddress,
) -> Option<(Vec<NewJob>, Vec<ReceiptSender>, Duration)> {
    let mut outboxes = jobs.0.outboxes.lock();
    let outbox = outboxes.get_mut(to)?;
    let (mut batch, mut receipts, mut deadline, mut rows, mut len) = (vec![], vec![], None, 0, 0);
    while len < BATCH_LEN
        && let Some(next) = outbox.pop_front_if(|next| rows + next.job.rows() <= REQUEST_ROWS)
    {
        if !next.receipt.is_closed() && next.sent.send(()).is_ok() {
            (rows, len) = (rows + next.job.rows(), len + next.job.job.encoded_len());
            deadline = deadline.max(Some(next.deadline));
            batch.push(next.job);
            receipts.push(next.receipt);
        }
    }
    if batch.is_empty() {
        outboxes.remove(to);
    }
    // The latest deadline holds, so that no caller cuts the call of another one short.
    Some((batch, receipts, deadline?.saturating_duration_since(TokioClock.now())))
}
