//! Entries of a live map, as they are at a revision of the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use macula_core::wire::{decode, is_all_of};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::kv::client::error::Error;
use crate::kv::command::{KeyValue, LeaseId, Revision};

/// Entries that a task keeps up to date. Its users are notified of changes.
pub(super) type SharedView<T> = Arc<watch::Sender<MapView<T>>>;

/// Value of an entry, with its revision.
#[derive(Debug)]
pub(super) struct StoredValue<T> {
    pub(super) value: Arc<T>,
    pub(super) revision: Revision,
    pub(super) lease: Option<LeaseId>,
    /// Stored bytes, if they may have fields that `T` does not know.
    pub(super) stored: Option<Bytes>,
}

impl<T> Clone for StoredValue<T> {
    fn clone(&self) -> Self {
        Self { value: Arc::clone(&self.value), stored: self.stored.clone(), ..*self }
    }
}

/// Two records of one key with the same revision have the same value.
impl<T> PartialEq for StoredValue<T> {
    fn eq(&self, other: &Self) -> bool {
        self.revision == other.revision
    }
}

/// Entry as it was read from the store.
#[derive(Debug)]
pub(super) struct ReadEntry<T> {
    /// Key without the map's prefix.
    pub(super) key: Arc<str>,
    /// Revision of the last change.
    pub(super) revision: Revision,
    /// Value, or the error of its decoder; `None` if the key was deleted.
    pub(super) record: Option<Result<StoredValue<T>, Error>>,
}

impl<T: Serialize + DeserializeOwned> ReadEntry<T> {
    /// Decodes an entry below a prefix. A key that is no text is an error of the decoder, too.
    pub(super) fn new(
        prefix: &str,
        key: &[u8],
        revision: Revision,
        item: Option<&KeyValue>,
    ) -> Self {
        let key = key.strip_prefix(prefix.as_bytes()).unwrap_or(key);
        let text = String::from_utf8_lossy(key);
        let record = item.map(|item| {
            if text.as_bytes() != key {
                return Err(Error::Decode {
                    revision,
                    why: "the key is not valid UTF-8".to_owned(),
                });
            }
            let value = decode::<T>(&item.value).map_err(|reason| {
                let key = format!("{prefix}{text}");
                let reason = format!(
                    "{reason} (key {key:?}; `macula kv put --typed` writes values for typed maps)"
                );
                Error::Decode { revision: item.modified, why: reason }
            });

            let value = Arc::new(value?);
            // A copy does not keep a whole page in memory.
            let stored =
                (!is_all_of(&*value, &item.value)).then(|| Bytes::copy_from_slice(&item.value));
            Ok(StoredValue { value, revision: item.modified, lease: item.lease, stored })
        });
        Self { key: text.into(), revision, record }
    }
}

/// Entries at a revision, and later changes by this node.
#[derive(Debug)]
pub(super) struct MapView<T> {
    pub(super) records: OrdMap<Arc<str>, StoredValue<T>>,
    /// Keys whose values cannot be decoded.
    pub(super) invalid: BTreeSet<Arc<str>>,
    /// Revision up to which all changes are included.
    pub(super) revision: Revision,
    /// Keys that this node has deleted after that revision.
    pub(super) deleted: BTreeMap<Arc<str>, Revision>,
    /// Number of times that all entries were read.
    pub(super) reads: u64,
    /// False while no voter responds.
    pub(super) is_current: bool,
    /// Reason why the entries are not updated any more.
    pub(super) ended: Option<Error>,
}

impl<T> Default for MapView<T> {
    fn default() -> Self {
        Self {
            records: OrdMap::new(),
            invalid: BTreeSet::new(),
            revision: 0,
            deleted: BTreeMap::new(),
            reads: 0,
            is_current: true,
            ended: None,
        }
    }
}

impl<T> MapView<T> {
    /// Applies a change, unless a later one of the same key is included. Returns whether that changed anything.
    pub(super) fn apply(&mut self, ReadEntry { key, revision, record }: ReadEntry<T>) -> bool {
        // Changes of this node are applied before their events arrive, so an event may be outdated.
        let is_superseded = self.records.get(&key).is_some_and(|known| known.revision >= revision)
            || self.deleted.get(&key).is_some_and(|deleted| *deleted >= revision);
        if is_superseded {
            return false;
        }

        let was_invalid = self.invalid.remove(&key);
        match record {
            Some(Ok(record)) => {
                self.records.insert(key, record);
                true
            }
            Some(Err(_invalid)) => {
                self.records.remove(&key);
                self.invalid.insert(key);
                true
            }
            None => self.records.remove(&key).is_some() || was_invalid,
        }
    }

    /// Records that all changes up to a revision are included.
    pub(super) fn advance_to(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
        self.deleted.retain(|_, deleted| *deleted > revision);
    }

    /// Applies a change that this node has made, before the store reports it. `reads` is the number of reads
    /// before the change. Returns whether that changed anything.
    pub(super) fn apply_own(&mut self, reads: u64, change: ReadEntry<T>) -> bool {
        // After another read, the revisions may be those of another cluster.
        if reads != self.reads || change.revision <= self.revision {
            return false;
        }

        let key = Arc::clone(&change.key);
        let revision = change.revision;
        let is_deletion = change.record.is_none();
        let is_change = self.apply(change);
        if is_deletion {
            self.deleted.insert(key, revision);
        }
        is_change
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::{MapView, ReadEntry, StoredValue};
    use crate::kv::client::error::Error;
    use crate::kv::command::KeyValue;

    #[test]
    fn error_of_invalid_value_names_key() {
        let value = Bytes::from_static(&[0xc0]);
        let item = KeyValue { value, created: 1, modified: 7, version: 1, lease: None };
        let entry = ReadEntry::<u32>::new("rooms/", b"rooms/blue", 7, Some(&item));
        let error = entry.record.unwrap().unwrap_err().to_string();
        assert!(error.contains("\"rooms/blue\""), "{error}");
    }

    fn put(revision: u64, value: u32) -> ReadEntry<u32> {
        let record = StoredValue { value: Arc::new(value), revision, lease: None, stored: None };
        ReadEntry { key: "a".into(), revision, record: Some(Ok(record)) }
    }

    fn deletion(revision: u64) -> ReadEntry<u32> {
        ReadEntry { key: "a".into(), revision, record: None }
    }

    fn value(view: &MapView<u32>) -> Option<u32> {
        view.records.get("a").map(|record| *record.value)
    }

    #[test]
    fn map_view_keeps_own_changes_until_store_has_reported_them() {
        let mut view = MapView::default();
        assert!(view.apply(put(3, 3)));
        view.advance_to(3);
        assert!(view.apply_own(0, put(6, 6)));
        // An earlier change of another node is reported later.
        assert!(!view.apply(put(5, 5)) && !view.apply(put(6, 6)));
        view.advance_to(6);
        assert!(view.apply_own(0, deletion(9)));
        assert!(!view.apply(put(8, 8)));
        assert_eq!(value(&view), None);
        assert!(!view.apply(deletion(9)) && view.apply(put(10, 10)));
        view.advance_to(10);
        // Own changes that were reported already, or that were made before all was read again.
        assert!(!view.apply_own(0, put(9, 9)) && !view.apply_own(7, put(12, 12)));
        assert_eq!(value(&view), Some(10));
    }

    #[test]
    fn map_view_lists_keys_of_values_that_cannot_be_decoded() {
        let mut view = MapView::default();
        let reason = || Error::Decode { revision: 4, why: "a text".to_owned() };
        view.apply(put(3, 3));
        assert!(view.apply(ReadEntry {
            key: "a".into(),
            revision: 4,
            record: Some(Err(reason()))
        }));
        assert_eq!((value(&view), view.invalid.len()), (None, 1));
        assert!(view.apply(deletion(5)) && view.invalid.is_empty());
    }
}
