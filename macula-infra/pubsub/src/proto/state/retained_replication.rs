//! Replication of retained values between nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::millis;
use macula_core::hlc::Timestamp;
use macula_core::identity::NodeId;
use macula_core::topic::Topic;

use super::super::api::{Output, PossibleLoss};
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

/// Interval between two steps of the comparison with a replica that has connected.
const COMPARE_INTERVAL: Duration = Duration::from_millis(250);

/// Length that a value counts with beside its payload, in the rate limit of its receiver.
const VALUE_LEN: usize = 512;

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

/// Number of pairs of a node and a value whose rights one round of offers checks, unless two nodes need more.
const CHECKED_MAX: usize = 65_536;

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

    /// Sends a node the versions that it may know.
    fn send_versions(&mut self, to: NodeId, versions: &[(Topic, Version)], is_offer: bool) {
        let rights = &self.identity.rights;
        let known: Vec<_> =
            versions.iter().filter(|(topic, _)| rights.may_know(to, topic)).collect();

        for versions in known.chunks(TOPICS_MAX) {
            let versions =
                versions.iter().map(|(topic, version)| (topic.clone(), version.at, version.by));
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
                if self.add_replica(from) && self.replicas.is_replica {
                    self.compare_after(now, from, None);
                }
            }
            ReplicaMessage::Have { versions, is_offer } => {
                self.compare(now, from, versions, is_offer);
            }
            ReplicaMessage::Want { topics, forbidden } => {
                self.on_want(now, from, topics, &forbidden);
            }
            ReplicaMessage::Value(value) if !value.is_forbidden => {
                self.replace_value(now, from, value);
            }
            ReplicaMessage::Value(_) => {}
        }
    }

    /// Adds a replica, and returns `true` if it is new. Warns if it has missed a deletion that is forgotten.
    fn add_replica(&mut self, node: NodeId) -> bool {
        if let Some(since) = self.replicas.end_absence(node)
            && self.archive.lock().has_forgotten_after(since)
        {
            self.out.push_back(Output::Warning { node, loss: PossibleLoss::Deletions });
        }
        self.replicas.add(node)
    }

    /// Sends a replica the next versions after a topic, and schedules the rest.
    fn compare_after(&mut self, now: Instant, node: NodeId, last: Option<&Topic>) {
        let versions = self.archive.lock().versions_after(last, COMPARED_MAX);
        self.send_versions(node, &versions, false);

        if let Some((last, _)) = versions.get(COMPARED_MAX - 1) {
            self.replicas.compared.insert(node, last.clone());
            self.timers.set(Timer::Compare(node), now + COMPARE_INTERVAL);
        }
    }

    /// Continues the comparison with a replica, once it has got the values that it has requested.
    pub(super) fn continue_comparison(&mut self, now: Instant, node: NodeId) {
        if self.replicas.wanted.contains_key(&node) {
            self.timers.set(Timer::Compare(node), now + COMPARE_INTERVAL);
        } else if let Some(last) = self.replicas.compared.remove(&node) {
            self.compare_after(now, node, Some(&last));
        }
    }

    /// Requests values that are later at another replica, and reports versions that are later here.
    fn compare(
        &mut self,
        now: Instant,
        from: NodeId,
        mut versions: Vec<(Topic, Timestamp, NodeId)>,
        is_offer: bool,
    ) {
        self.add_replica(from);
        let rights = &self.identity.rights;
        versions.retain(|(topic, ..)| rights.may_publish(from, topic.as_str()));
        let adopts = is_offer && !self.subscribers.is_draining();
        if let Some(at) = versions.iter().map(|(_, at, _)| *at).max() {
            self.replicas.observe(now, at);
        }

        let mut wanted = Vec::new();
        let mut later = Vec::new();
        let archive = self.archive.lock();
        for (topic, at, by) in versions {
            let theirs = Version { at, by };
            // A node that makes an offer drains too, so its copy does not keep the value.
            let confirms_offer = !is_offer
                && self.replicas.offered.get(&topic).is_some_and(|own| *own <= theirs)
                && rights.may_adopt(from, &topic);
            if confirms_offer {
                self.replicas.offered.remove(&topic);
                self.replicas.offers = 0;
                self.replicas.passed = 0;
            }

            match archive.version(&topic) {
                Some(own) if own < theirs => wanted.push(topic),
                // In response to an offer, an equal version confirms it.
                Some(own) if own > theirs || adopts => later.push((topic, own)),
                None if adopts && rights.may_adopt(self.identity.node, &topic) => {
                    let requested = self.replicas.requested.entry(from).or_default();
                    if requested.len() >= COMPARED_MAX {
                        // The node repeats the offers that it still has.
                        requested.clear();
                    }
                    requested.insert(topic.clone());
                    wanted.push(topic);
                }
                Some(_) | None => {}
            }
        }
        drop(archive);

        if !wanted.is_empty() {
            self.send_retained(
                from,
                ReplicaMessage::Want { topics: wanted, forbidden: Vec::new() },
            );
        }
        self.send_versions(from, &later, false);
    }

    /// Queues the values that another replica has requested, each once. Replicas compare those beyond the
    /// limit when they connect again.
    fn on_want(&mut self, now: Instant, from: NodeId, topics: Vec<Topic>, forbidden: &[Topic]) {
        let wanted = self.replicas.wanted.entry(from).or_default();
        for topic in topics {
            if wanted.len() < COMPARED_MAX && self.identity.rights.may_know(from, &topic) {
                let withheld = forbidden.contains(&topic);
                wanted.insert(topic, withheld);
            }
        }

        self.send_values(now, from);
    }

    /// Sends the values that a replica waits for, as fast as its rate limit allows.
    pub(super) fn send_values(&mut self, now: Instant, to: NodeId) {
        let mut wanted = self.replicas.wanted.remove(&to).unwrap_or_default();
        while let Some((topic, withheld)) = wanted.pop_first() {
            let stored = self.archive.lock().retained(&topic).cloned();
            let Some(stored) = stored else { continue };
            let Some(Version { at, by }) = stored.version.as_deref().copied() else { continue };

            let has_value = !withheld && !stored.is_expired(now);
            let payload = if has_value { stored.payload.clone() } else { Bytes::new() };
            let cost = u32::try_from(payload.len() + VALUE_LEN).unwrap_or(u32::MAX);
            if let Err(wait) = self.replicas.sent.take(now, to, cost) {
                wanted.insert(topic, withheld);
                self.replicas.wanted.insert(to, wanted);
                return self.timers.set(Timer::SendValues(to), now + wait.max(ANNOUNCE_DELAY));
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
    fn replace_value(&mut self, now: Instant, from: NodeId, value: RetainedValue) {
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
        let is_requested =
            self.replicas.requested.get_mut(&from).is_some_and(|topics| topics.remove(&topic));
        let is_accepted = match own {
            Some(own) => own < version,
            // A node takes over a new topic only from an offer that it has responded to.
            None => is_offered && is_requested,
        };
        if !is_accepted {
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
        if !self.archive.lock().insert_received(&stored, from) {
            return;
        }

        if own.is_none() {
            self.out.push_back(Output::Adopted { topic: topic.clone() });
            self.become_replica(now);
        }
        self.value_changed(now, topic, version);
    }

    /// Announces this node as a replica with a later clock: at once, or with the next announcement.
    fn become_replica(&mut self, now: Instant) {
        self.replicas.is_clock_due = true;
        let was_replica = std::mem::replace(&mut self.replicas.is_replica, true);
        if !was_replica || self.timers.get(Timer::AnnounceClock).is_none() {
            self.announce_clock(now);
        }
    }

    /// Begins to offer all values to other nodes, or stops that when the drain is cancelled.
    pub(super) fn hand_over_values(&mut self, now: Instant, is_draining: bool) {
        let archive = self.archive.lock();
        let mut versions = if is_draining { archive.versions(usize::MAX) } else { Vec::new() };
        // Deletions are not offered.
        versions.retain(|(topic, _)| {
            archive.retained(topic).is_some_and(|value| !value.payload.is_empty())
        });
        drop(archive);

        self.replicas.offered = versions.into_iter().collect();
        self.replicas.offers = 0;
        self.replicas.passed = 0;
        self.offer_values(now);
    }

    /// Offers unconfirmed values to some connected nodes that may take them over, to other ones each time.
    pub(super) fn offer_values(&mut self, now: Instant) {
        let count = self.replicas.offered.len();
        if count == 0 {
            return;
        }

        let (offers, checked) = self.next_offers();
        let has_no_taker = offers.is_empty() && checked == self.connected.len();
        if self.replicas.offers >= OFFERS_MAX || has_no_taker {
            if self.connected.is_empty() {
                tracing::info!(count, "retained values end with this node, which has no peer");
            } else if has_no_taker {
                tracing::warn!(
                    count,
                    "retained values end with this node: no connected node may publish and subscribe to their topics"
                );
            } else {
                tracing::warn!(count, "no other node took over retained values");
            }
            return self.replicas.offered.clear();
        }

        self.replicas.offers += 1;
        self.replicas.passed += checked;
        self.timers.set(Timer::OfferValues, now + OFFER_INTERVAL);
        for (node, versions) in offers {
            self.send_versions(node, &versions, true);
        }
    }

    /// Returns the next nodes with the values that each may take over, and the number of nodes that were checked.
    fn next_offers(&self) -> (BTreeMap<NodeId, Vec<(Topic, Version)>>, usize) {
        let offered = &self.replicas.offered;
        let rights = &self.identity.rights;
        let nodes_max = (CHECKED_MAX / offered.len()).max(OFFERED_NODES).min(self.connected.len());

        let mut offers = BTreeMap::new();
        let mut checked = 0;
        for node in self.connected.keys().cycle().skip(self.replicas.passed).take(nodes_max) {
            checked += 1;
            let allowed = offered.iter().filter(|(topic, _)| rights.may_adopt(*node, topic));
            let versions: Vec<_> = allowed
                .take(OFFERED_MAX)
                .map(|(topic, version)| (topic.clone(), *version))
                .collect();
            if !versions.is_empty() {
                offers.insert(*node, versions);
            }
            if offers.len() == OFFERED_NODES {
                break;
            }
        }
        (offers, checked)
    }

    /// Schedules the delivery of collected retained values.
    pub(super) fn deliver_collected_soon(&mut self, now: Instant) {
        if self.subscribers.is_collecting() {
            self.start_timer(Timer::DeliverCollected, now + DELIVER_INTERVAL);
        }
    }
}
