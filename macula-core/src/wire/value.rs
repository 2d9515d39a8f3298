//! Stored values of programs, whose types change between releases.
//!
//! A stored value outlives the code that wrote it. So a value is read back before it is stored, a
//! change keeps the fields of other releases, and two values are compared as their type reads them.

mod merge;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::body::{decode, encode};
use super::canonical::SortingSerializer;
use super::error::SerializeError;

/// Writer of the bytes that are stored.
const STORED: SortingSerializer = SortingSerializer { sorts_all_maps: false, prefers_text: false };

/// Encodes a value, and checks that its type can read the bytes.
///
/// Inside a tagged enum or a flattened struct, serde expects the text form of an address. Such a
/// value is encoded with text forms.
///
/// # Errors
///
/// [`SerializeError`] if the value has no form in MessagePack that its type can read.
pub fn encode_readable<T: Serialize + DeserializeOwned>(
    value: &T,
) -> Result<Bytes, SerializeError> {
    readable(value, encode(value)?)
}

/// Encodes a value as [`encode_readable`] does, with its hash maps and hash sets sorted.
///
/// # Errors
///
/// As [`encode_readable`].
pub fn encode_sorted<T: Serialize + DeserializeOwned>(value: &T) -> Result<Bytes, SerializeError> {
    readable(value, sorted(value, STORED)?.into())
}

/// Encodes the new value of stored bytes, and keeps the stored fields that `T` does not know.
///
/// Stored bytes that are no `T` are replaced.
///
/// # Errors
///
/// As [`encode_readable`].
pub fn encode_over<T: Serialize + DeserializeOwned>(
    value: &T,
    stored: &[u8],
) -> Result<Bytes, SerializeError> {
    // A merge is needed only if `T` reads the stored bytes, and would write them differently.
    let read = decode::<T>(stored).ok().filter(|read| !is_all_of(read, stored));
    let Some(known) = read.and_then(|read| encode_sorted(&read).ok()) else {
        return encode_readable(value);
    };

    let new = encode_sorted(value)?;
    Ok(merge::keep_unknown(stored, &known, &new, normalize::<T>).map_or(new, Bytes::from))
}

/// Returns true if a value has exactly these bytes, so that they have nothing that its type does not know.
#[must_use]
pub fn is_all_of<T: Serialize>(value: &T, stored: &[u8]) -> bool {
    encode(value).is_ok_and(|known| known == stored)
}

/// Returns bytes that are equal for equal values, and serve only for comparison.
///
/// # Errors
///
/// [`SerializeError`] if the value has no form in MessagePack.
pub fn normal_form<T: Serialize>(value: &T) -> Result<Vec<u8>, SerializeError> {
    sorted(value, SortingSerializer { sorts_all_maps: true, ..STORED })
}

/// Returns the [normal form](normal_form) of stored bytes as `T` reads them, or `None` if they are no `T`.
#[must_use]
pub fn normalize<T: Serialize + DeserializeOwned>(stored: &[u8]) -> Option<Vec<u8>> {
    normal_form(&decode::<T>(stored).ok()?).ok()
}

fn sorted<T: Serialize>(value: &T, writer: SortingSerializer) -> Result<Vec<u8>, SerializeError> {
    value.serialize(writer).map_err(|error| SerializeError(error.to_string()))
}

/// Returns the bytes of a value if its type reads them, and else its bytes with text forms.
fn readable<T: Serialize + DeserializeOwned>(
    value: &T,
    bytes: Bytes,
) -> Result<Bytes, SerializeError> {
    let Some(error) = decode::<T>(&bytes).err() else { return Ok(bytes) };

    if let Ok(text) = sorted(value, SortingSerializer { prefers_text: true, ..STORED })
        && decode::<T>(&text).is_ok()
    {
        return Ok(text.into());
    }
    Err(SerializeError(format!("its type could not read it back: {error}")))
}

#[cfg(test)]
mod tests;
