//! Counts of a topic's messages, by which a publisher knows what a subscriber has missed.
//!
//! A node that is taken for crashed is no recipient for a while. The publisher marks the count of
//! each topic at that moment, and reports the difference when the node subscribes again. Without a
//! mark, the age of the subscription shows whether it has missed a message.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::ids::FlowId;
use super::stored::MessageRun;

/// Time that a new subscription takes to reach its publishers. Earlier messages are no gap.
const PROPAGATION_DELAY_MAX: Duration = Duration::from_secs(4);

/// Number of messages that publishers have not queued, because no subscriber was known. Clones
/// share the number.
#[derive(Debug, Clone, Default)]
pub(crate) struct SkippedCounter(Arc<AtomicU64>);

impl SkippedCounter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// State of a topic when a node stopped being a recipient.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProgressMark {
    at: Instant,
    count: u64,
    sequence: u64,
    /// Number of earlier messages that the node may not have received.
    lost: u64,
}

impl ProgressMark {
    /// Adds earlier messages that the node may not have received, from a sequence number on.
    pub(crate) fn add_lost(&mut self, from: u64, count: u64) {
        self.sequence = self.sequence.min(from.saturating_sub(1));
        self.lost = self.lost.saturating_add(count);
    }
}

/// Messages of a topic so far.
#[derive(Debug, Default)]
pub(crate) struct TopicProgress {
    pub(crate) skipped: SkippedCounter,
    /// Time of the last search for subscribers. A skipped message is less than a second after one.
    searched_at: Option<Instant>,
    count: u64,
    /// Times of the first and the last message.
    times: Option<(Instant, Instant)>,
    /// Sequence number of the last message that has one.
    pub(crate) sequence: u64,
    /// Flow of that message.
    pub(crate) flow: Option<FlowId>,
}

impl TopicProgress {
    /// Counts the first messages of a run, whose recipients are decided now.
    pub(crate) fn add(&mut self, now: Instant, run: &MessageRun, count: usize) {
        let count = u64::try_from(count).unwrap_or(u64::MAX);
        self.sequence = self.sequence.max(run.stored.sequence + count.saturating_sub(1));
        self.flow = Some(run.stored.flow());
        self.count_at(now, count);
    }

    fn count_at(&mut self, at: Instant, count: u64) {
        let (first, last) = self.times.unwrap_or((at, at));
        self.count += count;
        self.times = Some((first, last.max(at)));
    }

    /// Records a search for subscribers.
    pub(crate) fn on_search(&mut self, now: Instant) {
        self.searched_at = Some(now);
        self.count_skipped();
    }

    fn count_skipped(&mut self) {
        let Some(at) = self.searched_at else { return };
        let skipped = self.skipped.0.swap(0, Ordering::Relaxed);
        if skipped > 0 {
            self.count_at(at, skipped);
        }
    }

    pub(crate) fn mark(&mut self, now: Instant) -> ProgressMark {
        self.count_skipped();
        ProgressMark { at: now, count: self.count, sequence: self.sequence, lost: 0 }
    }

    /// Returns the first sequence number and the number of the messages that a new recipient has
    /// missed, if any. `age` is that of its oldest subscription. The number is 0 if it is unknown.
    pub(crate) fn missed(
        &mut self,
        now: Instant,
        mark: Option<ProgressMark>,
        age: Option<Duration>,
    ) -> Option<(u64, u64)> {
        self.count_skipped();

        let ago = |at| now.saturating_duration_since(at);
        // A mark says nothing about a subscription that began long after it.
        let is_older =
            |mark: &ProgressMark| age.is_none_or(|age| ago(mark.at) <= age + PROPAGATION_DELAY_MAX);
        if let Some(mark) = mark.filter(is_older) {
            let count = (self.count - mark.count).saturating_add(mark.lost);
            return (count > 0).then_some((mark.sequence + 1, count));
        }

        let (first, last) = self.times?;
        let age = age?;
        let has_missed_last = ago(last) + PROPAGATION_DELAY_MAX <= age;
        // The number is known only if the subscription is older than all messages.
        let count = if ago(first) <= age { self.count } else { 0 };
        has_missed_last.then_some((0, count))
    }
}
