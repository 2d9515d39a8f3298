//! Three-way merge of a changed value with the stored fields that its type does not know.
//!
//! The merge compares the stored bytes with the *known* ones: the same value after its type has read
//! and written it. Fields that only the stored bytes have are unknown to the type.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::wire::canonical::put_header;
use crate::wire::scan::{DEPTH_CAP, elements};

/// Maximum number of field names that are tried one by one.
const NAMES_MAX: usize = 64;

/// Maximum length of a list in which an element is searched that its type has moved.
const SEARCH_LEN_MAX: usize = 1_024;

/// Returns `new` with the unknown fields of `stored`, or `None` if there is nothing to keep.
///
/// `normalize` reads bytes as the type does. The type reads the result as it reads `new`.
pub(super) fn keep_unknown(
    stored: &[u8],
    known: &[u8],
    new: &[u8],
    normalize: fn(&[u8]) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    let run = |allowed| {
        let mut merge = FieldMerge { allowed, names: BTreeSet::new(), out: Vec::new() };
        merge.value([stored, known, new], DEPTH_CAP);
        merge
    };

    let all = run(None);
    if all.out == new {
        return None;
    }

    let expected = normalize(new)?;
    let is_right = |bytes: &[u8]| normalize(bytes).is_some_and(|read| read == expected);
    if is_right(&all.out) {
        return Some(all.out);
    }

    // The type does read some of the fields, for example under an alias.
    let mut harmless = BTreeSet::new();
    for name in all.names.into_iter().take(NAMES_MAX) {
        harmless.insert(name);
        if !is_right(&run(Some(harmless.clone())).out) {
            harmless.remove(name);
        }
    }
    let out = run(Some(harmless)).out;
    is_right(&out).then_some(out)
}

/// Stored, known and new bytes of a value.
type Versions<'a> = [&'a [u8]; 3];

struct FieldMerge<'a> {
    /// Encoded names of the unknown fields to keep, or `None` for all.
    allowed: Option<BTreeSet<&'a [u8]>>,
    /// Encoded names of the unknown fields that were kept.
    names: BTreeSet<&'a [u8]>,
    out: Vec<u8>,
}

impl<'a> FieldMerge<'a> {
    fn value(&mut self, versions @ [stored, known, new]: Versions<'a>, depth: usize) {
        if stored == known || depth == 0 {
            self.out.extend_from_slice(new);
        } else if let [Some(stored), Some(known), Some(new)] = versions.map(entries) {
            self.map(&stored, known.into_iter().collect(), &new, depth - 1);
        } else if known == new {
            // An unchanged part stays as it is, such as a variant that the type reads as `other`.
            self.out.extend_from_slice(stored);
        } else if let [Some(stored), Some(known), Some(new)] = versions.map(list) {
            self.list(&stored, &known, &new, depth - 1);
        } else {
            self.out.extend_from_slice(new);
        }
    }

    fn map(
        &mut self,
        stored: &[(&'a [u8], &'a [u8])],
        known: BTreeMap<&'a [u8], &'a [u8]>,
        new: &[(&'a [u8], &'a [u8])],
        depth: usize,
    ) {
        // A stored field that the new value lacks is kept only if the type does not know it.
        // Otherwise the program has removed it.
        let mut rest: BTreeMap<_, _> = stored.iter().copied().collect();
        let origins: Vec<_> = new.iter().map(|(key, _)| rest.remove(key)).collect();
        let is_allowed = |key| self.allowed.as_ref().is_none_or(|allowed| allowed.contains(key));
        rest.retain(|key, _| is_text(key) && !known.contains_key(key) && is_allowed(*key));

        put_header(&mut self.out, true, new.len() + rest.len());
        for (&(key, new), stored) in new.iter().zip(origins) {
            self.out.extend_from_slice(key);
            match stored.zip(known.get(key)) {
                Some((stored, known)) => self.value([stored, known, new], depth),
                None => self.out.extend_from_slice(new),
            }
        }
        for (name, value) in rest {
            self.names.insert(name);
            self.out.extend([name, value].concat());
        }
    }

    /// Merges a list. An unchanged element is recognized anywhere, and a changed one at its position.
    fn list(&mut self, stored: &[&'a [u8]], known: &[&'a [u8]], new: &[&'a [u8]], depth: usize) {
        // Each known element is the origin of at most one new element. Equal ones pair up in order.
        let mut unused: BTreeMap<&[u8], VecDeque<usize>> = BTreeMap::new();
        for (index, element) in known.iter().enumerate() {
            unused.entry(element).or_default().push_back(index);
        }
        let unchanged: Vec<Option<usize>> =
            new.iter().map(|element| unused.get_mut(element)?.pop_front()).collect();
        let unused: BTreeSet<usize> = unused.into_values().flatten().collect();

        put_header(&mut self.out, false, new.len());
        for (position, (&new, unchanged)) in new.iter().zip(unchanged).enumerate() {
            let is_changed_in_place = || {
                unused.contains(&position)
                    && known.get(position).is_some_and(|old| resembles(old, new))
            };
            let index = match unchanged {
                Some(index) => Some(index),
                None if is_changed_in_place() => Some(position),
                None => None,
            };
            match index.and_then(|index| origin(stored, known, index)) {
                Some((stored, known)) => self.value([stored, known, new], depth),
                None => self.out.extend_from_slice(new),
            }
        }
    }
}

/// Returns the stored and the known bytes of a known element. A set may have changed the order.
fn origin<'a>(
    stored: &[&'a [u8]],
    known: &[&'a [u8]],
    index: usize,
) -> Option<(&'a [u8], &'a [u8])> {
    let element = *known.get(index)?;
    let beside = if stored.len() == known.len() { stored.get(index) } else { None };
    let others = if stored.len() <= SEARCH_LEN_MAX { stored } else { &[] };

    // The element at the same position is tried first, and is also the choice if none agrees.
    let found = beside.into_iter().chain(others).find(|stored| agrees(stored, element, DEPTH_CAP));
    Some((*found.or(beside)?, element))
}

/// Returns true if two values have the same numbers and texts in all fields that both have.
fn agrees(one: &[u8], other: &[u8], depth: usize) -> bool {
    if one == other || depth == 0 {
        return true;
    }
    if let (Some(one), Some(other)) = (entries(one), entries(other)) {
        let other: BTreeMap<_, _> = other.into_iter().collect();
        let agree = |&(key, one)| other.get(key).is_none_or(|other| agrees(one, other, depth - 1));
        return one.iter().all(agree);
    }
    list(one).zip(list(other)).is_some_and(|(one, other)| one.len() == other.len())
}

/// Returns false for structs with several fields that are all different: one has replaced the other.
fn resembles(old: &[u8], new: &[u8]) -> bool {
    let (Some(old), Some(new)) = (entries(old), entries(new)) else { return true };
    let new: BTreeSet<_> = new.into_iter().collect();
    old.len() < 2 || old.iter().any(|entry| new.contains(entry))
}

const fn is_text(value: &[u8]) -> bool {
    matches!(value.first(), Some(0xa0..=0xbf | 0xd9..=0xdb))
}

/// Returns the keys and values of a map, or `None` for another value.
fn entries(value: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let is_map = matches!(value.first(), Some(0x80..=0x8f | 0xde | 0xdf));
    if !is_map {
        return None;
    }
    let all = elements(value)?;
    Some(all.as_chunks().0.iter().map(|&[key, value]| (key, value)).collect())
}

/// Returns the elements of an array, or `None` for another value.
fn list(value: &[u8]) -> Option<Vec<&[u8]>> {
    let is_array = matches!(value.first(), Some(0x90..=0x9f | 0xdc | 0xdd));
    if is_array { elements(value) } else { None }
}
