//! Ids of pub/sub, and tables whose keys this node assigns itself.
//!
//! Ids of topics and subscriptions are counters that no other node can choose. So a hash function
//! of one multiplication is sufficient, though it does not resist attacks.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use serde::{Deserialize, Serialize};

use super::super::message::{Priority, Qos};

/// Number of flows of a session: one for each priority and QoS. Flows do not wait for each other.
pub(crate) const FLOWS: usize = 8;

/// Id of a topic that this node publishes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TopicId(pub(crate) u64);

/// Id of a subscription within its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct SubId(pub(crate) u64);

/// Id of queued at-least-once messages whose receipts the actor waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) struct Ticket(pub(crate) u64);

impl Ticket {
    /// Returns the first ticket of an actor. Queued messages outlive the actor, so each incarnation
    /// has tickets of its own.
    pub(crate) const fn first(incarnation: PublisherIncarnation) -> Self {
        Self(incarnation.actor << 44)
    }
}

/// Id of a session, which the publisher's end chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) struct SessionId(pub(crate) u64);

impl SessionId {
    /// Id of messages that belong to no session.
    pub(crate) const NONE: Self = Self(0);
}

/// Incarnation of a node's pub/sub. It increases when the node or the actor restarts.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub(crate) struct PublisherIncarnation {
    /// Incarnation of the node.
    pub(crate) node: u64,
    /// Incarnation of the actor within the node.
    #[serde(rename = "broker")]
    pub(crate) actor: u64,
}

/// Id of a flow of a session.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default,
)]
#[serde(into = "u8", try_from = "u8")]
pub(crate) struct FlowId(u8);

impl From<FlowId> for u8 {
    fn from(flow: FlowId) -> Self {
        flow.0
    }
}

impl TryFrom<u8> for FlowId {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, &'static str> {
        if usize::from(number) < FLOWS { Ok(Self(number)) } else { Err("unknown flow") }
    }
}

impl FlowId {
    /// Returns all flows, the most urgent first.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..).map(Self).take(FLOWS)
    }

    /// Creates a value for each flow.
    pub(crate) fn each<T>(create: impl Fn(Self) -> T) -> [T; FLOWS] {
        std::array::from_fn(|index| create(Self(u8::try_from(index).unwrap_or_default())))
    }

    pub(crate) fn of(priority: Priority, qos: Qos) -> Self {
        Self(priority as u8 * 2 + u8::from(qos == Qos::AtLeastOnce))
    }

    /// Returns the flow that the lowest bits of a number encode.
    pub(crate) fn of_low_bits(number: u64) -> Self {
        Self(u8::try_from(number % 8).unwrap_or_default())
    }

    pub(crate) fn index(self) -> usize {
        usize::from(self.0)
    }

    /// Returns the bit of the flow in a set of flows.
    pub(crate) const fn bit(self) -> u8 {
        1 << self.0
    }

    pub(crate) const fn qos(self) -> Qos {
        if self.0.is_multiple_of(2) { Qos::AtMostOnce } else { Qos::AtLeastOnce }
    }

    pub(crate) fn priority(self) -> Priority {
        Priority::ALL.get(self.index() / 2).copied().unwrap_or_default()
    }
}

/// Table by an id that this node has assigned. For access by key, not for iteration.
pub(crate) type ById<K, V> = HashMap<K, V, BuildHasherDefault<IdHasher>>;

/// An odd number with its bits well mixed: 2^64 over the golden ratio.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// Hashes one number.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, number: u64) {
        let mixed = (self.0 ^ number).wrapping_mul(FACTOR);
        // Tables look at the lowest and at the highest bits.
        self.0 = mixed ^ (mixed >> 32);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::hash::{BuildHasher as _, BuildHasherDefault};

    use super::{ById, IdHasher, SubId};

    #[test]
    fn id_hasher_spreads_consecutive_ids_over_low_and_high_bits() {
        let build = BuildHasherDefault::<IdHasher>::default();
        let hashes: Vec<u64> = (0..1_024).map(|id| build.hash_one(SubId(id))).collect();
        let low: BTreeSet<u64> = hashes.iter().map(|hash| hash & 0x3ff).collect();
        let high: BTreeSet<u64> = hashes.iter().map(|hash| hash >> 57).collect();
        assert!(low.len() > 512, "{} of 1,024 slots", low.len());
        assert_eq!(high.len(), 128, "the highest seven bits miss some values");
    }

    #[test]
    fn id_table_finds_inserted_entries() {
        let mut table: ById<SubId, u64> = ById::default();
        table.extend((0..10_000).map(|id| (SubId(id), id)));
        assert!((0..10_000).all(|id| table.get(&SubId(id)) == Some(&id)));
    }

    #[test]
    fn id_hasher_distinguishes_order_of_bytes() {
        let build = BuildHasherDefault::<IdHasher>::default();
        assert_ne!(build.hash_one("ab"), build.hash_one("ba"));
    }
}
