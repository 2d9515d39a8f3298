//! The observed-remove map: keys to other CRDTs.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::sync::Arc;

use macula_core::hlc::Timestamp;

use crate::codec::{Decoder, Encoder, InvalidEncoding, Tag};
use crate::context::DotSet;
use crate::dot::Dot;
use crate::kind::Kind;
use crate::limits::{ELEMENT_LEN_CAP, UpdateRefused};
use crate::traits::{Crdt, Delta, StateChunk, Tidy};
use crate::write::MutationContext;

/// Approximate size of an entry in bytes, without its key and its value: its pointers and its share
/// of the map's nodes.
const ENTRY_WEIGHT: usize = 64;

/// Size of the ends of a range in bytes, without their keys.
const RANGE_WEIGHT: usize = 16;

/// A map from bytes to values of another type. A key is in the map while its value is not bottom.
///
/// Removing a key removes the updates of its value that the remover has seen (*reset-remove*). Concurrent
/// updates of the value stay, and then the key stays too, with them alone. The map, its values, and
/// theirs, share one causal context.
///
/// As in Bieniusa et al., *An optimized conflict-free replicated set* (INRIA RR-8083, 2012), and
/// Almeida, Shoker and Baquero, *Delta state replicated data types* (JPDC 2018).
#[derive(Debug, Clone, PartialEq)]
pub struct OrMap<V> {
    entries: BTreeMap<Arc<[u8]>, V>,
    extent: KeyCoverage,
    weight: usize,
}

/// Meaning of the keys that a map does not have.
#[derive(Debug, Clone, PartialEq, Eq)]
enum KeyCoverage {
    /// Whole map: missing keys are bottom, and existing keys are not.
    Whole,
    /// Delta, whose context has dots of the existing keys only. So a join examines no other keys.
    /// Existing keys may be bottom.
    Part,
    /// Chunk of a whole map: missing keys are bottom from the first of these keys up to, but
    /// excluding, the second.
    Range(Arc<[u8]>, Option<Arc<[u8]>>),
}

/// Returns the range of all keys from `key` on.
const fn from_key(key: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Included(key), Bound::Unbounded)
}

impl<V> Default for OrMap<V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), extent: KeyCoverage::Whole, weight: 0 }
    }
}

impl<V: Crdt> OrMap<V> {
    /// Returns the value of a key.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&V> {
        self.entries.get(key)
    }

    /// Returns `true` if a key is in the map.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.entries.contains_key(key)
    }

    /// Returns the keys and their values, in the order of the keys.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&Arc<[u8]>, &V)> {
        self.entries.iter()
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns `true` if the map has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns a delta that changes the value of a key by `change`, which gets the value, or bottom
    /// if there is none.
    ///
    /// # Errors
    ///
    /// [`UpdateRefused`] if the key is too long, or new and the limit is reached, or if `change` is
    /// refused.
    pub fn update(
        &self,
        key: impl Into<Arc<[u8]>>,
        write: &mut MutationContext<'_>,
        change: impl FnOnce(&V, &mut MutationContext<'_>) -> Result<Delta<V>, UpdateRefused>,
    ) -> Result<Delta<Self>, UpdateRefused> {
        let key = key.into();
        write.limits().check_element(&key)?;
        let delta = match self.entries.get(&key) {
            Some(value) => change(value, write)?,
            None => {
                write.limits().check_capacity(self.entries.len())?;
                change(&V::default(), write)?
            }
        };
        Ok(Self::part(key, delta))
    }

    /// Returns a delta that removes a key, as far as its value is known here. The delta is empty if
    /// there is no such key.
    #[must_use]
    pub fn remove(&self, key: &[u8]) -> Delta<Self> {
        match self.entries.get_key_value(key) {
            Some((key, value)) => Self::part(Arc::clone(key), value.reset()),
            None => Delta::default(),
        }
    }

    fn part(key: Arc<[u8]>, delta: Delta<V>) -> Delta<Self> {
        delta.map(|value| {
            let weight = Self::weight_of(&key, &value);
            Self { entries: BTreeMap::from([(key, value)]), extent: KeyCoverage::Part, weight }
        })
    }

    fn weight_of(key: &[u8], value: &V) -> usize {
        ENTRY_WEIGHT + key.len() + value.weight()
    }

    /// Joins the value of one key, and drops it if it becomes bottom.
    fn join_entry(&mut self, ours: &DotSet, key: &Arc<[u8]>, theirs: &V, context: &DotSet) -> bool {
        let keeps_bottom = self.extent == KeyCoverage::Part;
        match self.entries.entry(Arc::clone(key)) {
            Entry::Occupied(mut own) => {
                let before = Self::weight_of(key, own.get());
                let changed = own.get_mut().join(ours, theirs, context);
                self.weight = self.weight.saturating_sub(before);
                if keeps_bottom || !own.get().is_bottom() {
                    self.weight += Self::weight_of(key, own.get());
                } else {
                    own.remove();
                }
                changed
            }
            // Deltas have no dots of keys that they lack, so nothing needs to be joined.
            Entry::Vacant(vacant) if keeps_bottom => {
                self.weight += Self::weight_of(key, theirs);
                vacant.insert(theirs.clone());
                true
            }
            Entry::Vacant(vacant) => {
                let mut value = V::default();
                let changed = value.join(ours, theirs, context);
                if !value.is_bottom() {
                    self.weight += Self::weight_of(key, &value);
                    vacant.insert(value);
                }
                changed
            }
        }
    }

    /// Reads the entries of a map, or of a part of one.
    pub(crate) fn decode_parts(
        from: &mut Decoder<'_>,
        tag: Tag,
        len: u64,
    ) -> Result<Self, InvalidEncoding> {
        let extent = match tag {
            Tag::Part => KeyCoverage::Part,
            Tag::Range => Self::decode_range(from)?,
            Tag::Map | Tag::Dots | Tag::Payloads => KeyCoverage::Whole,
        };

        from.nested(tag, |from| {
            let mut map = Self { extent, ..Self::default() };
            for _ in 0..len {
                let key: Arc<[u8]> = from.bytes("an element", ELEMENT_LEN_CAP)?.into();
                if map.entries.last_key_value().is_some_and(|(before, _)| *before >= key) {
                    return Err(from.form("elements out of order"));
                }

                let value = V::decode(from)?;
                if map.extent != KeyCoverage::Part && value.is_bottom() {
                    return Err(from.form("element without a live dot"));
                }
                if matches!(&map.extent, KeyCoverage::Range(first, end)
                    if key < *first || end.as_ref().is_some_and(|end| key >= *end))
                {
                    return Err(from.form("element outside its range"));
                }

                map.weight += Self::weight_of(&key, &value);
                map.entries.insert(key, value);
            }
            Ok(map)
        })
    }

    fn decode_range(from: &mut Decoder<'_>) -> Result<KeyCoverage, InvalidEncoding> {
        // The key after the longest one is one byte longer.
        let start: Arc<[u8]> = from.bytes("an element", ELEMENT_LEN_CAP + 1)?.into();
        let end: Option<Arc<[u8]>> = match from.byte()? {
            0 => None,
            1 => Some(from.bytes("an element", ELEMENT_LEN_CAP + 1)?.into()),
            _ => return Err(from.form("invalid end of a range")),
        };
        let is_valid = match &end {
            Some(end) => start < *end,
            // A range of all keys is encoded as a whole map.
            None => !start.is_empty(),
        };
        if !is_valid {
            return Err(from.form("invalid range"));
        }
        Ok(KeyCoverage::Range(start, end))
    }

    /// Joins with bottom the values of all keys of a range that `theirs` does not have.
    fn join_absent(
        &mut self,
        ours: &DotSet,
        theirs: &Self,
        context: &DotSet,
        range: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> bool {
        let bottom = V::default();
        let keeps_bottom = self.extent == KeyCoverage::Part;
        let mut changed = false;
        let mut gone = Vec::new();
        for (key, value) in self.entries.range_mut::<[u8], _>(range) {
            if theirs.entries.contains_key(key) {
                continue;
            }

            let before = Self::weight_of(key, value);
            changed |= value.join(ours, &bottom, context);
            self.weight = (self.weight + Self::weight_of(key, value)).saturating_sub(before);
            if !keeps_bottom && value.is_bottom() {
                self.weight = self.weight.saturating_sub(Self::weight_of(key, value));
                gone.push(Arc::clone(key));
            }
        }

        for key in gone {
            self.entries.remove(&key);
        }
        changed
    }

    /// Returns a chunk of the value of one key, if nothing more fits.
    fn piece_of_one(&self, from: &[Arc<[u8]>], weight_max: usize) -> Option<StateChunk<Self>> {
        // A path is a key of this map, and then a path inside the value of that key.
        let (start, inside): (&[u8], _) = match from.split_first() {
            Some((key, inside)) => (key, inside),
            None => (&[], from),
        };
        let (key, value) = self.entries.range::<[u8], _>(from_key(start)).next()?;
        let is_continued = !inside.is_empty() && **key == *start;
        if !is_continued && Self::weight_of(key, value) <= weight_max {
            return None;
        }

        let inside = if is_continued { inside } else { &[] };
        let overhead = ENTRY_WEIGHT + key.len();
        let StateChunk { state, next } = value.piece(inside, weight_max.saturating_sub(overhead));
        if next.is_none() && !is_continued {
            // The value cannot be divided, so it goes into an ordinary chunk.
            return None;
        }

        if **key != *start && self.extent != KeyCoverage::Part {
            // The range before the key is a separate chunk.
            let extent = KeyCoverage::Range(start.into(), Some(Arc::clone(key)));
            let state = Self { extent, ..Self::default() };
            return Some(StateChunk { state, next: Some(vec![Arc::clone(key)]) });
        }

        // The next greater key follows the last chunk of this value.
        let after: Arc<[u8]> = [key, &[0][..]].concat().into();
        let is_last = self.extent == KeyCoverage::Part
            && self.entries.range::<[u8], _>(from_key(&after)).next().is_none();
        let next = match next {
            Some(path) => Some([Arc::clone(key)].into_iter().chain(path).collect()),
            None => (!is_last).then(|| vec![after]),
        };
        let state = Self::part(Arc::clone(key), Delta { state, context: DotSet::default() }).state;
        Some(StateChunk { state, next })
    }
}

impl<V: Crdt> Crdt for OrMap<V> {
    fn kind() -> Kind {
        V::kind().mapped()
    }

    fn join(&mut self, ours: &DotSet, theirs: &Self, context: &DotSet) -> bool {
        // The context of a whole map or a range also removes dots under the keys that it lacks.
        let mut changed = match &theirs.extent {
            KeyCoverage::Part => false,
            // An empty context removes nothing.
            _ if context.is_empty() => false,
            KeyCoverage::Whole => {
                self.extent = KeyCoverage::Whole;
                self.join_absent(ours, theirs, context, (Bound::Unbounded, Bound::Unbounded))
            }
            KeyCoverage::Range(from, to) => {
                let to = to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                self.join_absent(ours, theirs, context, (Bound::Included(from), to))
            }
        };

        for (key, value) in &theirs.entries {
            changed |= self.join_entry(ours, key, value, context);
        }
        changed
    }

    fn visit(&self, each: &mut dyn FnMut(Dot)) {
        for value in self.entries.values() {
            value.visit(each);
        }
    }

    fn is_bottom(&self) -> bool {
        match self.extent {
            KeyCoverage::Whole | KeyCoverage::Range(..) => self.entries.is_empty(),
            KeyCoverage::Part => self.entries.values().all(V::is_bottom),
        }
    }

    fn weight(&self) -> usize {
        match &self.extent {
            KeyCoverage::Whole | KeyCoverage::Part => self.weight,
            KeyCoverage::Range(from, to) => {
                self.weight + RANGE_WEIGHT + from.len() + to.as_ref().map_or(0, |to| to.len())
            }
        }
    }

    fn encode(&self, out: &mut Encoder) {
        match (&self.extent, self.entries.len()) {
            (KeyCoverage::Whole | KeyCoverage::Part, 0) => out.bottom(),
            (KeyCoverage::Whole, len) => out.node(Tag::Map, len),
            (KeyCoverage::Part, len) => out.node(Tag::Part, len),
            (KeyCoverage::Range(from, to), len) => {
                out.node(Tag::Range, len);
                out.bytes(from);
                out.option(to.as_deref(), Encoder::bytes);
            }
        }

        for (key, value) in &self.entries {
            out.bytes(key);
            value.encode(out);
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, InvalidEncoding> {
        let (tag, len) = from.node()?;
        match tag {
            Tag::Dots if len == 0 => Ok(Self::default()),
            Tag::Map | Tag::Part | Tag::Range => Self::decode_parts(from, tag, len),
            Tag::Dots | Tag::Payloads => Err(from.form("unexpected node type for this kind")),
        }
    }

    fn piece(&self, from: &[Arc<[u8]>], weight_max: usize) -> StateChunk<Self> {
        if let Some(piece) = self.piece_of_one(from, weight_max) {
            return piece;
        }

        let start: Arc<[u8]> = from.first().cloned().unwrap_or_default();
        let mut piece = Self::default();
        let mut end = None;
        for (key, value) in self.entries.range::<[u8], _>(from_key(&start)) {
            let weight = Self::weight_of(key, value);
            let next_weight = piece.weight + weight + RANGE_WEIGHT + start.len() + key.len();
            if piece.weight > 0 && next_weight > weight_max {
                end = Some(Arc::clone(key));
                break;
            }
            piece.weight += weight;
            piece.entries.insert(Arc::clone(key), value.clone());
        }

        let next = end.clone().map(|end| vec![end]);
        piece.extent = match &self.extent {
            KeyCoverage::Part => KeyCoverage::Part,
            KeyCoverage::Whole | KeyCoverage::Range(..) if start.is_empty() && end.is_none() => {
                self.extent.clone()
            }
            KeyCoverage::Whole | KeyCoverage::Range(..) => KeyCoverage::Range(start, end),
        };
        StateChunk { state: piece, next }
    }

    fn latest(&self) -> Option<Timestamp> {
        self.entries.values().filter_map(V::latest).max()
    }

    fn tidy(&self, tidy: &Tidy<'_>, write: &mut MutationContext<'_>) -> Option<Delta<Self>> {
        let parts = self.entries.iter().filter_map(|(key, value)| {
            value.tidy(tidy, write).map(|delta| Self::part(Arc::clone(key), delta))
        });
        parts.reduce(Delta::merged)
    }
}
