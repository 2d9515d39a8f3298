//! Table of the current versions of all keys.

use std::ops::Bound;
use std::sync::OnceLock;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};

use super::item::{ItemView, PackedKey, StoredItem};
use crate::kv::command::KeyValue;

/// Keys with their values. Clones share their data.
#[derive(Debug, Clone, Default, Eq)]
pub(super) struct ItemTable {
    keys: OrdSet<PackedKey>,
    /// Values that are too long to be packed.
    long: OrdMap<PackedKey, Bytes>,
    lent: LentItems,
}

/// Items that were unpacked for [`State::get`](super::State::get) since the last change, in a tree by the hash of the key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct LentItems(OnceLock<Box<UnpackedItem>>);

/// Node of the tree of [`LentItems`].
#[derive(Debug, Clone, PartialEq, Eq)]
struct UnpackedItem {
    key: PackedKey,
    item: KeyValue,
    children: [LentItems; 4],
}

impl ItemTable {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<StoredItem> {
        self.keys.get(key).map(|packed| self.item(packed))
    }

    pub(super) fn view(&self, key: &[u8]) -> Option<ItemView<'_>> {
        self.keys.get(key).map(|packed| self.view_of(packed))
    }

    /// Returns the size of a key and its value in bytes, or 0.
    pub(super) fn len_of(&self, key: &[u8]) -> usize {
        self.view(key).map_or(0, |item| key.len() + item.value.len())
    }

    pub(super) fn has_long_value(&self, key: &[u8]) -> bool {
        self.long.contains_key(key)
    }

    /// Returns an item in a form that lasts until the next change.
    pub(super) fn lend(&self, key: &[u8]) -> Option<&KeyValue> {
        let item = self.get(key)?;
        let mut node = &self.lent;

        // Each node is set only once, so the tree grows behind `&self` while earlier references stay valid.
        // The hash chooses the path, and the key takes the first free node on it.
        let StoredItem(packed, _) = &item;
        for byte in blake3::hash(key).as_bytes().iter().cycle() {
            let lent = node.0.get_or_init(|| {
                Box::new(UnpackedItem {
                    key: packed.clone(),
                    item: item.to_key_value(),
                    children: Default::default(),
                })
            });
            if lent.key == *packed {
                return Some(&lent.item);
            }
            node = lent.children.get(usize::from(*byte) % lent.children.len())?;
        }
        None
    }

    /// Returns the items from a key on.
    pub(super) fn iter_from<'a>(
        &'a self,
        from: &'a [u8],
    ) -> impl Iterator<Item = StoredItem> + Send + 'a {
        self.keys
            .range::<_, [u8]>((Bound::Included(from), Bound::Unbounded))
            .map(|packed| self.item(packed))
    }

    /// Returns the items before a key, in descending order.
    pub(super) fn iter_before<'a>(
        &'a self,
        to: Option<&'a [u8]>,
    ) -> impl Iterator<Item = StoredItem> + 'a {
        let end = to.map_or(Bound::Unbounded, Bound::Excluded);
        self.keys.range::<_, [u8]>((Bound::Unbounded, end)).rev().map(|packed| self.item(packed))
    }

    /// Returns all keys with their values.
    pub(super) fn views(&self) -> impl Iterator<Item = (&[u8], ItemView<'_>)> + Send {
        self.keys.iter().map(|packed| (std::borrow::Borrow::borrow(packed), self.view_of(packed)))
    }

    /// Stores or deletes a key, and returns its earlier version.
    pub(super) fn apply(&mut self, item: &StoredItem) -> Option<StoredItem> {
        drop(self.lent.0.take());
        let StoredItem(packed, long) = item;
        let before = if item.is_deletion() {
            self.keys.remove(packed)
        } else {
            self.keys.insert(packed.clone())
        };

        let long_before = match long {
            Some(long) => self.long.insert(packed.clone(), long.clone()),
            // Only a key without a packed value can have had a long one.
            None if before.as_ref()?.view().value.is_empty() => self.long.remove(packed),
            None => None,
        };
        Some(StoredItem(before?, long_before))
    }

    fn long_value(&self, packed: &PackedKey) -> Option<&Bytes> {
        if packed.view().value.is_empty() { self.long.get(packed) } else { None }
    }

    fn item(&self, packed: &PackedKey) -> StoredItem {
        StoredItem(packed.clone(), self.long_value(packed).cloned())
    }

    fn view_of<'a>(&'a self, packed: &'a PackedKey) -> ItemView<'a> {
        let view = packed.view();
        self.long_value(packed).map_or(view, |value| ItemView { value, ..view })
    }
}

impl PartialEq for ItemTable {
    fn eq(&self, other: &Self) -> bool {
        self.iter_from(&[]).eq(other.iter_from(&[]))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::{ItemTable, KeyValue, StoredItem};

    proptest! {
        #[test]
        fn table_matches_a_map_for_values_of_all_lengths(
            changes in prop::collection::vec((0..30_u8, prop::option::of(0..3_usize)), 0..80),
        ) {
            let (mut table, mut model) = (ItemTable::default(), BTreeMap::new());
            for (modified, (key, size)) in (1..).zip(changes) {
                let (item, before) = match size.map(|size| vec![key; size * 400].into()) {
                    Some(value) => {
                        let item = KeyValue { value, created: 1, modified, version: 1, lease: None };
                        (StoredItem::of(&[key], &item), model.insert(key, item))
                    }
                    None => (StoredItem::deletion(&[key], modified), model.remove(&key)),
                };
                prop_assert_eq!(table.apply(&item).map(|before| before.to_key_value()), before);
                prop_assert_eq!([table.lend(&[0]), table.lend(&[key])], [model.get(&0), model.get(&key)]);
            }
            prop_assert_eq!(table.long.len(), model.values().filter(|item| item.value.len() == 800).count());
            prop_assert!(table.iter_from(&[]).map(|item| item.to_key_value()).eq(model.into_values()));
        }
    }
}
