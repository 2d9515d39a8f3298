//! Gap notices for messages that were missed while two nodes had no session.
//!
//! A publisher reports what it has published without a subscriber's node, once that node subscribes
//! again. A publisher that has crashed reports nothing. So the subscriber's node notifies its
//! subscriptions itself, for the topics that it has received from that publisher.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::topic::Topic;

use super::super::super::message::{GapReason, Priority, Qos};
use super::super::flow::QueuedDelivery;
use super::super::ids::{FlowId, PublisherIncarnation, TopicId};
use super::super::message::{InterestState, InterestUpdate, MissingMessages};
use super::super::progress::ProgressMark;
use super::super::sender::SenderSession;
use super::super::subscribers::MessageOrigin;
use super::PubSubState;

/// Maximum number of absent subscribers' nodes, and of publishers' nodes, that are remembered.
const NODES_MAX: usize = 8_192;

/// Maximum number of remembered topics of a publisher.
pub(crate) const TOPICS_MAX: usize = 1_024;

/// Subscriber's node whose session has ended although it has not left.
#[derive(Debug, Default)]
pub(super) struct AbsentSubscriber {
    /// Incarnation of the node. A later one has other subscriptions.
    incarnation: u64,
    marks: BTreeMap<TopicId, ProgressMark>,
}

/// Publisher's node from which messages have arrived.
#[derive(Debug, Default)]
pub(super) struct KnownPublisher {
    incarnation: PublisherIncarnation,
    topics: BTreeSet<Topic>,
}

impl KnownPublisher {
    /// Records a topic of the publisher.
    pub(super) fn add(&mut self, topic: &Topic) {
        if !self.topics.contains(topic) {
            if self.topics.len() >= TOPICS_MAX {
                self.topics.pop_first();
            }
            self.topics.insert(topic.clone());
        }
    }
}

/// Returns the flow of notices that follow no message.
fn default_flow() -> FlowId {
    FlowId::of(Priority::Normal, Qos::AtLeastOnce)
}

/// Returns a gap of which only the topic is known.
fn unknown_gap(topic: Topic, reason: GapReason) -> MissingMessages {
    MissingMessages { topic, from: 0, to: 0, count: 0, reason }
}

impl PubSubState {
    /// Marks the topics of a node whose session ends now, before its interests are removed.
    pub(super) fn mark_absence(&mut self, now: Instant, node: NodeId) {
        let Some(sender) = self.senders.get(&node) else { return };
        let is_full = self.absent.len() >= NODES_MAX && !self.absent.contains_key(&node);
        if is_full || self.has_left(node) {
            return;
        }

        let patterns = sender.plain_patterns();
        let topics: BTreeSet<_> =
            patterns.flat_map(|pattern| self.topics.matching(pattern)).collect();
        if topics.is_empty() {
            return;
        }
        let Some(incarnation) = sender.last_incarnation else { return };

        let absent = self.absent.entry(node).or_default();
        if absent.incarnation != incarnation {
            absent.incarnation = incarnation;
            absent.marks.clear();
        }

        for id in topics {
            if let Some(topic) = self.topics.get_mut(id) {
                absent.marks.insert(id, topic.progress.mark(now));
            }
        }

        // Of a broadcast only the number of lost messages is known. `u64::MAX` leaves the first
        // sequence number of the mark as it is.
        for (id, count) in self.broadcasts.unacknowledged(node) {
            absent.marks.entry(id).and_modify(|mark| mark.add_lost(u64::MAX, count));
        }
    }

    /// Adds the messages and the gap notices of an ended session to the marks of its node.
    pub(super) fn mark_lost<'a>(
        &mut self,
        node: NodeId,
        sender: &mut SenderSession,
        deliveries: impl Iterator<Item = &'a QueuedDelivery>,
    ) {
        let Some(absent) = self.absent.get_mut(&node) else { return };
        let mut add = |id, from, count| {
            absent.marks.entry(id).and_modify(|mark| mark.add_lost(from, count));
        };

        for QueuedDelivery { run, .. } in deliveries.filter(|delivery| delivery.target.plain) {
            add(run.stored.topic_id, run.stored.sequence, run.deliveries());
        }
        for (topic, missing) in sender.flows().iter_mut().flat_map(|flow| flow.take_missing()) {
            if let Some(id) = self.topics.id_of(&topic) {
                add(id, missing.from, missing.count.max(1));
            }
        }
    }

    /// Returns the topics that get a node as a new recipient by an update, each with the age of the
    /// oldest subscription if the node has sent it.
    pub(super) fn new_topics(
        &self,
        node: NodeId,
        update: &InterestUpdate,
    ) -> BTreeMap<TopicId, Option<u64>> {
        let mut topics = BTreeMap::new();
        let entries = update.entries.iter();
        for entry in
            entries.filter(|entry| entry.group.is_none() && entry.state != InterestState::Gone)
        {
            for id in self.topics.matching(&entry.pattern) {
                if self.topics.get(id).is_some_and(|topic| !topic.recipients.has_plain(node)) {
                    let age_ms: &mut Option<u64> = topics.entry(id).or_default();
                    *age_ms = entry.age_ms.max(*age_ms);
                }
            }
        }
        topics
    }

    /// Notifies a new recipient of a topic of the messages that its subscriptions have missed.
    pub(super) fn notify_absence(
        &mut self,
        now: Instant,
        node: NodeId,
        id: TopicId,
        age_ms: Option<u64>,
    ) {
        let topic = self.topics.get_mut(id).filter(|topic| topic.recipients.has_plain(node));
        let Some(topic) = topic else { return };
        let Some(sender) = self.senders.get_mut(&node) else { return };

        let absent = self.absent.get_mut(&node);
        let absent = absent.filter(|absent| Some(absent.incarnation) == sender.last_incarnation);
        let progress = &mut topic.progress;
        let mark = absent.and_then(|absent| absent.marks.remove(&id));
        let missed = progress.missed(now, mark, age_ms.map(Duration::from_millis));

        if let Some((from, count)) = missed
            && let Some(flow) = sender.flow(progress.flow.unwrap_or_else(default_flow))
        {
            flow.add_missing(MissingMessages {
                topic: topic.name.clone(),
                from,
                to: progress.sequence.max(from),
                count,
                reason: GapReason::OutOfReach,
            });
            self.send_soon(now, node);
        }
    }

    /// Removes the marks of a closed topic.
    pub(super) fn remove_marks(&mut self, id: TopicId) {
        for absent in self.absent.values_mut() {
            absent.marks.remove(&id);
        }
    }

    /// Records the start of a session by a publisher. An earlier incarnation that has not left in
    /// order may have lost messages.
    pub(super) fn record_publisher(&mut self, node: NodeId, incarnation: PublisherIncarnation) {
        if self.known_publishers.get(&node).is_some_and(|known| known.incarnation < incarnation) {
            self.notify_possible_gap(node, GapReason::Restarted);
            self.known_publishers.remove(&node);
        }

        if self.known_publishers.len() < NODES_MAX {
            let topics = BTreeSet::new();
            self.known_publishers.entry(node).or_insert(KnownPublisher { incarnation, topics });
        }
    }

    /// Records the orderly stop of a publisher. The stop has not waited for subscriptions that are far behind.
    pub(super) fn on_publisher_left(&mut self, node: NodeId) {
        let Some(known) = self.known_publishers.get(&node) else { return };
        let is_behind = self.receivers.get(&node).is_some_and(|receiver| receiver.buffered() > 0)
            || known.topics.iter().any(|topic| self.subscribers.is_behind(topic));
        if is_behind {
            self.notify_possible_gap(node, GapReason::SlowSubscriber);
        }
        self.known_publishers.remove(&node);
    }

    /// Notifies the subscribers of a publisher's topics that they may have missed messages.
    pub(super) fn notify_possible_gap(&mut self, publisher: NodeId, reason: GapReason) {
        let Some(known) = self.known_publishers.get(&publisher) else { return };
        let origin =
            MessageOrigin { publisher, incarnation: known.incarnation, flow: default_flow() };
        for topic in &known.topics {
            self.subscribers.notify_missing(origin, &unknown_gap(topic.clone(), reason));
        }
    }

    /// Notifies local subscribers of a topic that the previous actor may have lost messages.
    pub(super) fn notify_lost(&mut self, topic: Topic) {
        let origin = self.local_origin(default_flow());
        self.subscribers.notify_missing(origin, &unknown_gap(topic, GapReason::Restarted));
    }
}
