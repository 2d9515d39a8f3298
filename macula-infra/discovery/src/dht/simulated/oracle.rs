//! Oracle that knows all nodes, and returns the closest ones to a key.

use crate::dht::key::{BITS, KademliaId};
use crate::dht::proto::peer::KeyedContact;

/// List of all nodes in the order of their keys.
#[derive(Debug, Clone, Default)]
pub struct Oracle(Vec<KeyedContact>);

impl Oracle {
    /// Creates an oracle that knows these nodes.
    #[must_use]
    pub fn new(peers: impl IntoIterator<Item = KeyedContact>) -> Self {
        let mut sorted: Vec<KeyedContact> = peers.into_iter().collect();
        sorted.sort_unstable_by_key(KeyedContact::key);
        Self(sorted)
    }

    /// Returns the nodes that are closest to a key, closest first.
    #[must_use]
    pub fn closest(&self, target: KademliaId, count: usize) -> Vec<KeyedContact> {
        let mut found = Vec::with_capacity(count);
        descend(&self.0, target, 0, count, &mut found);
        found
    }

    /// Returns all nodes.
    #[must_use]
    pub fn peers(&self) -> &[KeyedContact] {
        &self.0
    }
}

/// Goes down the tree of prefixes, first on the side where the target is.
fn descend(
    peers: &[KeyedContact],
    target: KademliaId,
    bit: usize,
    count: usize,
    found: &mut Vec<KeyedContact>,
) {
    if found.len() >= count || peers.is_empty() {
        return;
    }
    if peers.len() == 1 || bit >= BITS {
        found.extend(peers.iter().take(count - found.len()).cloned());
        return;
    }

    let ones_at = peers.partition_point(|peer| !peer.key().has_bit(bit));
    let (zeros, ones) = peers.split_at(ones_at);
    let (near, far) = if target.has_bit(bit) { (ones, zeros) } else { (zeros, ones) };
    descend(near, target, bit + 1, count, found);
    descend(far, target, bit + 1, count, found);
}
