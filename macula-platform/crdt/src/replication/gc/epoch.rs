//! Garbage collection epochs of a group, and the groups from which it was merged.

use std::collections::BTreeMap;

use macula_core::replica::ReplicaId;

use crate::codec::{Decoder, Encoder, InvalidEncoding, count, hash};

/// Maximum number of groups from which a bucket was merged.
const LINEAGES_MAX: usize = 16;

/// Number and identity of the garbage collections so far. Members that evicted each other may have
/// collected equally often, but different replicas. The later epoch is greater; of two equally late
/// ones, that of more members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct GcGeneration {
    /// Number of garbage collections.
    number: u64,
    /// Number of members at the last one.
    by: u64,
    /// The hash of the last one and of all before it; 0 for none.
    tag: u64,
}

impl GcGeneration {
    /// Creates an epoch with an arbitrary tag.
    #[cfg(test)]
    pub(crate) const fn numbered(number: u64) -> Self {
        Self { number, by: number, tag: number }
    }

    /// Returns the number of garbage collections.
    pub(crate) const fn number(self) -> u64 {
        self.number
    }

    pub(crate) fn encode(self, out: &mut Encoder) {
        out.number(self.number);
        out.number(self.by);
        out.words(&[self.tag]);
    }

    pub(crate) fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let number = from.number()?;
        let by = from.number()?;
        let [tag] = from.words()?;
        Ok(Self { number, by, tag })
    }
}

/// Garbage collection: the forgotten replicas, each up to its last dot.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct GcRound {
    /// Epoch that the GC round ends.
    pub(crate) before: GcGeneration,
    /// Number of members that took part.
    pub(crate) by: u64,
    pub(crate) departed: Vec<(ReplicaId, u64)>,
}

impl GcRound {
    /// Returns the epoch that the GC round begins.
    pub(crate) fn epoch(&self) -> GcGeneration {
        let mut out = Encoder::default();
        self.encode(&mut out);
        let number = self.before.number.saturating_add(1);
        GcGeneration { number, by: self.by, tag: u64::from_be_bytes(hash(&[&out.finish()])) }
    }

    pub(crate) fn encode(&self, out: &mut Encoder) {
        self.before.encode(out);
        out.number(self.by);
        out.list(&self.departed, |out, (replica, last)| {
            out.replica(*replica);
            out.number(*last);
        });
    }

    pub(crate) fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let before = GcGeneration::decode(from)?;
        let by = from.number()?;
        let departed = from.list(|from| Ok((from.replica()?, from.number()?)))?;
        Ok(Self { before, by, departed })
    }
}

/// Merge of a group into another one, by a member that moved over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Crossing {
    /// Epoch that the member left.
    left: GcGeneration,
    /// Epoch that the member entered.
    entered: GcGeneration,
}

/// Groups from which one was merged: those that it continues, which have never collected apart, and
/// those that a member has left for it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct GroupAncestry(BTreeMap<u64, Option<Crossing>>);

impl GroupAncestry {
    /// Returns the groups that this one continues, in order.
    fn current(&self) -> impl Iterator<Item = u64> {
        self.0.iter().filter(|(_, left)| left.is_none()).map(|(lineage, _)| *lineage)
    }

    /// Returns a name for this group, or `None` as long as nothing was written.
    pub(crate) fn name(&self) -> Option<u64> {
        self.current().next()
    }

    /// Returns `true` if two groups have a current lineage in common.
    pub(crate) fn shares(&self, other: &Self) -> bool {
        other.current().any(|lineage| self.0.get(&lineage) == Some(&None))
    }

    /// Returns `true` if a node of the group `other`, at `epoch`, has missed too much.
    ///
    /// Such a node has missed more than the last GC round of this group, or has collected different
    /// replicas. The last GC round ended the epoch `last`.
    ///
    /// Nodes of a group that was left counted as members at first. They have missed too much if
    /// they were behind when it was left, or if this group has collected more than once since.
    pub(crate) fn is_too_old(
        &self,
        now: GcGeneration,
        last: GcGeneration,
        epoch: GcGeneration,
        other: &Self,
    ) -> bool {
        let is_past = |lineage| match self.0.get(&lineage) {
            // This group continues the lineage.
            Some(None) => true,
            Some(Some(Crossing { left, entered })) => {
                epoch < *left || (*entered != now && *entered != last)
            }
            None => false,
        };
        epoch < now && epoch != last && other.current().any(is_past)
    }

    /// Records that this member has left its group for another one.
    pub(crate) fn cross(&mut self, left: GcGeneration, entered: GcGeneration, to: &Self) {
        for crossing in self.0.values_mut() {
            crossing.get_or_insert(Crossing { left, entered });
        }
        for lineage in to.current() {
            // The group may have left that lineage before.
            self.0.remove(&lineage);
        }
        self.join(to);
    }

    /// Adds a current lineage. Returns `true` if it is new.
    pub(crate) fn add_current(&mut self, lineage: u64) -> bool {
        self.join_lineage(lineage, None)
    }

    /// Adds all lineages that another member knows. Returns `true` if anything changed.
    pub(crate) fn join(&mut self, other: &Self) -> bool {
        let mut has_changed = false;
        for (lineage, left) in &other.0 {
            has_changed |= self.join_lineage(*lineage, *left);
        }
        has_changed
    }

    fn join_lineage(&mut self, lineage: u64, left: Option<Crossing>) -> bool {
        let is_last = self.current().nth(1).is_none();
        if let Some(own) = self.0.get_mut(&lineage) {
            // A crossing replaces a current lineage or an earlier crossing. But a group keeps at least
            // one current lineage, whatever a peer sends.
            let is_later = match (*own, left) {
                (_, None) => false,
                (None, Some(_)) => !is_last,
                (Some(own), Some(left)) => own < left,
            };
            if is_later {
                *own = left;
            }
            return is_later;
        }

        if self.0.len() >= LINEAGES_MAX {
            // Drop the lineage that was left longest ago.
            let past = self.0.iter().filter_map(|(lineage, left)| Some(((*left)?, *lineage)));
            match past.min() {
                Some((_, oldest)) if left.is_none() => drop(self.0.remove(&oldest)),
                _ => return false,
            }
        }
        self.0.insert(lineage, left);
        true
    }

    pub(crate) fn encode(&self, out: &mut Encoder) {
        out.list(&self.0, |out, (lineage, crossing)| {
            out.words(&[*lineage]);
            out.option(crossing.as_ref(), |out, Crossing { left, entered }| {
                left.encode(out);
                entered.encode(out);
            });
        });
    }

    pub(crate) fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let len = from.number()?;
        if len > count(LINEAGES_MAX) {
            return Err(from.form("too many lineages"));
        }

        let mut lineages = BTreeMap::new();
        for _ in 0..len {
            let [lineage] = from.words()?;
            let crossing = from.option(|from| {
                let left = GcGeneration::decode(from)?;
                let entered = GcGeneration::decode(from)?;
                Ok(Crossing { left, entered })
            })?;
            if lineages.last_key_value().is_some_and(|(before, _)| *before >= lineage) {
                return Err(from.form("lineages out of order"));
            }
            lineages.insert(lineage, crossing);
        }
        Ok(Self(lineages))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch(number: u64, tag: u64) -> GcGeneration {
        GcGeneration { number, by: 1, tag }
    }

    #[test]
    fn concurrent_gc_rounds_produce_different_epochs() {
        let replica = |node| ReplicaId { node, incarnation: 1 };
        let collected =
            |before, by, node| GcRound { before, by, departed: vec![(replica(node), 3)] }.epoch();
        let after = |before, node| collected(before, 2, node);
        let (one, other) = (after(GcGeneration::default(), 1), after(GcGeneration::default(), 2));
        assert_eq!((one.number(), other.number()), (1, 1));
        assert_ne!(one, other);
        assert_eq!(one, after(GcGeneration::default(), 1));
        assert_ne!(after(one, 3), after(other, 3));
        assert!(one < after(other, 3) && other < after(one, 3));
        let by_more = collected(GcGeneration::default(), 3, 9);
        assert!(one < by_more && other < by_more, "of more members it is later");
    }

    #[test]
    fn members_of_left_lineage_are_too_old_only_after_missed_gc_rounds() {
        let (mut over, mut other) = (GroupAncestry::default(), GroupAncestry::default());
        over.add_current(1);
        let stayed = over.clone();
        other.add_current(2);
        assert!(!over.shares(&other) && over.shares(&stayed));
        over.cross(epoch(5, 9), epoch(7, 1), &other);
        assert!(over.shares(&other) && !over.shares(&stayed) && !stayed.shares(&over));
        assert_eq!(over.name(), Some(2));
        // Nodes that were up to date when the group was left have missed nothing, nor have those
        // that continued there.
        let (now, last) = (epoch(7, 1), epoch(6, 1));
        assert!(!over.is_too_old(now, last, epoch(5, 9), &stayed));
        assert!(!over.is_too_old(now, last, epoch(6, 0), &stayed));
        assert!(over.is_too_old(now, last, epoch(4, 99), &stayed));
        assert!(over.is_too_old(now, last, epoch(5, 1), &other));
        assert!(
            !over.is_too_old(now, last, epoch(6, 1), &other)
                && !over.is_too_old(now, last, epoch(9, 1), &other)
        );
        // Such a node may miss the last of the later GC rounds, but no more.
        assert!(!over.is_too_old(epoch(8, 1), epoch(7, 1), epoch(5, 9), &stayed));
        assert!(over.is_too_old(epoch(9, 1), epoch(8, 1), epoch(5, 9), &stayed));
        // A lineage that one member has left is left by all.
        assert!(other.join(&over) && !other.join(&over));
        assert_eq!(other, over);
        assert!(!over.add_current(1), "left, and nobody comes back to it");
        // But that group may go on, and one that has come over comes back.
        over.cross(epoch(7, 1), epoch(9, 4), &stayed);
        assert_eq!(
            (over.name(), over.shares(&stayed), over.shares(&other)),
            (Some(1), true, false)
        );
        // A group is something.
        let mut own = stayed.clone();
        assert!(own.join(&other) && own.shares(&stayed), "{own:?}");
    }

    #[test]
    fn lineages_are_bounded_and_roundtrip() {
        let mut all = GroupAncestry::default();
        for lineage in 0..count(LINEAGES_MAX) {
            all.add_current(lineage);
            all.cross(epoch(lineage + 1, 0), epoch(90, 0), &GroupAncestry::default());
        }
        assert!(all.add_current(100), "the one that is past for longest goes");
        let crossing = Crossing { left: epoch(1, 1), entered: epoch(2, 2) };
        assert!(!all.join(&GroupAncestry(BTreeMap::from([(101, Some(crossing))]))));
        assert_eq!((all.0.len(), all.0.contains_key(&0)), (LINEAGES_MAX, false));
        let mut out = Encoder::default();
        all.encode(&mut out);
        let bytes = out.finish();
        let mut from = Decoder::new(&bytes).unwrap();
        assert_eq!(GroupAncestry::decode(&mut from).unwrap(), all);
        from.finish().unwrap();
    }

    #[test]
    fn group_with_two_lineages_learns_that_one_was_left() {
        let crossing = Crossing { left: epoch(1, 1), entered: epoch(2, 2) };
        let mut own = GroupAncestry(BTreeMap::from([(1, None), (2, None)]));
        assert!(own.join(&GroupAncestry(BTreeMap::from([(1, Some(crossing))]))));
        assert_eq!(own.name(), Some(2));
    }
}
