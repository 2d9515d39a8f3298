//! Outbound requests of one connection, until their responses or their deadlines.
//!
//! The calls of one runtime share a queue of deadlines with one timer. Each runtime has its own, so a blocked runtime delays no
//! timeout of another. Most calls end long before the timer fires. So a call enters the queue only if it is still pending then.
//!
//! # Invariants
//!
//! - Ids grow, and are assigned under the lock. So the requests since some moment are a range of the table.
//! - Each waiting caller has a queue of its runtime, whose timer fires at the caller's deadline or before. As for any timer of
//!   Tokio, that runtime has to outlast the call.
//! - `sorted` has exactly the waiting callers of the queue's runtime whose ids are below `unsorted_from`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::supervision::wake_batch::spawn_stealable;
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tokio::sync::oneshot;
use tokio_util::sync::DropGuard;

use super::error::CallError;
use super::wire::MonitorNotification;

/// Receiver of the body of a response, or of an error. The channel is closed without either at the deadline.
pub(super) type ResponseReceiver = oneshot::Receiver<Result<Bytes, CallError>>;

/// Response that an outbound request waits for.
pub(super) enum ExpectedResponse {
    /// The body of the response, or an error.
    Reply(WaitingCaller),
    /// First the monitored incarnation, then its end.
    Monitor {
        /// `None` once the peer has confirmed the monitor.
        confirmation: Option<oneshot::Sender<Result<u64, CallError>>>,
        notification: oneshot::Sender<MonitorNotification>,
    },
}

/// Caller that waits for a response.
pub(super) struct WaitingCaller {
    pub(super) response: oneshot::Sender<Result<Bytes, CallError>>,
    pub(super) timeout: Duration,
    deadline: Instant,
    /// Runtime on which the caller waits.
    pub(super) runtime: Handle,
    /// Stops the reader of a long response when the caller no longer waits.
    pub(super) body_reader: Option<DropGuard>,
}

impl ExpectedResponse {
    /// Returns the entry of a caller on the current runtime, and the receiver of its response.
    pub(super) fn reply(timeout: Duration, deadline: Instant) -> (Self, ResponseReceiver) {
        let (response, receiver) = oneshot::channel();
        let runtime = Handle::current();
        let caller = WaitingCaller { response, timeout, deadline, runtime, body_reader: None };
        (Self::Reply(caller), receiver)
    }
}

/// Outbound requests without a response.
pub(super) struct PendingRequests {
    me: Weak<Mutex<Self>>,
    last_id: u64,
    expected: BTreeMap<u64, ExpectedResponse>,
    queues: Vec<DeadlineQueue>,
}

/// Deadlines of the callers on one runtime.
struct DeadlineQueue {
    runtime: runtime::Id,
    /// Deadline and id of each caller that the timer has found pending.
    sorted: BTreeSet<(Instant, u64)>,
    /// First id that the timer has not looked at.
    unsorted_from: u64,
    timer: DeadlineTimer,
}

/// Task that removes the callers of its runtime at their deadlines, until this is dropped or no caller is left.
struct DeadlineTimer {
    fires_at: Instant,
    /// Closed once the task has ended, for example with its runtime.
    stop: oneshot::Sender<()>,
}

/// Result of a timer that has fired.
#[derive(Default)]
struct ExpiredCallers {
    callers: Vec<ExpectedResponse>,
    /// Earliest deadline of the remaining callers.
    next_at: Option<Instant>,
}

impl PendingRequests {
    pub(super) fn new() -> Arc<Mutex<Self>> {
        Arc::new_cyclic(|me| {
            let me = me.clone();
            Mutex::new(Self { me, last_id: 0, expected: BTreeMap::new(), queues: Vec::new() })
        })
    }

    /// Returns an id that no other request has.
    pub(super) const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Adds a request of the current task, and returns its id.
    pub(super) fn insert(&mut self, response: ExpectedResponse) -> u64 {
        let id = self.next_id();
        if let ExpectedResponse::Reply(caller) = &response {
            self.schedule(id, caller);
        }
        self.expected.insert(id, response);
        id
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut ExpectedResponse> {
        self.expected.get_mut(&id)
    }

    pub(super) fn caller_mut(&mut self, id: u64) -> Option<&mut WaitingCaller> {
        match self.get_mut(id)? {
            ExpectedResponse::Reply(caller) => Some(caller),
            ExpectedResponse::Monitor { .. } => None,
        }
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<ExpectedResponse> {
        let response = self.expected.remove(&id)?;
        if let ExpectedResponse::Reply(caller) = &response {
            for queue in self.queues.iter_mut().filter(|queue| id < queue.unsorted_from) {
                queue.sorted.remove(&(caller.deadline, id));
            }
        }
        Some(response)
    }

    /// Removes all requests, and stops the timers.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = ExpectedResponse> + use<> {
        self.queues.clear();
        std::mem::take(&mut self.expected).into_values()
    }

    /// Makes the timer of a new caller's runtime fire in time.
    fn schedule(&mut self, id: u64, caller: &WaitingCaller) {
        let runtime = caller.runtime.id();
        let start_timer = || DeadlineTimer::start(self.me.clone(), runtime, caller.deadline);

        match self.queues.iter_mut().find(|queue| queue.runtime == runtime) {
            Some(queue) if queue.timer.fires_at <= caller.deadline => {}
            Some(queue) => queue.timer = start_timer(),
            None => {
                // A program may create a runtime for each of its calls.
                self.queues.retain(|queue| !queue.timer.stop.is_closed());
                let sorted = BTreeSet::new();
                let timer = start_timer();
                self.queues.push(DeadlineQueue { runtime, sorted, unsorted_from: id, timer });
            }
        }
    }

    /// Removes the callers on a runtime whose deadlines have passed, and its queue if no caller is left.
    fn expire(&mut self, runtime: runtime::Id, now: Instant) -> ExpiredCallers {
        let Some(queue) = self.queues.iter_mut().find(|queue| queue.runtime == runtime) else {
            return ExpiredCallers::default();
        };

        for (id, response) in self.expected.range(queue.unsorted_from..) {
            if let ExpectedResponse::Reply(caller) = response
                && caller.runtime.id() == runtime
            {
                queue.sorted.insert((caller.deadline, *id));
            }
        }
        queue.unsorted_from = self.last_id + 1;

        let due = queue.sorted.extract_if(..=(now, u64::MAX), |_| true);
        let callers = due.filter_map(|(_deadline, id)| self.expected.remove(&id)).collect();

        let next_at = queue.sorted.first().map(|(deadline, _id)| *deadline);
        match next_at {
            Some(at) => queue.timer.fires_at = at,
            None => self.queues.retain(|queue| queue.runtime != runtime),
        }
        ExpiredCallers { callers, next_at }
    }
}

impl DeadlineTimer {
    /// Starts the task on `runtime`, which has to be the current one.
    fn start(requests: Weak<Mutex<PendingRequests>>, runtime: runtime::Id, at: Instant) -> Self {
        debug_assert_eq!(Handle::current().id(), runtime);
        let (stop, stopped) = oneshot::channel();

        // A runtime without timers panics here. In the task, that panic would leave the callers without a timeout.
        drop(tokio::time::sleep(Duration::ZERO));

        // The caller may block its thread next, and other callers depend on the task.
        spawn_stealable(async move {
            tokio::select! {
                biased;
                _ = stopped => {}
                () = Self::run(requests, runtime, at) => {}
            }
        });
        Self { fires_at: at, stop }
    }

    async fn run(requests: Weak<Mutex<PendingRequests>>, runtime: runtime::Id, first_at: Instant) {
        let mut next_at = Some(first_at);
        while let Some(at) = next_at {
            tokio::time::sleep_until(at.into()).await;

            let Some(requests) = requests.upgrade() else { return };
            let expired = requests.lock().expire(runtime, TokioClock.now());
            // The drop wakes the callers, so the lock is released before it.
            drop(expired.callers);
            next_at = expired.next_at;
        }
    }
}

#[cfg(test)]
mod tests;
