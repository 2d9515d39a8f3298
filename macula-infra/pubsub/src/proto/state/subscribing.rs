//! Subscriptions of this node.

use std::time::Instant;

use super::super::super::message::Qos;
use super::super::api::Output;
use super::super::ids::{FlowId, SubId};
use super::super::message::{
    DeliveryFailure, DeliveryTarget, InterestKey, InterestState, PREFIXES_MAX,
};
use super::super::subscribers::{HandOff, Settlement, SubscriptionSpec};
use super::super::topics::Recipients;
use super::PubSubState;
use super::assigning::VACANT_AFTER_DROP;
#[cfg(any(test, feature = "turmoil"))]
use crate::proto::bug::PubSubDefect;

impl PubSubState {
    pub(super) fn subscribe(&mut self, now: Instant, id: SubId, spec: SubscriptionSpec) {
        let pattern = spec.interest.pattern.clone();
        let is_replay = spec.replay.is_wanted();
        self.subscribers.add(id, spec);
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
            self.deliver_received(node);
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
