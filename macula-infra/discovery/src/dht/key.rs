//! Keys, and the distance between them.

use data_encoding::HEXLOWER;
use macula_core::identity::{NodeId, digest};
use macula_core::random::SeededRng;
use serde::{Deserialize, Serialize};

/// Domain separator of the hash for a node's key.
const NODE: &[u8] = b"macula dht node 1\0";

/// Domain separator of the hash for a record's key.
const RECORD: &[u8] = b"macula dht record 1\0";

/// Maximum number of buckets in a routing table: one for each length of a common prefix.
pub const BITS: usize = 256;

/// Identifier of a realm: the hash of its name. Every key includes it, so that the names of one
/// realm are unknown in another.
#[derive(
    derive_more::Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[debug("RealmId({})", HEXLOWER.encode(&self.0))]
pub struct RealmId(#[serde(with = "serde_bytes")] [u8; 32]);

impl RealmId {
    /// Returns the identifier of the realm with this name.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self(digest(&[b"macula realm 1\0", name.as_bytes()].concat()))
    }

    /// Returns the bytes of the key.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

/// Position of a node or record in the key space.
#[derive(
    derive_more::Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[debug("{self}")]
#[derive(derive_more::Display)]
#[display("{}", HEXLOWER.encode(&self.0))]
pub struct KademliaId(#[serde(with = "serde_bytes")] [u8; 32]);

/// XOR distance of two keys, as one number in two halves.
#[derive(derive_more::Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[debug("{:032x}{:032x}", self.0[0], self.0[1])]
pub struct Distance([u128; 2]);

impl KademliaId {
    /// Returns the key with these bytes.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns a random key.
    #[must_use]
    pub fn random(entropy: &mut SeededRng) -> Self {
        let mut bytes = [0; 32];
        for chunk in bytes.as_chunks_mut().0 {
            *chunk = entropy.next_u64().to_be_bytes();
        }
        Self(bytes)
    }

    /// Returns the bytes of the key.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the key of a node, which is the same in every realm.
    #[must_use]
    pub fn of_node(node: NodeId) -> Self {
        Self(digest(&[NODE, node.as_bytes()].concat()))
    }

    /// Returns the key of a name in a realm's key space.
    #[must_use]
    pub fn of_name(realm: RealmId, space: &str, name: &[u8]) -> Self {
        let space_len = u64::try_from(space.len()).unwrap_or(u64::MAX).to_be_bytes();
        Self(digest(&[RECORD, &realm.0, &space_len, space.as_bytes(), name].concat()))
    }

    /// Returns the distance to another key.
    #[must_use]
    pub fn distance(&self, other: &Self) -> Distance {
        let [high, low] = self.halves();
        let [other_high, other_low] = other.halves();
        Distance([high ^ other_high, low ^ other_low])
    }

    fn halves(&self) -> [u128; 2] {
        let half = |bytes: Option<&[u8; 16]>| bytes.map_or(0, |bytes| u128::from_be_bytes(*bytes));
        [half(self.0.first_chunk()), half(self.0.last_chunk())]
    }

    /// Returns the number of leading bits that two keys share.
    #[must_use]
    pub fn common_prefix(&self, other: &Self) -> usize {
        self.distance(other).leading_zeros()
    }

    /// Returns true if a bit is set, counted from the first.
    #[must_use]
    pub fn has_bit(&self, bit: usize) -> bool {
        self.0.get(bit / 8).is_some_and(|byte| byte & (0x80 >> (bit % 8)) != 0)
    }

    /// Returns the key with one bit inverted, counted from the first.
    #[must_use]
    pub fn with_flipped(mut self, bit: usize) -> Self {
        if let Some(byte) = self.0.get_mut(bit / 8) {
            *byte ^= 0x80 >> (bit % 8);
        }
        self
    }
}

impl Distance {
    /// Distance of a key to itself.
    pub const ZERO: Self = Self([0; 2]);

    /// Returns the number of leading zero bits.
    #[must_use]
    pub fn leading_zeros(&self) -> usize {
        let Self([high, low]) = self;
        let zeros = if *high == 0 { 128 + low.leading_zeros() } else { high.leading_zeros() };
        usize::try_from(zeros).unwrap_or(BITS)
    }
}

#[cfg(test)]
mod tests {
    use super::{BITS, KademliaId, RealmId};

    #[test]
    fn kademlia_id_separates_realm_space_and_name() {
        let (one, two) = (RealmId::named("one"), RealmId::named("two"));
        let keys = [
            KademliaId::of_name(one, "name", b"a"),
            KademliaId::of_name(two, "name", b"a"),
            KademliaId::of_name(one, "nam", b"ea"),
            KademliaId::of_name(one, "name", b"b"),
        ];
        for (index, key) in keys.iter().enumerate() {
            assert!(keys.iter().skip(index + 1).all(|other| other != key));
        }
    }

    #[test]
    fn common_prefix_ends_at_first_different_bit() {
        let key = KademliaId::of_name(RealmId::named("one"), "", b"");
        for bit in 0..BITS {
            assert_eq!(key.common_prefix(&key.with_flipped(bit)), bit);
        }
        assert_eq!(key.common_prefix(&key), BITS);
    }
}
