//! References: the texts that stand for collections in a stored state, and the keys of their rows. Both are a stored format.
//!
//! | key among the entity's own rows | value |
//! |---|---|
//! | `COLLECTION/INDEX` | an entry of a log |
//! | `COLLECTION/KEY` | an entry of a map, as an array of its key and its value |
//!
//! The reference to a map can end with the shape of its keys, as in `/keys=text,int`. Release 0.4.0 ignores that part, and drops it
//! when it changes the map. So a shape that is present is true for the rows.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use macula_core::wire;
use memchr::memmem::Finder;
use serde::de::IgnoredAny;

use crate::error::Error;
use crate::limits::KEY_SHAPE_LEN_MAX;

const PREFIX: &str = "$macula.rows/";

const KEY_SHAPE_PREFIX: &str = "/keys=";

/// MessagePack marker of an array of two values.
const PAIR: u8 = 0x92;

/// MessagePack marker of a text whose length is in the next byte. Each reference has such a length: 32 to 255 bytes.
const STR8: u8 = 0xd9;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub(crate) enum CollectionType {
    #[display("log")]
    Log,
    #[display("map")]
    Map,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{PREFIX}{of}/{id:016x}/start={start}/len={len}/revision={revision}")]
pub(crate) struct CollectionRef {
    pub(crate) of: CollectionType,
    /// Random number, so that no two collections share rows, not even after a deletion.
    pub(crate) id: u64,
    /// Index of the oldest entry of a log.
    pub(crate) start: u64,
    pub(crate) len: u64,
    /// Number of changes. With it, each change of a collection is one of the state, which followers and retries see.
    pub(crate) revision: u64,
}

impl CollectionRef {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix(PREFIX)?.split('/');
        let of = match parts.next()? {
            "log" => CollectionType::Log,
            "map" => CollectionType::Map,
            _ => return None,
        };
        let id = u64::from_str_radix(parts.next()?, 16).ok()?;

        let mut number = |name| {
            let number = parts.next()?.strip_prefix(name)?.parse().ok();
            number.filter(|number| *number <= INDEX_MAX)
        };
        let start = number("start=")?;
        let len = number("len=")?;
        let revision = number("revision=")?;
        Some(Self { of, id, start, len, revision })
    }

    pub(crate) const fn end(self) -> u64 {
        self.start + self.len
    }

    /// Returns the text of the reference to a map.
    pub(crate) fn with_key_shape(self, shape: Option<&str>) -> String {
        match shape {
            Some(shape) => format!("{self}{KEY_SHAPE_PREFIX}{shape}"),
            None => self.to_string(),
        }
    }
}

/// Returns the shape of the keys in the text of a reference.
pub(crate) fn key_shape_in(text: &str) -> Option<&str> {
    let (_, rest) = text.split_once(KEY_SHAPE_PREFIX)?;
    rest.split('/').next().filter(|shape| shape.len() <= KEY_SHAPE_LEN_MAX)
}

/// Greatest index that is decoded. No sum of indices and lengths can then overflow.
pub(crate) const INDEX_MAX: u64 = u64::MAX / 4;

/// Returns the references in an encoded state, each with its position.
///
/// The search needs no types, so it also finds the collections in fields that only another version of the program knows. A text
/// of a user can look like a reference. Such a text can at most delay the deletion of a collection whose id the user knows.
pub(crate) fn locate(state: &[u8]) -> impl Iterator<Item = (Range<usize>, CollectionRef)> {
    static FINDER: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(PREFIX));

    FINDER.find_iter(state).filter_map(|text_at| {
        let marker_at = text_at.checked_sub(2)?;
        let &[STR8, len] = state.get(marker_at..text_at)? else { return None };
        let end = text_at + usize::from(len);
        let text = str::from_utf8(state.get(text_at..end)?).ok()?;
        Some((marker_at..end, CollectionRef::parse(text)?))
    })
}

pub(crate) fn all_in(state: Option<&[u8]>) -> BTreeSet<CollectionRef> {
    locate(state.unwrap_or_default()).map(|(_, reference)| reference).collect()
}

/// Checks that the state from an operator refers only to collections as they are now, and to each of them once.
pub(crate) fn check_replacement(old: Option<&[u8]>, new: &[u8]) -> Result<(), Error> {
    let mut unused = all_in(old);
    match locate(new).find(|(_, reference)| !unused.remove(reference)) {
        None => Ok(()),
        Some((_, reference)) => Err(Error::Conflict(format!(
            "the collection {reference} has changed since the export, belongs to another entity, or is named twice. \
             Nothing was changed: export the state again"
        ))),
    }
}

/// Returns the key of a row of a collection, or with an empty `entry` the prefix of all of them.
pub(crate) fn entry_key(id: u64, entry: &str) -> String {
    format!("{id:016x}/{entry}")
}

/// Splits the row of a map into its key and its value.
pub(crate) fn split_pair(row: &Bytes) -> Option<(Bytes, Bytes)> {
    let mut rest = row.strip_prefix(&[PAIR])?;
    wire::decode_next::<IgnoredAny>(&mut rest).ok()?;
    let value_at = row.len() - rest.len();
    Some((row.slice(1..value_at), row.slice(value_at..)))
}

/// Splits a log that has dropped entries, and has the others in its state, into its start and its entries.
pub(crate) fn split_shifted_log(log: &[u8]) -> Option<(u64, Vec<&[u8]>)> {
    let fields = wire::map_entries(log).filter(|fields| fields.len() == 2)?;
    let field = |name: &[u8]| fields.iter().find(|(key, _)| *key == name).map(|(_, value)| *value);

    let start = wire::decode(field(b"\xa5start")?).ok().filter(|start| *start <= INDEX_MAX)?;
    Some((start, wire::list_elements(field(b"\xa7entries")?)?))
}

/// Returns the row of a map with an encoded key and value.
pub(crate) fn join_pair(key: &[u8], value: &[u8]) -> Bytes {
    [&[PAIR], key, value].concat().into()
}

/// Returns an index as a short text. The number of its digits comes first, so that the texts have the order of the indices.
pub(crate) fn index_key(index: u64) -> String {
    let further_digits = index.checked_ilog(16).unwrap_or(0);
    format!("{further_digits:x}{index:x}")
}

/// Returns the index of an [`index_key`].
pub(crate) fn parse_index(key: &str) -> Option<u64> {
    u64::from_str_radix(key.get(1..)?, 16).ok()
}
