//! The publisher's ends of sessions, and the discovery of the subscribers with which it starts them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::topic::{Pattern, Topic};

use super::publishing::{VACANT_AFTER_DROP, VACANT_AFTER_NODE};
use super::{PubSubState, SESSIONS_MAX, Timer};
use crate::message::{DeliveryOutcome, DropReason, GapReason, Qos, SubscriberUncertainty};
use crate::proto::api::{Output, TopicAudience, UnsentMessage};
#[cfg(any(test, feature = "turmoil"))]
use crate::proto::bug::PubSubDefect;
use crate::proto::flow::{QueuedDelivery, SessionSendQueue};
use crate::proto::ids::{FLOWS, FlowId, PublisherIncarnation, SessionId, TopicId};
use crate::proto::message::{
    DeliveryTarget, FlowReport, InterestKey, InterestState, InterestUpdate, ReplayRequest,
    SessionMessage, Window,
};
use crate::proto::progress::SkippedCounter;
use crate::proto::sender::{SenderSession, SessionState};
use crate::proto::sharding;
use crate::proto::topics::{FOUND_TTL, Interested, TopicState};

/// Timeout of a response, after which the request is repeated.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time without contact to a node after which its session ends and its messages are dropped.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of nodes that a lookup of one key returns.
const FOUND_MAX: usize = 1_024;

/// Delay before a failed directory lookup is repeated.
const SEARCH_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Timeout of the first search for subscribers of a topic.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Fields of a [`SessionMessage::Welcome`].
#[derive(Clone, Copy)]
struct ReceivedWelcome<'a> {
    incarnation: PublisherIncarnation,
    window: Window,
    version: u64,
    received: &'a [u64],
}

impl PubSubState {
    /// Returns the session with a node, and starts one if necessary.
    pub(super) fn sender(&mut self, now: Instant, node: NodeId) -> Option<&mut SenderSession> {
        if node == self.identity.node {
            return None;
        }
        if !self.senders.contains_key(&node) {
            if self.senders.len() >= SESSIONS_MAX {
                return None;
            }

            let session = SessionId(self.entropy.next_u64());
            let sender = SenderSession::new(session, now, self.identity.config);
            self.senders.insert(node, sender);
            self.timers.set(Timer::Retry(node), now);
        }
        self.senders.get_mut(&node)
    }

    /// Returns the flow of a session with a node.
    pub(super) fn flow_to(&mut self, node: NodeId, flow: FlowId) -> Option<&mut SessionSendQueue> {
        self.senders.get_mut(&node).and_then(|sender| sender.flow(flow))
    }

    fn send_hello(&mut self, node: NodeId, session: SessionId, is_new: bool) {
        let hello = SessionMessage::Hello {
            realm: self.identity.realm,
            incarnation: self.incarnation,
            is_new,
            wants_receipts: true,
        };
        self.send(node, session, hello);
    }

    /// Sends a node a hello, or repeats interest requests without a response.
    pub(super) fn advance_handshake(&mut self, now: Instant, node: NodeId) {
        let Some(sender) = self.senders.get_mut(&node) else { return };
        match sender.state {
            SessionState::Refused => {}
            SessionState::Handshaking if now >= sender.since + HANDSHAKE_TIMEOUT => {
                self.drop_sender(now, node);
            }
            SessionState::Handshaking => {
                let delay = sender.back_off().max(RESPONSE_TIMEOUT);
                let session = sender.session;
                let is_new = sender.subscriber.is_none();
                self.timers.set(Timer::Retry(node), now + delay);
                self.send_hello(node, session, is_new);
                self.check_searches(now);
            }
            SessionState::Open => self.send_interest_requests(now, node),
        }
    }

    /// Requests the interests in all prefixes without a response.
    fn send_interest_requests(&mut self, now: Instant, node: NodeId) {
        let sender = self.senders.get(&node);
        let Some(sender) = sender.filter(|sender| sender.state == SessionState::Open) else {
            return;
        };

        let session = sender.session;
        let unanswered = sender.unanswered();
        if unanswered.is_empty() {
            return self.timers.clear(Timer::Retry(node));
        }

        self.timers.set(Timer::Retry(node), now + RESPONSE_TIMEOUT);
        for prefixes in unanswered {
            self.send(node, session, SessionMessage::InterestRequest { prefixes });
        }
    }

    /// Schedules the interest requests for prefixes under which a node was found.
    pub(super) fn request_interests_soon(&mut self, now: Instant, node: NodeId) {
        if self.senders.get(&node).is_some_and(|sender| sender.state == SessionState::Open) {
            self.timers.set(Timer::Retry(node), now);
        }
    }

    /// Probes the subscriber's end. If messages are unacknowledged, the session is resumed.
    pub(super) fn probe(&mut self, now: Instant, node: NodeId) {
        let Some(sender) = self.senders.get_mut(&node) else { return };
        if sender.state != SessionState::Open {
            return;
        }

        if sender.is_unacknowledged() {
            sender.restart_handshake(now);
            return self.advance_handshake(now, node);
        }

        let session = sender.session;
        self.send_hello(node, session, false);
        self.probe_later(now, node);
    }

    /// Schedules a probe of the subscriber's end, in case nothing arrives from it.
    fn probe_later(&mut self, now: Instant, node: NodeId) {
        let Some(sender) = self.senders.get(&node) else { return };
        let at = now + sender.probe_after();
        if self.timers.get(Timer::Probe(node)).is_none_or(|before| at < before) {
            self.timers.set(Timer::Probe(node), at);
        }
    }

    /// Sends a node batches of queued messages, as long as the condition holds.
    pub(super) fn send_while(
        &mut self,
        now: Instant,
        node: NodeId,
        is_due: impl Fn(&SenderSession) -> bool,
    ) {
        let Some(sender) = self.senders.get_mut(&node) else { return };
        let session = sender.session;
        let mut ended = Vec::new();
        let next = || if is_due(sender) { sender.batch(now, &mut ended) } else { None };
        let batches: Vec<_> = std::iter::from_fn(next).collect();

        if !batches.is_empty() {
            self.probe_later(now, node);
        }
        for batch in batches {
            self.send(node, session, SessionMessage::Batch(batch));
        }
        if !ended.is_empty() {
            self.end_deliveries(ended);
            self.capacity_freed(now);
        }
    }

    /// Processes a message of the subscriber's end of a session.
    pub(super) fn receive_response(&mut self, now: Instant, from: NodeId, message: SessionMessage) {
        match message {
            SessionMessage::Welcome { incarnation, window, version, received } => {
                let welcome = ReceivedWelcome { incarnation, window, version, received: &received };
                self.on_welcome(now, from, welcome);
            }
            SessionMessage::Interest(update) => self.update_interests(now, from, update),
            SessionMessage::Replay(request) => self.on_replay_request(now, from, request),
            SessionMessage::Report { incarnation, flows } => {
                self.on_report(now, from, incarnation, &flows);
            }
            SessionMessage::Reset => self.restart_session(now, from, None),
            SessionMessage::Refused { .. } => self.on_refused(now, from),
            // The others are not responses.
            _ => {}
        }
    }

    fn on_welcome(&mut self, now: Instant, node: NodeId, welcome: ReceivedWelcome<'_>) {
        let ReceivedWelcome { incarnation, window, version, received } = welcome;
        let never_resends = planted!(self.identity.config.bug, PubSubDefect::NeverSendsAgain);
        let received = if never_resends { &[u64::MAX; FLOWS] } else { received };

        let Some(sender) = self.senders.get_mut(&node) else { return };
        let was_lost = sender.state == SessionState::Handshaking;
        if !sender.open(incarnation, window, received) {
            return self.restart_session(now, node, Some(incarnation));
        }

        if sender.misses(version) {
            sender.mark_unanswered();
        }
        if was_lost {
            // The refusals may have been lost.
            let session = sender.session;
            let patterns = sender.forbidden();
            self.forbid(node, session, patterns);
        }

        self.send_interest_requests(now, node);
        self.timers.clear(Timer::Probe(node));
        self.probe_later(now, node);
        self.send_soon(now, node);
        // Messages may wait until a node would be idle, as this one is now.
        self.capacity_freed(now);
    }

    /// Starts a new session with a node that has restarted. `incarnation` is its new one, if known.
    /// Subscriptions outlive an actor, so the known interests stay valid until the node sends
    /// others.
    pub(super) fn restart_session(
        &mut self,
        now: Instant,
        node: NodeId,
        incarnation: Option<PublisherIncarnation>,
    ) {
        let session = SessionId(self.entropy.next_u64());
        let resends = planted!(self.identity.config.bug, PubSubDefect::ResendsWhatMayBeThere);
        let forgets_gaps = planted!(self.identity.config.bug, PubSubDefect::ForgetsGaps);

        let Some(sender) = self.senders.get_mut(&node) else { return };
        // Unless the node is known to have restarted, only its actor has, and the subscriptions
        // last.
        let is_same_node =
            incarnation.zip(sender.subscriber).is_none_or(|(new, before)| new.node == before.node);
        let (in_flight, waiting) = sender.restart(session, now);
        if !is_same_node || forgets_gaps {
            sender.flows().iter_mut().for_each(|flow| drop(flow.take_missing()));
        }

        let mut lost = Vec::new();
        for delivery in in_flight {
            // An at-least-once message may be delivered again.
            let is_at_least_once = delivery.run.stored.qos == Qos::AtLeastOnce || resends;
            let flow = if is_same_node { sender.flow(delivery.run.stored.flow()) } else { None };
            let Some(flow) = flow else {
                lost.push(delivery);
                continue;
            };

            if is_at_least_once {
                flow.push(delivery);
                continue;
            }
            if delivery.target.plain && !forgets_gaps {
                flow.record_missing(&delivery.run, GapReason::Restarted);
            }
            lost.push(delivery);
        }

        // Queued messages were never sent, so they stay. Only the jobs of a restarted node go to
        // other members.
        for delivery in waiting {
            if !is_same_node && delivery.is_for_any_member() {
                lost.push(delivery);
            } else if let Some(flow) = sender.flow(delivery.run.stored.flow()) {
                flow.push(delivery);
            }
        }

        let outcome = DeliveryOutcome::Dropped(DropReason::NodeLost);
        if is_same_node {
            self.broadcasts.restart_node(node);
            self.end_deliveries(lost.into_iter().map(|delivery| (delivery, outcome)));
        } else {
            self.broadcasts.remove_node(now, node);
            self.remove_interests(now, node);
            self.reroute(now, lost, outcome);
        }

        self.advance_handshake(now, node);
        self.capacity_freed(now);
    }

    /// Removes all interests of a node.
    fn remove_interests(&mut self, now: Instant, node: NodeId) {
        let Some(sender) = self.senders.get_mut(&node) else { return };
        for (interest, state) in sender.take_interests() {
            self.mark_vacant(now, &interest, VACANT_AFTER_NODE);
            self.update_interest(now, node, &interest, Some(state), None);
        }
    }

    /// Applies a changed interest of a node.
    pub(super) fn update_interest(
        &mut self,
        now: Instant,
        node: NodeId,
        interest: &InterestKey,
        before: Option<InterestState>,
        after: Option<InterestState>,
    ) {
        let interested = |state| Interested {
            node,
            group: interest.group.clone(),
            is_open: state == InterestState::Open,
        };
        if let Some(before) = before {
            self.topics.interests.remove(&interest.pattern, &interested(before));
        }
        if let Some(after) = after {
            self.topics.interests.insert(&interest.pattern, interested(after));
        }
        self.interest_changed(now, &interest.pattern);
    }

    /// Notifies a node of the patterns that it may not subscribe to.
    fn forbid(&mut self, node: NodeId, session: SessionId, patterns: Vec<Pattern>) {
        if !patterns.is_empty() {
            self.send(node, session, SessionMessage::Forbidden { patterns });
        }
    }

    fn update_interests(&mut self, now: Instant, node: NodeId, mut update: InterestUpdate) {
        let new_topics = self.new_topics(node, &update);
        let Some(sender) = self.senders.get_mut(&node) else { return };
        let session = sender.session;
        let forbidden = std::mem::take(&mut update.forbidden);
        sender.forbid(&forbidden);

        let mut changes = Vec::new();
        let is_complete = sender.update_interests(update, |interest, before, after| {
            changes.push((interest.clone(), before, after));
        });
        if is_complete {
            self.probe_later(now, node);
        } else {
            sender.mark_unanswered();
            self.request_interests_soon(now, node);
        }
        self.forbid(node, session, forbidden);

        for (interest, before, after) in changes {
            if after.is_none() {
                // A draining node pauses its groups before its subscriptions end.
                let is_paused = before == Some(InterestState::Paused);
                let time = if is_paused { VACANT_AFTER_NODE } else { VACANT_AFTER_DROP };
                self.mark_vacant(now, &interest, time);
            }
            self.update_interest(now, node, &interest, before, after);
        }

        for (id, recipient) in new_topics {
            self.notify_absence(now, node, id, recipient);
        }

        if self.jobs.count() > 0 {
            // The node may have more members.
            self.capacity_freed(now);
        }
        self.check_searches(now);
        self.replay(now, node);
    }

    /// Queues a replay request, and requests the interests again if that of the subscription is
    /// missing.
    fn on_replay_request(&mut self, now: Instant, node: NodeId, request: ReplayRequest) {
        let Some(sender) = self.senders.get_mut(&node) else { return };
        if sender.queue_replay(request) {
            self.request_interests_soon(now, node);
        }
        self.replay(now, node);
    }

    /// Sends requested earlier messages to a node, as far as its queues have capacity.
    fn replay(&mut self, now: Instant, node: NodeId) {
        while let Some(request) = self.senders.get_mut(&node).and_then(SenderSession::next_replay) {
            let stored = self.archive.lock().replay(now, &request);
            let sub = request.sub;
            for stored in stored {
                let delivery = QueuedDelivery::new(stored, DeliveryTarget::one(sub));
                self.accept(now, node, delivery);
            }

            let Some(sender) = self.senders.get_mut(&node) else { return };
            sender.flows().iter_mut().for_each(|flow| flow.end_replay(sub));
            self.send_soon(now, node);
        }

        if let Some(sender) = self.senders.get_mut(&node)
            && sender.state == SessionState::Open
            && sender.take_dropped_replays()
        {
            // The other end repeats them after a hello. A session with traffic sends no probes.
            sender.restart_handshake(now);
            self.advance_handshake(now, node);
        }
    }

    fn on_report(
        &mut self,
        now: Instant,
        node: NodeId,
        incarnation: PublisherIncarnation,
        reports: &[FlowReport],
    ) {
        let Some(sender) = self.senders.get_mut(&node) else { return };
        if sender.subscriber != Some(incarnation) {
            return;
        }

        let session = sender.session;
        let mut ended = Vec::new();
        if !sender.report(reports, &mut ended) {
            let reason = "reported messages that were not sent";
            self.out.push_back(Output::Misbehaved { peer: node, reason });
        }
        self.timers.clear(Timer::Probe(node));
        self.probe_later(now, node);

        for FlowReport { flow, receipts, .. } in reports {
            if let Some(receipts) = receipts
                && !receipts.list.is_empty()
            {
                let confirm = SessionMessage::Confirm { flow: *flow, upto: receipts.upto };
                self.send(node, session, confirm);
            }
        }

        self.settle(now, ended);
        self.send_soon(now, node);
        self.replay(now, node);
    }

    fn on_refused(&mut self, now: Instant, node: NodeId) {
        self.broadcasts.remove_node(now, node);
        self.remove_interests(now, node);

        let Some(sender) = self.senders.get_mut(&node) else { return };
        sender.state = SessionState::Refused;
        let (in_flight, waiting) = sender.abandon();
        let forbidden = DeliveryOutcome::Dropped(DropReason::Forbidden);
        self.reroute(now, in_flight.into_iter().chain(waiting), forbidden);

        self.check_searches(now);
        self.flush_soon(now);
    }

    /// Processes a message that could not be sent.
    pub(super) fn on_unsent(
        &mut self,
        now: Instant,
        to: NodeId,
        session: SessionId,
        kind: UnsentMessage,
    ) {
        match kind {
            UnsentMessage::Other => {}
            // Replicas compare their values when they are connected again.
            UnsentMessage::Retained => self.replicas.remove(to, self.identity.sequence),
            UnsentMessage::Subscriber => self.repeat_report(now, to, session),
            UnsentMessage::Interest => self.repeat_interests(now, to, session),
            UnsentMessage::Publisher => {
                let Some(sender) = self.senders.get_mut(&to) else { return };
                if sender.session != session || sender.state == SessionState::Refused {
                    return;
                }

                if sender.state == SessionState::Open {
                    sender.restart_handshake(now);
                }
                let delay = sender.back_off();
                self.timers.set(Timer::Retry(to), now + delay);
                self.check_searches(now);
            }
        }
    }

    /// Ends the session with a node, without starting another.
    pub(super) fn drop_sender(&mut self, now: Instant, node: NodeId) {
        self.mark_absence(now, node);
        self.forget_later(now, node);
        self.broadcasts.remove_node(now, node);
        self.remove_interests(now, node);

        let Some(mut sender) = self.senders.remove(&node) else { return };
        self.timers.clear(Timer::Retry(node));
        self.timers.clear(Timer::Probe(node));

        let (in_flight, waiting) = sender.abandon();
        self.mark_lost(node, &mut sender, in_flight.iter().chain(&waiting));
        self.reroute(now, in_flight, DeliveryOutcome::Dropped(DropReason::NodeLost));
        self.reroute(now, waiting, DeliveryOutcome::Dropped(DropReason::NodeGone));

        self.topics.remove_node(node);
        self.check_searches(now);
        self.capacity_freed(now);
    }

    pub(super) fn open(&mut self, now: Instant, id: TopicId, name: Topic, skipped: SkippedCounter) {
        if !self.topics.open(id, name) {
            return;
        }
        if let Some(topic) = self.topics.get_mut(id) {
            topic.progress.skipped = skipped;
        }
        self.update_recipients(id);
        self.refresh(now, id);
    }

    /// Searches for the subscribers of a topic, while its publishers wait.
    pub(super) fn refresh(&mut self, now: Instant, id: TopicId) {
        let Some(topic) = self.topics.get_mut(id) else { return };
        topic.reported = None;
        topic.is_dormant = false;
        self.topics.unknown.insert(id);
        self.topics.outdate(id, now);

        self.search(now, id);
        self.timers.set(Timer::SearchEnd(id), now + SEARCH_TIMEOUT);
        for node in self.topics.nodes_of(id) {
            self.request_interests(now, node, &[id]);
        }
        self.check_searches(now);
    }

    pub(super) fn close(&mut self, now: Instant, id: TopicId) {
        self.broadcasts.close(now, id);
        self.timers.clear(Timer::Search(id));
        self.timers.clear(Timer::SearchEnd(id));
        self.remove_marks(id);

        if self.jobs.has(id) {
            let jobs = self.jobs.take_if(|job| job.run.stored.topic_id == id).into_iter();
            self.end_deliveries(
                jobs.map(|job| (job, DeliveryOutcome::Dropped(DropReason::Unsubscribed))),
            );
        }

        let Some(topic) = self.topics.close(id) else { return };
        for prefix in topic.prefixes.iter().filter(|prefix| !self.topics.has_prefix(prefix)) {
            self.senders.values_mut().for_each(|sender| sender.forget(prefix));
        }

        for (run, weight) in topic.parked {
            let dropped = DeliveryOutcome::Dropped(DropReason::SlowSubscriber);
            self.report(id).accepted_and_ended(dropped, run.deliveries());
            self.release(id, weight);
        }
    }

    /// Searches for subscribers of a topic, in the background.
    pub(super) fn search(&mut self, now: Instant, id: TopicId) {
        if self.topics.get(id).is_none() {
            return;
        }
        self.timers.set(Timer::Search(id), now + FOUND_TTL);
        self.crashed.retain(|_, crashed| crashed.until > now);

        for prefix in self.topics.search(id, now) {
            self.out.push_back(Output::Find { prefix, max: FOUND_MAX });
        }

        // Nodes beyond the limit of sessions have none yet.
        if self.topics.get(id).is_some_and(|topic| topic.uncertainty.is_some()) {
            for node in self.topics.nodes_of(id) {
                self.request_interests(now, node, &[id]);
            }
        }

        self.report_subscribers(id);
    }

    /// Searches again, if a message was published since the last search.
    pub(super) fn search_again(&mut self, now: Instant, id: TopicId) {
        // Publishers may wait for the result of a failed search.
        let is_unknown = self.topics.unknown.contains(&id);
        let Some(topic) = self.topics.get_mut(id) else { return };
        let was_used = std::mem::take(&mut topic.is_used);
        topic.is_dormant = !was_used && !is_unknown;
        if topic.is_dormant {
            self.out.push_back(Output::Dormant { topic: id });
        } else {
            self.search(now, id);
        }
    }

    /// Processes the result of a lookup.
    pub(super) fn on_found(&mut self, now: Instant, key: &str, nodes: Option<Vec<NodeId>>) {
        let count = nodes.as_ref().map(Vec::len);
        self.out.extend(self.shards.on_found(now, key, count));
        for prefix in self.topics.on_found(now, key, count) {
            self.out.push_back(Output::Find { prefix, max: FOUND_MAX });
        }

        let (prefix, _depth) = sharding::prefix_of(key);
        let prefix = Arc::from(prefix);
        if nodes.is_none() {
            self.retry_search(now, &prefix);
            for id in self.topics.with_prefix(&prefix) {
                self.report_subscribers(id);
            }
        }

        self.add_nodes(now, &prefix, nodes.unwrap_or_default());
        self.check_searches(now);
    }

    /// Schedules another lookup of a prefix that failed, if publishers wait for the result.
    fn retry_search(&mut self, now: Instant, prefix: &Arc<str>) {
        for id in &self.topics.unknown {
            if self.topics.get(*id).is_some_and(|topic| topic.prefixes.contains(prefix)) {
                self.timers.set(Timer::Search(*id), now + SEARCH_RETRY_DELAY);
            }
        }
    }

    /// Adds nodes with subscriptions in a prefix.
    pub(super) fn add_nodes(&mut self, now: Instant, prefix: &Arc<str>, nodes: Vec<NodeId>) {
        let local = self.identity.node;
        let others = nodes.into_iter().filter(|node| *node != local && !self.has_left(*node));
        let others: Vec<NodeId> = others.collect();
        let (new, topics) = self.topics.add_nodes(prefix, others);

        for node in new {
            self.request_interests(now, node, &topics);
        }
        for id in topics {
            if self.topics.get(id).is_some_and(|topic| topic.uncertainty.is_some()) {
                self.report_subscribers(id);
            }
        }
    }

    /// Requests the interests of a node that may subscribe to some topics.
    fn request_interests(&mut self, now: Instant, node: NodeId, topics: &[TopicId]) {
        for id in topics {
            let prefixes = self.topics.get(*id).map(|topic| topic.prefixes.clone());
            for prefix in prefixes.unwrap_or_default() {
                if self.sender(now, node).is_some_and(|sender| sender.request_prefix(&prefix)) {
                    self.request_interests_soon(now, node);
                }
            }
        }
    }

    /// Updates the topics that a pattern matches, after an interest in it has changed.
    pub(super) fn interest_changed(&mut self, now: Instant, pattern: &Pattern) {
        for id in self.topics.matching(pattern) {
            self.update_recipients(id);
            if let Some(topic) = self.topics.get(id) {
                self.broadcasts.update_members(now, id, topic);
            }
            self.report_subscribers(id);
            if self.topics.parked.contains(&id) || self.jobs.has(id) {
                self.capacity_freed(now);
            }
        }
    }

    fn update_recipients(&mut self, id: TopicId) {
        let local = self.topics.get(id).map(|topic| self.subscribers.recipients(&topic.name));
        if let Some(local) = local {
            self.topics.update_recipients(id, self.identity.node, local);
        }
    }

    /// Reports the number of subscribers of a topic, if it is known and has changed.
    fn report_subscribers(&mut self, id: TopicId) {
        if self.topics.unknown.contains(&id) {
            return;
        }

        let may_be_uncertain =
            |topic: &TopicState| topic.uncertainty.is_some() || topic.recipients.len() == 0;
        if self.topics.get(id).is_some_and(may_be_uncertain) {
            self.update_uncertainty(id);
        }

        let Some(topic) = self.topics.get_mut(id) else { return };
        let audience = TopicAudience {
            count: topic.recipients.len(),
            vacant: topic.recipients.vacant.len(),
            uncertainty: topic.uncertainty,
        };
        if topic.reported.replace(audience) != Some(audience) {
            self.out.push_back(Output::Subscribers { topic: id, audience });
        }
    }

    /// Ends the searches whose subscribers are known by now.
    pub(super) fn check_searches(&mut self, now: Instant) {
        let unknown: Vec<TopicId> = self.topics.unknown.iter().copied().collect();
        for id in unknown {
            let Some(topic) = self.topics.get(id) else { continue };
            let is_settled = |node: NodeId| {
                let sender = self.senders.get(&node);
                sender.is_none_or(|sender| sender.is_settled(&topic.prefixes))
            };
            if self.topics.is_answered(id) && self.topics.nodes_of(id).into_iter().all(is_settled) {
                self.end_search(now, id);
            }
        }
    }

    /// Updates the reason why a topic may have unknown subscribers.
    fn update_uncertainty(&mut self, id: TopicId) {
        let Some(topic) = self.topics.get(id) else { return };

        // A crashed node that has sent its patterns is judged by these, below.
        let is_silent = |node: &NodeId| {
            self.crashed.get(node).is_none_or(|crashed| crashed.patterns.is_none())
                && self.senders.get(node).is_none_or(|sender| !sender.has_answered(&topic.prefixes))
        };
        let silent = self.topics.nodes_of(id).into_iter().filter(is_silent);
        // Reasons that waiting may resolve come first.
        let reasons = silent.map(|node| {
            if self.departed.contains_key(&node) {
                SubscriberUncertainty::Dead { node }
            } else {
                SubscriberUncertainty::Unanswered { node }
            }
        });

        let crashed = self.crashed.iter().find(|(_, crashed)| {
            crashed.patterns.iter().flatten().any(|pattern| pattern.matches(&topic.name))
                || crashed.unanswered.iter().any(|prefix| topic.prefixes.contains(prefix))
        });
        let crashed = crashed.map(|(node, _)| SubscriberUncertainty::Dead { node: *node });

        let uncertainty = if self.topics.is_answered(id) {
            reasons.min().or(crashed)
        } else {
            Some(SubscriberUncertainty::Unsearched)
        };
        if let Some(topic) = self.topics.get_mut(id) {
            topic.uncertainty = uncertainty;
        }
    }

    /// Ends the first search for subscribers of a topic. Publishers no longer wait for others.
    pub(super) fn end_search(&mut self, now: Instant, id: TopicId) {
        self.timers.clear(Timer::SearchEnd(id));
        if self.topics.unknown.remove(&id) {
            self.update_uncertainty(id);
            self.report_subscribers(id);
            self.capacity_freed(now);
        }
    }
}
