//! Search for elements of sets and keys of maps by value.
//!
//! A state identifies an element by its bytes. One value may have several *variants* there: from
//! releases whose type has other fields, or from hash maps in another order. Two elements are equal if
//! they have the same normal form, as the type of the caller reads them.
//!
//! Most elements are their own normal form, and are found directly. A large state has an index of the
//! others, so that a search decodes only the elements that are new since the last one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use super::bucket::KeyDelta;
use super::traits::Crdt;
use super::types::{GSet, LwwElementSet, OrMap, OrSet};

/// Size in bytes from which a state has an index.
pub(super) const INDEXED_WEIGHT_MIN: usize = 2 << 10;

/// Maximum number of indexes of a bucket. The one that was not used for longest is dropped.
const INDEXES_MAX: usize = 64;

/// Maximum size in bytes of the changes that wait for the next search. Beyond it the index is built again.
const PENDING_WEIGHT_MAX: usize = 256 << 10;

/// Number of variants that an index may gain beyond twice its state, before it is built again without
/// the removed ones.
const GROWTH_MAX: usize = 1_024;

/// Function that returns the normal form of an element, or `None` if the element is of another type.
pub(super) type Normalize = fn(&[u8]) -> Option<Vec<u8>>;

/// State with elements or keys.
pub(super) trait HasElements: Crdt {
    fn all_elements(&self) -> impl Iterator<Item = &Arc<[u8]>>;

    fn has_element(&self, element: &[u8]) -> bool;
}

macro_rules! sets {
    ($($set:ty),*) => {$(
        impl HasElements for $set {
            fn all_elements(&self) -> impl Iterator<Item = &Arc<[u8]>> {
                self.iter()
            }

            fn has_element(&self, element: &[u8]) -> bool {
                self.contains(element)
            }
        }
    )*};
}

sets!(OrSet, GSet, LwwElementSet);

impl<V: Crdt> HasElements for OrMap<V> {
    fn all_elements(&self) -> impl Iterator<Item = &Arc<[u8]>> {
        self.iter().map(|(key, _)| key)
    }

    fn has_element(&self, element: &[u8]) -> bool {
        self.contains(element)
    }
}

/// Value that is searched in a state.
pub(super) struct ElementQuery {
    /// Bytes with which the value is stored if it is new.
    pub(super) bytes: Arc<[u8]>,
    pub(super) normal: Vec<u8>,
    pub(super) index: SharedElementIndex,
}

impl ElementQuery {
    /// Returns all variants of the value in a state, in order.
    pub(super) fn variants<C: HasElements>(&self, state: &C) -> Vec<Arc<[u8]>> {
        let mut index = self.index.lock();
        index.update(state);
        let mut found = index.variants.get(&self.normal).cloned().unwrap_or_default();
        found.insert(self.normal.as_slice().into());
        found.into_iter().filter(|element| state.has_element(element)).collect()
    }

    /// Returns the variant that a write uses: the caller's own, unless the state has only others.
    pub(super) fn target(&self, variants: &[Arc<[u8]>]) -> Arc<[u8]> {
        match variants.first() {
            Some(other) if !variants.contains(&self.bytes) => Arc::clone(other),
            _ => Arc::clone(&self.bytes),
        }
    }
}

pub(super) type SharedElementIndex = Arc<Mutex<ElementIndex>>;

/// Elements of one state that differ from their normal form for one type. Some may have been removed since.
#[derive(Debug)]
pub(super) struct ElementIndex {
    normalize: Normalize,
    /// Elements by normal form.
    variants: BTreeMap<Vec<u8>, BTreeSet<Arc<[u8]>>>,
    /// Number of variants that may still be added. With 0, the next search builds the index.
    capacity: usize,
    /// Changes since the last search, and their size in bytes.
    pending: Vec<Arc<KeyDelta>>,
    pending_weight: usize,
}

impl ElementIndex {
    pub(super) fn shared(normalize: Normalize) -> SharedElementIndex {
        Arc::new(Mutex::new(Self::empty(normalize)))
    }

    /// Returns an index that the next search builds.
    fn empty(normalize: Normalize) -> Self {
        Self {
            normalize,
            variants: BTreeMap::new(),
            capacity: 0,
            pending: Vec::new(),
            pending_weight: 0,
        }
    }

    fn update<C: HasElements>(&mut self, state: &C) {
        let pending = std::mem::take(&mut self.pending);
        self.pending_weight = 0;
        let deltas = pending.iter().filter_map(|change| change.delta.state.of::<C>());
        deltas.flat_map(C::all_elements).for_each(|element| self.add(element));

        if self.capacity == 0 {
            self.variants.clear();
            state.all_elements().for_each(|element| self.add(element));
            self.capacity = state.all_elements().count() + GROWTH_MAX;
        }
    }

    fn add(&mut self, element: &Arc<[u8]>) {
        if let Some(normal) = (self.normalize)(element).filter(|normal| **normal != **element)
            && self.variants.entry(normal).or_default().insert(Arc::clone(element))
        {
            self.capacity = self.capacity.saturating_sub(1);
        }
    }

    fn record_change(&mut self, change: &Arc<KeyDelta>) {
        self.pending_weight += change.delta.state.weight() + size_of::<KeyDelta>();
        if self.pending_weight > PENDING_WEIGHT_MAX {
            self.discard();
        } else if self.capacity > 0 {
            self.pending.push(Arc::clone(change));
        }
    }

    fn discard(&mut self) {
        *self = Self::empty(self.normalize);
    }
}

/// Indexes of a bucket with their keys, the most recently used one first.
#[derive(Debug, Default)]
pub(super) struct ElementIndexes(VecDeque<(Arc<str>, SharedElementIndex)>);

impl ElementIndexes {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the index of a key for a type.
    pub(super) fn get(&mut self, key: &Arc<str>, normalize: Normalize) -> SharedElementIndex {
        // A type whose function has two addresses has two indexes, which is only slower.
        let position = self.0.iter().position(|(indexed_key, index)| {
            indexed_key == key && std::ptr::fn_addr_eq(index.lock().normalize, normalize)
        });

        let found = position.and_then(|position| self.0.remove(position));
        let index = found.map_or_else(|| ElementIndex::shared(normalize), |(_, index)| index);
        self.0.push_front((Arc::clone(key), Arc::clone(&index)));

        if self.0.len() > INDEXES_MAX
            && let Some((_, oldest)) = self.0.pop_back()
        {
            // A search that still has this index would miss further changes.
            oldest.lock().discard();
        }
        index
    }

    /// Records a change of the bucket.
    pub(super) fn record_change(&self, change: &Arc<KeyDelta>) {
        let indexes = self.0.iter().filter(|(key, _)| *key == change.key);
        indexes.for_each(|(_, index)| index.lock().record_change(change));
    }
}
