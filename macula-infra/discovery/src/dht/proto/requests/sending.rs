//! Windows, batches and retries of the requests.

use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::rate_limit::TokenBucket;
use macula_infra_transport::contact::Contact;

use super::machine::{Request, RequestTracker, Timer};
use super::peer::DhtRequestQueue;
use super::{DhtOperationId, Output, RequestId};

/// Time without operations after which a peer and its round-trip time are forgotten.
const IDLE_MAX: Duration = Duration::from_secs(3_600);

impl RequestTracker {
    /// Puts operations before all others that wait for their peer, in their order.
    pub(super) fn queue_again(&mut self, op_ids: &[DhtOperationId]) {
        for op_id in op_ids.iter().rev() {
            let Some(pending) = self.pending.get_mut(op_id) else { continue };
            let was_queued = pending.sent_in.take().is_none();
            if was_queued {
                continue;
            }
            if let Some(peer) = self.peers.get_mut(&pending.peer) {
                peer.queue.push_front(*op_id);
            }
        }
    }

    /// Sends the queued operations of a peer, now or after the fixed delay.
    pub(super) fn schedule(&mut self, now: Instant, id: NodeId) {
        let Some(delay) = self.config.fixed_delay else { return self.flush(now, id) };
        let waiting = self.peers.get(&id).is_some_and(|peer| !peer.queue.is_empty());
        if waiting && self.timers.get(Timer::Flush(id)).is_none() {
            self.timers.set(Timer::Flush(id), now + delay);
        }
    }

    /// Sends the queued operations of a peer, as far as the window is open. With a fixed delay
    /// there is no window.
    pub(super) fn flush(&mut self, now: Instant, id: NodeId) {
        let window =
            if self.config.fixed_delay.is_some() { usize::MAX } else { self.config.window };
        while let Some(peer) = self.peers.get_mut(&id) {
            if peer.queue.is_empty() || peer.in_flight >= window {
                break;
            }

            let pending = &self.pending;
            let len_of =
                |op_id: &DhtOperationId| pending.get(op_id).map_or(0, |pending| pending.len);
            let op_ids =
                peer.next_batch(self.config.batch_max, self.config.request_len_max, len_of);

            if let Some(pace) = self.pace {
                let costs = op_ids.iter().filter_map(|op_id| pending.get(op_id));
                let cost = costs.map(|pending| pending.cost).sum();
                let allowance = peer.allowance.get_or_insert_with(|| TokenBucket::full(now, pace));
                if let Err(wait) = allowance.take(now, pace, cost) {
                    // The batch exceeds the peer's rate limit, so it returns to the queue in its
                    // order.
                    op_ids.into_iter().rev().for_each(|op_id| peer.queue.push_front(op_id));
                    self.timers.set(Timer::Flush(id), now + wait);
                    break;
                }
            }

            peer.in_flight += 1;
            let to = peer.contact.clone();
            let timeout = peer.rtt.timeout(&self.rtt, &self.config);
            self.send(now, to, timeout, op_ids);
        }

        self.mark_idle(now, id);
    }

    pub(super) fn send(
        &mut self,
        now: Instant,
        to: Contact,
        timeout: Duration,
        op_ids: Vec<DhtOperationId>,
    ) {
        let id = RequestId(self.next_request);
        self.next_request += 1;

        let mut ops = Vec::with_capacity(op_ids.len());
        let mut deadline = now;
        for op_id in &op_ids {
            let Some(pending) = self.pending.get_mut(op_id) else { continue };
            pending.attempts += 1;
            pending.sent_in = Some(id);
            deadline = deadline.max(pending.deadline);
            ops.push(pending.op.clone());
        }

        self.stats.requests += 1;
        self.stats.sent += u64::try_from(ops.len()).unwrap_or(0);
        self.timers.set(Timer::Request(id), now + timeout);
        let request = Request { peer: to.node, op_ids, sent_at: now, open: true };
        self.requests.insert(id, request);
        self.out.push_back(Output::Send { id, to, ops, deadline });
    }

    pub(super) fn use_peer(&mut self, now: Instant, to: &Contact) -> &mut DhtRequestQueue {
        if let Some(idle_since) = self.peers.get(&to.node).and_then(|peer| peer.idle_since) {
            self.idle.remove(&(idle_since, to.node));
        }

        // A new peer evicts idle ones: all that were idle for too long, and more if the table is
        // full.
        while !self.peers.contains_key(&to.node)
            && let Some(&(since, longest)) = self.idle.first()
            && (self.peers.len() >= self.config.peers_max.max(1)
                || now.saturating_duration_since(since) >= IDLE_MAX)
        {
            self.idle.pop_first();
            self.peers.remove(&longest);
        }

        let peer = self.peers.entry(to.node).or_insert_with(|| DhtRequestQueue::new(to.clone()));
        peer.idle_since = None;
        peer.last_used = Some(now);
        if !to.addresses.is_empty() {
            peer.contact.clone_from(to);
        }
        peer
    }

    /// Marks a peer without operations as idle, so that it can be evicted when there are too many.
    pub(super) fn mark_idle(&mut self, now: Instant, id: NodeId) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if peer.in_flight == 0 && peer.queue.is_empty() && peer.idle_since.is_none() {
            let since = peer.last_used.map_or(now, |used| used.max(now));
            peer.idle_since = Some(since);
            self.idle.insert((since, id));
        }
    }

    pub(super) fn request_timed_out(&mut self, now: Instant, id: RequestId) {
        let Some(peer) = self.requests.get(&id).map(|request| request.peer) else { return };
        let op_ids = self.give_up(now, id);
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.rtt.back_off();
        }

        self.retry(id, op_ids);
        self.schedule(now, peer);
        self.mark_idle(now, peer);
    }

    /// Sends the operations of a request again that are in no other request yet, within the retry
    /// budget.
    pub(super) fn retry(&mut self, id: RequestId, op_ids: Vec<DhtOperationId>) {
        let mut again = Vec::new();
        for op_id in op_ids {
            let tried = self.pending.get(&op_id).map_or(u32::MAX, |pending| pending.attempts);
            if !self.is_in(op_id, id) || tried >= self.config.attempts_max {
                continue;
            }
            if self.budget.withdraw() {
                self.stats.retries += 1;
                again.push(op_id);
            } else {
                self.stats.retries_denied += 1;
            }
        }
        self.queue_again(&again);
    }

    /// Takes a request out of the window, but remembers it. Returns its operations.
    pub(super) fn give_up(&mut self, now: Instant, id: RequestId) -> Vec<DhtOperationId> {
        let Some(request) = self.requests.get_mut(&id) else { return Vec::new() };
        let was_open = std::mem::replace(&mut request.open, false);
        let peer = request.peer;
        let op_ids = request.op_ids.clone();

        self.timers.clear(Timer::Request(id));
        if was_open {
            if let Some(peer) = self.peers.get_mut(&peer) {
                peer.in_flight = peer.in_flight.saturating_sub(1);
            }
            self.remember_late(now, id, &op_ids);
        }
        op_ids
    }

    /// Remembers a request that timed out, until a late response is of no use and some time more.
    pub(super) fn remember_late(&mut self, now: Instant, id: RequestId, op_ids: &[DhtOperationId]) {
        let deadlines = op_ids.iter().filter_map(|op_id| self.pending.get(op_id));
        let last = deadlines.map(|pending| pending.deadline).max().unwrap_or(now);
        self.timers.set(Timer::Late(id), last.max(now) + self.config.late_for);
        self.late.insert(id);

        while self.late.len() > self.config.late_max {
            let Some(oldest) = self.late.first().copied() else { break };
            drop(self.close(now, oldest));
        }
    }

    /// Removes a request, also from the window.
    pub(super) fn close(&mut self, now: Instant, id: RequestId) -> Option<Request> {
        let request = self.requests.remove(&id)?;
        self.timers.clear(Timer::Request(id));
        self.timers.clear(Timer::Late(id));
        self.late.remove(&id);

        if request.open {
            if let Some(peer) = self.peers.get_mut(&request.peer) {
                peer.in_flight = peer.in_flight.saturating_sub(1);
            }
            self.mark_idle(now, request.peer);
        }
        Some(request)
    }
}
