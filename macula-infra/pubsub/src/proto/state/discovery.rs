//! Discovery of the subscribers of this node's topics.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::topic::{Pattern, Topic};

use super::super::super::message::{DeliveryOutcome, DropReason, SubscriberUncertainty};
use super::super::api::{Output, TopicAudience};
use super::super::ids::TopicId;
use super::super::progress::SkippedCounter;
use super::super::sharding;
use super::super::topics::{FOUND_TTL, TopicState};
use super::{PubSubState, Timer};

/// Maximum number of nodes that a lookup of one key returns.
const FOUND_MAX: usize = 1_024;

/// Delay before a failed directory lookup is repeated.
const SEARCH_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Timeout of the first search for subscribers of a topic.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

impl PubSubState {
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
        let Some(topic) = self.topics.get_mut(id) else { return };
        topic.progress.on_search(now);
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
