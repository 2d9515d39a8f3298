//! Keys that ranges had at their last reads.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use macula_platform_entity::RowRange;

/// Maximum number of keys beyond those of its page that are kept for a range.
pub(super) const KEYS_MAX: usize = 1_024;

/// Memory of one generation of [`KnownRanges`], in bytes.
const GENERATION_LEN_MAX: usize = 4 << 20;

/// Memory of a range beside its keys, and of a key beside its bytes.
const RANGE_OVERHEAD: usize = 512;
const KEY_OVERHEAD: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyOrder {
    Ascending,
    Descending,
}

impl KeyOrder {
    pub(crate) const fn of(range: &RowRange) -> Self {
        if range.is_descending { Self::Descending } else { Self::Ascending }
    }

    pub(crate) const fn sql(self) -> &'static str {
        match self {
            Self::Ascending => "ASC",
            Self::Descending => "DESC",
        }
    }
}

/// Range of keys, and the order in which it is read.
#[derive(Debug)]
pub(crate) struct OrderedRange {
    pub(crate) bounds: Range<Vec<u8>>,
    pub(crate) order: KeyOrder,
}

impl OrderedRange {
    /// Returns the part that a read has covered when it returns a key.
    pub(super) fn through(&self, key: &[u8]) -> Range<Vec<u8>> {
        match self.order {
            KeyOrder::Ascending => self.bounds.start.clone()..[key, b"\0".as_slice()].concat(),
            KeyOrder::Descending => key.to_vec()..self.bounds.end.clone(),
        }
    }

    /// Returns the part that is within other bounds, if a read begins with that part.
    pub(super) fn first_part(&self, other: &Range<Vec<u8>>) -> Option<Range<Vec<u8>>> {
        let start = std::cmp::max(&self.bounds.start, &other.start);
        let end = std::cmp::min(&self.bounds.end, &other.end);
        let is_first = match self.order {
            KeyOrder::Ascending => *start == self.bounds.start,
            KeyOrder::Descending => *end == self.bounds.end,
        };
        (is_first && start < end).then(|| start.clone()..end.clone())
    }

    /// A repeated read keeps at least one of its bounds, while the other one may follow a cursor or the time.
    fn names(&self) -> [KnownBound; 2] {
        [
            KnownBound::Start(self.order, self.bounds.start.clone()),
            KnownBound::End(self.order, self.bounds.end.clone()),
        ]
    }
}

/// In `snapshot`, each row within `bounds` had one of `keys`. No later write makes that false.
#[derive(Debug)]
pub(super) struct KnownRange {
    pub(super) bounds: Range<Vec<u8>>,
    pub(super) keys: Vec<Vec<u8>>,
    pub(super) snapshot: Vec<String>,
    /// Number of dead rows that the last read without this knowledge has passed.
    pub(super) dead_rows: i64,
}

impl KnownRange {
    /// Adds the possible keys of a range that begins where this one does, in the same snapshot.
    pub(super) fn widen(&mut self, bounds: Range<Vec<u8>>, mut keys: Vec<Vec<u8>>) {
        if bounds.start < self.bounds.start || bounds.end > self.bounds.end {
            keys.retain(|key| !self.bounds.contains(key));
            self.keys.append(&mut keys);
            self.bounds = bounds;
        }
    }

    fn memory_len(&self) -> usize {
        let keys: usize = self.keys.iter().map(|key| key.len() + KEY_OVERHEAD).sum();
        let snapshot: usize = self.snapshot.iter().map(String::len).sum();
        RANGE_OVERHEAD + 2 * (self.bounds.start.len() + self.bounds.end.len()) + keys + snapshot
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum KnownBound {
    Start(KeyOrder, Vec<u8>),
    End(KeyOrder, Vec<u8>),
}

/// Ranges that were read lately. When the newer generation is full, the older one is dropped.
#[derive(Debug, Default)]
pub(super) struct KnownRanges {
    newer: BTreeMap<KnownBound, Arc<KnownRange>>,
    newer_len: usize,
    older: BTreeMap<KnownBound, Arc<KnownRange>>,
}

impl KnownRanges {
    pub(super) fn get(&self, range: &OrderedRange) -> Option<Arc<KnownRange>> {
        range
            .names()
            .iter()
            .filter_map(|name| self.newer.get(name).or_else(|| self.older.get(name)))
            .find(|known| range.first_part(&known.bounds).is_some())
            .cloned()
    }

    pub(super) fn insert(&mut self, range: &OrderedRange, known: KnownRange) {
        self.remove(range);
        if self.newer_len > GENERATION_LEN_MAX {
            self.older = std::mem::take(&mut self.newer);
            self.newer_len = 0;
        }

        let known = Arc::new(known);
        for name in range.names() {
            self.newer_len += known.memory_len();
            self.newer.insert(name, Arc::clone(&known));
        }
    }

    pub(super) fn remove(&mut self, range: &OrderedRange) {
        for name in range.names() {
            self.older.remove(&name);
            self.newer_len -= self.newer.remove(&name).map_or(0, |known| known.memory_len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{GENERATION_LEN_MAX, KeyOrder, KnownRange, KnownRanges, OrderedRange};

    #[test]
    fn known_ranges_keep_two_generations() {
        let ranges = [1_u8, 2, 3].map(|first| OrderedRange {
            bounds: vec![first]..vec![first, u8::MAX],
            order: KeyOrder::Ascending,
        });
        let filling_a_generation = |range: &OrderedRange| KnownRange {
            bounds: range.bounds.clone(),
            keys: vec![vec![0; GENERATION_LEN_MAX]],
            snapshot: Vec::new(),
            dead_rows: 0,
        };
        let kept = |known: &KnownRanges| ranges.each_ref().map(|range| known.get(range).is_some());

        let mut known = KnownRanges::default();
        for range in &ranges {
            known.insert(range, filling_a_generation(range));
        }
        assert_eq!(kept(&known), [false, true, true]);

        known.remove(&ranges[1]);
        assert_eq!(kept(&known), [false, false, true]);
        known.remove(&ranges[2]);
        assert_eq!((kept(&known), known.newer_len), ([false; 3], 0));
    }
}
