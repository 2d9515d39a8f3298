//! Stored values of programs, whose types change between releases.
//!
//! A stored value outlives the code that wrote it. So a value is read back before it is stored, a
//! change keeps the fields of other releases, and two values are compared as their type reads them.

mod merge;
mod options;

use std::cell::RefCell;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::merge::{entries as map_entries, list as list_elements};
pub use self::options::check_options;
use super::body::{decode, encode};
use super::canonical::SortingSerializer;
use super::error::SerializeError;

/// Maximum length of the name of a field in an error, in characters.
const NAME_CHARS_MAX: usize = 64;

/// Writer of the bytes that are stored.
const STORED: SortingSerializer = SortingSerializer { sorts_all_maps: false, prefers_text: false };

thread_local! {
    /// Within [`matching_by_position`], the fields whose elements were matched so. `Serialize` has no other way to pass them on.
    static MATCHED_FIELDS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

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
/// Stored bytes that are no `T` are replaced. In a list, unknown fields follow an element that is unchanged, or that has a
/// unique field `id`.
///
/// # Errors
///
/// As [`encode_readable`], and if the bytes do not tell to which element of a list an unknown field belongs.
pub fn encode_over<T: Serialize + DeserializeOwned>(
    value: &T,
    stored: &[u8],
) -> Result<Bytes, SerializeError> {
    let Some(known) = known_bytes::<T>(stored) else { return encode_readable(value) };
    let new = encode_sorted(value)?;

    let merged = merge::keep_unknown(stored, &known, &new, normalize::<T>)?;
    if let Some(name) = merged.misplaced {
        note_misplaced(name)?;
    }
    Ok(merged.bytes.map_or(new, Bytes::from))
}

/// Encodes a value of a program that is stored, with the unknown fields of the `stored` one. Also [checks its options](check_options).
///
/// # Errors
///
/// Those of [`encode_readable`], [`encode_over`] and [`check_options`].
#[doc(hidden)]
pub fn encode_lossless<T: Serialize + DeserializeOwned>(
    value: &T,
    stored: Option<&[u8]>,
) -> Result<Bytes, SerializeError> {
    let encoded = match stored {
        Some(stored) => encode_over(value, stored)?,
        None => encode_readable(value)?,
    };
    check_options(value, &encoded)?;
    Ok(encoded)
}

/// Runs some code in which [`encode_over`] takes a changed element of a list for an edit of a similar one at its position.
///
/// Also returns the name of an unknown field that this may have dropped or misplaced. The caller decides whether the bytes are stored.
#[doc(hidden)]
pub fn matching_by_position<T>(encode: impl FnOnce() -> T) -> (T, Option<String>) {
    /// Restores the outer value, also after a panic.
    struct OuterFields(Option<Vec<String>>);

    impl Drop for OuterFields {
        fn drop(&mut self) {
            MATCHED_FIELDS.set(self.0.take());
        }
    }

    let _outer = OuterFields(MATCHED_FIELDS.replace(Some(Vec::new())));
    let encoded = encode();
    (encoded, MATCHED_FIELDS.take().and_then(|mut fields| fields.pop()))
}

/// As [`encode_over`], but takes a changed element of a list for an edit of a similar one at its position.
///
/// Macula's own rows use this form, because later releases choose their new fields with that rule in mind.
///
/// # Errors
///
/// As [`encode_readable`].
#[doc(hidden)]
pub fn encode_over_by_position<T: Serialize + DeserializeOwned>(
    value: &T,
    stored: &[u8],
) -> Result<Bytes, SerializeError> {
    let Some(known) = known_bytes::<T>(stored) else { return encode_readable(value) };
    let new = encode_sorted(value)?;

    let merged = merge::keep_unknown(stored, &known, &new, normalize::<T>)?.bytes;
    Ok(merged.map_or(new, Bytes::from))
}

/// Returns stored bytes as `T` writes them, if a merge is needed: `T` reads them, and would write them differently.
fn known_bytes<T: Serialize + DeserializeOwned>(stored: &[u8]) -> Option<Bytes> {
    let read = decode::<T>(stored).ok().filter(|read| !is_all_of(read, stored))?;
    encode_sorted(&read).ok()
}

/// Passes a field without a certain element to [`matching_by_position`], or refuses the change.
fn note_misplaced(name: &[u8]) -> Result<(), SerializeError> {
    let name: String =
        decode::<&str>(name).unwrap_or_default().chars().take(NAME_CHARS_MAX).collect();

    MATCHED_FIELDS.with_borrow_mut(|fields| match fields {
        Some(fields) => {
            fields.push(name);
            Ok(())
        }
        None => Err(SerializeError(format!(
            "an element of a changed list has data in the field {name:?} that this program does not know, and the change does \
             not show whether that element was edited or replaced. Nothing was stored. If another release uses the field, make \
             the change with that release, or give the elements a unique field `id`. If none does, drop the field by writing \
             the whole value once: with `insert` or `put`, or after a removal in replicated data"
        ))),
    })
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
