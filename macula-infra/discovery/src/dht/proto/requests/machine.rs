//! State machine of the requests: submitted operations, their windows, batches and retries.
//!
//! # Invariants
//!
//! - An operation is in `pending` until it ends, and only `take` removes it. So it ends once,
//!   although several requests may have it. `pending_bytes` is the size of these operations.
//! - Only an operation whose `sent_in` is `None` is in the queue of its peer.
//! - A request is either open, and counts in the `in_flight` of its peer, or it is in `late`.
//! - `idle` has exactly the peers with an `idle_since`. Only these are evicted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::rate_limit::{TokenBucket, TokenRate};
use macula_infra_transport::contact::Contact;

use super::config::Config;
use super::peer::{DhtRequestQueue, Rto};
use super::{
    DhtOperationId, DhtOperationOutcome, DhtOutboundFailure, DhtRequestLimit, Misbehaviour, Output,
    RequestId, Stats,
};
use crate::dht::wire::{DhtRejectReason, KademliaRpc, OpResult};
use crate::retry_throttle::RetryThrottle;

/// Time without operations after which a peer and its round-trip time are forgotten.
const IDLE_MAX: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// An operation has no time left.
    Deadline(DhtOperationId),
    /// An operation takes longer than most.
    Slow(DhtOperationId),
    /// A request takes too long.
    Request(RequestId),
    /// A late response to a request is not expected any more.
    Late(RequestId),
    /// Operations were held back for long enough.
    Flush(NodeId),
}

#[derive(Debug)]
struct PendingDhtOperation {
    peer: NodeId,
    op: KademliaRpc,
    len: usize,
    cost: u32,
    submitted_at: Instant,
    deadline: Instant,
    attempts: u32,
    /// Latest request with the operation; `None` if the operation is queued.
    sent_in: Option<RequestId>,
}

#[derive(Debug)]
pub(super) struct Request {
    pub(super) peer: NodeId,
    op_ids: Vec<DhtOperationId>,
    sent_at: Instant,
    /// True while the request is in the window.
    pub(super) open: bool,
}

/// Requests to all peers. See the [module](super).
#[derive(Debug)]
pub struct RequestTracker {
    config: Config,
    /// Maximum rate of operations to one peer, by their cost.
    pace: Option<TokenRate>,
    next_op_id: u64,
    next_request: u64,
    /// First request id of this incarnation. Smaller ones belong to an earlier incarnation.
    first_request: u64,
    /// Pending operations, boxed because the map moves its values.
    pending: BTreeMap<DhtOperationId, Box<PendingDhtOperation>>,
    pending_bytes: usize,
    pub(super) requests: BTreeMap<RequestId, Request>,
    /// Requests that timed out, but may still get a response.
    pub(super) late: BTreeSet<RequestId>,
    pub(super) peers: BTreeMap<NodeId, DhtRequestQueue>,
    /// Peers without pending operations, longest idle first.
    idle: BTreeSet<(Instant, NodeId)>,
    /// Round-trip time to all peers together, which is expected of an unknown peer.
    rtt: Rto,
    budget: RetryThrottle,
    timers: TimerQueue<Timer>,
    out: VecDeque<Output>,
    stats: Stats,
}

impl RequestTracker {
    /// Creates a machine without operations.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self {
            budget: RetryThrottle::new(config.retry_per_mille, config.retry_burst),
            config: config.bounded(),
            pace: None,
            next_op_id: 0,
            next_request: 0,
            first_request: 0,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            requests: BTreeMap::new(),
            late: BTreeSet::new(),
            peers: BTreeMap::new(),
            idle: BTreeSet::new(),
            rtt: Rto::default(),
            timers: TimerQueue::default(),
            out: VecDeque::new(),
            stats: Stats::default(),
        }
    }

    /// Makes operations wait as long as they would exceed this rate limit of a peer, which ignores
    /// a sender that does so. Half of the burst is left for requests that the network delays.
    #[must_use]
    pub fn with_rate_limit(self, limit: TokenRate) -> Self {
        Self { pace: Some(TokenRate { burst: limit.burst.div_ceil(2), ..limit }), ..self }
    }

    /// Continues after the request ids of an earlier incarnation. Late responses to those are
    /// ignored, and not penalized.
    pub const fn resume(&mut self, RequestId(next): RequestId) {
        self.next_request = next;
        self.first_request = next;
    }

    /// Sends an operation to a peer, with a deadline. The response, or its absence, is an
    /// [`Output::Done`] with the returned id.
    pub fn submit(
        &mut self,
        now: Instant,
        to: &Contact,
        op: KademliaRpc,
        deadline: Instant,
    ) -> DhtOperationId {
        let op_id = DhtOperationId(self.next_op_id);
        self.next_op_id += 1;
        self.stats.submitted += 1;

        let len = op.encoded_len();
        if let Some(outcome) = self.rejection(now, to.node, len, deadline) {
            self.stats.busy += u64::from(matches!(outcome, DhtOperationOutcome::Busy(_)));
            self.stats.timed_out += u64::from(outcome == DhtOperationOutcome::TimedOut);
            self.out.push_back(Output::Done {
                op_id,
                peer: to.node,
                outcome,
                took: Duration::ZERO,
            });
            return op_id;
        }

        self.budget.deposit();
        let slow_after = self.slow_after(to.node);
        let peer = self.use_peer(now, to);
        peer.queue.push_back(op_id);

        self.pending_bytes += len;
        let pending = PendingDhtOperation {
            peer: to.node,
            cost: op.cost(),
            op,
            len,
            submitted_at: now,
            deadline,
            attempts: 0,
            sent_in: None,
        };
        self.pending.insert(op_id, Box::new(pending));

        self.timers.set(Timer::Deadline(op_id), deadline);
        self.timers.set(Timer::Slow(op_id), now + slow_after);
        self.schedule(now, to.node);
        op_id
    }

    /// Returns the outcome of an operation that cannot be queued.
    fn rejection(
        &self,
        now: Instant,
        to: NodeId,
        len: usize,
        deadline: Instant,
    ) -> Option<DhtOperationOutcome> {
        let config = &self.config;
        let queued = self.peers.get(&to).map_or(0, |peer| peer.queue.len());
        if len > config.request_len_max {
            Some(DhtOperationOutcome::TooLong { len })
        } else if deadline <= now {
            Some(DhtOperationOutcome::TimedOut)
        } else if self.pending.len() >= config.ops_max
            || self.pending_bytes + len > config.bytes_max
        {
            Some(DhtOperationOutcome::Busy(DhtRequestLimit::All))
        } else if queued >= config.queue_len_max {
            Some(DhtOperationOutcome::Busy(DhtRequestLimit::Peer))
        } else {
            None
        }
    }

    fn slow_after(&self, peer: NodeId) -> Duration {
        let own = self.peers.get(&peer).and_then(|peer| peer.rtt.slow_after());
        let expected = own.or_else(|| self.rtt.slow_after());
        expected.unwrap_or(self.config.slow_initial).max(self.config.slow_min)
    }

    /// Cancels an operation, which then ends without an output. Has no effect if the operation has
    /// already ended.
    pub fn cancel(&mut self, op_id: DhtOperationId) {
        drop(self.take(op_id));
    }

    /// Handles the response of a peer; `results` is `None` if it could not be decoded.
    pub fn on_response(
        &mut self,
        now: Instant,
        peer: NodeId,
        id: RequestId,
        results: Option<Vec<OpResult>>,
    ) {
        match self.requests.get(&id) {
            None if id.0 < self.first_request => return,
            None => return self.misbehaved(peer, Misbehaviour::UnknownRequest),
            Some(request) if request.peer != peer => {
                return self.misbehaved(peer, Misbehaviour::WrongPeer);
            }
            Some(_) => {}
        }

        let Some(request) = self.close(now, id) else { return };
        let rtt = now.saturating_duration_since(request.sent_at);
        self.rtt.sample(rtt);
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.rtt.sample(rtt);
        }

        let expected = request.op_ids.len();
        match results {
            Some(results) if results.len() == expected => {
                self.distribute(now, peer, &request.op_ids, results);
            }
            wrong => {
                let misbehaviour = match wrong {
                    Some(results) => Misbehaviour::WrongCount { expected, got: results.len() },
                    None => Misbehaviour::Malformed,
                };
                self.misbehaved(peer, misbehaviour);
                for op_id in request.op_ids {
                    self.end(now, op_id, DhtOperationOutcome::Misbehaved(misbehaviour));
                }
            }
        }

        self.schedule(now, peer);
    }

    /// Ends each operation with its result.
    fn distribute(
        &mut self,
        now: Instant,
        peer: NodeId,
        op_ids: &[DhtOperationId],
        mut results: Vec<OpResult>,
    ) {
        if planted!(self.config.bug, super::super::bug::DhtDefect::MixesUpResults) {
            results.reverse();
        }

        let did_not_fit = OpResult::Refused(DhtRejectReason::NoRoom);
        let progress = results.iter().any(|result| *result != did_not_fit);
        let mut again = Vec::new();
        for (op_id, result) in op_ids.iter().zip(results) {
            let Some(pending) = self.pending.get_mut(op_id) else { continue };
            let kind = pending.op.kind();
            // Other results fitted into the reply, so this one soon will. The retry does not count
            // as an attempt.
            let attempts = pending.attempts.saturating_sub(u32::from(progress));
            if kind.is_some_and(|kind| !result.answers(kind)) {
                self.misbehaved(peer, Misbehaviour::WrongKind);
                self.end(now, *op_id, DhtOperationOutcome::Misbehaved(Misbehaviour::WrongKind));
            } else if result == did_not_fit && attempts < self.config.attempts_max {
                pending.attempts = attempts;
                again.push(*op_id);
            } else {
                self.end(now, *op_id, DhtOperationOutcome::Answered(result));
            }
        }

        self.queue_again(&again);
    }

    /// Handles a request that was not delivered, or whose response was lost.
    pub fn on_undelivered(&mut self, now: Instant, id: RequestId, reason: DhtOutboundFailure) {
        let Some(request) = self.close(now, id) else { return };
        self.end_undelivered(now, id, request.op_ids, reason);
        self.schedule(now, request.peer);
    }

    /// Ends the operations of a request that are in no later one.
    fn end_undelivered(
        &mut self,
        now: Instant,
        id: RequestId,
        op_ids: Vec<DhtOperationId>,
        reason: DhtOutboundFailure,
    ) {
        for op_id in op_ids {
            if self.is_in(op_id, id) {
                self.end(now, op_id, DhtOperationOutcome::Undelivered(reason));
            }
        }
    }

    /// Handles the end of a connection to a peer. If another remains, pending operations are sent
    /// again, as after a timeout. If not, they end now, and not at their timeout. A response that
    /// still arrives over another connection is not penalized.
    pub fn on_connection_lost(&mut self, now: Instant, peer: NodeId, is_connected: bool) {
        let sent = self.requests.iter().filter(|(_, request)| request.peer == peer);
        let sent: Vec<_> = sent.map(|(id, request)| (*id, request.open)).collect();
        for (id, is_open) in sent {
            let op_ids = self.give_up(now, id);
            if !is_connected {
                self.end_undelivered(now, id, op_ids, DhtOutboundFailure::Lost);
            } else if is_open {
                self.retry(id, op_ids);
            }
        }

        // Unsent operations go over a new connection.
        self.schedule(now, peer);
        self.mark_idle(now, peer);
    }

    fn is_in(&self, op_id: DhtOperationId, id: RequestId) -> bool {
        self.pending.get(&op_id).is_some_and(|pending| pending.sent_in == Some(id))
    }

    fn misbehaved(&mut self, peer: NodeId, misbehaviour: Misbehaviour) {
        self.stats.misbehaved += 1;
        self.out.push_back(Output::Misbehaved { peer, misbehaviour });
    }

    fn end(&mut self, now: Instant, op_id: DhtOperationId, outcome: DhtOperationOutcome) {
        let Some(pending) = self.take(op_id) else { return };
        self.stats.timed_out += u64::from(outcome == DhtOperationOutcome::TimedOut);
        let took = now.saturating_duration_since(pending.submitted_at);
        let done = Output::Done { op_id, peer: pending.peer, outcome, took };
        if planted!(self.config.bug, super::super::bug::DhtDefect::EndsTwice) {
            self.out.push_back(done.clone());
        }
        self.out.push_back(done);
    }

    fn take(&mut self, op_id: DhtOperationId) -> Option<Box<PendingDhtOperation>> {
        let pending = self.pending.remove(&op_id)?;
        self.pending_bytes = self.pending_bytes.saturating_sub(pending.len);
        self.timers.clear(Timer::Deadline(op_id));
        self.timers.clear(Timer::Slow(op_id));

        if pending.sent_in.is_none() {
            if let Some(peer) = self.peers.get_mut(&pending.peer) {
                peer.queue.retain(|queued| *queued != op_id);
            }
            self.mark_idle(pending.submitted_at, pending.peer);
        }
        Some(pending)
    }

    /// Handles all timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Deadline(op_id)
                    if planted!(self.config.bug, super::super::bug::DhtDefect::ForgetsQueued)
                        && self.pending.get(&op_id).is_some_and(|op| op.sent_in.is_none()) => {}
                Timer::Deadline(op_id) => self.end(now, op_id, DhtOperationOutcome::TimedOut),
                Timer::Slow(op_id) => self.out.push_back(Output::Slow { op_id }),
                Timer::Request(id) => self.request_timed_out(now, id),
                Timer::Late(id) => drop(self.close(now, id)),
                Timer::Flush(id) => self.flush(now, id),
            }
        }
    }

    /// Returns the next output, oldest first.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// Returns the time and reason of the next timeout.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let (at, timer) = self.timers.next()?;
        let reason = match timer {
            Timer::Deadline(_) => "deadline",
            Timer::Slow(_) => "slow",
            Timer::Request(_) => "timeout",
            Timer::Late(_) => "late",
            Timer::Flush(_) => "flush",
        };
        Some((at, reason))
    }

    /// Returns the smoothed round-trip time to a peer, if the peer has responded lately.
    #[must_use]
    pub fn rtt(&self, peer: NodeId) -> Option<Duration> {
        self.peers.get(&peer)?.rtt.smoothed()
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            pending: self.pending.len(),
            pending_bytes: self.pending_bytes,
            peers: self.peers.len(),
            ..self.stats
        }
    }

    /// Puts operations before all others that wait for their peer, in their order.
    fn queue_again(&mut self, op_ids: &[DhtOperationId]) {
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
    fn schedule(&mut self, now: Instant, id: NodeId) {
        let Some(delay) = self.config.fixed_delay else { return self.flush(now, id) };
        let waiting = self.peers.get(&id).is_some_and(|peer| !peer.queue.is_empty());
        if waiting && self.timers.get(Timer::Flush(id)).is_none() {
            self.timers.set(Timer::Flush(id), now + delay);
        }
    }

    /// Sends the queued operations of a peer, as far as the window is open. With a fixed delay
    /// there is no window.
    fn flush(&mut self, now: Instant, id: NodeId) {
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

    fn send(&mut self, now: Instant, to: Contact, timeout: Duration, op_ids: Vec<DhtOperationId>) {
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

    fn use_peer(&mut self, now: Instant, to: &Contact) -> &mut DhtRequestQueue {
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
    fn mark_idle(&mut self, now: Instant, id: NodeId) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if peer.in_flight == 0 && peer.queue.is_empty() && peer.idle_since.is_none() {
            let since = peer.last_used.map_or(now, |used| used.max(now));
            peer.idle_since = Some(since);
            self.idle.insert((since, id));
        }
    }

    fn request_timed_out(&mut self, now: Instant, id: RequestId) {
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
    fn retry(&mut self, id: RequestId, op_ids: Vec<DhtOperationId>) {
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
    fn give_up(&mut self, now: Instant, id: RequestId) -> Vec<DhtOperationId> {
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
    fn remember_late(&mut self, now: Instant, id: RequestId, op_ids: &[DhtOperationId]) {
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
    fn close(&mut self, now: Instant, id: RequestId) -> Option<Request> {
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
