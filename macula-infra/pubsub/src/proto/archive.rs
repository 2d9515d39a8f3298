//! Messages that a publisher's node stores: the retained message of each topic, and the last
//! messages that were published with `keep`.
//!
//! The limits are in bytes, for each topic and in total, and the oldest messages are removed first.
//! Deletions of values are remembered, so that an older value of another node does not come back:
//! the last 4,096 in any case, and earlier ones as long as no message needs their part of the limits.
//!
//! Values that the node has adopted from others have half of the limits, in fair shares of the nodes
//! that sent them. They take only free space, and are removed before any message of the node itself.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::fair_shares::FairShares;
use macula_core::identity::NodeId;
use macula_core::topic::Topic;

use super::config::ArchiveLimits;
use super::message::ReplayRequest;
use super::retained::Version;
use super::stored::StoredMessage;

// Name of release 546fc10.
#[doc(hidden)]
pub use super::config::ArchiveLimits as Limits;

/// Overhead of a message, in bytes.
const MESSAGE_LEN: usize = 128;

/// Number of deletions that are remembered beyond the limits. A replay has at most as many.
const DELETED_MIN: usize = 4_096;

/// Length that a deletion counts, in bytes.
const DELETION_LEN: usize = 512;

fn len(stored: &StoredMessage) -> usize {
    stored.payload.len() + MESSAGE_LEN
}

fn topic_and_version(stored: &Arc<StoredMessage>) -> Option<(Topic, Version)> {
    stored.version.as_deref().map(|version| (stored.topic.clone(), *version))
}

#[derive(Debug, Default)]
struct TopicHistory {
    retained: Option<Arc<StoredMessage>>,
    last: VecDeque<Arc<StoredMessage>>,
    len: usize,
}

impl TopicHistory {
    fn oldest(&self) -> Option<u64> {
        let candidates = self.retained.iter().chain(self.last.front());
        candidates.map(|stored| stored.sequence).min()
    }
}

/// Stored messages.
#[derive(Debug)]
pub(crate) struct Archive {
    limits: ArchiveLimits,
    topics: BTreeMap<Topic, TopicHistory>,
    /// Topics by the sequence number of their oldest message.
    oldest: BTreeMap<u64, Topic>,
    len: usize,
    /// The empty messages by which values were deleted.
    deleted: BTreeMap<Topic, Arc<StoredMessage>>,
    /// Topics of these deletions by sequence number, those of adopted topics first.
    deletions: BTreeMap<(bool, u64), Topic>,
    /// Greatest sequence number of a deletion that was dropped at a limit.
    last_forgotten: Option<u64>,
    /// Topics whose value or deletion is adopted, each with its sender and its part of the sender's share.
    adopted: BTreeMap<Topic, (NodeId, usize)>,
    shares: FairShares<NodeId>,
}

impl Archive {
    pub(crate) fn new(limits: ArchiveLimits) -> Self {
        Self {
            limits,
            topics: BTreeMap::new(),
            oldest: BTreeMap::new(),
            len: 0,
            deleted: BTreeMap::new(),
            deletions: BTreeMap::new(),
            last_forgotten: None,
            adopted: BTreeMap::new(),
            shares: FairShares::new(limits.len_max / 2),
        }
    }

    /// Returns true if a late subscriber of a topic can get a message.
    pub(crate) fn has_messages(&self, topic: &Topic) -> bool {
        self.topics.contains_key(topic)
    }

    /// Returns the retained message of a topic, or the one that has deleted it.
    pub(crate) fn retained(&self, topic: &Topic) -> Option<&Arc<StoredMessage>> {
        let value = self.topics.get(topic).and_then(|history| history.retained.as_ref());
        value.or_else(|| self.deleted.get(topic))
    }

    /// Returns the version of a topic's value or deletion.
    pub(crate) fn version(&self, topic: &Topic) -> Option<Version> {
        self.retained(topic)?.version.as_deref().copied()
    }

    /// Returns `true` if a retained value or a deletion is stored.
    pub(crate) fn has_retained(&self) -> bool {
        !self.deleted.is_empty() || self.topics.values().any(|history| history.retained.is_some())
    }

    /// Returns the versions of all values and deletions: the latest of them, if there are more than
    /// `max`.
    pub(crate) fn versions(&self, max: usize) -> Vec<(Topic, Version)> {
        let retained = self.topics.values().filter_map(|history| history.retained.as_ref());
        let all = retained.chain(self.deleted.values());
        let mut all: Vec<(Topic, Version)> = all.filter_map(topic_and_version).collect();
        if all.len() > max {
            all.sort_unstable_by_key(|(_, version)| std::cmp::Reverse(*version));
            all.truncate(max);
        }
        all
    }

    /// Returns the versions of the next `max` values and deletions after a topic, in the order of the topics.
    pub(crate) fn versions_after(&self, last: Option<&Topic>, max: usize) -> Vec<(Topic, Version)> {
        let range = (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let histories = self.topics.range::<Topic, _>(range);
        let retained = histories.filter_map(|(_, history)| history.retained.as_ref());
        let deleted = self.deleted.range::<Topic, _>(range).map(|(_, stored)| stored);

        let mut next: Vec<_> = retained.filter_map(topic_and_version).take(max).collect();
        next.extend(deleted.filter_map(topic_and_version).take(max));
        next.sort_unstable();
        next.truncate(max);
        next
    }

    /// Returns true if a deletion with a greater sequence number was dropped at a limit.
    pub(crate) fn has_forgotten_after(&self, sequence: u64) -> bool {
        self.last_forgotten.is_some_and(|forgotten| forgotten > sequence)
    }

    /// Records the deletion of a value.
    fn delete(&mut self, stored: &Arc<StoredMessage>) {
        self.forget_deleted(&stored.topic);
        self.deleted.insert(stored.topic.clone(), Arc::clone(stored));
        let is_own = !self.adopted.contains_key(&stored.topic);
        self.deletions.insert((is_own, stored.sequence), stored.topic.clone());
    }

    /// Drops the oldest deletions that do not fit beside the messages.
    fn evict_deletions(&mut self) {
        while self.deletions.len() > DELETED_MIN
            && let Some((&(is_own, sequence), topic)) = self.deletions.first_key_value()
        {
            let count = self.deletions.len();
            let fits = self.topics.len() + count <= self.limits.topics_max
                && self.len + count * DELETION_LEN <= self.limits.len_max;
            // An adopted deletion would keep values out of its sender's share.
            if is_own && fits {
                return;
            }

            let topic = topic.clone();
            self.forget_deleted(&topic);
            self.release_share(&topic);
            self.last_forgotten = self.last_forgotten.max(Some(sequence));
        }
    }

    fn forget_deleted(&mut self, topic: &Topic) {
        if let Some(stored) = self.deleted.remove(topic) {
            for is_own in [false, true] {
                self.deletions.remove(&(is_own, stored.sequence));
            }
        }
    }

    fn release_share(&mut self, topic: &Topic) {
        if let Some((sender, cost)) = self.adopted.remove(topic) {
            self.shares.release(sender, cost);
        }
    }

    /// Removes the retained value of a topic, and the record of its deletion.
    pub(crate) fn forget_retained(&mut self, topic: &Topic) {
        self.release_share(topic);
        self.forget_deleted(topic);
        if let Some(mut history) = self.take(topic) {
            history.retained = None;
            self.put(topic.clone(), history);
        }
    }

    /// Returns the length of all stored messages, in bytes.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Stores a message as the value of its topic, among the last messages of its topic, or both.
    /// With `retain`, an empty message deletes the value.
    pub(crate) fn insert(&mut self, stored: &Arc<StoredMessage>, retain: bool, keep: bool) {
        if retain {
            self.release_share(&stored.topic);
        }
        self.store(stored, retain, keep);
    }

    /// Stores the value or deletion that another node has sent, and returns `true` if it fits. A topic without a
    /// value of this node is adopted.
    pub(crate) fn insert_received(&mut self, stored: &Arc<StoredMessage>, sender: NodeId) -> bool {
        let topic = &stored.topic;
        let ArchiveLimits { len_max, topics_max, .. } = self.limits;
        let has_own_value = self.retained(topic).is_some() && !self.adopted.contains_key(topic);
        if !has_own_value {
            self.forget_retained(topic);

            // With this minimum, the share also limits the number of topics.
            let cost = len(stored).max(len_max / topics_max.max(1));
            let is_free = self.len + len(stored) <= len_max
                && (self.topics.len() < topics_max || self.has_messages(topic));
            if !(is_free && self.shares.take(sender, cost)) {
                return false;
            }
            self.adopted.insert(topic.clone(), (sender, cost));
        }

        self.store(stored, true, false);
        self.retained(topic).is_some()
    }

    fn store(&mut self, stored: &Arc<StoredMessage>, retain: bool, keep: bool) {
        let topic = &stored.topic;
        let mut history = self.take(topic).unwrap_or_default();
        if retain {
            let is_value = !stored.payload.is_empty();
            history.retained = is_value.then(|| Arc::clone(stored));
            if is_value {
                self.forget_deleted(topic);
            } else {
                self.delete(stored);
            }
        }
        if keep {
            history.len += len(stored);
            history.last.push_back(Arc::clone(stored));
            while history.len > self.limits.topic_len_max
                && let Some(oldest) = history.last.pop_front()
            {
                history.len -= len(&oldest);
            }
        }
        self.put(topic.clone(), history);

        self.evict();
        self.evict_deletions();
    }

    /// Removes adopted values, and then the oldest messages, until the limits hold.
    fn evict(&mut self) {
        while self.exceeds_limits()
            && let Some(topic) = self.adopted.keys().next().cloned()
        {
            self.forget_retained(&topic);
        }

        while self.exceeds_limits()
            && let Some((_, topic)) = self.oldest.first_key_value()
        {
            let topic = topic.clone();
            let Some(mut history) = self.take(&topic) else { break };

            // The oldest message can be both the retained one and one of the last.
            let oldest = history.oldest();
            history.retained.take_if(|stored| Some(stored.sequence) == oldest);
            if let Some(first) = history.last.pop_front_if(|stored| Some(stored.sequence) == oldest)
            {
                history.len -= len(&first);
            }
            self.put(topic, history);
        }
    }

    fn exceeds_limits(&self) -> bool {
        self.len > self.limits.len_max || self.topics.len() > self.limits.topics_max
    }

    /// Takes a history out of the table, the index and the total length. `put` returns it after a change.
    fn take(&mut self, topic: &Topic) -> Option<TopicHistory> {
        let history = self.topics.remove(topic)?;
        if let Some(oldest) = history.oldest() {
            self.oldest.remove(&oldest);
        }
        self.len -= history.len + history.retained.as_deref().map_or(0, len);
        Some(history)
    }

    /// Inserts a history, unless it is empty.
    fn put(&mut self, topic: Topic, history: TopicHistory) {
        let Some(oldest) = history.oldest() else { return };
        self.len += history.len + history.retained.as_deref().map_or(0, len);
        self.oldest.insert(oldest, topic.clone());
        self.topics.insert(topic, history);
    }

    /// Returns the stored messages that a subscription requests, oldest first. If there are more
    /// than the maximum, the latest.
    pub(crate) fn replay(&self, now: Instant, request: &ReplayRequest) -> Vec<Arc<StoredMessage>> {
        let ReplayRequest { pattern, last, age_max_ms, retained, max, with_deleted, .. } = request;

        // Topics are sorted, so those with the pattern's prefix are one range.
        let prefix = pattern.prefix();
        let from = prefix.parse::<Topic>().map_or(Bound::Unbounded, Bound::Included);
        let range = (from, Bound::Unbounded);

        let mut found = BTreeMap::new();
        if *with_deleted && *retained {
            let deleted = self.deleted.range(range.clone());
            let below = deleted.take_while(|(topic, _)| topic.as_str().starts_with(prefix));
            for (_, stored) in below.filter(|(topic, _)| pattern.matches(topic)) {
                found.insert(stored.sequence, Arc::clone(stored));
                if found.len() > DELETED_MIN {
                    found.pop_first();
                }
            }
        }

        let last_max = match last {
            Some(last) => usize::try_from(*last).unwrap_or(0),
            None if age_max_ms.is_some() => usize::MAX,
            None => 0,
        };
        let is_young = |stored: &&Arc<StoredMessage>| {
            let age = now.saturating_duration_since(stored.at);
            age_max_ms.is_none_or(|max_ms| age <= Duration::from_millis(max_ms))
        };

        let topics = self.topics.range(range);
        let below = topics.take_while(|(topic, _)| topic.as_str().starts_with(prefix));
        for (_, history) in below.filter(|(topic, _)| pattern.matches(topic)) {
            let last = history.last.iter().rev().take(last_max).take_while(is_young);
            let retained = if *retained { history.retained.as_ref() } else { None };
            for stored in last.chain(retained).filter(|stored| !stored.is_expired(now)) {
                found.insert(stored.sequence, Arc::clone(stored));
            }
        }

        let skip = found.len().saturating_sub(usize::try_from(*max).unwrap_or(usize::MAX));
        found.into_values().skip(skip).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use macula_core::clock::{Clock as _, TokioClock};

    use super::super::super::message::Replay;
    use super::super::ids::SubId;
    use super::super::tests::scripted;
    use super::{Archive, ArchiveLimits, DELETED_MIN, ReplayRequest, StoredMessage};

    fn stored(topic: &str, sequence: u64, len: usize, at: Instant) -> Arc<StoredMessage> {
        Arc::new(StoredMessage { at, ..scripted::stored(topic, sequence, len) })
    }

    fn replayed(archive: &Archive, now: Instant, pattern: &str, replay: Replay) -> Vec<u64> {
        let request = ReplayRequest::new(SubId(1), pattern.parse().unwrap(), replay, 100);
        let found = archive.replay(now, &ReplayRequest { with_deleted: false, ..request });
        found.iter().map(|stored| stored.sequence).collect()
    }

    #[test]
    fn archive_replays_last_messages_and_retained_value_of_each_topic() {
        let now = TokioClock.now();
        let mut archive = Archive::new(ArchiveLimits::default());
        for number in 1..=6 {
            let topic = if number % 2 == 0 { "a.even" } else { "a.odd" };
            let at = now + Duration::from_secs(number);
            archive.insert(&stored(topic, number, 10, at), number == 3, true);
        }
        archive.insert(&stored("b", 7, 10, now), true, false);
        let now = now + Duration::from_secs(6);
        let last = |last| Replay { last: Some(last), ..Replay::default() };
        let retained = Replay { retained: true, ..Replay::default() };
        let within = Replay { within: Some(Duration::from_secs(2)), ..Replay::default() };
        assert_eq!(replayed(&archive, now, "a.*", last(2)), [3, 4, 5, 6]);
        assert_eq!(replayed(&archive, now, "a.even", last(1)), [6]);
        assert_eq!(replayed(&archive, now, "**", retained), [3, 7]);
        assert_eq!(replayed(&archive, now, "a.**", within), [4, 5, 6]);
        assert_eq!(replayed(&archive, now, "**", Replay::default()), [0_u64; 0]);
        let both = Replay { retained: true, ..last(1) };
        assert_eq!(replayed(&archive, now, "a.odd", both), [3, 5]);
        // An empty message deletes the value.
        archive.insert(&stored("b", 8, 0, now), true, false);
        assert_eq!(replayed(&archive, now, "b", retained), [0_u64; 0]);
    }

    #[test]
    fn archive_limits_deletions_and_keeps_retained_values() {
        let now = TokioClock.now();
        let mut archive = Archive::new(ArchiveLimits { topics_max: 2, ..ArchiveLimits::default() });
        archive.insert(&stored("value", 1, 10, now), true, false);
        let deletions = u64::try_from(DELETED_MIN).unwrap() + 10;
        for number in 0..deletions {
            archive.insert(&stored(&format!("job.{number}"), 2 + number, 0, now), true, false);
        }
        let retained = Replay { retained: true, ..Replay::default() };
        assert_eq!(replayed(&archive, now, "**", retained), [1]);
        assert_eq!(archive.deleted.len(), DELETED_MIN);
        assert_eq!(archive.deletions.len(), DELETED_MIN);
        assert!(archive.retained(&"job.0".parse().unwrap()).is_none());
        let request = ReplayRequest::new(SubId(1), "job.*".parse().unwrap(), retained, 5);
        let found = archive.replay(now, &request);
        assert_eq!(found.last().unwrap().sequence, deletions + 1);
        // A new value replaces a deletion.
        archive.insert(&stored("job.20", deletions + 2, 1, now), true, false);
        assert_eq!(archive.deleted.len(), DELETED_MIN - 1);
    }

    #[test]
    fn archive_evicts_oldest_messages_at_limits() {
        let now = TokioClock.now();
        let limits = ArchiveLimits { topic_len_max: 2_000, len_max: 5_000, topics_max: 3 };
        let mut archive = Archive::new(limits);
        for number in 0..1_000 {
            let topic = format!("t{}", number % 7);
            archive.insert(&stored(&topic, number, 500, now), number % 5 == 0, true);
            assert!(archive.len() <= 5_000 && archive.topics.len() <= 3);
        }
        let all = Replay { last: Some(u32::MAX), ..Replay::default() };
        let archived = replayed(&archive, now, "**", all);
        assert!(archived.contains(&999) && archived.first() > Some(&980), "{archived:?}");
        let counted: usize = archive.topics.values().map(|archived| archived.len).sum();
        let retained = archive.topics.values().filter_map(|archived| archived.retained.as_ref());
        assert_eq!(
            archive.len(),
            counted + retained.map(|stored| super::len(stored)).sum::<usize>()
        );
    }
}
