//! The causal context: which updates have been seen.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Bound;

use macula_core::replica::ReplicaId;

use super::dot::Dot;

/// A set of dots, as spans of consecutive ones.
///
/// The span of a replica that begins at 1 is its entry in a version vector. All others are the
/// cloud: dots that arrived before some older ones. Adjacent spans are always merged, so that two
/// equal sets are equal in memory and in bytes. The memory is proportional to the spans: in a
/// bucket that is in step with its peers, one for each replica that ever wrote.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct DotSet {
    /// Last counter of each span, by its first dot.
    spans: BTreeMap<Dot, u64>,
}

impl DotSet {
    /// Returns `true` if the dot has been seen.
    #[must_use]
    pub fn contains(&self, dot: Dot) -> bool {
        self.before(dot).is_some_and(|(_, last)| dot.counter <= last)
    }

    /// Returns `true` if this context includes all dots of `other`.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        other.spans().all(|(first, last)| self.before(first).is_some_and(|(_, seen)| last <= seen))
    }

    /// Returns `true` if no dot has been seen.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns the number of spans, which determines the memory usage.
    #[must_use]
    pub fn spans_len(&self) -> usize {
        self.spans.len()
    }

    /// Returns the spans in order: the first dot of each, and the counter of its last.
    pub fn spans(&self) -> impl Iterator<Item = (Dot, u64)> {
        self.spans.iter().map(|(&first, &last)| (first, last))
    }

    /// Returns the replicas of which something has been seen, in order.
    pub fn replicas(&self) -> impl Iterator<Item = ReplicaId> {
        let mut last = None;
        let replicas = self.spans.keys().map(|dot| dot.replica);
        replicas.filter(move |&replica| last.replace(replica) != Some(replica))
    }

    /// Returns the greatest counter seen of a replica, or 0 if there is none.
    #[must_use]
    pub fn last(&self, replica: ReplicaId) -> u64 {
        self.before(Dot { replica, counter: u64::MAX }).map_or(0, |(_, last)| last)
    }

    /// Returns the counter up to which all updates of a replica have been seen, or 0 if the first is
    /// missing.
    #[must_use]
    pub fn contiguous(&self, replica: ReplicaId) -> u64 {
        self.spans.get(&Dot { replica, counter: 1 }).copied().unwrap_or(0)
    }

    /// Adds a dot. Returns `true` if it is new.
    pub fn insert(&mut self, dot: Dot) -> bool {
        self.insert_span(dot, dot.counter)
    }

    /// Adds a dot and those that follow it up to the counter `last`. Returns `true` if any of them
    /// is new.
    pub fn insert_span(&mut self, first: Dot, last: u64) -> bool {
        if last < first.counter {
            return false;
        }

        let mut start = first;
        let mut end = last;
        // An earlier span that overlaps or touches the new one is extended.
        if let Some((before, until)) = self.before(first)
            && until >= first.counter.saturating_sub(1)
        {
            if until >= last {
                return false;
            }
            start = before;
        }

        // Later spans that the new one overlaps or touches are merged into it.
        let touched = Dot { replica: first.replica, counter: last.saturating_add(1) };
        let after = (Bound::Excluded(start), Bound::Included(touched));
        while let Some((&next, &until)) = self.spans.range(after).next() {
            self.spans.remove(&next);
            end = end.max(until);
        }

        self.spans.insert(start, end);
        true
    }

    /// Adds all dots of `other`. Returns `true` if any of them is new.
    pub fn join(&mut self, other: &Self) -> bool {
        let mut has_new = false;
        for (first, last) in other.spans() {
            has_new |= self.insert_span(first, last);
        }
        has_new
    }

    /// Returns the dots that are in both contexts.
    #[must_use]
    pub fn meet(&self, other: &Self) -> Self {
        self.minus(&self.minus(other))
    }

    /// Returns the dots that are not in `other`.
    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        let mut rest = Self::default();
        for (first, last) in self.spans() {
            let replica = first.replica;
            // `from` is the first counter after the spans of `other` so far, or `None` beyond the
            // greatest counter. `insert_span` ignores an empty range.
            let mut from = Some(first.counter);
            let inside = Dot { replica, counter: last };
            let start = other.before(first).map_or(first, |(start, _)| start);
            for (&seen, &until) in other.spans.range(start..=inside) {
                if let Some(counter) = from
                    && let Some(end) = seen.counter.checked_sub(1)
                {
                    rest.insert_span(Dot { replica, counter }, end);
                }
                from = until.checked_add(1).map(|next| next.max(first.counter));
            }
            if let Some(counter) = from {
                rest.insert_span(Dot { replica, counter }, last);
            }
        }
        rest
    }

    /// Returns the dots of all replicas of a node.
    pub(crate) fn of_node(&self, node: u64) -> Self {
        let spans = self.spans().filter(|(first, _)| first.replica.node == node);
        Self { spans: spans.collect() }
    }

    /// Splits the dots into parts of at most `spans_max` spans.
    pub fn parts(&self, spans_max: usize) -> impl Iterator<Item = Self> {
        let mut spans = self.spans().peekable();
        std::iter::from_fn(move || {
            spans.peek()?;
            Some(Self { spans: spans.by_ref().take(spans_max.max(1)).collect() })
        })
    }

    /// Removes all dots of a replica. None of them may be live any more, on any replica.
    pub fn forget(&mut self, replica: ReplicaId) {
        self.spans.retain(|first, _| first.replica != replica);
    }

    /// Returns the span of the same replica that begins at `dot` or before it.
    fn before(&self, dot: Dot) -> Option<(Dot, u64)> {
        let (&first, &last) = self.spans.range(..=dot).next_back()?;
        (first.replica == dot.replica).then_some((first, last))
    }
}

impl FromIterator<Dot> for DotSet {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut context = Self::default();
        context.extend(dots);
        context
    }
}

impl Extend<Dot> for DotSet {
    fn extend<I: IntoIterator<Item = Dot>>(&mut self, dots: I) {
        for dot in dots {
            self.insert(dot);
        }
    }
}

impl Debug for DotSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let spans = self.spans().map(|(first, last)| match last - first.counter {
            0 => first.to_string(),
            _ => format!("{first}-{last}"),
        });
        f.debug_set().entries(spans).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::{Dot, DotSet};
    use macula_core::replica::ReplicaId;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn dot() -> impl Strategy<Value = Dot> {
        (0..2_u64, 0..2_u64, 1..12_u64).prop_map(|(node, incarnation, counter)| Dot {
            replica: ReplicaId { node, incarnation },
            counter,
        })
    }

    fn dots() -> impl Strategy<Value = BTreeSet<Dot>> {
        prop::collection::btree_set(dot(), 0..24)
    }

    fn members(context: &DotSet) -> BTreeSet<Dot> {
        context
            .spans()
            .flat_map(|(first, last)| {
                (first.counter..=last).map(move |counter| Dot { counter, ..first })
            })
            .collect()
    }

    fn of(dots: &BTreeSet<Dot>) -> DotSet {
        dots.iter().copied().collect()
    }

    proptest! {
        /// A context answers every query like an explicit set of dots.
        #[test]
        fn context_behaves_like_set_of_dots(a in dots(), b in dots(), one in dot()) {
            let (x, y) = (of(&a), of(&b));
            prop_assert_eq!(members(&x), a.clone());
            prop_assert_eq!(x.contains(one), a.contains(&one));
            prop_assert_eq!(x.includes(&y), a.is_superset(&b));
            prop_assert_eq!(x.meet(&y), of(&(&a & &b)));
            prop_assert_eq!(x.minus(&y), of(&(&a - &b)));
            let mut joined = x.clone();
            prop_assert_eq!(joined.join(&y), !a.is_superset(&b));
            prop_assert_eq!(joined, of(&(&a | &b)));
            let greatest = a.iter().filter(|dot| dot.replica == one.replica).map(|dot| dot.counter);
            let parts: Vec<DotSet> = x.parts(2).collect();
            prop_assert!(parts.iter().all(|part| part.spans_len() <= 2));
            prop_assert_eq!(parts.iter().flat_map(members).collect::<BTreeSet<_>>(), a.clone());
            prop_assert_eq!(x.last(one.replica), greatest.max().unwrap_or(0));
            let next = (1..).find(|&counter| !a.contains(&Dot { counter, ..one })).unwrap();
            prop_assert_eq!(x.contiguous(one.replica), next - 1);
            let replicas: BTreeSet<_> = a.iter().map(|dot| dot.replica).collect();
            prop_assert!(x.replicas().eq(replicas));
            let mut without = x;
            without.forget(one.replica);
            let rest: BTreeSet<_> =
                a.iter().copied().filter(|dot| dot.replica != one.replica).collect();
            prop_assert_eq!(without, of(&rest));
        }

        /// However it came about, there is one form.
        #[test]
        fn context_merges_adjacent_spans(a in prop::collection::vec(dot(), 0..24)) {
            let forwards: DotSet = a.iter().copied().collect();
            let backwards: DotSet = a.iter().rev().copied().collect();
            prop_assert_eq!(&forwards, &backwards);
            let spans: Vec<_> = forwards.spans().collect();
            for pair in spans.windows(2) {
                let ((a, last), (b, _)) = (pair[0], pair[1]);
                prop_assert!(a.replica < b.replica || last + 1 < b.counter);
            }
        }
    }

    #[test]
    fn context_handles_maximum_counter() {
        let replica = ReplicaId { node: 1, incarnation: 1 };
        let mut context = DotSet::default();
        assert!(context.insert_span(Dot { replica, counter: u64::MAX - 1 }, u64::MAX));
        assert!(context.insert_span(Dot { replica, counter: 1 }, u64::MAX - 2));
        assert_eq!(context.spans_len(), 1);
        assert_eq!(context.contiguous(replica), u64::MAX);
        assert!(!context.insert_span(Dot { replica, counter: 5 }, 4));
        assert_eq!(context.minus(&context.clone()), DotSet::default());
    }
}
