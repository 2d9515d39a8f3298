//! Subscriber's end of a session: the entries received from one node, and the interests sent to it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::ids::{FLOWS, FlowId, PublisherIncarnation, SessionId, SubId};
use super::message::{
    InterestEntry, InterestKey, InterestState, InterestUpdate, ReplayRequest, SessionMessage,
};
use super::receive_flow::SessionReceiveQueue;

/// Maximum number of recorded prefixes of a publisher. Beyond it, the publisher gets the changes of
/// all interests.
const REQUESTED_MAX: usize = 65_536;

/// Target length of the patterns in one message, in bytes. Interests must arrive in order, and so
/// must fit into frames.
const PORTION_LEN: usize = 24 * 1024;

/// Maximum number of such messages that are sent at once. A lane has capacity for more.
const PORTIONS_MAX: usize = 16;

/// Maximum number of queued messages. Beyond it, requests of the publisher are ignored, and it has
/// to repeat them. All interests of a node in one prefix fit.
const QUEUE_LEN_MAX: usize = 4_096;

/// Overhead of a pattern, in bytes.
const ENTRY_LEN: usize = 64;

/// Interest update or replay request that waits to be sent.
#[derive(Debug)]
struct QueuedSessionMessage {
    message: SessionMessage,
    /// Prefixes whose response the message completes.
    answered: Vec<Arc<str>>,
}

/// Subscriber's end of a session.
#[derive(Debug, Default)]
pub(crate) struct ReceiverSession {
    pub(crate) session: SessionId,
    /// Incarnation of the publisher's end.
    pub(crate) incarnation: PublisherIncarnation,
    flows: [SessionReceiveQueue; FLOWS],
    /// Prefixes that the publisher has requested.
    requested: BTreeSet<Arc<str>>,
    /// Set once the publisher has requested too many prefixes to record them.
    requests_all: bool,
    /// Set if the publisher has sent a message since the last check.
    pub(crate) is_active: bool,
    /// Version of the last interest message.
    pub(crate) version: u64,
    /// Changed interests that are not queued yet.
    changes: BTreeMap<InterestKey, InterestState>,
    /// Messages to send, in order.
    queue: VecDeque<QueuedSessionMessage>,
    /// Prefixes with an incomplete response. A repeated request does not start another.
    unanswered: BTreeSet<Arc<str>>,
    /// Subscriptions that have requested a replay.
    pub(crate) replaying: BTreeSet<SubId>,
    /// Set if an interest update or a replay request was not sent, until it is repeated.
    pub(crate) has_unsent: bool,
}

impl ReceiverSession {
    pub(crate) fn new(
        session: SessionId,
        incarnation: PublisherIncarnation,
        wants_receipts: bool,
    ) -> Self {
        let flows = FlowId::each(|id| SessionReceiveQueue::new(id, wants_receipts));
        Self { session, incarnation, flows, is_active: true, ..Self::default() }
    }

    pub(crate) fn flow(&mut self, flow: FlowId) -> Option<&mut SessionReceiveQueue> {
        self.flows.get_mut(flow.index())
    }

    /// Returns the received position of each flow.
    pub(crate) fn received(&self) -> Vec<u64> {
        self.flows.iter().map(SessionReceiveQueue::received).collect()
    }

    /// Returns the number of entries processed since the last report, in the flow with the most.
    pub(crate) fn unreported(&self) -> usize {
        self.flows.iter().map(SessionReceiveQueue::unreported).max().unwrap_or_default()
    }

    /// Returns the number of entries that wait for delivery.
    pub(crate) fn buffered(&self) -> usize {
        self.flows.iter().map(SessionReceiveQueue::buffered).sum()
    }

    /// Returns the requested prefixes that need a response now. Prefixes with an incomplete
    /// response are left out, and all if too many messages are queued. The publisher repeats its
    /// request.
    pub(crate) fn needing_response(&self, mut prefixes: Vec<Arc<str>>) -> Vec<Arc<str>> {
        let is_full = self.queue.len() >= QUEUE_LEN_MAX;
        prefixes.retain(|prefix| !is_full && !self.unanswered.contains(prefix));
        prefixes
    }

    /// Records a requested prefix.
    pub(crate) fn add_requested(&mut self, prefix: &Arc<str>) {
        if !self.requests_all {
            self.requested.insert(Arc::clone(prefix));
        }
        if self.requested.len() > REQUESTED_MAX {
            self.requested = BTreeSet::new();
            self.requests_all = true;
        }
    }

    /// Returns `true` if the publisher gets the changes of the interests in a prefix.
    pub(crate) fn is_requested(&self, prefix: &str) -> bool {
        self.requests_all || self.requested.contains(prefix)
    }

    /// Returns `true` if the publisher may not know of an outcome yet.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.flows.iter().any(SessionReceiveQueue::is_unconfirmed)
    }

    /// Records a changed interest.
    pub(crate) fn record_change(&mut self, interest: &InterestKey, state: InterestState) {
        self.changes.insert(interest.clone(), state);
    }

    /// Returns the next messages with interests and replay requests, at most as many as fit into a
    /// lane.
    pub(crate) fn next_messages(&mut self) -> Vec<SessionMessage> {
        // While many messages wait, changes are collected, and only the last state is sent.
        if self.queue.len() < PORTIONS_MAX {
            self.queue_changes();
        }

        let mut messages = Vec::new();
        let count = self.queue.len().min(PORTIONS_MAX);
        for QueuedSessionMessage { message, answered } in self.queue.drain(..count) {
            for prefix in &answered {
                self.unanswered.remove(prefix);
            }
            messages.push(message);
        }
        messages
    }

    /// Queues messages with the changed interests.
    pub(crate) fn queue_changes(&mut self) {
        if !self.changes.is_empty() {
            let mut changes: Vec<_> = std::mem::take(&mut self.changes).into_iter().collect();
            // An interest that ends may be covered by another pattern from now on, which is sent
            // first.
            changes.sort_by_key(|(_, state)| *state == InterestState::Gone);
            self.queue_interests(Vec::new(), changes);
        }
    }

    /// Queues an empty interest update, unless an update waits. Its version shows the publisher
    /// whether earlier ones are missing.
    pub(crate) fn queue_version(&mut self) {
        if !self.queue.iter().any(|queued| matches!(queued.message, SessionMessage::Interest(_))) {
            self.queue_interests(Vec::new(), Vec::new());
        }
    }

    /// Returns `true` if more messages wait.
    pub(crate) fn has_more(&self) -> bool {
        !self.queue.is_empty() || !self.changes.is_empty()
    }

    /// Queues a replay request of a subscription, after all waiting messages.
    pub(crate) fn queue_replay(&mut self, request: ReplayRequest) {
        let message = SessionMessage::Replay(request);
        self.queue.push_back(QueuedSessionMessage { message, answered: Vec::new() });
    }

    /// Returns the subscriptions whose replay request has left the queue.
    pub(crate) fn sent_replays(&self) -> BTreeSet<SubId> {
        let mut sent = self.replaying.clone();
        for QueuedSessionMessage { message, .. } in &self.queue {
            if let SessionMessage::Replay(queued) = message {
                sent.remove(&queued.sub);
            }
        }
        sent
    }

    /// Queues messages with interests, in portions.
    pub(crate) fn queue_interests(
        &mut self,
        mut replaced: Vec<Arc<str>>,
        entries: Vec<(InterestKey, InterestState)>,
    ) {
        self.unanswered.extend(replaced.iter().cloned());
        let answered = replaced.clone();

        let mut entries = entries.into_iter();
        loop {
            let mut portion = Vec::new();
            let mut len = 0;
            while len < PORTION_LEN
                && let Some((key, state)) = entries.next()
            {
                let group_len = key.group.as_ref().map_or(0, |group| group.len());
                len += key.pattern.as_str().len() + group_len + ENTRY_LEN;
                portion.push(InterestEntry::new(key, state));
            }

            // Only the first portion names the prefixes, and only the last one completes their
            // response.
            self.version += 1;
            let message = SessionMessage::Interest(InterestUpdate {
                version: self.version,
                replaced: std::mem::take(&mut replaced),
                entries: portion,
                has_more: entries.len() > 0,
                forbidden: Vec::new(),
            });

            if entries.len() == 0 {
                return self.queue.push_back(QueuedSessionMessage { message, answered });
            }
            self.queue.push_back(QueuedSessionMessage { message, answered: Vec::new() });
        }
    }

    /// Returns a report of the entries that were received and delivered since the last one.
    pub(crate) fn report(&mut self, incarnation: PublisherIncarnation) -> Option<SessionMessage> {
        let flows: Vec<_> = self.flows.iter_mut().filter_map(SessionReceiveQueue::report).collect();
        (!flows.is_empty()).then_some(SessionMessage::Report { incarnation, flows })
    }

    /// Repeats the last reports, which may be lost.
    pub(crate) fn resend_report(&mut self) {
        self.flows.iter_mut().for_each(SessionReceiveQueue::resend_report);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{
        InterestEntry, InterestKey, InterestState, PORTIONS_MAX, PublisherIncarnation,
        QUEUE_LEN_MAX, REQUESTED_MAX, ReceiverSession, SessionId, SessionMessage,
    };

    /// Interests in one prefix that fill some hundred portions.
    fn many_interests() -> Vec<(InterestKey, InterestState)> {
        let pattern = |number: usize| format!("a.{}.{number}", "x".repeat(180)).parse().unwrap();
        (0..20_000)
            .map(|number| {
                (InterestKey { pattern: pattern(number), group: None }, InterestState::Open)
            })
            .collect()
    }

    fn request(
        receiver: &mut ReceiverSession,
        prefix: &str,
        entries: &[(InterestKey, InterestState)],
    ) {
        let prefixes = receiver.needing_response(vec![Arc::from(prefix)]);
        if !prefixes.is_empty() {
            receiver.queue_interests(prefixes, entries.to_vec());
        }
    }

    #[test]
    fn repeated_requests_for_prefix_get_one_response_at_a_time() {
        let mut receiver =
            ReceiverSession::new(SessionId(1), PublisherIncarnation::default(), true);
        let entries = many_interests();
        request(&mut receiver, "a", &entries);
        let once = receiver.queue.len();
        assert!(once > 2 * PORTIONS_MAX, "{once}");
        for _ in 0..1_000 {
            request(&mut receiver, "a", &entries);
        }
        assert_eq!(receiver.queue.len(), once);
        // Changes during the response are sent after it.
        receiver.record_change(&entries[0].0, InterestState::Gone);
        let mut messages = Vec::new();
        while receiver.has_more() {
            messages.extend(receiver.next_messages());
        }
        assert_eq!(messages.len(), once + 1);
        let Some(SessionMessage::Interest(last)) = messages.last() else { panic!("{messages:?}") };
        assert_eq!(last.entries, [InterestEntry::new(entries[0].0.clone(), InterestState::Gone)]);
        request(&mut receiver, "a", &entries);
        assert_eq!(
            receiver.queue.len(),
            once,
            "a repeated request after the response gets another one"
        );
    }

    #[test]
    fn receiver_session_follows_prefixes_beyond_limit() {
        let mut receiver =
            ReceiverSession::new(SessionId(1), PublisherIncarnation::default(), true);
        let prefixes: Vec<Arc<str>> =
            (0..REQUESTED_MAX + 2).map(|n| format!("p{n}").into()).collect();
        prefixes.iter().for_each(|prefix| receiver.add_requested(prefix));
        assert!(prefixes.iter().all(|prefix| receiver.is_requested(prefix)));
        assert!(receiver.requested.is_empty());
    }

    #[test]
    fn receiver_session_limits_pending_responses() {
        let mut receiver =
            ReceiverSession::new(SessionId(1), PublisherIncarnation::default(), true);
        for number in 0..2 * QUEUE_LEN_MAX {
            request(&mut receiver, &format!("p{number}"), &[]);
        }
        assert_eq!(receiver.queue.len(), QUEUE_LEN_MAX);
    }
}
