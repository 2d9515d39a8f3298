//! Entries of a map, with conditional saves and removals.

use std::fmt::Debug;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::MapClient;
use super::view::{ReadEntry, SharedView, StoredValue};
use crate::kv::client::error::Error;
use crate::kv::client::value::encode_value;
use crate::kv::command::{Compare, Revision, TxnOp};

/// Value of a [`Map`](crate::kv::Map), with its key and revision.
///
/// An entry is used like the value itself. Changes stay local until [`save`](Self::save), which succeeds only if
/// no other client has changed the entry since it was read.
///
#[cfg_attr(not(doctest), doc = include_str!("../../../../doc/entry.md"))]
pub struct Entry<T> {
    key: Arc<str>,
    record: StoredValue<T>,
    origin: MapOrigin<T>,
}

/// Map that an entry was read from.
#[derive(Debug)]
pub(super) struct MapOrigin<T> {
    pub(super) client: Arc<MapClient>,
    /// Live map that shows the changes of its entries at once.
    pub(super) view: Option<SharedView<T>>,
}

impl<T> Clone for MapOrigin<T> {
    fn clone(&self) -> Self {
        Self { client: Arc::clone(&self.client), view: self.view.clone() }
    }
}

impl<T> MapOrigin<T> {
    /// Returns how often the live map has read all entries. A change is shown only if no such read has overtaken it.
    fn reads(&self) -> u64 {
        self.view.as_ref().map_or(0, |view| view.borrow().reads)
    }

    /// Shows a change to the users of the live map.
    fn show(&self, reads: u64, change: ReadEntry<T>) {
        if let Some(view) = &self.view {
            view.send_if_modified(|view| view.apply_own(reads, change));
        }
    }
}

impl<T> Clone for Entry<T> {
    fn clone(&self) -> Self {
        Self {
            key: Arc::clone(&self.key),
            record: self.record.clone(),
            origin: self.origin.clone(),
        }
    }
}

impl<T: Debug> Debug for Entry<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Entry")
            .field("key", &self.key)
            .field("revision", &self.record.revision)
            .field("value", &self.record.value)
            .finish()
    }
}

impl<T> Deref for Entry<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.record.value
    }
}

impl<T: Clone> DerefMut for Entry<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.record.value)
    }
}

impl<T> Entry<T> {
    pub(super) const fn new(key: Arc<str>, record: StoredValue<T>, origin: MapOrigin<T>) -> Self {
        Self { key, record, origin }
    }

    /// Returns the key, without the prefix of the map.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the revision of the last change, as it was read or [saved](Self::save).
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.record.revision
    }

    /// Returns the value.
    #[must_use]
    pub fn into_value(self) -> T
    where
        T: Clone,
    {
        Arc::unwrap_or_clone(self.record.value)
    }
}

impl<T: Serialize + DeserializeOwned> Entry<T> {
    /// Saves the value unless the entry was changed or deleted since it was read. Returns whether it was saved.
    ///
    /// After `false`, read the entry again. A saved entry has the new revision and can be saved again. The entry
    /// keeps its lease, if it has one. Stored fields that `T` does not know stay.
    ///
    /// # Errors
    ///
    /// [`Error`]. The entry keeps its revision. If the value [was saved all the same](Error::may_have_run), the next
    /// call returns `false`.
    pub async fn save(&mut self) -> Result<bool, Error> {
        let value = encode_value(&*self.record.value, self.record.stored.as_deref())?;
        let stored = self.record.stored.is_some().then(|| value.clone());
        let lease = self.record.lease;

        let reads = self.origin.reads();
        let key = self.origin.client.key(&self.key);
        let holds = Some(Compare::ModifiedAt(self.record.revision));
        let put = TxnOp::Put { key, value, lease };
        let Some(done) = self.origin.client.change_if(holds, put).await? else { return Ok(false) };

        let revision = done.revision;
        self.record.revision = revision;
        self.record.stored = stored;
        let key = Arc::clone(&self.key);
        let record = Some(Ok(self.record.clone()));
        self.origin.show(reads, ReadEntry { key, revision, record });
        Ok(true)
    }

    /// Deletes the entry unless it was changed since it was read. Returns whether it was deleted.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn remove(&self) -> Result<bool, Error> {
        let reads = self.origin.reads();
        let key = self.origin.client.key(&self.key);
        let holds = Some(Compare::ModifiedAt(self.record.revision));
        let done = self.origin.client.change_if(holds, TxnOp::Delete(key)).await?;
        let Some(revision) = done.map(|done| done.revision) else { return Ok(false) };

        let key = Arc::clone(&self.key);
        self.origin.show(reads, ReadEntry { key, revision, record: None });
        Ok(true)
    }
}
