//! Calls of this node that wait for the next batch to their owner.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Instant;

use macula_core::identity::NodeId;
use parking_lot::Mutex;
use tokio::runtime;
use tokio::sync::oneshot;

use crate::wire::{BatchedCall, Response};

/// Number of open calls to one owner up to which a call is sent alone.
const ALONE_MAX: usize = 1;

/// Maximum number of calls in an outbox. Further ones are sent alone.
const QUEUED_MAX: usize = 4_096;

/// Owner, and the runtime of its callers. A runtime that is blocked or ends affects only its own calls.
pub(super) type OutboxKey = (NodeId, runtime::Id);

/// Channel for the response to a call. `None` says that the call has had no effect, and has to be sent alone.
pub(super) type OutcomeSender = oneshot::Sender<Option<Response>>;

#[derive(Debug)]
pub(super) struct OutboxCall {
    pub(super) call: BatchedCall,
    pub(super) deadline: Instant,
    pub(super) outcome: OutcomeSender,
}

#[derive(Debug, Default)]
pub(crate) struct CallOutboxes(Mutex<HashMap<OutboxKey, OwnerOutbox>>);

#[derive(Debug, Default)]
struct OwnerOutbox {
    /// Number of calls without a response.
    open: usize,
    /// `Some` while a task sends batches.
    queue: Option<Vec<OutboxCall>>,
}

/// Call that counts as open until this is dropped.
#[derive(Debug)]
pub(super) struct OutboxGuard<'a> {
    outboxes: &'a CallOutboxes,
    key: OutboxKey,
    /// True if the caller has to start the task that sends batches.
    pub(super) needs_sender: bool,
}

impl CallOutboxes {
    /// Counts a call, and queues it if its owner has many.
    pub(super) fn open(
        &self,
        key: OutboxKey,
        call: impl FnOnce() -> OutboxCall,
    ) -> OutboxGuard<'_> {
        let mut all = self.0.lock();
        let OwnerOutbox { open, queue } = all.entry(key).or_default();
        *open += 1;
        let needs_sender = queue.is_none() && *open > super::knob(1, ALONE_MAX);
        if needs_sender || queue.as_ref().is_some_and(|queue| queue.len() < QUEUED_MAX) {
            queue.get_or_insert_default().push(call());
        }
        OutboxGuard { outboxes: self, key, needs_sender }
    }

    /// Takes the queued calls. After `None`, the next call needs another sender.
    pub(super) fn take(&self, key: OutboxKey) -> Option<Vec<OutboxCall>> {
        self.change(key, |outbox| {
            let calls = outbox.queue.take().filter(|calls| !calls.is_empty())?;
            outbox.queue = Some(Vec::with_capacity(calls.len()));
            Some(calls)
        })?
    }

    /// Drops the calls of a sender whose runtime has ended.
    pub(super) fn abandon(&self, key: OutboxKey) {
        self.change(key, |outbox| outbox.queue.take());
    }

    fn change<T>(&self, key: OutboxKey, change: impl FnOnce(&mut OwnerOutbox) -> T) -> Option<T> {
        let mut all = self.0.lock();
        let Entry::Occupied(mut outbox) = all.entry(key) else { return None };
        let result = change(outbox.get_mut());
        if let OwnerOutbox { open: 0, queue: None } = outbox.get() {
            outbox.remove();
        }
        Some(result)
    }
}

impl Drop for OutboxGuard<'_> {
    fn drop(&mut self) {
        self.outboxes.change(self.key, |outbox| outbox.open -= 1);
    }
}
