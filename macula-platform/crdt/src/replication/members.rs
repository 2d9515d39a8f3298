//! Member table of a bucket, which is merged between members.

use std::collections::BTreeMap;

use macula_core::replica::ReplicaId;

use crate::codec::{Decoder, Encoder, InvalidEncoding, hash};
use crate::context::DotSet;
use crate::dot::Dot;

/// Counter of a marker dot: all updates of a node's earlier incarnations are known. No update has
/// this counter.
pub(super) const ALL_BEFORE: u64 = u64::MAX;

/// Base of the counter of another marker dot, which adds the number of the epoch in which a node was evicted. No update has such a counter.
const EVICTED_IN: u64 = 1 << 62;

/// Number of nodes that stay in the table after they have left gracefully, although nothing of them is
/// in the context.
pub(super) const DEPARTURES_RETAINED: usize = 16;

/// Greatest version that orders departures. A greater one stems from a faulty member.
const ORDERED_VERSION_MAX: u64 = 1 << 31;

/// Returns the known updates of a member, with a marker that these are all of its incarnations up
/// to the last one named. Earlier releases treat the marker as an ordinary dot.
///
/// If the context has no update of the node, all were collected while it was no member. The marker then names `current`,
/// the incarnation in the member table.
pub(super) fn known_of_member(context: &DotSet, current: ReplicaId) -> DotSet {
    let mut known = context.of_node(current.node);
    let last = known.replicas().last().unwrap_or(current);
    known.insert(Dot { replica: last, counter: ALL_BEFORE });
    known
}

/// Returns the known updates of a member that is evicted now, with a marker of the epoch. Earlier releases treat it as an ordinary dot.
pub(super) fn known_at_eviction(context: &DotSet, current: ReplicaId, epoch: u64) -> DotSet {
    let mut known = context.of_node(current.node);
    // No copy of the node's files can be older than the first epoch.
    if (1..EVICTED_IN).contains(&epoch) {
        known.insert(Dot { replica: current, counter: EVICTED_IN + epoch });
    }
    known
}

/// Returns true if the known updates of an evicted node show that it was still a member after an epoch had ended.
pub(super) fn was_member_after(known: &DotSet, epoch: u64) -> bool {
    let end = EVICTED_IN.saturating_add(epoch);
    let mut counters = known.replicas().map(|replica| known.last(replica));
    counters.any(|counter| counter > end && counter != ALL_BEFORE)
}

/// Membership status of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BucketMemberStatus {
    /// Member that writes as this incarnation or a later one.
    Holds(u64),
    /// Node that has left or was evicted, with those of its updates that were known. A node that has
    /// left gracefully has added the marker of [`known_of_member`].
    Retired(DotSet),
}

/// Entry of a node in the member table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BucketMemberEntry {
    /// Version, which grows with each change. Of two entries with the same version, an eviction
    /// wins. The version of a departure exceeds those of all earlier departures.
    pub(crate) version: u64,
    pub(crate) status: BucketMemberStatus,
}

impl BucketMemberEntry {
    /// Returns the incarnation as which a member writes, or `None` for an evicted node.
    pub(crate) const fn incarnation(&self) -> Option<u64> {
        match self.status {
            BucketMemberStatus::Holds(incarnation) => Some(incarnation),
            BucketMemberStatus::Retired(_) => None,
        }
    }

    /// Returns the known updates of an evicted node.
    const fn known(&self) -> Option<&DotSet> {
        match &self.status {
            BucketMemberStatus::Holds(_) => None,
            BucketMemberStatus::Retired(known) => Some(known),
        }
    }

    /// Returns the last incarnation with updates of a node that has left gracefully.
    fn left_as(&self) -> Option<ReplicaId> {
        let known = self.known()?;
        known.replicas().find(|replica| known.last(*replica) == ALL_BEFORE)
    }

    /// Merges an entry that is later or has more data. Returns `true` if this one changed.
    pub(super) fn join(&mut self, other: &Self) -> bool {
        if self.version != other.version {
            let later = self.version < other.version;
            if later {
                *self = other.clone();
            }
            return later;
        }

        match (&mut self.status, &other.status) {
            (BucketMemberStatus::Holds(own), BucketMemberStatus::Holds(theirs)) => {
                let later = *own < *theirs;
                *own = (*own).max(*theirs);
                later
            }
            (BucketMemberStatus::Retired(own), BucketMemberStatus::Retired(theirs)) => {
                own.join(theirs)
            }
            (own @ BucketMemberStatus::Holds(_), BucketMemberStatus::Retired(_)) => {
                own.clone_from(&other.status);
                true
            }
            (BucketMemberStatus::Retired(_), BucketMemberStatus::Holds(_)) => false,
        }
    }
}

/// Table of all nodes that hold a bucket or have held it. Two tables are merged entry by entry, and
/// the later entry wins. So all members converge to the same table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct BucketMemberTable {
    entries: BTreeMap<u64, BucketMemberEntry>,
}

impl BucketMemberTable {
    /// Returns all entries, in the order of the nodes.
    pub(super) fn entries(&self) -> impl Iterator<Item = (u64, &BucketMemberEntry)> {
        self.entries.iter().map(|(node, entry)| (*node, entry))
    }

    pub(crate) fn entry(&self, node: u64) -> Option<&BucketMemberEntry> {
        self.entries.get(&node)
    }

    /// Returns `true` if a node holds the bucket.
    pub(crate) fn holds(&self, node: u64) -> bool {
        self.incarnation(node).is_some()
    }

    /// Returns the incarnation as which a node writes, if it holds the bucket.
    pub(crate) fn incarnation(&self, node: u64) -> Option<u64> {
        self.entries.get(&node)?.incarnation()
    }

    /// Returns `true` if an entry is of an earlier incarnation of a node than the known one.
    pub(crate) fn is_outdated(&self, node: u64, entry: &BucketMemberEntry) -> bool {
        self.entries.get(&node).is_some_and(|known| {
            let incarnations = known.incarnation().zip(entry.incarnation());
            incarnations.is_some_and(|(known, other)| other < known)
                && entry.version <= known.version
        })
    }

    /// Returns the nodes that hold the bucket, in order.
    pub(crate) fn holders(&self) -> impl Iterator<Item = u64> {
        let holders = self.entries.iter().filter(|(_, entry)| entry.incarnation().is_some());
        holders.map(|(&node, _)| node)
    }

    /// Returns the updates of an evicted node that were known.
    pub(crate) fn known_of(&self, node: u64) -> Option<&DotSet> {
        self.entries.get(&node)?.known()
    }

    /// Returns the number of spans in the known updates of all evicted nodes.
    pub(super) fn spans_len(&self) -> usize {
        self.entries.values().filter_map(BucketMemberEntry::known).map(DotSet::spans_len).sum()
    }

    /// Returns the number of spans in the entries that another table does not have in this form.
    pub(super) fn spans_beyond(&self, other: &Self) -> usize {
        let differing = self.entries().filter(|(node, entry)| other.entry(*node) != Some(entry));
        differing.filter_map(|(_, entry)| entry.known()).map(DotSet::spans_len).sum()
    }

    /// Returns `true` if a node has left gracefully.
    pub(super) fn has_left(&self, node: u64) -> bool {
        self.entry(node).is_some_and(|entry| entry.left_as().is_some())
    }

    /// Returns `true` if a replica has ended with the orderly departure of its node.
    pub(super) fn has_ended(&self, replica: ReplicaId) -> bool {
        let last = self.entry(replica.node).and_then(BucketMemberEntry::left_as);
        last.is_some_and(|last| replica.incarnation <= last.incarnation)
    }

    /// Returns the versions and nodes of some entries, the earliest first.
    fn ordered(&self, is_wanted: impl Fn(&BucketMemberEntry) -> bool) -> Vec<(u64, u64)> {
        let wanted = self.entries().filter(|(_, entry)| is_wanted(entry));
        let mut all: Vec<(u64, u64)> = wanted.map(|(node, entry)| (entry.version, node)).collect();
        all.sort_unstable();
        all
    }

    /// Returns the version of the latest departure, or 0.
    pub(super) fn last_departure(&self) -> u64 {
        let departed = self.entries.values().filter(|entry| entry.incarnation().is_none());
        let versions = departed.map(|entry| entry.version);
        versions.filter(|version| *version <= ORDERED_VERSION_MAX).max().unwrap_or(0)
    }

    /// Returns the number of nodes that have left gracefully after the departure with this version.
    pub(super) fn left_after(&self, version: u64) -> usize {
        self.ordered(|entry| entry.version > version && entry.left_as().is_some()).len()
    }

    /// Drops nodes that have left gracefully, apart from the latest ones and from those in a context.
    pub(super) fn drop_left(&mut self, context: &DotSet) {
        let left = self.ordered(|entry| entry.left_as().is_some());
        let writers: Vec<u64> = context.replicas().map(|replica| replica.node).collect();
        for (_, node) in left.iter().rev().skip(DEPARTURES_RETAINED) {
            if writers.binary_search(node).is_err() {
                self.remove(*node);
            }
        }
    }

    pub(super) fn remove(&mut self, node: u64) {
        self.entries.remove(&node);
    }

    /// Merges the entry of a node. Returns `true` if anything changed.
    pub(crate) fn join_entry(
        &mut self,
        node: u64,
        entry: &BucketMemberEntry,
        members_max: usize,
    ) -> bool {
        if let Some(own) = self.entries.get_mut(&node) {
            return own.join(entry);
        }

        if entry.incarnation().is_some() && self.holders().count() >= members_max {
            return false;
        }
        self.entries.insert(node, entry.clone());
        true
    }

    /// Merges another table. Returns `true` if anything changed.
    pub(crate) fn join(&mut self, other: &Self, members_max: usize) -> bool {
        let mut has_changed = false;
        for (node, entry) in other.entries() {
            has_changed |= self.join_entry(node, entry, members_max);
        }
        has_changed
    }

    /// Records a node itself as a member, whatever the table had before. Returns `true` if anything
    /// changed.
    pub(crate) fn join_self(&mut self, node: u64, incarnation: u64) -> bool {
        if self.incarnation(node) == Some(incarnation) {
            return false;
        }

        let version = self.entries.get(&node).map_or(1, |entry| entry.version.saturating_add(1));
        let status = BucketMemberStatus::Holds(incarnation);
        self.entries.insert(node, BucketMemberEntry { version, status });
        true
    }

    /// Evicts a member. Returns `true` if the node was one.
    pub(crate) fn retire(&mut self, node: u64, known: DotSet) -> bool {
        let last = self.last_departure();
        let entry = self.entries.get_mut(&node).filter(|entry| entry.incarnation().is_some());
        let Some(entry) = entry else { return false };
        entry.version = entry.version.max(last).saturating_add(1);
        entry.status = BucketMemberStatus::Retired(known);
        true
    }

    /// Drops evicted nodes, the earliest first, until at most `retired_max` are left.
    pub(crate) fn trim(&mut self, retired_max: usize) {
        let retired = self.ordered(|entry| entry.incarnation().is_none());
        for (_, node) in retired.iter().rev().skip(retired_max) {
            self.remove(*node);
        }
    }

    /// Returns a hash of the members and their incarnations.
    pub(crate) fn hash(&self) -> u64 {
        let members = self.entries.iter();
        let members = members.filter_map(|(node, entry)| Some([*node, entry.incarnation()?]));
        let bytes: Vec<u8> = members.flatten().flat_map(u64::to_be_bytes).collect();
        u64::from_be_bytes(hash(&[&bytes]))
    }

    pub(crate) fn encode(&self, out: &mut Encoder) {
        out.list(&self.entries, |out, (node, entry)| {
            out.words(&[*node]);
            out.number(entry.version);
            match &entry.status {
                BucketMemberStatus::Holds(incarnation) => {
                    out.byte(0);
                    out.number(*incarnation);
                }
                BucketMemberStatus::Retired(known) => {
                    out.byte(1);
                    out.context(known);
                }
            }
        });
    }

    pub(crate) fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let entries = from.list(|from| {
            let [node] = from.words()?;
            let version = from.number()?;
            let status = match from.byte()? {
                0 => BucketMemberStatus::Holds(from.number()?),
                1 => BucketMemberStatus::Retired(from.context()?),
                _ => return Err(from.form("unknown status of a member")),
            };
            Ok((node, BucketMemberEntry { version, status }))
        })?;
        Ok(Self { entries: entries.into_iter().collect() })
    }
}

#[cfg(test)]
mod tests {
    use macula_core::replica::ReplicaId;

    use super::{BucketMemberEntry, BucketMemberStatus, BucketMemberTable};
    use crate::codec::{Decoder, Encoder};
    use crate::context::DotSet;
    use crate::dot::Dot;
    use proptest::prelude::*;

    fn status() -> impl Strategy<Value = BucketMemberStatus> {
        let known = |counter| {
            let replica = ReplicaId { node: 1, incarnation: 1 };
            let mut known = DotSet::default();
            known.insert(Dot { replica, counter });
            known
        };
        prop_oneof![
            (0..3_u64).prop_map(BucketMemberStatus::Holds),
            (1..4_u64).prop_map(move |counter| BucketMemberStatus::Retired(known(counter)))
        ]
    }

    fn table() -> impl Strategy<Value = BucketMemberTable> {
        let entry = (1..4_u64, status())
            .prop_map(|(version, status)| BucketMemberEntry { version, status });
        prop::collection::btree_map(0..4_u64, entry, 0..4)
            .prop_map(|entries| BucketMemberTable { entries })
    }

    fn joined(a: &BucketMemberTable, b: &BucketMemberTable) -> BucketMemberTable {
        let mut all = a.clone();
        all.join(b, 100);
        all
    }

    proptest! {
        /// Tables are merged in any order and any number of times, and roundtrip.
        #[test]
        fn member_tables_converge_and_roundtrip(a in table(), b in table(), c in table()) {
            prop_assert_eq!(joined(&a, &b), joined(&b, &a));
            prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
            prop_assert_eq!(joined(&a, &a), a.clone());
            let mut out = Encoder::default();
            a.encode(&mut out);
            let bytes = out.finish();
            prop_assert_eq!(BucketMemberTable::decode(&mut Decoder::new(&bytes).unwrap()).unwrap(), a);
        }
    }

    #[test]
    fn evicted_member_can_rejoin() {
        let (mut here, mut there) = (BucketMemberTable::default(), BucketMemberTable::default());
        assert!(here.join_self(7, 1) && !here.join_self(7, 1));
        there.join(&here, 10);
        assert!(there.retire(7, DotSet::default()) && !there.retire(7, DotSet::default()));
        here.join(&there, 10);
        assert!(!here.holds(7) && here.join_self(7, 2));
        there.join(&here, 10);
        assert_eq!((there.incarnation(7), there.hash()), (Some(2), here.hash()));
    }

    #[test]
    fn member_table_is_bounded() {
        let mut table = BucketMemberTable::default();
        for node in 0..5 {
            let entry = BucketMemberEntry { version: 1, status: BucketMemberStatus::Holds(1) };
            assert_eq!(table.join_entry(node, &entry, 3), node < 3);
        }
        for node in [1, 2, 0] {
            table.retire(node, DotSet::default());
        }
        table.trim(1);
        assert!(table.known_of(2).is_none() && table.known_of(0).is_some(), "{table:?}");
    }
}
