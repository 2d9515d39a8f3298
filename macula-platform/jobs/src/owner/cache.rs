//! Rows of keys and of blocked jobs that the owner has written lately. The next job of a key needs them again.

use std::mem;

use bytes::Bytes;

use super::view::QueueRows;
use crate::rows::{BLOCKED, KEY};

/// Size from which the newer rows replace the older ones, in bytes. The cache has about twice this size at most.
const GENERATION_LEN: usize = 1 << 20;

/// Bytes that a row takes in memory beside its key and its value.
const ROW_OVERHEAD: usize = 128;

#[derive(Default)]
pub(super) struct KeyRowCache {
    newer: QueueRows,
    newer_len: usize,
    older: QueueRows,
}

impl KeyRowCache {
    pub(super) fn get(&self, key: &str) -> Option<&Option<Bytes>> {
        self.newer.get(key).or_else(|| self.older.get(key))
    }

    /// Follows the writes of a commit.
    pub(super) fn update(&mut self, writes: &QueueRows) {
        for (key, value) in writes {
            let is_key_row = key.starts_with(KEY);
            if !is_key_row && !key.starts_with(BLOCKED) {
                continue;
            }

            self.older.remove(key);
            if let Some(replaced) = self.newer.remove(key) {
                self.newer_len -= memory_len(key, replaced.as_ref());
            }

            // The next job of a key asks for its absent row. Nothing asks for a job that is no longer blocked.
            if is_key_row || value.is_some() {
                self.newer_len += memory_len(key, value.as_ref());
                self.newer.insert(key.clone(), value.clone());
            }

            if self.newer_len >= GENERATION_LEN {
                self.older = mem::take(&mut self.newer);
                self.newer_len = 0;
            }
        }
    }
}

fn memory_len(key: &str, value: Option<&Bytes>) -> usize {
    ROW_OVERHEAD + key.len() + value.map_or(0, Bytes::len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::blocked;

    #[test]
    fn cache_keeps_only_the_latest_rows_and_no_outdated_one() {
        let mut cache = KeyRowCache::default();
        let value = Bytes::from(vec![0; GENERATION_LEN / 2]);
        cache.update(&(0..5).map(|number| (blocked("a", number), Some(value.clone()))).collect());
        cache.update(&[(blocked("a", 2), None)].into());

        let kept = (0..5).filter(|number| cache.get(&blocked("a", *number)).is_some());
        assert_eq!(Vec::from_iter(kept), [3, 4]);
    }
}
