//! Members, departed members, and checksums of the view.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::random::{SeededRng, mix};

use super::super::update::{Accusation, AccusedStatus, MemberState, MemberStatus, RecordVersion};
use super::api::BUCKETS;
use super::probe_list::below;
use super::suspicion_timeout::Suspicion;

/// Time for which all departed members are remembered.
const DEPARTED_TTL: Duration = Duration::from_secs(3_600);

/// Number of the latest down members that are remembered beyond that, and of those that have left. The down ones heal
/// a partition of any length, also without seeds.
const RETAINED_MAX: usize = 8;

/// A member.
#[derive(Debug)]
pub(super) struct MemberEntry {
    pub(super) state: MemberState,
    /// Present exactly if the status is suspect.
    pub(super) suspicion: Option<Box<Suspicion>>,
    /// Round-trip time of its connection when its traffic was last checked, or that of a faster ping since then.
    pub(super) round_trip: Duration,
}

/// Former member, here or at other nodes.
#[derive(Debug)]
pub(super) struct DepartedMember {
    pub(super) state: MemberState,
    /// Node that considers it departed.
    pub(super) accuser: NodeId,
    /// True if it was a member here, and is not only known from other nodes.
    pub(super) was_member: bool,
    /// Time of the last unsolicited notice to the node that it is considered down.
    pub(super) notified_at: Option<Instant>,
    /// Time at which this node learned of the departure.
    pub(super) since: Instant,
}

impl MemberEntry {
    pub(super) const fn new(state: MemberState) -> Self {
        Self { state, suspicion: None, round_trip: Duration::ZERO }
    }

    /// Returns the accusation against a suspected member, in the name of one of its accusers.
    pub(super) fn accusation(
        &self,
        accuser: impl FnOnce(&Suspicion) -> Option<NodeId>,
    ) -> Option<Accusation> {
        let accuser = accuser(self.suspicion.as_ref()?)?;
        Some(accusation(&self.state, AccusedStatus::Suspect, accuser))
    }
}

impl DepartedMember {
    /// Returns the accusation against the node, unless it has announced its departure itself.
    pub(super) fn accusation(&self) -> Option<Accusation> {
        let is_down = self.state.status == MemberStatus::Down;
        is_down.then(|| accusation(&self.state, AccusedStatus::Down, self.accuser))
    }
}

fn accusation(
    MemberState { seen, .. }: &MemberState,
    verdict: AccusedStatus,
    by: NodeId,
) -> Accusation {
    Accusation { node: seen.node(), stamp: seen.stamp(), verdict, by }
}

/// Departed members, up to a bound. For a new one, a random one that has left is removed, or a
/// random down one if there is none. The choice is random so that an attacker with many short-lived
/// members cannot control it.
#[derive(Debug, Default)]
pub(super) struct Departed {
    down: BTreeMap<NodeId, DepartedMember>,
    left: BTreeMap<NodeId, DepartedMember>,
}

impl Departed {
    pub(super) fn len(&self) -> usize {
        self.down.len() + self.left.len()
    }

    pub(super) fn down_len(&self) -> usize {
        self.down.len()
    }

    pub(super) fn get(&self, node: &NodeId) -> Option<&DepartedMember> {
        self.down.get(node).or_else(|| self.left.get(node))
    }

    pub(super) fn get_mut(&mut self, node: &NodeId) -> Option<&mut DepartedMember> {
        self.down.get_mut(node).or_else(|| self.left.get_mut(node))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &DepartedMember> {
        self.down.values().chain(self.left.values())
    }

    pub(super) fn remove(&mut self, node: &NodeId) -> Option<DepartedMember> {
        self.down.remove(node).or_else(|| self.left.remove(node))
    }

    /// Stores a departed member, and returns the one that was removed for it.
    pub(super) fn insert(
        &mut self,
        gone: DepartedMember,
        max: usize,
        entropy: &mut SeededRng,
    ) -> Option<NodeId> {
        let node = gone.state.seen.node();
        self.remove(&node);

        let mut removed = None;
        if self.len() >= max {
            let from = if self.left.is_empty() { &mut self.down } else { &mut self.left };
            removed = from.keys().nth(below(entropy, from.len())).copied();
            if let Some(node) = &removed {
                from.remove(node);
            }
        }

        let has_left = gone.state.status == MemberStatus::Left;
        let into = if has_left { &mut self.left } else { &mut self.down };
        into.insert(node, gone);
        removed
    }

    /// Removes the members that departed long ago, except the latest ones. Returns them.
    ///
    /// Nodes that are known only from other views come last: their true age is unknown.
    pub(super) fn remove_old(&mut self, now: Instant) -> Vec<NodeId> {
        let mut removed = Vec::new();
        for nodes in [&mut self.down, &mut self.left] {
            let ranks = nodes.iter().map(|(node, gone)| {
                (!gone.was_member, now.saturating_duration_since(gone.since), *node)
            });
            let mut old: Vec<_> = ranks.filter(|(_, age, _)| *age >= DEPARTED_TTL).collect();
            old.sort_unstable();
            for (_, _, node) in old.into_iter().skip(RETAINED_MAX) {
                nodes.remove(&node);
                removed.push(node);
            }
        }
        removed
    }

    /// Returns the down member at a position.
    pub(super) fn nth_down(&self, position: usize) -> Option<NodeId> {
        self.down.keys().nth(position).copied()
    }
}

/// Checksums over all nodes that are considered present, in buckets of neighbouring node ids. Two
/// views with equal checksums are equal, unless an attacker has spent great effort.
#[derive(Debug)]
pub(super) struct ViewChecksums([u64; BUCKETS]);

impl Default for ViewChecksums {
    fn default() -> Self {
        Self([0; BUCKETS])
    }
}

impl ViewChecksums {
    /// Adds a record, or removes it again.
    pub(super) fn toggle(&mut self, node: NodeId, stamp: RecordVersion) {
        if let Some(sum) = self.0.get_mut(usize::from(bucket(node))) {
            *sum ^= checksum(node, stamp);
        }
    }

    pub(super) const fn all(&self) -> &[u64; BUCKETS] {
        &self.0
    }
}

/// Returns the bucket of a node. Nodes of one bucket have consecutive ids.
pub(super) fn bucket(node: NodeId) -> u8 {
    let [first, ..] = *node.as_bytes();
    first / 4
}

fn checksum(node: NodeId, stamp: RecordVersion) -> u64 {
    hash(node, &[stamp.incarnation(), stamp.version])
}

/// Returns a hash of a node id and further numbers. All nodes compute the same.
pub(super) fn hash(node: NodeId, further: &[u64]) -> u64 {
    let words = node.as_bytes().as_chunks::<8>().0.iter().map(|word| u64::from_be_bytes(*word));
    words.chain(further.iter().copied()).fold(0, |sum, word| mix(sum ^ word))
}
