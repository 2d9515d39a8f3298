//! Own changes that others have not acknowledged yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_core::replica::ReplicaId;

use crate::bucket::KeyDelta;
use crate::context::DotSet;
use crate::dot::Dot;

/// Maximum size in bytes of a change into which others are merged.
const JOINED_LEN_MAX: usize = 4 << 10;

/// Approximate encoded size of a span of a context, in bytes.
const SPAN_LEN: usize = 12;

/// Set of sequence numbers, stored as spans.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct SeqSet(pub(super) DotSet);

impl SeqSet {
    const fn dot(number: u64) -> Dot {
        Dot { replica: ReplicaId { node: 0, incarnation: 0 }, counter: number }
    }

    pub(super) fn has(&self, number: u64) -> bool {
        self.0.contains(Self::dot(number))
    }

    pub(super) fn insert(&mut self, number: u64) {
        self.0.insert(Self::dot(number));
    }

    /// Inserts all numbers from 1 to `number`.
    pub(super) fn insert_to(&mut self, number: u64) {
        self.0.insert_span(Self::dot(1), number);
    }

    pub(super) fn join(&mut self, other: &Self) {
        self.0.join(&other.0);
    }

    pub(super) fn includes(&self, other: &Self) -> bool {
        self.0.includes(&other.0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the numbers in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = u64> {
        self.0.spans().flat_map(|(first, last)| first.counter..=last)
    }
}

#[derive(Debug)]
struct UnackedChange {
    change: Arc<KeyDelta>,
    len: usize,
}

/// Returns the approximate encoded size of a change, in bytes.
pub(super) fn len_of(change: &KeyDelta) -> usize {
    let delta = &change.delta;
    16 + change.key.len() + delta.state.weight() + SPAN_LEN * delta.context.spans_len()
}

/// Local changes by sequence number, from 1. Unsent changes of one key are merged, under the number
/// of the first.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    items: BTreeMap<u64, UnackedChange>,
    /// Number of the last unsent change of each key.
    unsent: BTreeMap<Arc<str>, u64>,
    last: u64,
    len: usize,
}

impl Buffer {
    /// Creates an empty buffer whose numbers continue after `last`.
    pub(super) fn after(last: u64) -> Self {
        Self { last, ..Self::default() }
    }

    /// Returns the number of the last change.
    pub(super) const fn last(&self) -> u64 {
        self.last
    }

    /// Returns the approximate size of the changes, in bytes.
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of the oldest change, or the next number if the buffer is empty.
    pub(super) fn first(&self) -> u64 {
        self.items.first_key_value().map_or(self.last + 1, |(&number, _)| number)
    }

    /// Returns the number of the last change. Later changes are not merged into the buffered ones.
    pub(super) fn seal(&mut self) -> u64 {
        self.unsent.clear();
        self.last
    }

    /// Adds a change, and returns its number. A merged change has the number of the earlier one.
    pub(super) fn push(&mut self, change: Arc<KeyDelta>) -> u64 {
        let len = len_of(&change);
        if let Some(&number) = self.unsent.get(&change.key)
            && let Some(item) = self.items.get_mut(&number)
            && item.len + len <= JOINED_LEN_MAX
            && Arc::make_mut(&mut item.change).join(&change)
        {
            self.len -= item.len;
            item.len = len_of(&item.change);
            self.len += item.len;
            return number;
        }

        self.last += 1;
        self.unsent.insert(Arc::clone(&change.key), self.last);
        self.len += len;
        self.items.insert(self.last, UnackedChange { change, len });
        self.last
    }

    /// Returns the changes after `after` that are not in `except`, up to about `len_max` bytes, but
    /// at least one if there is any. They count as sent.
    pub(super) fn next(
        &mut self,
        after: u64,
        except: &SeqSet,
        len_max: usize,
    ) -> (Vec<Arc<KeyDelta>>, SeqSet) {
        let mut changes = Vec::new();
        let mut numbers = SeqSet::default();
        let mut len = 0;
        for (&number, item) in self.items.range(after.saturating_add(1)..) {
            if except.has(number) {
                continue;
            }
            if !changes.is_empty() && len + item.len > len_max {
                break;
            }

            len += item.len;
            numbers.insert(number);
            if self.unsent.get(&item.change.key) == Some(&number) {
                self.unsent.remove(&item.change.key);
            }
            changes.push(Arc::clone(&item.change));
        }
        (changes, numbers)
    }

    /// Drops all changes before a number.
    pub(super) fn drop_before(&mut self, number: u64) {
        while let Some(first) = self.items.first_entry().filter(|first| *first.key() < number) {
            let (gone, item) = first.remove_entry();
            self.len -= item.len;
            if self.unsent.get(&item.change.key) == Some(&gone) {
                self.unsent.remove(&item.change.key);
            }
        }
    }

    /// Drops the oldest changes until at most `len_max` bytes are left.
    pub(super) fn shrink(&mut self, len_max: usize) {
        while self.len > len_max {
            let first = self.first();
            self.drop_before(first + 1);
        }
    }

    /// Removes replicas from the contexts of all changes.
    pub(super) fn forget(&mut self, replicas: &[ReplicaId]) {
        for item in self.items.values_mut() {
            let of_any = |dot: Dot| replicas.contains(&dot.replica);
            if item.change.delta.context.spans().any(|(first, _)| of_any(first)) {
                let change = Arc::make_mut(&mut item.change);
                replicas.iter().for_each(|&replica| change.delta.context.forget(replica));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::replica::ReplicaId;

    use super::{Buffer, SeqSet};
    use crate::bucket::Bucket;
    use crate::limits::Limits;
    use crate::types::GCounter;
    use std::sync::Arc;
    use std::time::Duration;

    #[test]
    fn buffer_merges_unsent_changes_of_one_key() {
        let mut bucket =
            Bucket::new(ReplicaId { node: 1, incarnation: 1 }, Limits::default()).unwrap();
        let mut count = |key: &str| {
            let now = Duration::from_secs(1);
            let made = bucket.update(key, now, |sum: &GCounter, write| sum.increment(1, write));
            Arc::new(made.unwrap())
        };
        let mut buffer = Buffer::default();
        let numbers = ["a", "b", "a", "a"].map(|key| buffer.push(count(key)));
        assert_eq!(numbers, [1, 2, 1, 1]);
        let (changes, sent) = buffer.next(0, &SeqSet::default(), usize::MAX);
        assert_eq!(changes.iter().map(|change| &*change.key).collect::<Vec<_>>(), ["a", "b"]);
        // Sent or sealed changes are not merged with later ones.
        assert_eq!([buffer.push(count("a")), buffer.seal(), buffer.push(count("a"))], [3, 3, 4]);
        let (changes, later) = buffer.next(0, &sent, usize::MAX);
        assert!(changes.len() == 2 && later.has(3) && later.has(4));
        // The size limit always admits one change.
        assert_eq!(buffer.next(0, &SeqSet::default(), 1).0.len(), 1);
        buffer.drop_before(4);
        assert_eq!(buffer.first(), 4);
        buffer.shrink(0);
        assert_eq!((buffer.first(), buffer.len()), (5, 0));
    }
}
