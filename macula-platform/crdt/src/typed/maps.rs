//! Maps whose keys are of a type.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use macula_core::wire::normal_form;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::join_all;
use crate::client::ReplicatedKey;
use crate::context::DotSet;
use crate::error::Error;
use crate::limits::UpdateRefused;
use crate::replication::UpdateOutcome;
use crate::traits::{Crdt, Delta};
use crate::types::{LwwRegister, OrMap};
use crate::write::MutationContext;

/// Returns the join of the values under all variants of a key, or `None` if there are none.
fn joined<'a, V: Crdt>(map: &'a OrMap<V>, variants: &[Arc<[u8]>]) -> Option<Cow<'a, V>> {
    let mut values = variants.iter().filter_map(|key| map.get(key));
    let unseen = DotSet::default();
    let mut all = Cow::Borrowed(values.next()?);
    // With empty contexts, a join removes nothing.
    for value in values {
        all.to_mut().join(&unseen, value, &unseen);
    }
    Some(all)
}

impl<V: Crdt, K: Serialize + DeserializeOwned> ReplicatedKey<OrMap<V>, K> {
    /// Changes the value of an entry by a mutator of its type, which is given the value, or bottom.
    ///
    /// # Errors
    ///
    /// As [`update`](Self::update).
    pub async fn update_entry(
        &self,
        key: &K,
        change: impl FnOnce(&V, &mut MutationContext<'_>) -> Result<Delta<V>, UpdateRefused>
        + Send
        + 'static,
    ) -> Result<UpdateOutcome, Error> {
        let query = self.query(key).await?;
        self.update(move |map, write| {
            let variants = query.variants(map);
            let target = query.target(&variants);
            let value = joined(map, &variants);
            let change = |bottom: &V, write: &mut MutationContext<'_>| {
                change(value.as_deref().unwrap_or(bottom), write)
            };
            let mut delta = map.update(Arc::clone(&target), write, change)?;

            // The change also replaces updates under the other variants.
            for other in variants.into_iter().filter(|other| *other != target) {
                let replaced = map.update(other, write, |value, _| {
                    Ok(Delta { state: V::default(), context: value.dots().meet(&delta.context) })
                })?;
                delta.join(&replaced);
            }
            Ok(delta)
        })
        .await
    }

    /// Reads the value of an entry. Returns `None` if the map does not have the key.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    pub async fn read_entry<R>(
        &self,
        key: &K,
        reader: impl FnOnce(&V) -> R,
    ) -> Result<Option<R>, Error> {
        let query = self.query(key).await?;
        self.read(|map| joined(map, &query.variants(map)).map(|value| reader(&value))).await
    }

    /// Reads the values of all entries, and returns the results with their keys.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read), and [`Error::Decode`] if a key is of another type.
    pub async fn read_entries<R>(
        &self,
        mut reader: impl FnMut(&V) -> R,
    ) -> Result<Vec<(K, R)>, Error> {
        let map = self.read(Clone::clone).await?;
        let mut keys = BTreeMap::new();
        for (bytes, _) in map.iter() {
            let key: K = self.decode(bytes)?;
            let normal = self.encode_result(normal_form(&key))?;
            let (_, variants) = keys.entry(normal).or_insert((key, Vec::new()));
            variants.push(Arc::clone(bytes));
        }

        let read = |(key, variants): (K, Vec<_>)| Some((key, reader(&*joined(&map, &variants)?)));
        Ok(keys.into_values().filter_map(read).collect())
    }

    /// Removes an entry, as far as its value is known here.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn remove_entry(&self, key: &K) -> Result<UpdateOutcome, Error> {
        self.untyped.load().await?;
        let query = self.query(key).await?;
        self.update(move |map, _| {
            join_all(query.variants(map).iter().map(|key| Ok(map.remove(key))))
        })
        .await
    }
}

impl<K: Serialize + DeserializeOwned> ReplicatedKey<OrMap<LwwRegister>, K> {
    /// Writes the value of an entry. Stored fields that `T` does not know stay.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn set_entry<T: Serialize + DeserializeOwned>(
        &self,
        key: &K,
        value: &T,
    ) -> Result<UpdateOutcome, Error> {
        let query = self.query(key).await?;
        let stored = self.peek(|map| joined(map, &query.variants(map))?.get().cloned()).await?;
        let value = self.encode_over(value, stored.flatten().as_slice())?;
        self.update_entry(key, move |register, write| register.set(value, write)).await
    }

    /// Returns the value of an entry, or `None` if the map does not have the key.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn get_entry<T: DeserializeOwned>(&self, key: &K) -> Result<Option<T>, Error> {
        let bytes = self.read_entry(key, |register| register.get().cloned()).await?;
        bytes.flatten().map(|bytes| self.decode(&bytes)).transpose()
    }
}
