//! Replication of retained values between nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::millis;
use macula_core::hlc::Timestamp;
use macula_core::identity::NodeId;
use macula_core::topic::Topic;

use super::super::api::Output;
use super::super::ids::{SessionId, TopicId};
use super::super::message::SessionMessage;
use super::super::retained::{COMPARED_MAX, ReplicaMessage, RetainedValue, TOPICS_MAX, Version};
use super::super::stored::StoredMessage;
use super::{PubSubState, Timer};

/// Delay before other replicas are notified of a new value. Several values of a topic in that time
/// are one update.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(20);

/// Interval at which the clock is sent to connected nodes while retained values are published.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum length of all values that answer one request. Replicas compare the rest when they
/// connect again.
const SENT_LEN_MAX: usize = 16 << 20;

/// Interval of delivering collected values. A value waits between one and two intervals.
const DELIVER_INTERVAL: Duration = Duration::from_millis(150);

/// Interval at which a draining node offers the values that no other node has confirmed.
const OFFER_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of offers in a row that no node takes a value from: five seconds.
const OFFERS_MAX: usize = 25;

/// Number of nodes that get each offer.
const OFFERED_NODES: usize = 2;

/// Maximum number of values in one offer.
const OFFERED_MAX: usize = 1_000;

/// Topic of messages that other nodes have published. No publisher waits for them.
const NO_TOPIC: TopicId = TopicId(0);

impl PubSubState {
    /// Returns the version of a value that is published now.
    pub(super) fn next_version(&mut self, now: Instant, topic: &Topic) -> Version {
        let known = self.archive.lock().version(topic);
        let version = self.replicas.next(now, known);
        self.value_changed(now, topic.clone(), version);
        self.become_replica(now);
        version
    }

    fn value_changed(&mut self, now: Instant, topic: Topic, version: Version) {
        self.replicas.changed.insert(topic, version);
        self.start_timer(Timer::AnnounceValues, now + ANNOUNCE_DELAY);
    }

    /// Notifies the other replicas of changed values.
    pub(super) fn announce_values(&mut self) {
        let changed: Vec<_> = std::mem::take(&mut self.replicas.changed).into_iter().collect();
        for replica in self.replicas.others().collect::<Vec<_>>() {
            self.send_versions(replica, &changed, false);
        }
    }

    fn send_retained(&mut self, to: NodeId, message: ReplicaMessage) {
        self.send(to, SessionId::NONE, SessionMessage::Retained(message));
    }

    fn send_versions(&mut self, to: NodeId, versions: &[(Topic, Version)], is_offer: bool) {
        for versions in versions.chunks(TOPICS_MAX) {
            let versions = versions.iter().map(|(topic, of)| (topic.clone(), of.at, of.by));
            self.send_retained(to, ReplicaMessage::Have { versions: versions.collect(), is_offer });
        }
    }

    /// Announces the clock to all connected nodes, if it has advanced since the last announcement.
    pub(super) fn announce_clock(&mut self, now: Instant) {
        if std::mem::take(&mut self.replicas.is_clock_due) {
            for node in self.connected.keys().copied().collect::<Vec<_>>() {
                self.announce_replica(node);
            }
            self.timers.set(Timer::AnnounceClock, now + CLOCK_INTERVAL);
        }
    }

    /// Announces to a connected node that this node stores values, if it does.
    pub(super) fn announce_replica(&mut self, node: NodeId) {
        if self.replicas.is_replica {
            self.send_retained(node, ReplicaMessage::Announce { at: self.replicas.at() });
        }
    }

    /// Processes a message about retained values.
    pub(super) fn receive_retained(&mut self, now: Instant, from: NodeId, message: ReplicaMessage) {
        match message {
            ReplicaMessage::Announce { at } => {
                self.replicas.observe(now, at);
                if self.replicas.add(from) && self.replicas.is_replica {
                    let versions = self.archive.lock().versions(COMPARED_MAX);
                    self.send_versions(from, &versions, false);
                }
            }
            ReplicaMessage::Have { versions, is_offer } => {
                self.compare(now, from, versions, is_offer);
            }
            ReplicaMessage::Want { topics, forbidden } => {
                self.send_values(now, from, topics, &forbidden);
            }
            ReplicaMessage::Value(value) if !value.is_forbidden => self.replace_value(now, value),
            ReplicaMessage::Value(_) => {}
        }
    }

    /// Requests values that are later at another replica, and reports versions that are later here.
    fn compare(
        &mut self,
        now: Instant,
        from: NodeId,
        versions: Vec<(Topic, Timestamp, NodeId)>,
        is_offer: bool,
    ) {
        self.replicas.add(from);
        let adopts = is_offer && !self.subscribers.is_draining();
        if let Some(at) = versions.iter().map(|(_, at, _)| *at).max() {
            self.replicas.observe(now, at);
        }
        let (mut topics, mut later) = (Vec::new(), Vec::new());
        let archive = self.archive.lock();
        for (topic, at, by) in versions {
            let theirs = Version { at, by };
            if !is_offer && self.replicas.offered.get(&topic).is_some_and(|own| *own <= theirs) {
                self.replicas.offered.remove(&topic);
                self.replicas.offers = 0;
            }
            match archive.version(&topic) {
                Some(own) if own < theirs => topics.push(topic),
                Some(own) if own > theirs || adopts => later.push((topic, own)),
                None if adopts => topics.push(topic),
                Some(_) | None => {}
            }
        }
        drop(archive);
        if !topics.is_empty() {
            self.send_retained(from, ReplicaMessage::Want { topics, forbidden: Vec::new() });
        }
        self.send_versions(from, &later, false);
    }

    /// Sends the values that another replica has requested.
    fn send_values(&mut self, now: Instant, to: NodeId, topics: Vec<Topic>, forbidden: &[Topic]) {
        let mut len = 0;
        for topic in topics {
            let stored = self.archive.lock().retained(&topic).cloned();
            let Some(stored) = stored else { continue };
            let Some(Version { at, by }) = stored.version.as_deref().copied() else { continue };
            let withheld = forbidden.contains(&topic);
            let has_value = !withheld && !stored.is_expired(now);
            let payload = if has_value { stored.payload.clone() } else { Bytes::new() };
            len += payload.len();
            if len > SENT_LEN_MAX {
                return;
            }
            let left = stored.until.map(|until| until.saturating_duration_since(now));
            let value = RetainedValue {
                is_offered: self.replicas.offered.contains_key(&topic),
                topic,
                at,
                by,
                payload,
                qos: stored.qos,
                priority: stored.priority,
                left_ms: left.map(millis),
                withheld,
                is_forbidden: false,
            };
            self.send_retained(to, ReplicaMessage::Value(value));
        }
    }

    /// Replaces the stored value of a topic with a later one of another node.
    fn replace_value(&mut self, now: Instant, value: RetainedValue) {
        let RetainedValue {
            topic,
            at,
            by,
            payload,
            qos,
            priority,
            left_ms,
            withheld,
            is_offered,
            ..
        } = value;
        let version = Version { at, by };
        self.replicas.observe(now, at);
        let own = self.archive.lock().version(&topic);
        if own.map_or(!is_offered, |own| own >= version) {
            return;
        }
        if withheld {
            // A withheld value is not a deletion, and is not forwarded to other replicas.
            self.archive.lock().forget_retained(&topic);
            return;
        }
        self.identity.sequence += 1;
        let stored = Arc::new(StoredMessage {
            topic_id: NO_TOPIC,
            topic: topic.clone(),
            payload,
            sequence: self.identity.sequence,
            qos,
            priority,
            until: left_ms.and_then(|left| now.checked_add(Duration::from_millis(left))),
            at: now,
            version: Some(Box::new(version)),
            trace: None,
        });
        self.archive.lock().insert(&stored, true, false);
        if own.is_none() {
            self.out.push_back(Output::Adopted { topic: topic.clone() });
            self.become_replica(now);
        }
        if self.archive.lock().version(&topic).is_some() {
            self.value_changed(now, topic, version);
        }
    }

    /// Announces this node as a replica with a later clock: at once, or with the next announcement.
    fn become_replica(&mut self, now: Instant) {
        self.replicas.is_clock_due = true;
        if !std::mem::replace(&mut self.replicas.is_replica, true)
            || self.timers.get(Timer::AnnounceClock).is_none()
        {
            self.announce_clock(now);
        }
    }

    /// Begins to offer all values to other nodes, or stops that when the drain is cancelled.
    pub(super) fn hand_over_values(&mut self, now: Instant, is_draining: bool) {
        let archive = self.archive.lock();
        let mut versions = if is_draining { archive.versions(usize::MAX) } else { Vec::new() };
        versions
            .retain(|(topic, _)| archive.retained(topic).is_some_and(|of| !of.payload.is_empty()));
        drop(archive);
        (self.replicas.offered, self.replicas.offers) = (versions.into_iter().collect(), 0);
        self.offer_values(now);
    }

    /// Offers unconfirmed values to some connected nodes, to other ones each time.
    pub(super) fn offer_values(&mut self, now: Instant) {
        let (count, offers) = (self.replicas.offered.len(), self.replicas.offers);
        if count == 0 {
            return;
        }
        if offers >= OFFERS_MAX || self.connected.is_empty() {
            if self.connected.is_empty() {
                tracing::info!(count, "retained values end with this node, which has no peer");
            } else {
                tracing::warn!(count, "no other node took over retained values");
            }
            return self.replicas.offered.clear();
        }
        self.replicas.offers += 1;
        self.timers.set(Timer::OfferValues, now + OFFER_INTERVAL);
        let offered = self.replicas.offered.iter().take(OFFERED_MAX);
        let versions: Vec<_> = offered.map(|(topic, version)| (topic.clone(), *version)).collect();
        let nodes = self.connected.keys().cycle().skip(offers * OFFERED_NODES).take(OFFERED_NODES);
        for node in nodes.copied().collect::<BTreeSet<_>>() {
            self.send_versions(node, &versions, true);
        }
    }

    /// Schedules the delivery of collected retained values.
    pub(super) fn deliver_collected_soon(&mut self, now: Instant) {
        if self.subscribers.is_collecting() {
            self.start_timer(Timer::DeliverCollected, now + DELIVER_INTERVAL);
        }
    }
}
