//! Dispatch of received messages, and the subscriber's side: its ends of sessions, and its subscriptions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::topic::Topic;

use super::publishing::VACANT_AFTER_DROP;
use super::{OTHER_REALM, PubSubState, SESSIONS_MAX, Timer};
use crate::message::Qos;
use crate::proto::api::{Output, ReceivedJob};
use crate::proto::broadcast::ReceivedTreeMessage;
#[cfg(any(test, feature = "turmoil"))]
use crate::proto::bug::PubSubDefect;
use crate::proto::ids::{FlowId, PublisherIncarnation, SessionId, SubId};
use crate::proto::message::{
    DeliveryFailure, DeliveryTarget, FlowBatch, FlowEntry, InterestKey, InterestState,
    MissingMessages, PREFIXES_MAX, RoutedMessage, SessionMessage, Window,
};
use crate::proto::receive_flow::{BatchResult, SessionReceiveQueue};
use crate::proto::receiver::ReceiverSession;
use crate::proto::subscribers::{
    HandOff, LocalRecipients, MessageOrigin, Settlement, Subscribers, SubscriptionSpec,
};
use crate::proto::topics::Recipients;

/// Delay of a report to a publisher, which collects received messages.
const REPORT_DELAY: Duration = Duration::from_millis(2);

/// Delay before a report that could not be sent is repeated.
const REPORT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Delay between portions of a long list of interests.
const PORTION_DELAY: Duration = Duration::from_millis(20);

/// Number of processed entries after which a report is sent at once.
pub(crate) const REPORT_AT: usize = 512;

/// Time without any message after which a publisher's session ends. Publishers probe far more often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Time without a session after which subscribers are notified that they may have missed messages.
const GAP_NOTICE_DELAY: Duration = Duration::from_secs(60);

/// Hello of a publisher of this realm.
#[derive(Clone, Copy)]
struct ReceivedHello {
    session: SessionId,
    incarnation: PublisherIncarnation,
    is_new: bool,
    wants_receipts: bool,
}

impl PubSubState {
    pub(super) fn receive(
        &mut self,
        now: Instant,
        from: NodeId,
        session: SessionId,
        message: SessionMessage,
    ) {
        let subscribers = &mut self.subscribers;
        match message {
            SessionMessage::Hello { realm, .. } if realm != self.identity.realm => {
                self.out.push_back(Output::Misbehaved { peer: from, reason: OTHER_REALM });
                let reason = OTHER_REALM.to_owned();
                self.send(from, session, SessionMessage::Refused { reason });
            }
            SessionMessage::Hello { incarnation, is_new, wants_receipts, .. } => {
                let hello = ReceivedHello { session, incarnation, is_new, wants_receipts };
                self.on_hello(now, from, hello);
            }
            SessionMessage::NewPrefixes { prefixes } => {
                for prefix in prefixes {
                    self.add_nodes(now, &prefix, vec![from]);
                }
                self.check_searches(now);
            }
            SessionMessage::TreeInvite(invite) => {
                if !invite.is_forbidden {
                    let recipients = subscribers.recipients(&invite.topic);
                    let known = self.known_publishers.entry(from);
                    known.and_modify(|known| known.add(&invite.topic, &recipients));
                }
                self.broadcasts.on_invite(now, from, invite, subscribers);
            }
            SessionMessage::TreeMessage { tree, message, is_forbidden } => {
                let received = ReceivedTreeMessage { from, tree, message, is_forbidden };
                self.broadcasts.on_message(now, received, subscribers);
            }
            SessionMessage::TreeLeave { tree } => {
                self.broadcasts.on_leave(now, from, tree, subscribers);
            }
            SessionMessage::TreeDecline { tree, reason } => {
                self.broadcasts.on_decline(now, from, tree, reason);
            }
            SessionMessage::Retained(message) => self.receive_retained(now, from, message),
            SessionMessage::InterestRequest { .. }
            | SessionMessage::Batch(_)
            | SessionMessage::Forbidden { .. }
            | SessionMessage::Confirm { .. }
            | SessionMessage::Bye => self.receive_request(now, from, session, message),
            message => {
                if self.senders.get(&from).is_some_and(|sender| sender.session == session) {
                    self.receive_response(now, from, message);
                }
            }
        }
    }

    /// Processes a message of the publisher's end of a session.
    fn receive_request(
        &mut self,
        now: Instant,
        from: NodeId,
        session: SessionId,
        message: SessionMessage,
    ) {
        let receiver = self.receivers.get_mut(&from);
        let Some(receiver) = receiver.filter(|receiver| receiver.session == session) else {
            return self.send(from, session, SessionMessage::Reset);
        };
        receiver.is_active = true;

        match message {
            SessionMessage::InterestRequest { prefixes } => {
                self.on_interest_request(now, from, prefixes);
            }
            SessionMessage::Batch(batch) => self.receive_batch(now, from, batch),
            SessionMessage::Forbidden { patterns } => {
                let rights = &self.identity.rights;
                for pattern in
                    patterns.iter().filter(|pattern| rights.may_publish(from, pattern.as_str()))
                {
                    self.subscribers.on_refused(from, pattern);
                }
            }
            SessionMessage::Confirm { flow, upto } => {
                if receiver.flow(flow).is_some_and(|flow| flow.confirm(upto)) {
                    self.report_soon(now, from, false);
                }
            }
            // `Bye` is the only other message that `receive` passes here.
            _ => self.drop_receiver(now, from),
        }
    }

    /// Processes the hello of a publisher, which starts or resumes a session.
    fn on_hello(&mut self, now: Instant, from: NodeId, hello: ReceivedHello) {
        let ReceivedHello { session, incarnation, is_new, wants_receipts } = hello;
        let known = self.receivers.get(&from);
        if known.is_none_or(|receiver| receiver.session != session) {
            // An unknown session cannot be resumed, and an earlier incarnation replaces no later
            // one.
            let is_outdated = known.is_some_and(|receiver| receiver.incarnation > incarnation);
            if !is_new || is_outdated {
                return self.send(from, session, SessionMessage::Reset);
            }
            if known.is_none() && self.receivers.len() >= SESSIONS_MAX {
                // The publisher repeats its hello, and may find capacity then.
                return;
            }

            self.broadcasts.end_all(from, Some(incarnation));
            self.record_publisher(from, incarnation);
            self.receivers.insert(from, ReceiverSession::new(session, incarnation, wants_receipts));
            self.timers.clear(Timer::GapNotice(from));
            self.timers.set(Timer::Idle(from), now + IDLE_TIMEOUT);
            self.blocked.remove(&from);
        }

        // Replay requests may be lost with a connection.
        self.repeat_replays(from);
        let Some(receiver) = self.receivers.get_mut(&from) else { return };
        receiver.is_active = true;
        receiver.resend_report();

        let welcome = SessionMessage::Welcome {
            incarnation: self.identity.incarnation,
            window: Window::new(&self.identity.config),
            version: receiver.version,
            received: receiver.received(),
        };
        self.send(from, session, welcome);
        self.notify_publisher(now, from);
    }

    /// Queues the replay requests again that a publisher has not completed.
    fn repeat_replays(&mut self, node: NodeId) {
        let Some(receiver) = self.receivers.get_mut(&node) else { return };
        for sub in receiver.sent_replays() {
            let request = self.subscribers.pending_replay(sub, node, receiver.incarnation);
            if let Some(request) = request {
                receiver.queue_replay(request);
            }
        }
    }

    /// Ends the session of a publisher that has sent nothing since the last check.
    pub(super) fn check_idle(&mut self, now: Instant, node: NodeId) {
        let receiver = self.receivers.get_mut(&node);
        let was_active = receiver.is_some_and(|receiver| std::mem::take(&mut receiver.is_active));
        if was_active {
            self.timers.set(Timer::Idle(node), now + IDLE_TIMEOUT);
        } else {
            self.drop_receiver(now, node);
        }
    }

    pub(super) fn drop_receiver(&mut self, now: Instant, node: NodeId) {
        self.broadcasts.end_all(node, None);
        if self.receivers.remove(&node).is_some() {
            self.timers.set(Timer::GapNotice(node), now + GAP_NOTICE_DELAY);
            self.forget_later(now, node);
        }

        self.timers.clear(Timer::Idle(node));
        self.blocked.remove(&node);
        self.timers.clear(Timer::Report(node));
    }

    /// Responds to a publisher's request for interests.
    fn on_interest_request(&mut self, now: Instant, from: NodeId, prefixes: Vec<Arc<str>>) {
        let Some(receiver) = self.receivers.get_mut(&from) else { return };
        let prefixes = receiver.needing_response(prefixes);

        let mut entries = Vec::new();
        let mut replays = Vec::new();
        for prefix in &prefixes {
            receiver.add_requested(prefix);
            let interests = self.subscribers.interests_in(prefix);
            entries.extend(interests.map(|(interest, state)| (interest.clone(), state)));
            let incarnation = receiver.incarnation;
            let requests = self.subscribers.pending_replays_in(prefix, from, incarnation);
            replays.extend(requests.filter(|request| receiver.replaying.insert(request.sub)));
        }

        if !prefixes.is_empty() {
            receiver.queue_interests(prefixes, entries);
        }
        replays.into_iter().for_each(|request| receiver.queue_replay(request));
        self.notify_publisher(now, from);
    }

    fn receive_batch(&mut self, now: Instant, from: NodeId, batch: FlowBatch) {
        let Some(receiver) = self.receivers.get_mut(&from) else { return };
        // A long message is sent alone, and the publisher waits for its arrival.
        let is_single = matches!(batch.entries.as_slice(), [entry] if entry.count() == 1);
        let Some(flow) = receiver.flow(batch.flow) else { return };
        match flow.take(batch, Window::new(&self.identity.config)) {
            BatchResult::Accepted => {
                self.deliver_received(now, from);
                self.report_soon(now, from, is_single);
            }
            BatchResult::Gap => self.report_soon(now, from, true),
            BatchResult::Overrun => {
                let reason = "sent more than its credit";
                self.out.push_back(Output::Misbehaved { peer: from, reason });
            }
        }
    }

    fn report_soon(&mut self, now: Instant, node: NodeId, at_once: bool) {
        let unreported = self.receivers.get(&node).map_or(0, ReceiverSession::unreported);
        if at_once || unreported >= REPORT_AT {
            self.report_at_once(now, node);
        } else {
            self.start_timer(Timer::Report(node), now + REPORT_DELAY);
        }
    }

    /// Sends a publisher the report of received messages, and changed interests.
    pub(super) fn notify_publisher(&mut self, now: Instant, node: NodeId) {
        self.timers.clear(Timer::Report(node));
        if let Some(receiver) = self.receivers.get_mut(&node)
            && std::mem::take(&mut receiver.has_unsent)
        {
            receiver.queue_version();
            self.repeat_replays(node);
        }

        let Some(receiver) = self.receivers.get_mut(&node) else { return };
        let session = receiver.session;
        let mut messages = receiver.next_messages();
        messages.extend(receiver.report(self.identity.incarnation));
        if receiver.has_more() {
            self.timers.set(Timer::Report(node), now + PORTION_DELAY);
        }

        for mut message in messages {
            if let SessionMessage::Interest(update) = &mut message {
                update.entries.iter_mut().for_each(|entry| self.subscribers.describe(now, entry));
            }
            self.send(node, session, message);
        }
    }

    /// Repeats a report that could not be sent.
    pub(super) fn repeat_report(&mut self, now: Instant, to: NodeId, session: SessionId) {
        let receiver = self.receivers.get_mut(&to);
        if let Some(receiver) = receiver.filter(|receiver| receiver.session == session) {
            receiver.resend_report();
            self.start_timer(Timer::Report(to), now + REPORT_RETRY_DELAY);
        }
    }

    /// Handles an interest update or a replay request that could not be sent.
    ///
    /// The next hello would show the loss too, but a publisher sends none while it gets reports.
    pub(super) fn repeat_interests(&mut self, now: Instant, to: NodeId, session: SessionId) {
        let receiver = self.receivers.get_mut(&to);
        if let Some(receiver) = receiver.filter(|receiver| receiver.session == session) {
            receiver.has_unsent = true;
            self.start_timer(Timer::Report(to), now + REPORT_RETRY_DELAY);
        }
    }

    /// Delivers received messages of a publisher, as far as there is capacity.
    fn deliver_received(&mut self, now: Instant, from: NodeId) {
        self.blocked.remove(&from);
        let Some(receiver) = self.receivers.get_mut(&from) else { return };
        let incarnation = receiver.incarnation;

        // Most messages are of the topic of the one before.
        let mut last: Option<(Topic, LocalRecipients)> = None;
        for id in FlowId::all() {
            let origin = MessageOrigin { publisher: from, incarnation, flow: id };
            let Some(flow) = receiver.flow(id) else { continue };
            while let Some(entry) = flow.next() {
                let failure = match entry {
                    FlowEntry::Message(message) => {
                        last.take_if(|(topic, _)| *topic != message.topic);
                        let (_, recipients) = last.get_or_insert_with(|| {
                            let recipients = self.subscribers.recipients(&message.topic);
                            if !message.is_forbidden {
                                self.known_publishers
                                    .entry(from)
                                    .and_modify(|known| known.add(&message.topic, &recipients));
                            }
                            (message.topic.clone(), recipients)
                        });
                        if deliver_front(&mut self.subscribers, flow, origin, message, recipients) {
                            continue;
                        }
                        self.blocked.insert(from);
                        break;
                    }
                    FlowEntry::Missing(missing) | FlowEntry::Expired(missing)
                        if !self.identity.rights.may_publish(from, missing.topic.as_str()) =>
                    {
                        Some(DeliveryFailure::Forbidden)
                    }
                    FlowEntry::Missing(missing) => {
                        deliver_notice(&mut self.subscribers, now, origin, &missing);
                        None
                    }
                    FlowEntry::Expired(missing) => {
                        self.subscribers.notify_missing(origin, &missing);
                        Some(DeliveryFailure::Expired)
                    }
                    FlowEntry::ReplayEnd(sub) => {
                        self.subscribers.end_replay(origin, sub);
                        None
                    }
                };
                flow.complete(failure);
            }
        }
    }

    pub(super) fn subscribe(&mut self, now: Instant, id: SubId, spec: SubscriptionSpec) {
        let pattern = spec.interest.pattern.clone();
        let is_replay = spec.replay.is_wanted();
        let is_member = spec.interest.group.is_some();
        let since = spec.since;
        self.subscribers.add(id, spec);
        if !is_member && let Some(since) = since {
            self.notify_skipped(id, &pattern, since);
        }
        self.deferred.patterns.insert(pattern.clone());
        self.flush_soon(now);

        if !is_replay {
            return;
        }
        self.replay_local(now, id);

        // The interest is sent before the replay request, so that no message is missed between the
        // two.
        self.emit_changes(now);
        let Some(request) = self.subscribers.replay_request(id) else { return };
        let mut publishers = Vec::new();
        for (node, receiver) in &mut self.receivers {
            if receiver.is_requested(pattern.prefix()) && receiver.replaying.insert(id) {
                receiver.queue_changes();
                receiver.queue_replay(request.clone());
                publishers.push(*node);
            }
        }

        for node in publishers {
            self.notify_publisher(now, node);
        }
    }

    /// Replays stored messages of this node to a new local subscription.
    fn replay_local(&mut self, now: Instant, id: SubId) {
        let Some(request) = self.subscribers.replay_request(id) else { return };
        let stored = self.archive.lock().replay(now, &request);
        let no_recipients = Recipients::default();
        for stored in stored {
            let mut result = self.deliver_local(&stored, DeliveryTarget::one(id), &no_recipients);
            if let HandOff::Waiting(message) = result {
                // The request limits only the number of messages, and a local replay cannot wait. In
                // the at-most-once flow, a message beyond the capacity in bytes becomes a gap.
                let origin = self.local_origin(FlowId::of(stored.priority, Qos::AtMostOnce));
                result = self.subscribers.deliver(origin, message, &no_recipients.local);
            }
            let HandOff::Ended(failure) = result else { break };
            self.report(stored.topic_id).accepted_and_ended(DeliveryFailure::outcome(failure), 1);
        }

        for flow in FlowId::all() {
            self.subscribers.end_replay(self.local_origin(flow), id);
        }
    }

    pub(super) fn unsubscribe(&mut self, now: Instant, id: SubId) {
        let acknowledges = planted!(self.identity.config.bug, PubSubDefect::AcknowledgesUnread);
        self.subscribers.give_back(id, (!acknowledges).then_some(DeliveryFailure::Returned));
        self.deferred.patterns.extend(self.subscribers.remove(id));
        self.flush_soon(now);

        for receiver in self.receivers.values_mut() {
            receiver.replaying.remove(&id);
        }
        for known in self.known_publishers.values_mut() {
            known.remove_subscription(id);
        }
        self.retry_blocked(now);
    }

    /// Updates the topics whose local subscriptions have changed. A further subscription with a
    /// known pattern changes no interest.
    pub(super) fn update_local_recipients(&mut self, now: Instant) {
        for pattern in std::mem::take(&mut self.deferred.patterns) {
            self.interest_changed(now, &pattern);
        }
    }

    /// Passes the ends of messages that local subscribers are done with to their publishers.
    pub(super) fn report_settlements(&mut self, now: Instant) {
        let mut has_broadcast = false;
        while let Some(settlement) = self.subscribers.poll_settlement() {
            let Settlement { origin, ticket, count, failure } = settlement;
            // The copy of a job is removed in any case, and needed only if the job has failed.
            if let Some(orphan) = self.subscribers.take_orphan(ticket)
                && failure.is_some()
            {
                // The publisher of an orphan has stopped gracefully, and cannot repeat the job. So this node publishes it
                // again.
                self.out.push_back(Output::Orphan(orphan));
            }

            // A ticket belongs to a session, to a message of this node, or to a broadcast.
            let receiver = self.receivers.get_mut(&origin.publisher);
            let flow = receiver.and_then(|receiver| receiver.flow(origin.flow));
            if flow.is_some_and(|flow| flow.settle(ticket, count, failure)) {
                self.report_soon(now, origin.publisher, false);
            } else if let Some(delivery) = self.unsettled.remove(&ticket) {
                self.settle(now, [(delivery, failure)]);
            } else {
                has_broadcast |= self.broadcasts.settle(settlement);
            }
        }

        if has_broadcast {
            self.broadcasts.retry(now, &mut self.subscribers);
        }
    }

    /// Delivers waiting messages after capacity has become free, or a subscription has ended.
    pub(super) fn retry_blocked(&mut self, now: Instant) {
        for node in self.blocked.clone() {
            self.deliver_received(now, node);
            self.report_at_once(now, node);
        }

        self.broadcasts.retry(now, &mut self.subscribers);
        if !self.topics.parked.is_empty() || self.jobs.count() > 0 {
            self.capacity_freed(now);
        }
    }

    /// Applies a changed interest of this node. Publishers that have requested it are notified, and
    /// this node's topics are updated. If the prefix is new, connected nodes are notified too.
    pub(super) fn local_interest_changed(
        &mut self,
        now: Instant,
        interest: &InterestKey,
        state: InterestState,
    ) {
        let prefix = interest.pattern.prefix();
        for (node, receiver) in &mut self.receivers {
            if receiver.is_requested(prefix) {
                receiver.record_change(interest, state);
                self.deferred.receivers.insert(*node);
            }
        }

        let free = PREFIXES_MAX.saturating_sub(self.deferred.prefixes.len());
        let new = self.subscribers.take_new_prefixes().into_iter().take(free);
        self.deferred.prefixes.extend(new);

        if state == InterestState::Gone {
            self.mark_vacant(now, interest, VACANT_AFTER_DROP);
        }
        self.interest_changed(now, &interest.pattern);
        self.flush_soon(now);
    }
}

/// Delivers a gap notice. A notice with an age goes only to the subscriptions that are older.
fn deliver_notice(
    subscribers: &mut Subscribers,
    now: Instant,
    origin: MessageOrigin,
    missing: &MissingMessages,
) {
    let Some(age_ms) = missing.age_ms else { return subscribers.notify_missing(origin, missing) };

    // No subscription is older than the clock.
    if let Some(published_at) = now.checked_sub(Duration::from_millis(age_ms)) {
        subscribers.notify_older(origin, missing, published_at);
    }
}

/// Delivers the first messages of a run from a flow, and puts back the others. Returns `false` if
/// the next message has to wait.
fn deliver_front(
    subscribers: &mut Subscribers,
    flow: &mut SessionReceiveQueue,
    origin: MessageOrigin,
    mut run: RoutedMessage,
    recipients: &LocalRecipients,
) -> bool {
    let (count, ticket) = subscribers.deliver_run(origin, &run, recipients);
    flow.complete_many(count, ticket);
    if !run.skip(count) {
        return true;
    }

    // The next message could not be delivered as part of the run, so it goes alone.
    let message = flow.take_first(run);
    let is_job = origin.flow.qos() == Qos::AtLeastOnce && !message.target.groups.is_empty();
    if is_job && subscribers.is_draining() {
        // This failure makes the publisher select another member.
        flow.complete(Some(DeliveryFailure::Unsubscribed));
        return true;
    }

    let job = if is_job { received_job(origin, &message) } else { None };
    match subscribers.deliver(origin, message, recipients) {
        HandOff::Ended(failure) => flow.complete(failure),
        HandOff::Queued(ticket) if is_job => {
            flow.complete_job(ticket);
            if let Some(job) = job {
                subscribers.store_job(ticket, job);
            }
        }
        HandOff::Queued(ticket) => flow.complete_many(1, Some(ticket)),
        HandOff::Waiting(message) => {
            flow.put_back(FlowEntry::Message(message));
            return false;
        }
    }
    true
}

/// Returns the copy of a job. Returns `None` if an earlier release has sent the message for several recipients.
fn received_job(origin: MessageOrigin, message: &RoutedMessage) -> Option<ReceivedJob> {
    let [group] = message.target.groups.as_slice() else { return None };
    if message.target.plain {
        return None;
    }

    Some(ReceivedJob {
        topic: message.topic.clone(),
        payload: message.payload.clone(),
        priority: origin.flow.priority(),
        group: Arc::clone(group),
    })
}
