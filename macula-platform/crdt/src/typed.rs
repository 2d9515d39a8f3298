//! Keys whose elements and values are of a type, as `MessagePack` with named fields.

mod maps;

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_core::wire::{
    SerializeError, decode, encode_lossless, encode_sorted, normal_form, normalize,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::ReplicatedKey;
use super::elements::ElementQuery;
use super::error::Error;
use super::limits::UpdateRefused;
use super::replication::UpdateOutcome;
use super::traits::{Crdt, Delta};
use super::types::{GSet, LwwElementSet, LwwRegister, MvRegister, OrSet, PnCounter};

impl<C: Crdt, T> ReplicatedKey<C, T> {
    fn encode_result<B>(&self, bytes: Result<B, SerializeError>) -> Result<B, Error> {
        let key = &self.untyped.key;
        bytes.map_err(|error| Error::Encode { key: Arc::clone(key), why: error.to_string() })
    }

    /// Encodes a value with the fields of the values it replaces that its type does not know.
    fn encode_over<V: Serialize + DeserializeOwned>(
        &self,
        value: &V,
        stored: &[Arc<[u8]>],
    ) -> Result<Arc<[u8]>, Error> {
        // Of concurrent values, the longest is the one of the release with the most fields.
        let longest = stored.iter().max_by_key(|stored| stored.len());
        let bytes = self.encode_result(encode_lossless(value, longest.map(|stored| &**stored)))?;
        Ok(Arc::from(&*bytes))
    }

    fn decode<V: DeserializeOwned>(&self, bytes: &[u8]) -> Result<V, Error> {
        let key = &self.untyped.key;
        decode(bytes)
            .map_err(|error| Error::Decode { key: Arc::clone(key), why: error.to_string() })
    }
}

impl<C: Crdt, T: Serialize + DeserializeOwned> ReplicatedKey<C, T> {
    /// Prepares the search for an element or a key.
    async fn query(&self, element: &T) -> Result<ElementQuery, Error> {
        let bytes = Arc::from(&*self.encode_result(encode_sorted(element))?);
        let normal = self.encode_result(normal_form(&self.decode::<T>(&bytes)?))?;
        Ok(ElementQuery { bytes, normal, index: self.untyped.index(normalize::<T>).await? })
    }

    /// Returns the first of each group of equal elements.
    fn distinct(&self, all: impl Iterator<Item = Result<T, Error>>) -> Result<Vec<T>, Error> {
        let mut seen = BTreeSet::new();
        let mut distinct = Vec::new();
        for element in all {
            let element = element?;
            if seen.insert(self.encode_result(normal_form(&element))?) {
                distinct.push(element);
            }
        }
        Ok(distinct)
    }
}

/// Joins the deltas of different elements of one state.
fn join_all<C: Crdt>(
    mut deltas: impl Iterator<Item = Result<Delta<C>, UpdateRefused>>,
) -> Result<Delta<C>, UpdateRefused> {
    let first = deltas.next().transpose()?.unwrap_or_default();
    deltas.try_fold(first, |all, delta| Ok(all.merged(delta?)))
}

/// Implements the common methods of sets.
macro_rules! set {
    ($set:ty, { $($more:item)* }) => {
        impl<T: Serialize + DeserializeOwned> ReplicatedKey<$set, T> {
            /// Adds an element. Elements are equal if `T` reads them as the same value.
            ///
            /// # Errors
            ///
            /// [`Error`]; only after [`NotReached`](super::UpdateFailure::NotReached) the
            /// element is added all the same.
            pub async fn insert(&self, element: &T) -> Result<UpdateOutcome, Error> {
                let query = self.query(element).await?;
                self.update(move |set, write| set.add(query.target(&query.variants(set)), write))
                    .await
            }

            /// Returns `true` if an element is in the set.
            ///
            /// # Errors
            ///
            /// [`Error`].
            pub async fn contains(&self, element: &T) -> Result<bool, Error> {
                let query = self.query(element).await?;
                self.read(move |set| !query.variants(set).is_empty()).await
            }

            /// Returns the elements, in the order of their bytes.
            ///
            /// # Errors
            ///
            /// [`Error`]; [`Error::Decode`] if a single element is no `T`.
            pub async fn elements(&self) -> Result<Vec<T>, Error> {
                let all: Vec<_> = self.read(|set| set.iter().cloned().collect()).await?;
                self.distinct(all.iter().map(|bytes| self.decode(bytes)))
            }

            /// Returns the elements that `T` can read. Others, such as variants of a later release, are skipped.
            ///
            /// # Errors
            ///
            /// [`Error`].
            pub async fn valid_elements(&self) -> Result<Vec<T>, Error> {
                let all: Vec<_> = self.read(|set| set.iter().cloned().collect()).await?;
                self.distinct(all.iter().map(|bytes| self.decode(bytes)).filter(Result::is_ok))
            }

            $($more)*
        }
    };
}

set!(OrSet, {
    /// Removes an element, as far as it is known here to be in the set.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn remove_element(&self, element: &T) -> Result<UpdateOutcome, Error> {
        self.untyped.load().await?;
        let query = self.query(element).await?;
        self.update(move |set, _| {
            join_all(query.variants(set).iter().map(|variant| Ok(set.remove(variant))))
        })
        .await
    }
});

set!(LwwElementSet, {
    /// Removes an element, and overrides earlier additions on other nodes.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn remove_element(&self, element: &T) -> Result<UpdateOutcome, Error> {
        self.untyped.load().await?;
        let query = self.query(element).await?;
        self.update(move |set, write| {
            let mut variants = BTreeSet::from_iter(query.variants(set));
            variants.insert(query.bytes);
            join_all(variants.into_iter().map(|variant| set.remove(variant, write)))
        })
        .await
    }
});

set!(GSet, {});

impl<T: Serialize + DeserializeOwned> ReplicatedKey<LwwRegister, T> {
    /// Writes a value. Stored fields that `T` does not know stay: [`remove`](Self::remove) drops them.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn set(&self, value: &T) -> Result<UpdateOutcome, Error> {
        let stored = self.peek(|register| register.get().cloned()).await?;
        let value = self.encode_over(value, stored.flatten().as_slice())?;
        self.update(move |register, write| register.set(value, write)).await
    }

    /// Returns the value, or `None` if it was never written or was removed.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn get(&self) -> Result<Option<T>, Error> {
        let bytes = self.read(|register| register.get().cloned()).await?;
        bytes.map(|bytes| self.decode(&bytes)).transpose()
    }
}

impl<T: Serialize + DeserializeOwned> ReplicatedKey<MvRegister, T> {
    /// Writes a value that replaces all those known here. Stored fields that `T` does not know stay.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn set(&self, value: &T) -> Result<UpdateOutcome, Error> {
        let stored = self.peek(|register| register.values().cloned().collect::<Vec<_>>()).await?;
        let value = self.encode_over(value, &stored.unwrap_or_default())?;
        self.update(move |register, write| register.set(value, write)).await
    }

    /// Returns the values: several if disconnected nodes wrote them.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn get(&self) -> Result<Vec<T>, Error> {
        let all: Vec<_> = self.read(|register| register.values().cloned().collect()).await?;
        all.iter().map(|bytes| self.decode(bytes)).collect()
    }
}

impl ReplicatedKey<PnCounter, ()> {
    /// Adds `by` to the counter. A negative number is subtracted.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn increment(&self, by: i64) -> Result<UpdateOutcome, Error> {
        self.update(move |counter, write| match by {
            0.. => counter.increment(by.unsigned_abs(), write),
            _ => counter.decrement(by.unsigned_abs(), write),
        })
        .await
    }

    /// Returns the value.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn value(&self) -> Result<i128, Error> {
        self.read(PnCounter::value).await
    }
}
