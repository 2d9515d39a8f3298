//! Entries of a bucket, and the hash of all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use smallvec::SmallVec;

use crate::codec::{StateDigest, hash};
use crate::state::State;

/// State of a key, with its cached hash.
#[derive(Debug, Clone)]
pub struct CrdtEntry {
    pub(super) state: State,
    digest: OnceLock<StateDigest>,
    /// True if the summary includes the hash of this entry.
    counted: bool,
}

impl CrdtEntry {
    pub(super) const fn new(state: State) -> Self {
        Self { state, digest: OnceLock::new(), counted: false }
    }

    /// Returns the state.
    #[must_use]
    pub const fn state(&self) -> &State {
        &self.state
    }

    /// Returns the hash of kind and state, which is cached until the state changes.
    #[must_use]
    pub fn digest(&self) -> StateDigest {
        *self.digest.get_or_init(|| self.state.digest())
    }

    fn hash_with(&self, key: &str) -> u128 {
        u128::from_be_bytes(hash(&[&self.digest(), key.as_bytes()]))
    }
}

/// Entries by key. A key has one entry, unless disconnected replicas used it for different kinds:
/// then it has one for each kind.
pub(super) type Slots = BTreeMap<Arc<str>, SmallVec<CrdtEntry, 1>>;

/// Sum of the hashes of all counted entries, and the keys with other entries.
#[derive(Debug, Clone, Default)]
pub(super) struct Summary {
    sum: u128,
    dirty: BTreeSet<Arc<str>>,
}

impl Summary {
    /// Records that a key has a new entry.
    pub(super) fn add(&mut self, key: &Arc<str>) {
        if !self.dirty.contains(key) {
            self.dirty.insert(Arc::clone(key));
        }
    }

    /// Records that the state of an entry has changed. Its cached hash must still be the earlier one.
    pub(super) fn change(&mut self, key: &Arc<str>, entry: &mut CrdtEntry) {
        self.remove(key, entry);
        entry.digest = OnceLock::new();
        self.add(key);
    }

    /// Records that an entry is removed.
    pub(super) fn remove(&mut self, key: &Arc<str>, entry: &mut CrdtEntry) {
        if std::mem::take(&mut entry.counted) {
            self.sum = self.sum.wrapping_sub(entry.hash_with(key));
        }
    }

    /// Records that a key has no entries left.
    pub(super) fn remove_key(&mut self, key: &str) {
        self.dirty.remove(key);
    }

    /// Returns the sum for all entries, after hashing those that changed.
    pub(super) fn update(&mut self, slots: &mut Slots) -> u128 {
        for key in std::mem::take(&mut self.dirty) {
            for entry in slots.get_mut(&key).into_iter().flatten() {
                if !std::mem::replace(&mut entry.counted, true) {
                    self.sum = self.sum.wrapping_add(entry.hash_with(&key));
                }
            }
        }
        self.sum
    }

    /// Returns the number of keys to hash for the next summary.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.dirty.len()
    }
}
