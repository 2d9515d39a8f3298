//! Nodes that connect, leave, crash and return, and the messages that they miss meanwhile.
//!
//! # Gap notices
//!
//! A publisher reports what it has published without a subscriber's node, once that node subscribes
//! again. A publisher that has crashed reports nothing. So the subscriber's node notifies its
//! subscriptions itself, for the topics that it has received from that publisher.
//!
//! A new subscription misses the messages until its publisher knows it. The publisher reports these
//! too, also if both are on one node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::millis;
use macula_core::identity::NodeId;
use macula_core::topic::{Pattern, Topic};

use super::{PubSubState, SESSIONS_MAX, Timer};
use crate::message::{GapReason, Priority, Qos};
use crate::proto::api::{Output, PossibleLoss};
use crate::proto::flow::QueuedDelivery;
use crate::proto::ids::{FlowId, PublisherIncarnation, SessionId, SubId, TopicId};
use crate::proto::message::{
    InterestState, InterestUpdate, MissingMessages, PREFIXES_MAX, SessionMessage,
};
use crate::proto::progress::{MissedByRecipient, ProgressMark};
use crate::proto::sender::{SenderSession, SessionState};
use crate::proto::subscribers::{LocalRecipients, MessageOrigin};

/// Maximum number of remembered connected nodes.
const CONNECTED_MAX: usize = 65_536;

/// Maximum number of removed nodes whose subscriptions are remembered.
pub(crate) const REMOVED_MAX: usize = 1_024;

/// Maximum number of remembered departed nodes. The directory names a departed node for some
/// minutes.
pub(crate) const DEPARTED_MAX: usize = 4_096;

/// Maximum number of crashed nodes whose subscriptions are remembered.
pub(crate) const CRASHED_MAX: usize = 256;

/// Maximum number of remembered patterns of each crashed node.
const CRASHED_PATTERNS_MAX: usize = 1_024;

/// Time for which the subscriptions of a crashed node are remembered: until its announcements
/// expire.
const CRASHED_TTL: Duration = Duration::from_secs(300);

/// Time after which a node that has not come back is removed from all tables. Its announcements
/// have long expired.
const FORGET_AFTER: Duration = Duration::from_secs(3_600);

/// Maximum number of absent subscribers' nodes, and of publishers' nodes, that are remembered.
const GAP_NODES_MAX: usize = SESSIONS_MAX;

/// Maximum number of topics of a publisher that gap notices name. A notice that covers other topics
/// stands for the rest.
pub(crate) const TOPICS_MAX: usize = 1_024;

/// Subscriptions that a crashed node had, or may have had.
#[derive(Debug)]
pub(super) struct CrashedSubscriber {
    /// Time until which they count.
    pub(super) until: Instant,
    /// Patterns that the node has sent; `None` if it has never responded.
    pub(super) patterns: Option<Vec<Pattern>>,
    /// Prefixes that the node has announced, and whose patterns it has not sent.
    pub(super) unanswered: Vec<Arc<str>>,
}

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
    /// Topic beyond [`TOPICS_MAX`] that each subscription has received first.
    further_topics: BTreeMap<SubId, Topic>,
}

impl KnownPublisher {
    /// Records a topic of the publisher, which has these recipients here.
    pub(super) fn add(&mut self, topic: &Topic, recipients: &LocalRecipients) {
        if self.topics.contains(topic) {
            return;
        }
        if self.topics.len() < TOPICS_MAX {
            self.topics.insert(topic.clone());
            return;
        }

        for id in recipients.plain() {
            self.further_topics.entry(*id).or_insert_with(|| topic.clone());
        }
    }

    /// Removes a subscription that has ended.
    pub(super) fn remove_subscription(&mut self, id: SubId) {
        self.further_topics.remove(&id);
    }
}

/// Subscriptions by which a node becomes a recipient of a topic.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct NewRecipient {
    /// Age of the oldest one, if the node has sent it.
    age_ms: Option<u64>,
    /// Set if the node decides by itself whether they are older than a message.
    compares_ages: bool,
}

/// Returns the flow of notices that follow no message.
fn default_flow() -> FlowId {
    FlowId::of(Priority::Normal, Qos::AtLeastOnce)
}

impl PubSubState {
    /// Processes a new connection, and notifies the node of the subscriptions here.
    pub(super) fn on_connected(&mut self, now: Instant, node: NodeId) {
        if self.connected.len() < CONNECTED_MAX || self.connected.contains_key(&node) {
            *self.connected.entry(node).or_default() += 1;
        }
        self.departed.remove(&node);
        self.crashed.remove(&node);
        self.announce_to(node);

        // A pending hello to the node is sent at once.
        if self.senders.get(&node).is_some_and(|sender| sender.state == SessionState::Handshaking) {
            self.timers.set(Timer::Retry(node), now);
        }
    }

    /// Notifies a node of the retained values and the subscriptions here.
    fn announce_to(&mut self, node: NodeId) {
        self.announce_replica(node);
        let prefixes = self.subscribers.prefixes(PREFIXES_MAX);
        if !prefixes.is_empty() && !self.receivers.contains_key(&node) {
            self.send(node, SessionId::NONE, SessionMessage::NewPrefixes { prefixes });
        }
    }

    /// Processes the loss of a connection. The session continues over another one.
    pub(super) fn on_disconnected(&mut self, now: Instant, node: NodeId) {
        if let Some(count) = self.connected.get_mut(&node) {
            *count -= 1;
            if *count == 0 {
                self.connected.remove(&node);
                self.replicas.remove(node, self.identity.sequence);
            }
        }

        if let Some(sender) = self.senders.get_mut(&node)
            && sender.state == SessionState::Open
        {
            sender.restart_handshake(now);
            self.timers.set(Timer::Retry(node), now);
        }
    }

    /// Removes a node that is gone from the mesh, with its subscriptions.
    ///
    /// Its connections count until they end. After a quick restart, the new incarnation is connected
    /// before the previous one is reported as gone.
    pub(super) fn on_gone(&mut self, now: Instant, node: NodeId) {
        let prefixes = self.topics.prefixes_of(node);
        self.on_departed(now, node, false);
        self.replicas.remove(node, self.identity.sequence);
        self.remember_crashed(now, node);
        self.warn_if_unheard(node);

        self.drop_sender(now, node);
        self.topics.remove_node(node);

        if !prefixes.is_empty() {
            self.removed.insert(node, prefixes);
            if self.removed.len() > REMOVED_MAX {
                self.removed.pop_first();
            }
        }
        self.drop_receiver(now, node);
    }

    /// Requests the interests of a node that is a member again. The node may have restarted before
    /// its previous incarnation was known to be dead. Messages that it has sent since then were
    /// discarded with that incarnation.
    pub(super) fn on_returned(&mut self, now: Instant, node: NodeId) {
        self.departed.remove(&node);
        self.crashed.remove(&node);
        for prefix in self.removed.remove(&node).unwrap_or_default() {
            self.add_nodes(now, &prefix, vec![node]);
        }
        if self.connected.contains_key(&node) {
            self.announce_to(node);
        }
        self.check_searches(now);
    }

    /// Restarts all sessions as a later incarnation. Subscribers discard messages of an earlier
    /// incarnation than the latest they know.
    pub(super) fn on_later_incarnation(&mut self, now: Instant, incarnation: u64) {
        self.incarnation.node = self.incarnation.node.max(incarnation);
        self.broadcasts.incarnation = self.incarnation;
        let nodes: Vec<NodeId> = self.senders.keys().copied().collect();
        nodes.into_iter().for_each(|node| self.restart_session(now, node, None));
    }

    /// Remembers the interests of a node that has not left gracefully. While its announcements may
    /// exist, its subscriptions are not known to be over.
    fn remember_crashed(&mut self, now: Instant, node: NodeId) {
        let Some(sender) = self.senders.get(&node) else { return };
        if self.has_left(node) || self.crashed.len() >= CRASHED_MAX {
            return;
        }

        let patterns = sender.subscriber.is_some().then(|| sender.patterns(CRASHED_PATTERNS_MAX));
        let announced = self.topics.prefixes_of(node).into_iter();
        let unanswered =
            announced.filter(|prefix| !sender.has_answered(std::slice::from_ref(prefix)));
        let unanswered = unanswered.take(CRASHED_PATTERNS_MAX).collect();
        self.crashed
            .insert(node, CrashedSubscriber { until: now + CRASHED_TTL, patterns, unanswered });
    }

    /// Records the departure of a node, and whether it was graceful.
    pub(super) fn on_departed(&mut self, now: Instant, node: NodeId, has_left: bool) {
        if has_left {
            self.on_publisher_left(node);
            self.take_over_jobs(node);
        }

        self.forget_later(now, node);
        *self.departed.entry(node).or_default() |= has_left;
        if self.departed.len() > DEPARTED_MAX {
            self.departed.pop_first();
        }
    }

    /// Returns `true` if a node has left the mesh gracefully.
    pub(super) fn has_left(&self, node: NodeId) -> bool {
        self.departed.get(&node).is_some_and(|has_left| *has_left)
    }

    /// Schedules the removal of a node from all tables, in case it does not come back.
    pub(super) fn forget_later(&mut self, now: Instant, node: NodeId) {
        self.timers.set(Timer::Forget(node), now + FORGET_AFTER);
    }

    /// Removes all that is remembered of a node besides its sessions.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.departed.remove(&node);
        self.crashed.remove(&node);
        self.removed.remove(&node);
        self.absent.remove(&node);
        if !self.receivers.contains_key(&node) {
            self.known_publishers.remove(&node);
            self.subscribers.forget_publisher(node);
        }
    }

    /// Notifies connected nodes of prefixes that have their first subscription.
    pub(super) fn announce_prefixes(&mut self) {
        let prefixes: Vec<_> = std::mem::take(&mut self.deferred.prefixes).into_iter().collect();
        for prefixes in prefixes.chunks(PREFIXES_MAX) {
            // Publishers that have requested a prefix get the interests themselves.
            let is_unaware = |node: &&NodeId| {
                self.receivers.get(node).is_none_or(|receiver| {
                    prefixes.iter().any(|prefix| !receiver.is_requested(prefix))
                })
            };
            let unaware: Vec<NodeId> = self.connected.keys().filter(is_unaware).copied().collect();
            for node in unaware {
                let prefixes = prefixes.to_vec();
                self.send(node, SessionId::NONE, SessionMessage::NewPrefixes { prefixes });
            }
        }
    }

    /// Marks the topics of a node whose session ends now, before its interests are removed.
    pub(super) fn mark_absence(&mut self, now: Instant, node: NodeId) {
        let Some(sender) = self.senders.get(&node) else { return };
        let is_full = self.absent.len() >= GAP_NODES_MAX && !self.absent.contains_key(&node);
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

    /// Returns the topics that get a node as a new recipient by an update.
    pub(super) fn new_topics(
        &self,
        node: NodeId,
        update: &InterestUpdate,
    ) -> BTreeMap<TopicId, NewRecipient> {
        let mut topics = BTreeMap::new();
        let entries = update.entries.iter();
        for entry in
            entries.filter(|entry| entry.group.is_none() && entry.state != InterestState::Gone)
        {
            for id in self.topics.matching(&entry.pattern) {
                if self.topics.get(id).is_some_and(|topic| !topic.recipients.has_plain(node)) {
                    let recipient: &mut NewRecipient = topics.entry(id).or_default();
                    recipient.age_ms = recipient.age_ms.max(entry.age_ms);
                    recipient.compares_ages = entry.compares_ages;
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
        recipient: NewRecipient,
    ) {
        let topic = self.topics.get(id).filter(|topic| topic.recipients.has_plain(node));
        let Some(topic) = topic else { return };
        let Some(sender) = self.senders.get_mut(&node) else { return };

        let absent = self.absent.get_mut(&node);
        let absent = absent.filter(|absent| Some(absent.incarnation) == sender.last_incarnation);
        let progress = &topic.progress;
        let mark = absent.and_then(|absent| absent.marks.remove(&id));
        let missed = progress.missed(now, mark, recipient.age_ms.map(Duration::from_millis));

        let unknown = MissingMessages::unknown(topic.name.clone(), GapReason::OutOfReach);
        let missing = match missed {
            Some(MissedByRecipient::Certain { from, count }) => {
                MissingMessages { from, to: progress.sequence.max(from), count, ..unknown }
            }
            Some(MissedByRecipient::Possible { age }) if recipient.compares_ages => {
                MissingMessages { to: progress.sequence, age_ms: Some(millis(age)), ..unknown }
            }
            // An earlier release would notify each new subscription of a topic that is in use.
            Some(MissedByRecipient::Possible { .. }) | None => return,
        };
        if let Some(flow) = sender.flow(progress.flow.unwrap_or_else(default_flow)) {
            flow.add_missing(missing);
            self.send_soon(now, node);
        }
    }

    /// Notifies a new subscription of the messages that this node has skipped since its beginning.
    /// Publishers have seen no subscriber until now.
    pub(super) fn notify_skipped(&mut self, sub: SubId, pattern: &Pattern, since: Instant) {
        let origin = self.local_origin(default_flow());
        for id in self.topics.matching(pattern) {
            let Some(topic) = self.topics.get(id) else { continue };
            let skipped = &topic.progress.skipped;
            skipped.set_closed(true);

            if skipped.last_at().is_some_and(|skipped_at| since < skipped_at) {
                let missing = MissingMessages::unknown(topic.name.clone(), GapReason::OutOfReach);
                self.subscribers.record_gap(sub, origin, &missing);
            }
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
            self.warn_if_unheard(node);
            self.notify_possible_gap(node, GapReason::Restarted);
            self.known_publishers.remove(&node);
        }

        if self.known_publishers.contains_key(&node) {
            return;
        }

        if self.known_publishers.len() >= GAP_NODES_MAX {
            self.evict_publisher();
        }
        self.known_publishers.insert(node, KnownPublisher { incarnation, ..<_>::default() });
    }

    /// Warns if a crashed publisher has asked for subscriptions of this node, and no gap notice can name a topic.
    fn warn_if_unheard(&mut self, node: NodeId) {
        let Some(known) = self.known_publishers.get(&node) else { return };
        let Some(receiver) = self.receivers.get(&node) else { return };
        if !known.topics.is_empty() {
            return;
        }

        let prefixes = self.subscribers.prefixes(usize::MAX);
        if prefixes.iter().any(|prefix| receiver.is_requested(prefix)) {
            self.out.push_back(Output::Warning { node, loss: PossibleLoss::FirstMessages });
        }
    }

    /// Removes a known publisher that has no session, and gives the notices that it may still be due.
    ///
    /// A full table has such a publisher, because a session begins only while there are fewer sessions than entries.
    fn evict_publisher(&mut self) {
        let mut nodes = self.known_publishers.keys().copied();
        let Some(node) = nodes.find(|node| !self.receivers.contains_key(node)) else { return };

        // Without the timer, the subscribers have their notices already.
        if self.timers.get(Timer::GapNotice(node)).is_some() {
            self.notify_possible_gap(node, GapReason::OutOfReach);
        }
        self.known_publishers.remove(&node);
    }

    /// Records the orderly stop of a publisher. The stop has not waited for subscriptions that are far behind.
    fn on_publisher_left(&mut self, node: NodeId) {
        let Some(known) = self.known_publishers.get(&node) else { return };
        let mut topics = known.topics.iter().chain(known.further_topics.values());
        let is_behind = self.receivers.get(&node).is_some_and(|receiver| receiver.buffered() > 0)
            || topics.any(|topic| self.subscribers.is_behind(topic));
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
            let missing = MissingMessages::unknown(topic.clone(), reason);
            self.subscribers.notify_missing(origin, &missing);
        }
        for (id, topic) in &known.further_topics {
            let missing = MissingMessages::of_any_topic(topic.clone(), reason);
            self.subscribers.record_gap(*id, origin, &missing);
        }
    }

    /// Notifies local subscribers of a topic that the previous actor may have lost messages.
    pub(super) fn notify_lost(&mut self, topic: Topic) {
        let origin = self.local_origin(default_flow());
        let missing = MissingMessages::unknown(topic, GapReason::Restarted);
        self.subscribers.notify_missing(origin, &missing);
    }
}
