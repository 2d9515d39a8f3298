//! Reads and writes of one node that share a request.
//!
//! A request is sent alone if no other one is in flight. Otherwise it joins the next batch, which leaves when an earlier
//! request has ended. No request waits for later ones.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{RequestClient, RequestClientError};
use macula_platform_raft::types::MemberId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use crate::kv::wire::{self, BATCH_COUNT_MAX, Consistency, KvRequest, KvResponse};

/// Number of requests in flight from which on a batch waits.
const IN_FLIGHT_MAX: usize = 2;

/// Maximum time for which a batch waits, so that a distant voter costs no second round trip.
const WAIT_MAX: Duration = Duration::from_millis(2);

/// Maximum size of a batch in bytes. A longer request would need a stream of its own.
const BATCH_LEN_MAX: usize = 60 << 10;

/// Response of a voter, or the reason why there is none.
pub(super) type CallResult = Result<KvResponse, RequestClientError>;

/// Properties that all requests of a batch have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BatchTarget {
    pub(super) voter: NodeId,
    pub(super) cluster: Option<MemberId>,
    /// Consistency of reads; `None` for writes.
    pub(super) level: Option<Consistency>,
}

/// Queue of the reads with one consistency, or of the writes.
#[derive(Debug)]
pub(super) struct BatchQueue {
    call: Arc<dyn RequestClient>,
    /// Time limit of a batch, without the time for its length and for the distance.
    timeout: Duration,
    /// Runtime of the node. That of a caller may be blocked, and others wait for the same batch.
    runtime: Option<Handle>,
    state: Mutex<QueueState>,
    /// Signal that a request has ended.
    ended: Notify,
}

#[derive(Debug, Default)]
struct QueueState {
    in_flight: usize,
    /// Requests without a batch. A task sends them as long as there are any.
    waiting: VecDeque<WaitingRequest>,
}

#[derive(Debug)]
struct WaitingRequest {
    target: BatchTarget,
    /// Key to read, or encoded command.
    item: Bytes,
    respond: oneshot::Sender<CallResult>,
}

/// Counts a request as in flight as long as it exists.
#[derive(Debug)]
pub(super) struct InFlightRequest(Arc<BatchQueue>);

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.0.state.lock().in_flight -= 1;
        self.0.ended.notify_waiters();
    }
}

impl BatchQueue {
    pub(super) fn new(call: Arc<dyn RequestClient>, timeout: Duration) -> Arc<Self> {
        let (runtime, state, ended) = (Handle::try_current().ok(), Mutex::default(), Notify::new());
        Arc::new(Self { call, timeout, runtime, state, ended })
    }

    /// Returns a guard for a request that is sent alone, if no other one is in flight.
    pub(super) fn begin_alone(self: &Arc<Self>) -> Option<InFlightRequest> {
        let mut state = self.state.lock();
        let is_idle = state.in_flight == 0 && state.waiting.is_empty();
        state.in_flight += usize::from(is_idle);
        drop(state);
        is_idle.then(|| InFlightRequest(Arc::clone(self)))
    }

    /// Sends a key or a command with the next batch, and waits for its response.
    pub(super) async fn send(self: &Arc<Self>, target: BatchTarget, item: Bytes) -> CallResult {
        let (respond, response) = oneshot::channel();
        let is_first = {
            let mut state = self.state.lock();
            state.waiting.push_back(WaitingRequest { target, item, respond });
            state.waiting.len() == 1
        };
        if is_first {
            self.runtime.clone().unwrap_or_else(Handle::current).spawn(Arc::clone(self).run());
        }
        let stopped =
            |_closed| Err(RequestClientError::NoAnswer("the node has stopped".to_owned()));
        response.await.unwrap_or_else(stopped)
    }

    /// Sends all waiting requests.
    async fn run(self: Arc<Self>) {
        let has_capacity = async {
            loop {
                let ended = self.ended.notified();
                if self.state.lock().in_flight < IN_FLIGHT_MAX {
                    return;
                }
                ended.await;
            }
        };
        drop(tokio::time::timeout(WAIT_MAX, has_capacity).await);
        // The callers that the last response has woken add their requests meanwhile.
        tokio::task::yield_now().await;
        let mut state = self.state.lock();
        let (mut waiting, mut batches) = (std::mem::take(&mut state.waiting), Vec::new());
        waiting.retain(|request| !request.respond.is_closed());
        while let Some(target) = waiting.front().map(|first| first.target) {
            let mut len = 0;
            let fits = waiting.iter().take(BATCH_COUNT_MAX).take_while(|request| {
                len += request.item.len();
                request.target == target && len <= BATCH_LEN_MAX
            });
            let count = fits.count().max(1);
            batches.push((target, waiting.drain(..count).collect()));
        }
        state.in_flight += batches.len();
        drop(state);
        for (target, requests) in batches {
            tokio::spawn(exchange(InFlightRequest(Arc::clone(&self)), target, requests));
        }
    }
}

/// Sends a batch, and passes each response to its caller.
async fn exchange(in_flight: InFlightRequest, target: BatchTarget, requests: Vec<WaitingRequest>) {
    let BatchTarget { voter, cluster, level } = target;
    let (items, callers): (Vec<_>, Vec<_>) =
        requests.into_iter().map(|request| (request.item, request.respond)).unzip();
    let batch = match level {
        Some(level) => KvRequest::Reads { keys: items, level, group: cluster },
        None => KvRequest::Writes { commands: items, group: cluster },
    };
    let BatchQueue { call, timeout, .. } = &*in_flight.0;
    let responses = match wire::exchange(&**call, voter, &batch, *timeout, Duration::MAX).await {
        Ok(KvResponse::Batch(responses)) if responses.len() == callers.len() => {
            responses.into_iter().map(Ok).collect()
        }
        result @ (Ok(KvResponse::Declined(_)) | Err(_)) => vec![result; callers.len()],
        Ok(_unexpected) => vec![Ok(KvResponse::Deferred); callers.len()],
    };
    for (caller, response) in callers.into_iter().zip(responses) {
        // The caller may have been cancelled.
        drop(caller.send(response));
    }
}
