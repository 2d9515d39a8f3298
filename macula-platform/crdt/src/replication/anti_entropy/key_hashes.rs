//! Hashes of all keys of a bucket, for one anti-entropy session.

use std::ops::Bound;
use std::sync::Arc;

use super::riblt::Sketch;
use crate::bucket::Bucket;
use crate::codec::hash;

/// Hash of a key with all of its states, in two parts.
#[derive(Debug, Clone)]
struct KeyHash {
    id: u64,
    rest: u64,
    key: Arc<str>,
}

/// Keys of a bucket at one time, each with a hash of its states. The hashes depend on the id of the
/// session, so that collisions cannot be prepared.
#[derive(Debug, Default)]
pub(super) struct KeyHashIndex {
    /// In the order of their ids.
    items: Vec<KeyHash>,
    /// The sum of the rests of all hashes.
    sum: u64,
}

impl KeyHashIndex {
    pub(super) fn of(bucket: &Bucket, session: u64) -> Self {
        let salt = hash(&[b"macula crdt snapshot", &session.to_be_bytes()]);
        let mut items = Vec::with_capacity(bucket.len());
        let mut sum = 0_u64;
        let mut entries = bucket.entries(Bound::Unbounded).peekable();
        while let Some((key, entry)) = entries.next() {
            let mut hasher = blake3::Hasher::new_keyed(&salt);
            hasher.update(&entry.digest());
            while let Some((_, entry)) = entries.next_if(|(next, _)| *next == key) {
                hasher.update(&entry.digest());
            }
            hasher.update(key.as_bytes());

            let mut both = [0; 16];
            hasher.finalize_xof().fill(&mut both);
            let both = u128::from_be_bytes(both);
            let id = u64::try_from(both >> 64).unwrap_or(0);
            let rest = u64::try_from(both & u128::from(u64::MAX)).unwrap_or(0);
            sum = sum.wrapping_add(rest);
            items.push(KeyHash { id, rest, key: Arc::clone(key) });
        }

        items.sort_unstable_by_key(|item| item.id);
        Self { items, sum }
    }

    pub(super) const fn sum(&self) -> u64 {
        self.sum
    }

    pub(super) fn sketch(&self) -> Sketch {
        Sketch::of(self.items.iter().map(|item| item.id))
    }

    /// Returns the key of an id, and the rest of the hash.
    pub(super) fn find(&self, id: u64) -> Option<(&Arc<str>, u64)> {
        let at = self.items.binary_search_by_key(&id, |item| item.id).ok()?;
        self.items.get(at).map(|item| (&item.key, item.rest))
    }
}
