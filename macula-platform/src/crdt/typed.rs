//! Keys whose elements and values are of a type, as `MessagePack` with named fields.

use std::sync::Arc;

use macula_core::wire::{decode, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::ReplicatedKey;
use super::error::Error;
use super::replication::UpdateOutcome;
use super::traits::Crdt;
use super::types::{GSet, LwwElementSet, LwwRegister, MvRegister, OrSet, PnCounter};

impl<C: Crdt, T> ReplicatedKey<C, T> {
    fn bytes(&self, value: &T) -> Result<Arc<[u8]>, Error>
    where
        T: Serialize,
    {
        let bytes = encode(value).map(|bytes| Arc::from(&*bytes));
        bytes.map_err(|error| Error::Encode { key: Arc::clone(&self.key), why: error.to_string() })
    }

    fn typed(&self, bytes: &[u8]) -> Result<T, Error>
    where
        T: DeserializeOwned,
    {
        let value = decode(bytes);
        value.map_err(|error| Error::Decode { key: Arc::clone(&self.key), why: error.to_string() })
    }

    fn all_typed(&self, all: Vec<Arc<[u8]>>) -> Result<Vec<T>, Error>
    where
        T: DeserializeOwned,
    {
        all.iter().map(|bytes| self.typed(bytes)).collect()
    }
}

/// Implements the common methods of sets.
macro_rules! set {
    ($set:ty, { $($more:item)* }) => {
        impl<T: Serialize + DeserializeOwned> ReplicatedKey<$set, T> {
            /// Adds an element.
            ///
            /// # Errors
            ///
            /// [`Error`]; only after [`NotReached`](super::UpdateFailure::NotReached) the
            /// element is added all the same.
            pub async fn add(&self, element: &T) -> Result<UpdateOutcome, Error> {
                let element = self.bytes(element)?;
                self.update(move |set, write| set.add(element, write)).await
            }

            /// Returns `true` if an element is in the set.
            ///
            /// # Errors
            ///
            /// [`Error`].
            pub async fn contains(&self, element: &T) -> Result<bool, Error> {
                let element = self.bytes(element)?;
                self.read(move |set| set.contains(&element)).await
            }

            /// The elements, in the order of their bytes.
            ///
            /// # Errors
            ///
            /// [`Error`].
            pub async fn elements(&self) -> Result<Vec<T>, Error> {
                let all = self.read(|set| set.iter().cloned().collect()).await?;
                self.all_typed(all)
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
    pub async fn take(&self, element: &T) -> Result<UpdateOutcome, Error> {
        let element = self.bytes(element)?;
        self.update(move |set, _| Ok(set.remove(&element))).await
    }
});

set!(LwwElementSet, {
    /// Removes an element, and takes back additions elsewhere that are earlier.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn take(&self, element: &T) -> Result<UpdateOutcome, Error> {
        let element = self.bytes(element)?;
        self.update(move |set, write| set.remove(element, write)).await
    }
});

set!(GSet, {});

impl<T: Serialize + DeserializeOwned> ReplicatedKey<LwwRegister, T> {
    /// Writes a value.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn set(&self, value: &T) -> Result<UpdateOutcome, Error> {
        let value = self.bytes(value)?;
        self.update(move |register, write| register.set(value, write)).await
    }

    /// The value; none if it was never written or was removed.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn get(&self) -> Result<Option<T>, Error> {
        let bytes = self.read(|register| register.get().cloned()).await?;
        bytes.map(|bytes| self.typed(&bytes)).transpose()
    }
}

impl<T: Serialize + DeserializeOwned> ReplicatedKey<MvRegister, T> {
    /// Writes a value that replaces all those known here.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn set(&self, value: &T) -> Result<UpdateOutcome, Error> {
        let value = self.bytes(value)?;
        self.update(move |register, write| register.set(value, write)).await
    }

    /// Returns the values: several if disconnected nodes wrote them.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn get(&self) -> Result<Vec<T>, Error> {
        let all = self.read(|register| register.values().cloned().collect()).await?;
        self.all_typed(all)
    }
}

impl ReplicatedKey<PnCounter, ()> {
    /// Adds `by` to the counter. A negative number is subtracted.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn count(&self, by: i64) -> Result<UpdateOutcome, Error> {
        self.update(move |counter, write| match by {
            0.. => counter.increment(by.unsigned_abs(), write),
            _ => counter.decrement(by.unsigned_abs(), write),
        })
        .await
    }

    /// The value.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn value(&self) -> Result<i128, Error> {
        self.read(PnCounter::value).await
    }
}
