//! Three-way merge of a changed value with the stored fields that its type does not know.
//!
//! The merge compares the stored bytes with the *known* ones: the same value after its type has read
//! and written it. Fields that only the stored bytes have are unknown to the type.
//!
//! Unknown fields belong to a field of a struct, or to a key of a map. An element of a list has no such name,
//! so `lists` looks for its origin. Where the bytes leave the origin open, the merge names the unknown field that is at stake.

mod lists;

use std::collections::{BTreeMap, BTreeSet};

use self::lists::{ElementOrigins, StoredElements};
use crate::wire::canonical::put_header;
use crate::wire::error::SerializeError;
use crate::wire::scan::{DEPTH_CAP, elements};

/// Maximum number of decodings in a search for the fields that a type reads. Beyond it, the search fails and drops nothing.
const TRIALS_MAX: usize = 512;

/// Encoded text that no program stores.
const FOREIGN_TEXT: &[u8] = b"\xa8\0unknown";

/// Function that reads bytes as a type does, and returns their normal form.
type NormalizeFn = fn(&[u8]) -> Option<Vec<u8>>;

/// Result of [`keep_unknown`].
pub(super) struct MergedValue<'a> {
    /// The new bytes with the unknown fields, or `None` if there is nothing to keep.
    pub(super) bytes: Option<Vec<u8>>,
    /// Encoded name of a field with unknown data, which `bytes` may have dropped or given to the wrong element of a list.
    pub(super) misplaced: Option<&'a [u8]>,
}

/// Adds the unknown fields of `stored` to `new`. The type reads the result as it reads `new`.
pub(super) fn keep_unknown<'a>(
    stored: &'a [u8],
    known: &'a [u8],
    new: &'a [u8],
    normalize: NormalizeFn,
) -> Result<MergedValue<'a>, SerializeError> {
    let versions = [stored, known, new];
    let all = FieldMerge::run(versions, None);

    // A part can differ from the known bytes although the type reads it, for example under an alias.
    let mut doubtful = all.doubtful.iter();
    let unknown =
        doubtful.by_ref().take(TRIALS_MAX).find(|(_, part)| is_ignored(stored, part, normalize));
    let misplaced = unknown.or_else(|| doubtful.next()).map(|(field, _)| field.name);

    Ok(MergedValue { bytes: readable_merge(all, versions, normalize)?, misplaced })
}

/// Returns the result of a merge, without the fields that would change how the type reads it.
fn readable_merge<'a>(
    all: FieldMerge<'a>,
    versions @ [_, _, new]: Versions<'a>,
    normalize: NormalizeFn,
) -> Result<Option<Vec<u8>>, SerializeError> {
    if all.out == new {
        return Ok(None);
    }

    let Some(expected) = normalize(new) else { return Ok(None) };
    let is_right = |bytes: &[u8]| normalize(bytes).is_some_and(|read| read == expected);
    if is_right(&all.out) {
        return Ok(Some(all.out));
    }

    // The type does read some of the fields, for example under an alias. A group with such a name is halved.
    let names = Vec::from_iter(all.names);
    let mut groups = vec![names.as_slice()];
    let mut harmless = BTreeSet::new();
    for _ in 0..TRIALS_MAX {
        let Some(group) = groups.pop() else {
            let out = FieldMerge::run(versions, Some(harmless)).out;
            return Ok(is_right(&out).then_some(out));
        };

        let allowed = harmless.iter().chain(group).copied().collect();
        if is_right(&FieldMerge::run(versions, Some(allowed)).out) {
            harmless.extend(group);
        } else if group.len() > 1 {
            let (first, second) = group.split_at(group.len() / 2);
            groups.extend([second, first]);
        }
    }

    Err(SerializeError(
        "its type reads so many stored names under other ones that the unknown fields cannot be found. Nothing was stored. To \
         drop all unknown fields, write the whole value once: in an entity, call `cx.overwrite_state()`"
            .to_owned(),
    ))
}

/// Returns true if the type reads the same value whatever stands in `part`, which is a slice of `stored`.
fn is_ignored(stored: &[u8], part: &[u8], normalize: NormalizeFn) -> bool {
    debug_assert!(stored.as_ptr_range().contains(&part.as_ptr()), "the part is not stored");
    let (before, rest) = stored.split_at(part.as_ptr().addr() - stored.as_ptr().addr());
    let (_, after) = rest.split_at(part.len());

    let replaced = normalize(&[before, FOREIGN_TEXT, after].concat());
    replaced.is_some() && replaced == normalize(stored)
}

/// Stored, known and new bytes of a value.
type Versions<'a> = [&'a [u8]; 3];

/// Field of a value. The elements of a list count as one field.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NestedField<'a> {
    /// Number of levels that may follow below the field.
    depth: usize,
    /// Encoded name. Empty above the first map.
    name: &'a [u8],
}

impl<'a> NestedField<'a> {
    const fn field(self, name: &'a [u8]) -> Self {
        Self { depth: self.depth - 1, name }
    }

    const fn element(self) -> Self {
        self.field(self.name)
    }
}

#[derive(Default)]
struct FieldMerge<'a> {
    /// Encoded names of the unknown fields to keep, or `None` for all.
    allowed: Option<BTreeSet<&'a [u8]>>,
    /// Encoded names of the unknown fields that were kept.
    names: BTreeSet<&'a [u8]>,
    /// Stored parts that the known bytes lack, in elements whose fate is open. Has one example of each field.
    doubtful: BTreeMap<NestedField<'a>, &'a [u8]>,
    out: Vec<u8>,
}

impl<'a> FieldMerge<'a> {
    fn run(versions: Versions<'a>, allowed: Option<BTreeSet<&'a [u8]>>) -> Self {
        let mut merge = Self { allowed, ..Self::default() };
        merge.value(versions, NestedField { depth: DEPTH_CAP, name: &[] });
        merge
    }

    fn value(&mut self, versions @ [stored, known, new]: Versions<'a>, within: NestedField<'a>) {
        if stored == known || within.depth == 0 {
            self.out.extend_from_slice(new);
        } else if let [Some(stored), Some(known), Some(new)] = versions.map(entries) {
            self.map(&stored, known.into_iter().collect(), &new, within);
        } else if known == new {
            // An unchanged part stays as it is, such as a variant that the type reads as `other`.
            self.out.extend_from_slice(stored);
        } else if let [Some(stored), Some(known), Some(new)] = versions.map(list) {
            self.list(&stored, &known, &new, within.element());
        } else {
            self.out.extend_from_slice(new);
        }
    }

    fn map(
        &mut self,
        stored: &[(&'a [u8], &'a [u8])],
        known: BTreeMap<&'a [u8], &'a [u8]>,
        new: &[(&'a [u8], &'a [u8])],
        within: NestedField<'a>,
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
                Some((stored, known)) => self.value([stored, known, new], within.field(key)),
                None => self.out.extend_from_slice(new),
            }
        }
        for (name, value) in rest {
            self.names.insert(name);
            self.out.extend([name, value].concat());
        }
    }

    fn list(
        &mut self,
        stored: &[&'a [u8]],
        known: &[&'a [u8]],
        new: &[&'a [u8]],
        within: NestedField<'a>,
    ) {
        let elements = StoredElements::pair(stored, known);
        let origins = ElementOrigins::find(&elements, known, new);
        for element in origins.doubtful {
            self.doubt(element.stored, element.known, within);
        }

        put_header(&mut self.out, false, new.len());
        for (&new, origin) in new.iter().zip(origins.of_new) {
            match origin {
                Some(origin) => self.value([origin.stored, origin.known, new], within),
                None => self.out.extend_from_slice(new),
            }
        }
    }

    /// Notes the parts of a stored value that may be unknown: fields that the known value lacks, and variants with another name.
    fn doubt(&mut self, stored: &'a [u8], known: &'a [u8], within: NestedField<'a>) {
        if stored == known || within.depth == 0 {
            return;
        }

        if let (Some(stored), Some(known)) = (entries(stored), entries(known)) {
            let known: BTreeMap<_, _> = known.into_iter().collect();
            for (name, stored) in stored {
                match known.get(name) {
                    Some(known) => self.doubt(stored, known, within.field(name)),
                    None if is_text(name) => drop(self.doubtful.insert(within.field(name), stored)),
                    None => {}
                }
            }
        } else if let (Some(stored), Some(known)) = (list(stored), list(known)) {
            for element in StoredElements::pair(&stored, &known).all() {
                self.doubt(element.stored, element.known, within.element());
            }
        } else if is_text(stored) && is_text(known) {
            self.doubtful.insert(within, stored);
        }
    }
}

const fn is_text(value: &[u8]) -> bool {
    matches!(value.first(), Some(0xa0..=0xbf | 0xd9..=0xdb))
}

/// Returns the keys and values of a map, or `None` for another value.
#[must_use]
pub fn entries(value: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let is_map = matches!(value.first(), Some(0x80..=0x8f | 0xde | 0xdf));
    if !is_map {
        return None;
    }
    let all = elements(value)?;
    Some(all.as_chunks().0.iter().map(|&[key, value]| (key, value)).collect())
}

/// Returns the elements of an array, or `None` for another value.
#[must_use]
pub fn list(value: &[u8]) -> Option<Vec<&[u8]>> {
    let is_array = matches!(value.first(), Some(0x90..=0x9f | 0xdc | 0xdd));
    if is_array { elements(value) } else { None }
}
