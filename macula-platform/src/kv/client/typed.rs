//! Keys whose values have one type.

use std::fmt::Debug;
use std::marker::PhantomData;

use bytes::Bytes;
use macula_core::wire::{decode, encode_over, encode_readable};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Kv;
use super::error::Error;
use crate::kv::command::{Compare, KeyValue, Revision};

/// The keys of a [`Kv`] whose values are of one type, as MessagePack with the names of its fields.
///
/// ```no_run
/// # async fn example(kv: macula_platform::kv::Kv) -> Result<(), macula_platform::kv::Error> {
/// let seats = kv.typed::<u32>();
/// seats.put("rooms/blue/seats", &4).await?;
/// if let Some((count, revision)) = seats.get("rooms/blue/seats").await? {
///     seats.compare_and_set("rooms/blue/seats", Some(revision), &(count + 1)).await?;
/// }
/// # Ok(())
/// # }
/// ```
pub struct TypedStore<T> {
    kv: Kv,
    of: PhantomData<fn() -> T>,
}

impl<T> Debug for TypedStore<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TypedStore").field("kv", &self.kv).finish_non_exhaustive()
    }
}

impl<T> Clone for TypedStore<T> {
    fn clone(&self) -> Self {
        self.kv.typed()
    }
}

impl Kv {
    /// Returns the same keys with values of one type, as MessagePack.
    #[must_use]
    pub fn typed<T>(&self) -> TypedStore<T> {
        TypedStore { kv: self.clone(), of: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> TypedStore<T> {
    /// Decodes the value of an [`KeyValue`].
    ///
    /// # Errors
    ///
    /// [`Error::Decode`].
    pub fn decode(item: &KeyValue) -> Result<T, Error> {
        // Values of any depth are legal, and their length has a limit.
        let decoded = decode(&item.value);
        decoded.map_err(|why| Error::Decode { revision: item.modified, why: why.to_string() })
    }

    /// Encodes a value.
    ///
    /// # Errors
    ///
    /// [`Error::Encode`], also if `T` could not read the value back.
    pub fn encode(value: &T) -> Result<Bytes, Error> {
        encode_readable(value).map_err(|error| Error::Encode(error.to_string()))
    }

    /// Encodes the new value of a key, with the fields of the `stored` value that `T` does not know.
    ///
    /// # Errors
    ///
    /// As [`encode`](Self::encode).
    pub fn encode_over(value: &T, stored: &[u8]) -> Result<Bytes, Error> {
        encode_over(value, stored).map_err(|error| Error::Encode(error.to_string()))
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
        let value = match stored {
            Some(stored) => Self::encode_over(value, &stored.value)?,
            None => Self::encode(value)?,
        };
        let holds = revision.map_or(Compare::Absent, Compare::ModifiedAt);
        Ok(self.kv.compare_and_set(key, holds, value).await?.ok())
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::TypedStore;

    #[test]
    fn encode_error_states_the_reason_once() {
        let before_epoch = SystemTime::UNIX_EPOCH - Duration::from_secs(1);
        let error = TypedStore::encode(&before_epoch).unwrap_err().to_string();
        assert_eq!(error, "the value cannot be encoded: SystemTime must be later than UNIX_EPOCH");
    }
}
