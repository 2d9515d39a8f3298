//! Broadcast of one publisher's messages, in which the publisher's load does not grow with the
//! audience.
//!
//! The protocol is `PlumTree` (Leitão, Pereira and Rodrigues, SRDS 2007) over the neighbours of a
//! [`hyparview`](super::hyparview). A message goes to *eager* neighbours at once, and to *lazy*
//! ones only its sequence number. A neighbour that sends a duplicate becomes lazy, so the remaining
//! eager links form a tree. A node that gets a number without the message requests it from the
//! sender, and the link between them becomes part of the tree.
//!
//! Extensions make at-least-once delivery reliable. Messages are numbered without gaps. Neighbours
//! compare every second what they have, and request missing messages from each other, and in the
//! end from the publisher. Messages are delivered in order, and each node regularly acknowledges
//! them to the publisher. A node requests an at-least-once message until it arrives or the
//! publisher reports it as lost, at increasing intervals. Other messages are requested for a while.
//!
//! A message is known to exist once it arrives, or its publisher names it. If only others name it,
//! the node requests it, and forgets it if no node has it.
//!
//! A message may expire. From then on its payload is dropped, and only its position remains. Nodes
//! have no common clock. Each sends the remaining time with the message, so the transmission time
//! adds to the expiry.

mod progress;

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::backoff::exponential_delay;
use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;

use super::hyparview::{HyParViewState, take_random};
use super::message::{
    BroadcastOrigin, GossipDigest, LIST_LEN_MAX, PlumtreeMessage, UndeliveredCounts,
};
pub(crate) use progress::STORED_LEN_MAX;
use progress::{BufferedTreeMessage, MissingTreeMessage, PublisherProgress};

/// Heartbeat interval, at which neighbours compare their messages.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Delay in which sequence numbers are collected for lazy neighbours.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(50);

/// Time between the sequence number of a message and the first request for the message.
const GRAFT_DELAY: Duration = Duration::from_millis(300);

/// Initial delay before a request is repeated. For at-least-once messages the delay increases.
const GRAFT_RETRY_INITIAL: Duration = Duration::from_millis(600);

/// Maximum delay before a request is repeated.
const GRAFT_RETRY_MAX: Duration = Duration::from_millis(4_800);

/// Number of requests that go to neighbours before one goes to the publisher. The delay grows
/// after as many.
const GRAFTS_MAX: u32 = 4;

/// Maximum distance of a received message from the last delivered one.
const AHEAD_MAX: u64 = 2_048;

/// Maximum number of requests for an at-most-once message.
const REQUESTS_MAX: u32 = 32;

/// Maximum number of concurrently requested messages.
const MISSING_MAX: usize = 256;

/// Number of times that an acknowledgement is sent.
const ACKS_MAX: u32 = 5;

/// Number of messages after which an acknowledgement is sent at once, instead of with the next
/// heartbeat.
const ACK_AT: u64 = 128;

/// Maximum number of messages in a request.
const GRAFT_LEN_MAX: usize = 64;

/// Input of the tree.
#[derive(Debug)]
pub(crate) enum Input {
    /// Join the audience, through these members.
    Join(Vec<NodeId>),
    /// Start receiving messages at a sequence number, with explicit acknowledgement by `Done`. If
    /// the node receives them already, missing messages before that number are no longer owed.
    Begin {
        from: u64,
        /// Set for at-least-once messages.
        is_at_least_once: bool,
    },
    /// Acknowledge all messages up to this one, with the undelivered ones since the first.
    Done { upto: u64, failed: UndeliveredCounts },
    /// Publish a message. The tree forwards its proof unchanged.
    Publish { payload: Bytes, until: Option<Instant>, proof: Bytes },
    /// Message from another node. The caller has verified its proof, and removed what concerns
    /// other publishers.
    Received { from: NodeId, message: PlumtreeMessage },
    /// Loss of a node.
    Gone(NodeId),
}

/// Output of the tree.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Output {
    /// Send a message to a node.
    Send { to: NodeId, message: PlumtreeMessage },
    /// Deliver a message, in order and once. After the expiry, the payload is its hash.
    Deliver { sequence: u64, payload: Bytes, until: Option<Instant> },
    /// Messages that no node has any more.
    Gap { from: u64, to: u64 },
    /// Acknowledgement by a node of all messages up to this one. `from` is the first message for
    /// the node, as stated in its invitation.
    Acked { by: NodeId, from: u64, upto: u64, failed: UndeliveredCounts },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Heartbeat,
    Announce,
    Graft(u64),
}

/// State machine of one node in a broadcast tree.
#[derive(Debug)]
pub(crate) struct Plumtree {
    local: NodeId,
    publisher: BroadcastOrigin,
    view: HyParViewState,
    eager: BTreeSet<NodeId>,
    progress: PublisherProgress,
    /// Sequence numbers to send to lazy neighbours.
    unannounced: Vec<u64>,
    entropy: SeededRng,
    timers: TimerQueue<Timer>,
    out: VecDeque<Output>,
    /// Number of messages sent to others, including forwarded ones.
    #[cfg(test)]
    pub(crate) sent_payloads: u64,
    #[cfg(test)]
    never_requests: bool,
}

impl Plumtree {
    /// Creates the state of a node in a publisher's tree.
    pub(crate) fn new(local: NodeId, publisher: BroadcastOrigin, mut entropy: SeededRng) -> Self {
        Self {
            local,
            publisher,
            view: HyParViewState::new(local, entropy.split()),
            eager: BTreeSet::new(),
            progress: PublisherProgress::default(),
            unannounced: Vec::new(),
            entropy,
            timers: TimerQueue::default(),
            out: VecDeque::new(),
            #[cfg(test)]
            sent_payloads: 0,
            #[cfg(test)]
            never_requests: false,
        }
    }

    fn is_publisher(&self) -> bool {
        self.local == self.publisher.node
    }

    fn send(&mut self, to: NodeId, message: PlumtreeMessage) {
        #[cfg(test)]
        if matches!(message, PlumtreeMessage::Gossip { .. }) {
            self.sent_payloads += 1;
        }
        self.out.push_back(Output::Send { to, message });
    }

    /// Returns `true` if the node has received a message.
    pub(crate) fn has(&self, sequence: u64) -> bool {
        self.progress.has(sequence)
    }

    /// Returns the length of the stored messages, in bytes.
    pub(crate) const fn stored_len(&self) -> usize {
        self.progress.store.len()
    }

    /// Discards messages that are stored for others, up to this sequence number.
    pub(crate) fn forget(&mut self, upto: u64) {
        self.progress.store.remove_while(upto.min(self.progress.have), |_| true);
    }

    /// Returns the payload and the expiry of a message, if it is still stored.
    pub(crate) fn stored(&self, sequence: u64) -> Option<(Bytes, Option<Instant>)> {
        let message = self.progress.store.get(sequence)?;
        Some((message.payload.clone(), message.until))
    }

    fn publish(&mut self, now: Instant, message: BufferedTreeMessage) {
        let sequence = self.progress.have + 1;
        self.progress.have = sequence;
        self.progress.seen = sequence;
        self.progress.store.insert(sequence, message.clone(), sequence);
        self.forward(now, None, sequence, &message);
    }

    /// Sends a message to eager neighbours, and its number soon to the others.
    fn forward(
        &mut self,
        now: Instant,
        from: Option<NodeId>,
        sequence: u64,
        message: &BufferedTreeMessage,
    ) {
        let eager = self.eager.iter().filter(|node| Some(**node) != from);
        let eager: Vec<NodeId> = eager.copied().collect();
        for to in eager {
            self.send(to, message.gossip(now, self.publisher, sequence));
        }

        self.unannounced.push(sequence);
        if self.timers.get(Timer::Announce).is_none() {
            self.timers.set(Timer::Announce, now + ANNOUNCE_DELAY);
        }
    }

    /// Sends the numbers of new messages to lazy neighbours.
    fn announce(&mut self) {
        let numbers = std::mem::take(&mut self.unannounced).into_iter();
        let messages: Vec<_> = numbers.map(|sequence| (self.publisher, sequence)).collect();
        let lazy: Vec<NodeId> =
            self.view.active().filter(|node| !self.eager.contains(node)).collect();
        for to in lazy {
            for messages in messages.chunks(LIST_LEN_MAX) {
                self.send(to, PlumtreeMessage::Have { messages: messages.to_vec() });
            }
        }
    }

    fn receive_gossip(
        &mut self,
        now: Instant,
        from: NodeId,
        sequence: u64,
        message: &BufferedTreeMessage,
    ) {
        let progress = &mut self.progress;
        // A duplicate shows that the link to its sender is not needed in the tree.
        if progress.has(sequence) {
            if self.eager.remove(&from) {
                self.send(from, PlumtreeMessage::Prune);
            }
            return;
        }

        progress.seen = progress.seen.max(sequence);
        progress.proven = progress.proven.max(sequence);
        let have = progress.have;
        let is_next = sequence == progress.have + 1;
        if sequence > have + AHEAD_MAX || !progress.store.has_capacity(message, have, is_next) {
            // Earlier messages come first. This one is requested again then.
            return self.request_missing(now, from);
        }

        progress.store.insert(sequence, message.clone(), have);
        progress.missing.remove(&sequence);
        self.timers.clear(Timer::Graft(sequence));
        if self.view.is_active(from) {
            self.eager.insert(from);
        }

        self.deliver();
        self.forward(now, Some(from), sequence, message);
        self.request_missing(now, from);
    }

    /// Delivers the next messages, up to the first gap.
    fn deliver(&mut self) {
        let PublisherProgress { store, have, .. } = &mut self.progress;
        while let Some(message) = store.get(*have + 1) {
            *have += 1;
            self.out.push_back(delivery(*have, message));
        }
        store.remove_old(*have);
    }

    /// Schedules requests for all missing messages that are known to others. `from` has named them.
    fn request_missing(&mut self, now: Instant, from: NodeId) {
        let PublisherProgress { store, have, seen, missing, .. } = &mut self.progress;
        let absent = (*have + 1..=*seen).filter(|sequence| store.get(*sequence).is_none());
        for sequence in absent.take(MISSING_MAX) {
            if missing.len() < MISSING_MAX && !missing.contains_key(&sequence) {
                missing.insert(sequence, MissingTreeMessage { holder: from, requests: 0 });
                self.timers.set(Timer::Graft(sequence), now + GRAFT_DELAY);
            }
        }
    }

    /// Requests a missing message, with others whose request is due.
    fn graft(&mut self, now: Instant, sequence: u64) {
        let PublisherProgress { missing, is_at_least_once, proven, .. } = &mut self.progress;
        let is_at_least_once = *is_at_least_once;
        let is_proven = sequence <= *proven;
        let Some(message) = missing.get_mut(&sequence) else { return };
        message.requests += 1;
        let MissingTreeMessage { holder, requests } = *message;

        // Only an at-least-once message that certainly exists is requested without end.
        if requests > REQUESTS_MAX && !is_proven {
            return self.forget_unproven();
        }
        if requests > REQUESTS_MAX && !is_at_least_once {
            return self.skip(now, sequence + 1);
        }

        let mut messages = vec![sequence];
        for (other_sequence, other) in missing {
            let is_due = self.timers.get(Timer::Graft(*other_sequence)).is_some_and(|at| at <= now);
            let is_alike = other.holder == holder || requests > GRAFTS_MAX;
            if is_due && is_alike && other.requests < requests && messages.len() < GRAFT_LEN_MAX {
                other.requests += 1;
                messages.push(*other_sequence);
            }
        }

        let rounds = if is_at_least_once { (requests / GRAFTS_MAX).max(1) } else { 1 };
        let again = now + exponential_delay(GRAFT_RETRY_INITIAL, GRAFT_RETRY_MAX, rounds);
        for sequence in &messages {
            self.timers.set(Timer::Graft(*sequence), again);
        }

        // The last requests go to the publisher. For at-least-once messages neighbours are asked as
        // well, because the publisher may be unreachable.
        let asks_neighbour =
            requests <= GRAFTS_MAX || (is_at_least_once && requests.is_multiple_of(2));
        let origin = self.publisher;
        let to = if requests <= 1 && self.view.is_active(holder) {
            holder
        } else if asks_neighbour {
            let mut neighbours = self.view.active().collect();
            take_random(&mut self.entropy, &mut neighbours).unwrap_or(origin.node)
        } else {
            origin.node
        };

        if self.view.is_active(to) {
            self.eager.insert(to);
        }
        self.send(to, PlumtreeMessage::Graft { origin, messages });
    }

    /// Sends requested messages to a node.
    fn on_graft(&mut self, now: Instant, from: NodeId, messages: &[u64]) {
        if self.view.is_active(from) {
            self.eager.insert(from);
        }

        let origin = self.publisher;
        let oldest = self.progress.oldest();
        for sequence in messages.iter().take(GRAFT_LEN_MAX) {
            let stored = self.progress.store.get(*sequence);
            if let Some(message) = stored.map(|stored| stored.gossip(now, origin, *sequence)) {
                self.send(from, message);
            }
        }

        if self.is_publisher() && messages.iter().any(|sequence| *sequence < oldest) {
            self.send(from, PlumtreeMessage::LowWatermark { origin, oldest });
        }
    }

    /// Forgets messages that only other nodes have named, and that no node has. If they are named
    /// again, they are requested again.
    fn forget_unproven(&mut self) {
        let PublisherProgress { missing, seen, proven, have, .. } = &mut self.progress;
        *seen = (*proven).max(*have);
        for sequence in missing.split_off(&(*seen + 1)).into_keys() {
            self.timers.clear(Timer::Graft(sequence));
        }
    }

    /// Gives up missing messages before a sequence number.
    fn skip(&mut self, now: Instant, oldest: u64) {
        let progress = &mut self.progress;
        let first = progress.have + 1;
        if oldest <= first {
            return;
        }

        let before = progress.store.take_before(oldest);
        let missing = progress.missing.split_off(&oldest);
        for sequence in std::mem::replace(&mut progress.missing, missing).into_keys() {
            self.timers.clear(Timer::Graft(sequence));
        }
        progress.have = oldest - 1;
        progress.proven = progress.proven.max(progress.have);

        // The messages that have arrived are delivered, with the gaps between them. A new member has
        // missed nothing.
        let is_member = |next: u64| next > 1 || progress.has_begun;
        let mut next = first;
        for (sequence, message) in before.range(first..) {
            if *sequence > next && is_member(next) {
                self.out.push_back(Output::Gap { from: next, to: sequence - 1 });
            }
            self.out.push_back(delivery(*sequence, message));
            next = sequence + 1;
        }
        if next < oldest && is_member(next) {
            self.out.push_back(Output::Gap { from: next, to: oldest - 1 });
        }

        self.deliver();
        self.request_missing(now, self.publisher.node);
    }

    fn heartbeat(&mut self, now: Instant) {
        self.timers.set(Timer::Heartbeat, now + HEARTBEAT_INTERVAL);
        self.view.heartbeat(now);
        self.progress.store.empty_expired(now);

        let PublisherProgress { have, seen, .. } = self.progress;
        let origin = self.publisher;
        let oldest = self.progress.oldest();
        let neighbours: Vec<NodeId> = self.view.active().collect();
        for to in neighbours {
            let digests = vec![GossipDigest { origin, oldest, have, seen }];
            self.send(to, PlumtreeMessage::Heartbeat { digests });
        }

        let progress = &mut self.progress;
        if progress.upto() > progress.acked {
            progress.acked = progress.upto();
            progress.acks = ACKS_MAX;
        }
        // Acknowledgements can be lost and are not confirmed, so each is repeated.
        if progress.acks > 0 {
            progress.acks -= 1;
            self.acknowledge();
        }
    }

    fn acknowledge(&mut self) {
        if !self.is_publisher() {
            let PublisherProgress { from, failed, .. } = self.progress;
            let origin = self.publisher;
            let upto = self.progress.upto();
            self.send(origin.node, PlumtreeMessage::Ack { origin, from, upto, failed });
        }
    }

    fn on_begin(&mut self, from: u64, is_at_least_once: bool) {
        let progress = &mut self.progress;
        if !progress.has_begun {
            let before = from.saturating_sub(1);
            progress.has_begun = true;
            progress.is_at_least_once = is_at_least_once;
            progress.have = progress.have.max(before);
            progress.seen = progress.seen.max(before);
            progress.done = before;
            progress.acked = before;
            progress.proven = progress.proven.max(before);
        }

        if from > progress.from {
            progress.from = from;
            progress.failed = UndeliveredCounts::default();
        }

        // The publisher does not know yet that this node is a member.
        progress.acks = ACKS_MAX;
    }

    fn on_done(&mut self, upto: u64, failed: UndeliveredCounts) {
        let progress = &mut self.progress;
        progress.done = progress.done.max(upto);
        progress.failed = failed;
        if progress.done >= progress.acked + ACK_AT {
            progress.acked = progress.done;
            progress.acks = ACKS_MAX;
            self.acknowledge();
        }
    }

    /// Processes the number of a message that another node has.
    fn receive_number(&mut self, now: Instant, from: NodeId, sequence: u64) {
        #[cfg(test)]
        if self.never_requests {
            return;
        }
        if self.is_publisher() {
            return;
        }

        let progress = &mut self.progress;
        if from == self.publisher.node {
            progress.proven = progress.proven.max(sequence);
        }
        if !progress.has(sequence) {
            progress.seen = progress.seen.max(sequence);
            self.request_missing(now, from);
        }
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: PlumtreeMessage) {
        self.view.record_activity(now, from);
        match message {
            PlumtreeMessage::View(message) => self.view.receive(now, from, message),
            PlumtreeMessage::Heartbeat { digests } => {
                self.view.receive_heartbeat(now, from);
                for digest in digests {
                    self.receive_number(now, from, digest.have);
                }
            }
            PlumtreeMessage::Gossip { sequence, left_ms, payload, proof, .. } => {
                let until = left_ms.and_then(|left| now.checked_add(Duration::from_millis(left)));
                let is_emptied = left_ms == Some(0);
                let message = BufferedTreeMessage { payload, until, proof, is_emptied };
                self.receive_gossip(now, from, sequence, &message);
            }
            PlumtreeMessage::Have { messages } => {
                for (_, sequence) in messages {
                    self.receive_number(now, from, sequence);
                }
            }
            PlumtreeMessage::Prune => drop(self.eager.remove(&from)),
            PlumtreeMessage::Graft { messages, .. } => self.on_graft(now, from, &messages),
            PlumtreeMessage::LowWatermark { oldest, .. } => {
                if from == self.publisher.node {
                    self.skip(now, oldest);
                }
            }
            PlumtreeMessage::Ack { from: first, upto, failed, .. } => {
                if self.is_publisher() && upto <= self.progress.have {
                    self.out.push_back(Output::Acked { by: from, from: first, upto, failed });
                }
            }
        }
    }

    /// Applies the neighbour changes of the view, and forwards its messages.
    fn apply_view(&mut self) {
        while let Some((node, is_neighbour)) = self.view.changes.pop_front() {
            if is_neighbour {
                self.eager.insert(node);
            } else {
                self.eager.remove(&node);
            }
        }
        while let Some((to, message)) = self.view.out.pop_front() {
            self.out.push_back(Output::Send { to, message: PlumtreeMessage::View(message) });
        }
    }
}

fn delivery(sequence: u64, message: &BufferedTreeMessage) -> Output {
    Output::Deliver { sequence, payload: message.payload.clone(), until: message.until }
}

impl Machine for Plumtree {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Join(contacts) => {
                self.view.join(contacts);
                // Nodes that join together send heartbeats at different times.
                let micros = u64::try_from(HEARTBEAT_INTERVAL.as_micros()).unwrap_or(u64::MAX);
                let first = Duration::from_micros(self.entropy.gen_range(micros));
                self.timers.set(Timer::Heartbeat, now + first);
            }
            Input::Begin { from, is_at_least_once } => self.on_begin(from, is_at_least_once),
            Input::Done { upto, failed } => self.on_done(upto, failed),
            Input::Publish { payload, until, proof } => {
                self.publish(now, BufferedTreeMessage { payload, until, proof, is_emptied: false });
            }
            Input::Received { from, message } => self.receive(now, from, message),
            Input::Gone(node) => self.view.remove(node),
        }

        self.apply_view();
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Heartbeat => self.heartbeat(now),
                Timer::Announce => self.announce(),
                Timer::Graft(sequence) => self.graft(now, sequence),
            }
        }
        self.apply_view();
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, _)| (at, "tree"))
    }
}

#[cfg(test)]
mod tests;
