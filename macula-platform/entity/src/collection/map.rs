//! Ordered map of an entity.
//!
//! A row is found by the text of its key. After a change of the key's type, each search would miss, and the map would seem to
//! lack its entries. So a map reports no key as absent, and writes none, until it has checked its type against the stored keys:
//! by the shape in its reference, or else by its first and its last row.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use macula_core::wire;
use parking_lot::Mutex;
use serde::de::{self, DeserializeOwned, IgnoredAny, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

use super::link::RowLink;
use super::scope::{self, CollectionChanges, check_entry, decode_entry, encode_entry};
use super::stored_entries;
use crate::error::Error;
use crate::key::{self, EntityMapKey, text_of};
use crate::rows;
use crate::rows::own::RangeEnd;
use crate::rows::reference::{
    CollectionRef, CollectionType, entry_key, join_pair, key_shape_in, split_pair,
};

const KEY_CHANGE_ADVICE: &str =
    "change the type of the keys back, and let a request move the entries to a new map";

/// Ordered map in the state of an entity that can grow beyond the size of a state, such as the members of a group.
///
/// Each entry is a row in the store, and a request reads and writes only those that it touches. Changes are committed or rolled
/// back with the request. To remove all entries, assign a new map.
///
/// The stored entries stay with their entity. A request that sends or encodes the map itself fails: read a page, and send that.
///
/// A stored `BTreeMap<K, V>` or `HashMap<K, V>` decodes as such a map. `docs/entities/collections.md` in the manual has examples and the
/// limits.
#[derive(derive_more::Debug)]
#[debug("EntityMap {{ len: {} }}", self.len())]
pub struct EntityMap<K, V>(Mutex<MapContent<K, V>>);

/// The lock around this exists because the encoding of a state, which has only a shared reference, takes the changes.
struct MapContent<K, V> {
    stored: Option<RowLink>,
    len: u64,
    /// Shape of the keys, for the reference.
    key_shape: Option<String>,
    /// True if the rows are known to have keys of the type `K`.
    are_keys_checked: bool,
    /// Entries that differ from their rows, by the texts of their keys. `None` removes a row.
    changed: BTreeMap<String, Option<(K, V)>>,
    /// Length of the key and the value of each row that these changes replace.
    replaced_lens: Vec<usize>,
    /// Stored values of those entries that may have fields which `V` does not know, by the texts of their keys.
    extended_values: BTreeMap<String, Bytes>,
    /// Row that was read last. A change of an entry usually follows its read, and so needs no second one.
    last_read: Option<ReadRow>,
}

struct ReadRow {
    key: String,
    /// `None` if the row is absent.
    row: Option<Bytes>,
}

/// Part of an [`EntityMap`], of which a page can be read from either end.
#[derive(derive_more::Debug)]
#[debug("EntityMapRange")]
#[must_use]
pub struct EntityMapRange<'a, K, V> {
    map: &'a EntityMap<K, V>,
    text_of: fn(&K) -> String,
    start: Bound<String>,
    end: Bound<String>,
}

impl<K, V> EntityMap<K, V> {
    /// Returns an empty map.
    #[must_use]
    pub fn new() -> Self {
        Self(MapContent::empty().into())
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.0.lock().len
    }

    /// Returns true if the map has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<K, V> EntityMap<K, V>
where
    K: EntityMapKey + Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns the value of a key.
    ///
    /// # Errors
    ///
    /// As [`EntityMapRange::first`].
    pub async fn get<Q: EntityMapKey + ?Sized>(&self, key: &Q) -> Result<Option<V>, Error>
    where
        K: Borrow<Q>,
    {
        let key = text_of(key);
        let changed = self.0.lock().changed.get(&key).map(|entry| encode_change(entry.as_ref()));
        let row = match changed {
            Some(row) => row?,
            None => self.read_row(&key).await?,
        };
        if row.is_none() {
            self.check_keys(text_of::<K>).await?;
        }

        let entry = row.map(|row| decode_entry::<(K, V)>(&key, &row)).transpose()?;
        Ok(entry.map(|(_, value)| value))
    }

    /// Sets the value of a key, and returns true if the key is new.
    ///
    /// The entry keeps the stored fields that `V` does not know, as a state does. To drop them, [`remove`](Self::remove) the key
    /// first. An earlier value that cannot be decoded is replaced.
    ///
    /// # Errors
    ///
    /// As [`EntityMapRange::first`], because the length depends on a read.
    pub async fn insert(&mut self, key: K, value: V) -> Result<bool, Error> {
        let text = text_of(&key);
        key::check(&text)?;
        let was_present = self.set(text, Some((key, value))).await?;
        Ok(!was_present)
    }

    /// Removes a key, and returns true if the map had it. The value is not decoded.
    ///
    /// # Errors
    ///
    /// As [`insert`](Self::insert).
    pub async fn remove<Q: EntityMapKey + ?Sized>(&mut self, key: &Q) -> Result<bool, Error>
    where
        K: Borrow<Q>,
    {
        self.set(text_of(key), None).await
    }

    /// Selects the entries with some keys, or with `..` all of them.
    pub fn range(&self, keys: impl RangeBounds<K>) -> EntityMapRange<'_, K, V> {
        let start = keys.start_bound().map(text_of);
        let end = keys.end_bound().map(text_of);
        EntityMapRange { map: self, text_of: text_of::<K>, start, end }
    }

    /// Changes an entry, and returns true if it was there.
    async fn set(&mut self, key: String, entry: Option<(K, V)>) -> Result<bool, Error> {
        self.check_keys(text_of::<K>).await?;

        let changed = self.0.get_mut().changed.get(&key).map(Option::is_some);
        let was_present = match changed {
            Some(was_present) => was_present,
            None => self.replace_row(&key, entry.is_some()).await?,
        };

        let content = self.0.get_mut();
        content.len = (content.len + u64::from(entry.is_some())).saturating_sub(was_present.into());
        if entry.is_none() {
            content.extended_values.remove(&key);
        }
        if entry.is_none() && content.stored.is_none() {
            content.changed.remove(&key);
        } else if entry.is_some() || was_present {
            content.changed.insert(key, entry);
            content.key_shape = K::key_shape();
        }

        if content.len == 0
            && let Some(link) = &mut content.stored
        {
            link.unwatch();
        }
        Ok(was_present)
    }

    /// Notes that the row of a key is about to be replaced, and returns true if there is one.
    async fn replace_row(&mut self, key: &str, keeps_entry: bool) -> Result<bool, Error> {
        let row = match self.0.get_mut().last_read.take() {
            Some(read) if read.key == key => read.row,
            _ => self.read_row(key).await?,
        };
        let Some(row) = row else { return Ok(false) };

        let content = self.0.get_mut();
        content.replaced_lens.push(key.len() + row.len());
        if keeps_entry
            && let Some((_, value)) = split_pair(&row)
            && wire::decode::<V>(&value).is_ok_and(|known| !wire::is_all_of(&known, &value))
        {
            content.extended_values.insert(key.to_owned(), value);
        }
        Ok(true)
    }

    async fn read_row(&self, key: &str) -> Result<Option<Bytes>, Error> {
        // No row has an invalid key, and a store could fail on it.
        if key::check(key).is_err() {
            return Ok(None);
        }
        let stored = self.0.lock().stored.clone();
        let Some(link) = stored else { return Ok(None) };

        let row = scope::read_entry(&link, key).await?;
        self.0.lock().last_read = Some(ReadRow { key: key.to_owned(), row: row.clone() });
        Ok(row)
    }
}

impl<K: DeserializeOwned, V> EntityMap<K, V> {
    /// Checks that a search with the type `K` finds the rows at both ends, unless the keys are checked already.
    ///
    /// Two types can agree on the low keys and differ on the high ones, as `u128` and `i128` do.
    async fn check_keys(&self, text_of: fn(&K) -> String) -> Result<(), Error> {
        let unchecked = self.0.lock().unchecked_link();
        let Some(link) = unchecked else { return Ok(()) };

        let prefix = entry_key(link.reference.id, "");
        let keys = prefix.clone()..rows::end_of(&prefix);
        let mut ends = scope::read_entries(&link, keys.clone(), RangeEnd::First, 1).await?;
        if link.reference.len > 1 {
            ends.extend(scope::read_entries(&link, keys, RangeEnd::Last, 1).await?);
        }

        for (text, row) in ends {
            let is_found = wire::decode(&row).is_ok_and(|(key, IgnoredAny)| text_of(&key) == text);
            if !is_found {
                return Err(Error::Undecodable(format!(
                    "the stored keys of a map have another type than {}, and are kept: {KEY_CHANGE_ADVICE}",
                    std::any::type_name::<K>()
                )));
            }
        }

        self.0.lock().are_keys_checked = true;
        Ok(())
    }
}

impl<K, V> EntityMapRange<'_, K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns the `count` entries of the range with the lowest keys, in ascending order.
    ///
    /// # Errors
    ///
    /// - [`Error::Unavailable`] if the store fails. The request is then handled again, whatever its handler returns.
    /// - [`Error::Undecodable`] for an entry of another type, or if the stored keys have another type.
    /// - [`Error::Invalid`] outside of the entity's handlers, or for a key or a page beyond the [limits](crate::limits).
    pub async fn first(self, count: usize) -> Result<Vec<(K, V)>, Error> {
        self.read(RangeEnd::First, count).await
    }

    /// Returns the `count` entries of the range with the highest keys, in ascending order.
    ///
    /// # Errors
    ///
    /// As [`first`](Self::first).
    pub async fn last(self, count: usize) -> Result<Vec<(K, V)>, Error> {
        self.read(RangeEnd::Last, count).await
    }

    async fn read(self, from: RangeEnd, count: usize) -> Result<Vec<(K, V)>, Error> {
        self.map.check_keys(self.text_of).await?;
        let changed = self.changed()?;

        // Each removal can hide one row.
        let removals = changed.values().filter(|row| row.is_none()).count();
        let mut rows = self.stored(from, count.saturating_add(removals)).await?;
        for (key, row) in changed {
            match row {
                Some(row) => rows.insert(key, row),
                None => rows.remove(&key),
            };
        }

        let skipped = match from {
            RangeEnd::First => 0,
            RangeEnd::Last => rows.len().saturating_sub(count),
        };
        rows.iter().skip(skipped).take(count).map(|(key, row)| decode_entry(key, row)).collect()
    }

    fn changed(&self) -> Result<BTreeMap<String, Option<Bytes>>, Error> {
        let keys = (self.start.as_ref(), self.end.as_ref());
        let content = self.map.0.lock();
        let changed =
            content.changed.iter().filter(|(key, _)| RangeBounds::<String>::contains(&keys, *key));
        changed.map(|(key, entry)| Ok((key.clone(), encode_change(entry.as_ref())?))).collect()
    }

    async fn stored(&self, from: RangeEnd, count: usize) -> Result<BTreeMap<String, Bytes>, Error> {
        let stored = self.map.0.lock().stored.clone();
        let Some(link) = stored else { return Ok(BTreeMap::new()) };

        let row_key = |key: &str| key::check(key).map(|()| entry_key(link.reference.id, key));
        let start = match &self.start {
            Bound::Included(key) => row_key(key)?,
            Bound::Excluded(key) => rows::after(&row_key(key)?),
            Bound::Unbounded => row_key("")?,
        };
        let end = match &self.end {
            Bound::Included(key) => rows::after(&row_key(key)?),
            Bound::Excluded(key) => row_key(key)?,
            Bound::Unbounded => rows::end_of(&row_key("")?),
        };
        Ok(scope::read_entries(&link, start..end, from, count).await?.into_iter().collect())
    }
}

impl<K, V> MapContent<K, V> {
    const fn empty() -> Self {
        Self {
            stored: None,
            len: 0,
            key_shape: None,
            are_keys_checked: true,
            changed: BTreeMap::new(),
            replaced_lens: Vec::new(),
            extended_values: BTreeMap::new(),
            last_read: None,
        }
    }

    fn unchanged(stored: CollectionRef, key_shape: Option<String>, are_keys_checked: bool) -> Self {
        let link = Some(RowLink::new(stored));
        Self { stored: link, len: stored.len, key_shape, are_keys_checked, ..Self::empty() }
    }

    fn unchecked_link(&self) -> Option<RowLink> {
        if self.are_keys_checked { None } else { self.stored.clone() }
    }

    /// Returns the values of the stored map that differ from the encodings of the decoded ones; `None` for another value.
    fn extended_values_in(&self, stored: &Bytes) -> Option<BTreeMap<String, Bytes>>
    where
        K: Serialize + DeserializeOwned,
        V: Serialize + DeserializeOwned,
    {
        let entries = wire::map_entries(stored)?.into_iter();
        let values: BTreeMap<_, _> =
            entries.filter_map(|(key, value)| Some((wire::normalize::<K>(key)?, value))).collect();
        let is_value = |bytes: &&[u8]| wire::decode::<V>(bytes).is_ok();
        if values.len() != self.changed.len() || !values.values().all(is_value) {
            return None;
        }

        let extended = self.changed.iter().filter_map(|(text, entry)| {
            let (key, value) = entry.as_ref()?;
            let bytes = values.get(&wire::normal_form(key).ok()?)?;
            (!wire::is_all_of(value, bytes)).then(|| (text.clone(), stored.slice_ref(bytes)))
        });
        Some(extended.collect())
    }

    fn changes(&self) -> Result<CollectionChanges, Error>
    where
        K: Serialize + DeserializeOwned,
        V: Serialize + DeserializeOwned,
    {
        let mut writes = Vec::new();
        for (key, entry) in &self.changed {
            key::check(key)?;
            let row = match (entry, self.extended_values.get(key)) {
                (Some(entry), Some(stored_value)) => Some(encode_over(entry, stored_value)?),
                (entry, _) => encode_change(entry.as_ref())?,
            };
            writes.push((key.clone(), row));
        }

        let replaced_lens = self.replaced_lens.clone();
        let of = CollectionType::Map;
        Ok(CollectionChanges { of, start: 0, len: self.len, writes, replaced_lens })
    }
}

fn encode_change<E: Serialize + DeserializeOwned>(
    entry: Option<&E>,
) -> Result<Option<Bytes>, Error> {
    entry.map(encode_entry).transpose()
}

/// Encodes an entry with the unknown fields of the value that it replaces.
fn encode_over<K, V>((key, value): &(K, V), stored_value: &[u8]) -> Result<Bytes, Error>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    let value = wire::encode_lossless(value, Some(stored_value)).map_err(|error| {
        Error::Failed(format!(
            "a value of a map cannot be encoded with the unknown fields of the stored one. To drop those, `remove` the key \
             before the `insert`. Cause: {error}"
        ))
    })?;
    check_entry(wire::encode_readable(key).map(|key| join_pair(&key, &value)))
}

impl<K, V> Default for EntityMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: EntityMapKey, V> FromIterator<(K, V)> for EntityMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut content = MapContent { key_shape: K::key_shape(), ..MapContent::empty() };
        for (key, value) in entries {
            content.changed.insert(text_of(&key), Some((key, value)));
        }
        content.len = content.changed.len() as u64;
        Self(content.into())
    }
}

impl<K, V> Serialize for EntityMap<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut content = self.0.lock();
        if content.stored.is_none()
            && let Some(step) = stored_entries::next_step()
        {
            let extended = step.candidates.iter().find_map(|it| content.extended_values_in(it));
            content.extended_values = extended.unwrap_or_default();
            return step.marker.serialize(serializer);
        }

        let before = content.stored.as_ref().map(|link| link.reference);
        let stored = scope::store(before, &|| content.changes());
        if let Some(stored) = stored.map_err(ser::Error::custom)? {
            let key_shape = content.key_shape.take();
            *content = MapContent::unchanged(stored, key_shape, content.are_keys_checked);
        }

        // The encoding begins with the number of entries, which only the list knows.
        let in_memory: Vec<_> = content.changed.values().flatten().collect();
        let needs_rows = (in_memory.len() as u64) < content.len;
        match &content.stored {
            Some(link) if link.shows_reference(serializer.is_human_readable()) => {
                // A comparison of two encodings has to see a change that is not stored yet, also if it keeps the length.
                let revision = link.reference.revision + u64::from(!content.changed.is_empty());
                let reference = CollectionRef { len: content.len, revision, ..link.reference };
                reference.with_key_shape(content.key_shape.as_deref()).serialize(serializer)
            }
            Some(link) if needs_rows => Err(ser::Error::custom(link.refuse_encoding())),
            _ => serializer.collect_map(in_memory.into_iter().map(|(key, value)| (key, value))),
        }
    }
}

impl<'de, K, V> Deserialize<'de> for EntityMap<K, V>
where
    K: EntityMapKey + Deserialize<'de>,
    V: Deserialize<'de>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(EntityMapVisitor(PhantomData))
    }
}

struct EntityMapVisitor<K, V>(PhantomData<(K, V)>);

impl<'de, K, V> Visitor<'de> for EntityMapVisitor<K, V>
where
    K: EntityMapKey + Deserialize<'de>,
    V: Deserialize<'de>,
{
    type Value = EntityMap<K, V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the entries of a map, or the reference to them")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        let stored = CollectionRef::parse(text).filter(|found| found.of == CollectionType::Map);
        let stored = stored.ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))?;

        let stored_shape = key_shape_in(text);
        let are_keys_checked = match (stored_shape, K::key_shape()) {
            _ if stored.len == 0 => true,
            (Some(stored_shape), Some(shape)) if stored_shape != shape => {
                return Err(E::custom(format_args!(
                    "the keys of a map are stored as ({stored_shape}), and their type has ({shape}): {KEY_CHANGE_ADVICE}"
                )));
            }
            (Some(_), Some(_)) => true,
            _ => false,
        };
        let key_shape = stored_shape.map(str::to_owned);
        Ok(EntityMap(MapContent::unchanged(stored, key_shape, are_keys_checked).into()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let entries = std::iter::from_fn(|| entries.next_entry::<K, V>().transpose());
        let entries = entries.collect::<Result<Vec<_>, _>>()?;
        let count = entries.len() as u64;
        if count > 0 {
            stored_entries::note_entries();
        }

        let map = EntityMap::from_iter(entries);
        if map.len() < count {
            return Err(de::Error::custom(
                "two keys of a map are the same for `write_key`, so one entry would be lost: write all parts of the key",
            ));
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::record::encode;

    #[derive(Serialize, Deserialize)]
    struct Line {
        name: String,
        count: u8,
    }

    #[derive(Serialize)]
    struct LaterLine {
        name: &'static str,
        count: u8,
        note: &'static str,
    }

    #[test]
    fn map_takes_no_stored_values_from_another_map() {
        let content = EntityMap::<String, u8>::from_iter([("a".to_owned(), 1)]).0.into_inner();
        let own = encode(&BTreeMap::from([("a", 1)]));
        assert_eq!(content.extended_values_in(&own), Some(BTreeMap::new()));

        let longer = encode(&BTreeMap::from([("a", 1), ("b", 2)]));
        assert_eq!(content.extended_values_in(&longer), None);
        let of_texts = encode(&BTreeMap::from([("a", "text")]));
        assert_eq!(content.extended_values_in(&of_texts), None);
    }

    #[test]
    fn value_that_would_misplace_an_unknown_field_is_refused_with_advice() {
        let stored = encode(&vec![LaterLine { name: "tea", count: 1, note: "green" }]);
        let entry = ("key".to_owned(), vec![Line { name: "tea".to_owned(), count: 2 }]);

        let error = encode_over(&entry, &stored).unwrap_err();
        assert!(matches!(error, Error::Failed(_)), "{error:?}");
        assert!(error.to_string().contains("`remove` the key before the `insert`"), "{error}");
    }
}
