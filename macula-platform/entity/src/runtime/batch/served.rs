//! Side of the owner: the outcomes of a batch, until its caller has them.
//!
//! A batch outlasts its first request, and with it that request's share of the node's memory. So batches have a budget here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::fair_shares::FairShares;
use macula_core::identity::NodeId;
use macula_core::wire;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{BATCH_LEN_MAX, BATCHED_LEN_MAX, LINGER};
use crate::proto::host::CallResponder;
use crate::wire::Response;

/// Maximum number of calls in all batches.
const CALLS_MAX: usize = 8_192;

/// Maximum length of the long outcomes that wait for their callers, in bytes. A connection holds as much by default.
const WAITING_LEN_MAX: usize = 256 << 20;

/// Maximum length of the outcomes in a later response, in bytes. A longer outcome travels alone.
const COLLECT_LEN_MAX: usize = 4 << 20;

/// Time for which a batch waits for the next request of its caller.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct BatchBudget {
    calls: FairShares<NodeId>,
    bytes: FairShares<NodeId>,
}

impl BatchBudget {
    fn release(&mut self, caller: NodeId, count: usize, len: usize) {
        self.calls.release(caller, count);
        self.bytes.release(caller, len);
    }
}

#[derive(Debug)]
pub(crate) struct ServedBatches {
    budget: Arc<Mutex<BatchBudget>>,
    parked: Mutex<ParkedBatches>,
}

/// Batches between two requests, each with the time at which it expires.
#[derive(Debug)]
struct ParkedBatches {
    last_number: u64,
    batches: BTreeMap<u64, (Arc<ServedBatch>, Instant)>,
}

#[derive(Debug)]
pub(crate) struct ServedBatch {
    caller: NodeId,
    budget: Arc<Mutex<BatchBudget>>,
    state: Mutex<State>,
    /// Signal of the first outcome that is ready, and of the last one.
    changed: Notify,
}

#[derive(Debug)]
struct State {
    /// Number of calls without an outcome.
    running: usize,
    /// Outcomes, each with the index of its call.
    ready: Vec<(usize, Response)>,
    /// Bytes of the budget that the batch holds.
    reserved_len: usize,
}

impl ServedBatches {
    /// Returns an empty table. Its numbers follow from the random number of the process, so a restart reuses none.
    pub(crate) fn new(process: u64) -> Self {
        let parked = ParkedBatches { last_number: process / 2, batches: BTreeMap::new() };
        let budget = BatchBudget {
            calls: FairShares::new(CALLS_MAX),
            bytes: FairShares::new(WAITING_LEN_MAX),
        };
        Self { budget: Arc::new(budget.into()), parked: parked.into() }
    }

    /// Returns a batch of `count` calls; `None` if the caller has used up its budget.
    pub(crate) fn open(&self, caller: NodeId, count: usize) -> Option<Arc<ServedBatch>> {
        if !self.budget.lock().calls.take(caller, count) {
            return None;
        }

        let state =
            State { running: count, ready: Vec::with_capacity(count), reserved_len: 0 }.into();
        let budget = Arc::clone(&self.budget);
        Some(Arc::new(ServedBatch { caller, budget, state, changed: Notify::new() }))
    }

    /// Waits for the first outcomes of a batch.
    pub(crate) async fn respond(&self, batch: Arc<ServedBatch>) -> Response {
        self.next_outcomes(batch, BATCH_LEN_MAX).await
    }

    async fn next_outcomes(&self, batch: Arc<ServedBatch>, len_max: usize) -> Response {
        batch.until(|state| state.running == 0 || !state.ready.is_empty()).await;
        // Each outcome that misses this response is late by a round trip.
        tokio::time::timeout(LINGER, batch.until(|state| state.running == 0)).await.ok();

        let (outcomes, has_more) = batch.take(len_max);
        let rest = has_more.then(|| {
            let mut parked = self.parked.lock();
            parked.last_number += 1;
            let number = parked.last_number;
            parked.batches.insert(number, (batch, TokioClock.now() + COLLECT_TIMEOUT));
            number
        });
        Response::Outcomes(outcomes, rest)
    }

    /// Continues a batch for the node that has sent it.
    pub(crate) async fn collect(&self, caller: NodeId, number: u64) -> Response {
        let found = {
            let batches = &mut self.parked.lock().batches;
            let is_own = batches.get(&number).is_some_and(|(batch, _)| batch.caller == caller);
            if is_own { batches.remove(&number) } else { None }
        };
        match found {
            Some((batch, _)) => self.next_outcomes(batch, COLLECT_LEN_MAX).await,
            None => Response::interrupted("its owner no longer has the reply"),
        }
    }

    /// Drops the batches that no caller has collected in time.
    pub(crate) fn expire(&self, now: Instant) {
        self.parked.lock().batches.retain(|_, (_, until)| now < *until);
    }
}

impl ServedBatch {
    /// Returns the responder of the call with this index.
    pub(crate) fn responder(self: &Arc<Self>, index: usize) -> CallResponder {
        let mut slot = OutcomeSlot { batch: Some(Arc::clone(self)), index };
        CallResponder(Box::new(move |response| slot.fill(|| response)))
    }

    pub(crate) fn finish(&self, index: usize, mut response: Response) {
        let mut extra_len = excess(len_of(&response));
        if extra_len > 0 && !self.budget.lock().bytes.take(self.caller, extra_len) {
            response = Response::interrupted("its owner has no memory for the reply");
            extra_len = 0;
        }

        let mut state = self.state.lock();
        state.reserved_len += extra_len;
        state.running -= 1;
        state.ready.push((index, response));
        let has_changed = state.running == 0 || state.ready.len() == 1;
        drop(state);
        if has_changed {
            self.changed.notify_one();
        }
    }

    async fn until(&self, holds: fn(&State) -> bool) {
        while !holds(&self.state.lock()) {
            self.changed.notified().await;
        }
    }

    /// Takes the outcomes for one response, the short ones first. Returns also whether more will follow.
    fn take(&self, len_max: usize) -> (Vec<(usize, Response)>, bool) {
        let mut state = self.state.lock();
        if state.reserved_len > 0 {
            state.ready.sort_by_key(|(_, response)| excess(len_of(response)));
        }
        let mut count = 0;
        let mut total_len = 0;
        let mut freed_len = 0;
        for len in state.ready.iter().map(|(_, response)| len_of(response)) {
            total_len += len;
            if count > 0 && total_len > len_max {
                break;
            }
            count += 1;
            freed_len += excess(len);
        }

        state.reserved_len -= freed_len;
        self.budget.lock().release(self.caller, count, freed_len);
        let rest = state.ready.split_off(count);
        let has_more = state.running + rest.len() > 0;
        (std::mem::replace(&mut state.ready, rest), has_more)
    }
}

impl Drop for ServedBatch {
    fn drop(&mut self) {
        let State { running, ready, reserved_len } = self.state.get_mut();
        self.budget.lock().release(self.caller, *running + ready.len(), *reserved_len);
    }
}

fn len_of(response: &Response) -> usize {
    match response {
        Response::Done(Ok(reply)) => reply.len(),
        other => wire::body_len(other).unwrap_or(0),
    }
}

/// Returns the part of an outcome's length that counts against [`WAITING_LEN_MAX`].
const fn excess(len: usize) -> usize {
    len.saturating_sub(BATCHED_LEN_MAX)
}

/// Call of a batch, which also gets an outcome if the host drops it.
struct OutcomeSlot {
    batch: Option<Arc<ServedBatch>>,
    index: usize,
}

impl OutcomeSlot {
    fn fill(&mut self, response: impl FnOnce() -> Response) {
        if let Some(batch) = self.batch.take() {
            batch.finish(self.index, response());
        }
    }
}

impl Drop for OutcomeSlot {
    fn drop(&mut self) {
        self.fill(|| Response::interrupted("its host has ended"));
    }
}

#[cfg(test)]
mod tests {
    use macula_platform_storage::harness::node;

    use super::*;

    fn used(batches: &ServedBatches) -> (usize, usize) {
        let budget = batches.budget.lock();
        (budget.calls.used(), budget.bytes.used())
    }

    fn reply(len: usize) -> Response {
        Response::Done(Ok(vec![0; len].into()))
    }

    #[tokio::test(start_paused = true)]
    async fn long_replies_follow_together_and_only_their_caller_collects_them() {
        let batches = ServedBatches::new(0);
        let batch = batches.open(node(1), 4).unwrap();
        batch.finish(0, reply(BATCH_LEN_MAX + 1));
        batch.finish(3, reply(BATCH_LEN_MAX + 1));
        batch.finish(1, reply(1));
        drop(batch.responder(2));
        let first = vec![(1, reply(1)), (2, Response::interrupted("its host has ended"))];
        assert_eq!(batches.respond(batch).await, Response::Outcomes(first, Some(1)));
        assert!(matches!(batches.collect(node(2), 1).await, Response::Retry { .. }));
        let last = Response::Outcomes([0, 3].map(|at| (at, reply(BATCH_LEN_MAX + 1))).into(), None);
        assert_eq!(batches.collect(node(1), 1).await, last);
        assert_eq!(used(&batches), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn calls_and_replies_count_against_their_node_until_the_batch_expires() {
        let batches = ServedBatches::new(0);
        let batch = batches.open(node(1), CALLS_MAX / 8 * 7).unwrap();
        assert!(batches.open(node(1), 1).is_none() && batches.open(node(2), 1).is_some());
        batch.finish(1, reply(BATCH_LEN_MAX));
        batch.finish(0, reply(WAITING_LEN_MAX));
        let Response::Outcomes(outcomes, _) = batches.respond(batch).await else { unreachable!() };
        assert!(matches!(outcomes[..], [(0, Response::Retry { may_have_run: true, .. })]));
        batches.expire(TokioClock.now());
        assert!(batches.open(node(1), 2).is_none());
        batches.expire(TokioClock.now() + COLLECT_TIMEOUT);
        assert_eq!(used(&batches), (0, 0));
    }
}
