//! Eviction from a store of 800 bytes, of which each sender is sure of 100.

use super::super::usage::{EvictionRank, SharedUsage, StoreCapacity};
use super::{begin, node};

/// Entry with a known author: closeness, which is also its id, size, and true if it is relayed.
type SizedEntry = (usize, usize, bool);

/// Returns the entries that a new one displaces. The same sender relays all relayed entries.
fn displaced(stored: &[SizedEntry], (id, len, is_relayed): SizedEntry) -> Option<Vec<usize>> {
    let mut usage = SharedUsage::new(StoreCapacity { count_max: 800, bytes_max: 800 });
    let (expires_at, sender) = (begin(), node(1));
    let rank = |id| EvictionRank { has_known_author: true, common_prefix: id, expires_at, id };
    for (id, len, is_relayed) in stored {
        usage.add(rank(*id), *len, is_relayed.then_some(sender));
    }
    let replaced = stored.iter().any(|entry| entry.0 == id).then(|| rank(id));
    let mut evicted = Vec::new();
    usage.plan_eviction(rank(id), len, is_relayed.then_some(sender), replaced, &mut evicted)?;
    Some(evicted.iter().map(|rank| rank.id).collect())
}

#[test]
fn new_entry_displaces_as_few_distant_entries_as_its_size_needs() {
    let stored = [(1, 100, false), (2, 100, false), (9, 500, false)];
    for (len, evicted) in
        [(100, Some(vec![])), (101, Some(vec![1])), (300, Some(vec![1, 2])), (301, None)]
    {
        assert_eq!(displaced(&stored, (5, len, false)), evicted, "{len} bytes");
    }
}

#[test]
fn replaced_entry_frees_its_size_once() {
    let stored = [(1, 600, false), (2, 200, true)];
    assert_eq!(displaced(&stored, (2, 200, false)), Some(vec![]));
    assert_eq!(displaced(&stored, (2, 201, false)), Some(vec![1]));
}

#[test]
fn sender_beyond_its_part_displaces_only_its_own_entries() {
    let stored = [(1, 740, false), (2, 60, true)];
    assert_eq!(displaced(&stored, (3, 40, true)), Some(vec![1]));
    assert_eq!(displaced(&stored, (3, 41, true)), Some(vec![2]));
}
