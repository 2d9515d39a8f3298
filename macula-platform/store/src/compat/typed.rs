//! Typed keys of release 0.1.0, which maps have replaced.

use std::marker::PhantomData;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::kv::command::{Compare, KeyValue, Revision};
use crate::kv::{Error, Kv, encode_value};

/// Keys whose values have one type.
#[derive(derive_more::Debug)]
#[debug("TypedStore {{ kv: {:?}, .. }}", self.kv)]
#[doc(hidden)]
pub struct TypedStore<T> {
    kv: Kv,
    of: PhantomData<fn() -> T>,
}

impl<T> Clone for TypedStore<T> {
    fn clone(&self) -> Self {
        Self { kv: self.kv.clone(), of: PhantomData }
    }
}

impl<T> TypedStore<T> {
    pub(super) const fn new(kv: Kv) -> Self {
        Self { kv, of: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> TypedStore<T> {
    /// Decodes the value of an [`KeyValue`].
    ///
    /// # Errors
    ///
    /// [`Error::Decode`].
    pub fn decode(item: &KeyValue) -> Result<T, Error> {
        item.decode()
    }

    /// Encodes a value.
    ///
    /// # Errors
    ///
    /// [`Error::Encode`], also if `T` could not read the value back.
    pub fn encode(value: &T) -> Result<Bytes, Error> {
        encode_value(value, None)
    }

    /// Returns the value of a key, and its revision, or `None` if the key does not exist. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<(T, Revision)>, Error> {
        let item = self.kv.get(key).await?;
        item.map(|item| Ok((Self::decode(&item)?, item.modified))).transpose()
    }

    /// Replaces the whole value of a key. Returns the revision of the change.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn put(&self, key: impl Into<Bytes>, value: &T) -> Result<Revision, Error> {
        // Encoded before anything is awaited, so that the value need not go along.
        let value = Self::encode(value)?;
        self.kv.put(key, value).await
    }

    /// Sets the value of a key if its last change was at `revision`, or, for `None`, if it does not exist. Returns the
    /// revision of the change, or `None` if the condition does not hold.
    ///
    /// Stored fields that `T` does not know stay. For that, the call first reads the key.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn compare_and_set(
        &self,
        key: impl Into<Bytes>,
        revision: Option<Revision>,
        value: &T,
    ) -> Result<Option<Revision>, Error> {
        let key: Bytes = key.into();
        let stored = match revision {
            Some(_) => self.kv.get(key.clone()).await?,
            None => None,
        };
        let value = encode_value(value, stored.as_ref().map(|stored| &*stored.value))?;
        let holds = revision.map_or(Compare::Absent, Compare::ModifiedAt);
        Ok(self.kv.compare_and_set(key, holds, value).await?.ok())
    }
}
