//! Side of the caller: the choice between a batch and a request of its own, and the requests of a batch.

use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::network::CALL_SPAN_TARGET;
use macula_core::supervision::wake_batch::{after_ready_tasks, spawn_stealable};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::{Instrument as _, Span};

use super::pacing;
use crate::limits::millis;
use crate::runtime::EntityRuntime;
use crate::runtime::batch::outbox::{OutboxCall, OutboxKey, OutcomeSender};
use crate::runtime::batch::{BATCH_CALLS_MAX, BATCH_LEN_MAX, BATCHED_LEN_MAX, LINGER};
use crate::service;
use crate::wire::{BatchedCall, CallAttempt, Request, Response};

/// Interval at which a batch checks whether a caller still waits.
const CANCEL_INTERVAL: Duration = Duration::from_secs(1);

/// Sends an attempt to an owner, which may be this node.
pub(super) async fn send_attempt(
    runtime: &EntityRuntime,
    owner: NodeId,
    attempt: &CallAttempt,
    deadline: Instant,
) -> Response {
    let mut response = None;
    // A node that records the spans of calls sends each call alone, with its trace.
    let span = may_batch(runtime, owner, attempt)
        .then(|| tracing::debug_span!(target: CALL_SPAN_TARGET, "entity"));
    let may_queue = span.as_ref().is_some_and(Span::is_disabled);

    // The call counts as open until its response, also if it is sent alone.
    let _open = may_queue.then(|| {
        let key = OutboxKey { owner, runtime: Handle::current().id() };
        let is_oldest = attempt.done_below == attempt.id.serial;
        let open = runtime.0.outboxes.open(key, is_oldest, || {
            let (outcome, receiver) = oneshot::channel();
            response = Some(receiver);
            OutboxCall { call: BatchedCall::new(attempt), deadline, outcome }
        });
        if open.needs_sender {
            spawn_stealable(OutboxSender { runtime: runtime.clone(), key, has_ended: false }.run());
        }
        open
    });

    if let Some(response) = response
        && let Some(response) = response.await.unwrap_or_else(|_| Some(lost(owner)))
    {
        pacing::observe(runtime, owner, attempt, &response);
        return response;
    }

    // The call may have waited for a batch that the owner has not taken.
    let left = deadline.saturating_duration_since(TokioClock.now());
    let alone = service::request(runtime, owner, request_of(attempt, left), left);
    let response = alone.instrument(span.unwrap_or_else(Span::none)).await;
    pacing::observe(runtime, owner, attempt, &response);
    response
}

/// Returns the request for an attempt whose caller waits for the time `left`.
fn request_of(attempt: &CallAttempt, left: Duration) -> Request {
    let mut call = Box::new(attempt.clone());
    call.timeout_ms = call.timeout_ms.min(millis(left));
    match call.user.clone() {
        Some(user) => Request::UserCall(user, call),
        None => Request::Call(call),
    }
}

/// Returns false also within the handler of a call, whose deadline and trace a batch would not inherit.
fn may_batch(runtime: &EntityRuntime, owner: NodeId, attempt: &CallAttempt) -> bool {
    owner != runtime.0.parts.node
        && !attempt.is_retry
        && !attempt.is_repair()
        && !attempt.is_idempotent()
        && attempt.chain.is_empty()
        && attempt.len() <= BATCHED_LEN_MAX
        && runtime.0.parts.port.time_left().is_none()
}

/// Sends a batch, and collects its outcomes while a caller waits.
async fn exchange(runtime: EntityRuntime, owner: NodeId, mut batch: Vec<OutboxCall>) {
    let Some(deadline) = batch.iter().map(|queued| queued.deadline).max() else { return };
    let now = TokioClock.now();
    for queued in &mut batch {
        queued.call.limit_timeout(queued.deadline.saturating_duration_since(now));
    }

    let (calls, mut waiting): (_, Vec<_>) =
        batch.into_iter().map(|queued| (queued.call, Some(queued.outcome))).unzip();
    let mut request = Request::Calls(runtime.0.parts.client, calls);

    // Each response has at least one outcome, so the number of calls limits the rounds.
    for round in 0..waiting.len() {
        let left = deadline.saturating_duration_since(TokioClock.now());
        let response = tokio::select! {
            biased;
            () = all_closed(&waiting) => return,
            response = service::request(&runtime, owner, request, left) => response,
        };

        let for_all = match response {
            Response::Outcomes(outcomes, rest) => {
                for (index, response) in outcomes {
                    if let Some(caller) = waiting.get_mut(index).and_then(Option::take) {
                        drop(caller.send(Some(response)));
                    }
                }
                let Some(rest) = rest else { return };
                request = Request::Collect(rest);
                continue;
            }
            // The owner has not taken the batch, so each caller can send its call alone.
            Response::Refused(_)
            | Response::NotOwner
            | Response::Retry { may_have_run: false, .. }
                if round == 0 =>
            {
                None
            }
            Response::Retry { reason, .. } => Some(Response::Retry { reason, may_have_run: true }),
            _ => Some(lost(owner)),
        };

        for caller in waiting.into_iter().flatten() {
            drop(caller.send(for_all.clone()));
        }
        return;
    }
}

fn lost(owner: NodeId) -> Response {
    let reason = format!("the response of its owner {} is lost", owner.short());
    Response::Retry { reason, may_have_run: true }
}

/// Waits until no caller waits. A wake-up by a caller would tie the batch to that caller's thread.
async fn all_closed(callers: &[Option<OutcomeSender>]) {
    while !callers.iter().flatten().all(OutcomeSender::is_closed) {
        tokio::time::sleep(CANCEL_INTERVAL).await;
    }
}

/// Task that sends the calls of one outbox, until that is empty.
struct OutboxSender {
    runtime: EntityRuntime,
    key: OutboxKey,
    has_ended: bool,
}

impl OutboxSender {
    async fn run(mut self) {
        let shared = &self.runtime.0;
        let owner = self.key.owner;
        while let Some(calls) = shared.outboxes.take(self.key) {
            // Without a connection, each call finds out within its own time limit that it was not sent.
            let round_trip = shared.parts.port.round_trip(owner);
            let mut last = None;
            if round_trip.is_some_and(|time| shared.outboxes.is_near(self.key, time)) {
                for batch in split(calls) {
                    last = Some(tokio::spawn(exchange(self.runtime.clone(), owner, batch)));
                }
            } else {
                for queued in calls {
                    drop(queued.outcome.send(None));
                }
            }
            // The calls that begin meanwhile share the next batch.
            if let Some(last) = last {
                drop(tokio::time::timeout(LINGER, last).await);
            }
            after_ready_tasks().await;
        }
        self.has_ended = true;
    }
}

impl Drop for OutboxSender {
    fn drop(&mut self) {
        if !self.has_ended {
            self.runtime.0.outboxes.abandon(self.key);
        }
    }
}

/// Divides the calls that still have a caller into batches.
fn split(mut calls: Vec<OutboxCall>) -> impl Iterator<Item = Vec<OutboxCall>> {
    calls.retain(|queued| !queued.outcome.is_closed());
    let mut calls = calls.into_iter();
    std::iter::from_fn(move || {
        let mut len = 0;
        let fitting = calls.as_slice().iter().take(BATCH_CALLS_MAX).take_while(|queued| {
            len += queued.call.len();
            len <= BATCH_LEN_MAX
        });
        let count = fitting.count();
        (count > 0).then(|| calls.by_ref().take(count).collect())
    })
}
