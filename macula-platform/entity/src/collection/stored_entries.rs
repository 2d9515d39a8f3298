//! Stored bytes of the entries that are still in a state, as after the change from a `Vec`.
//!
//! These entries can have fields that their type does not know, and their rows have to keep those. But serde shows a collection
//! only the decoded entries. So the state is encoded twice before its first handler. In the first pass, each such collection
//! writes a marker, whose path then leads to its stored bytes. In the second pass, the collections take those in the same order.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use macula_core::wire::{self, SerializeError};

use super::link::with_references;

/// Beginning of a marker. The number of its collection follows.
const MARKER_PREFIX: &str = "$macula.entries/";

/// Number of levels of a state in which markers are searched.
const DEPTH_MAX: usize = 128;

tokio::task_local! {
    /// Set while a state is decoded. Becomes true once a collection has found entries in it.
    static HAS_ENTRIES: Cell<bool>;

    static PASS: RefCell<EncodingPass>;
}

struct EncodingPass {
    /// Number of the collections without rows that the pass has met.
    count: usize,
    /// `None` in the first pass.
    stored: Option<StoredParts>,
}

/// Parts of the stored state from which each collection may have been decoded, by its number.
type StoredParts = BTreeMap<usize, Vec<Bytes>>;

/// Task of a collection without rows in a pass.
pub(super) struct PassStep {
    /// Text that the collection writes in place of its entries.
    pub(super) marker: String,
    /// The collection as it is stored, which replaces what the collection has got before. A renamed one has several candidates.
    pub(super) candidates: Vec<Bytes>,
}

/// Runs the decoding of a state. Also returns true if one of its collections has entries in the state.
#[doc(hidden)]
pub fn noticing_entries<T>(decode: impl FnOnce() -> T) -> (T, bool) {
    HAS_ENTRIES.sync_scope(Cell::new(false), || {
        let decoded = decode();
        (decoded, HAS_ENTRIES.with(Cell::get))
    })
}

/// Gives the collections of a state the bytes from which it was just decoded, so that their rows keep unknown fields.
///
/// # Errors
///
/// Those of `encode_state`.
#[doc(hidden)]
pub fn keep_stored_entries(
    stored: &[u8],
    encode_state: &dyn Fn() -> Result<Bytes, SerializeError>,
) -> Result<(), SerializeError> {
    let marked = run_pass(None, encode_state)?;
    let mut found = BTreeMap::new();
    find_stored(&marked, stored, DEPTH_MAX, &mut found);
    run_pass(Some(found), encode_state).map(drop)
}

/// Reverses [`keep_stored_entries`], for a state that is overwritten.
///
/// # Errors
///
/// Those of `encode_state`.
#[doc(hidden)]
pub fn forget_stored_entries(
    encode_state: &dyn Fn() -> Result<Bytes, SerializeError>,
) -> Result<(), SerializeError> {
    run_pass(None, encode_state).map(drop)
}

/// Notes that a collection is decoded from its entries.
pub(super) fn note_entries() {
    HAS_ENTRIES.try_with(|has_entries| has_entries.set(true)).unwrap_or_default();
}

/// Returns the task of the next collection without rows; `None` in any other encoding.
pub(super) fn next_step() -> Option<PassStep> {
    let step = PASS.try_with(|pass| {
        let mut pass = pass.borrow_mut();
        let number = pass.count;
        pass.count += 1;
        let stored = pass.stored.as_mut().and_then(|stored| stored.remove(&number));
        PassStep {
            marker: format!("{MARKER_PREFIX}{number}"),
            candidates: stored.unwrap_or_default(),
        }
    });
    step.ok()
}

fn run_pass(
    stored: Option<StoredParts>,
    encode_state: &dyn Fn() -> Result<Bytes, SerializeError>,
) -> Result<Bytes, SerializeError> {
    PASS.sync_scope(EncodingPass { count: 0, stored }.into(), || with_references(encode_state))
}

/// Collects the stored parts that have the paths of markers.
fn find_stored(marked: &[u8], stored: &[u8], depth: usize, found: &mut StoredParts) {
    let Some(depth) = depth.checked_sub(1) else { return };
    if memchr::memmem::find(marked, MARKER_PREFIX.as_bytes()).is_none() {
        return;
    }

    if let [Some(marked), Some(stored)] = [marked, stored].map(wire::map_entries) {
        let mut unmatched = BTreeMap::from_iter(stored);
        let mut renamed = Vec::new();
        for (name, marked) in marked {
            match unmatched.remove(name) {
                Some(stored) => find_stored(marked, stored, depth, found),
                None => renamed.push(marked),
            }
        }

        // The type may have read such a field under an alias.
        for marked in renamed {
            unmatched.values().for_each(|stored| find_stored(marked, stored, depth, found));
        }
    } else if let [Some(marked), Some(stored)] = [marked, stored].map(wire::list_elements) {
        for (marked, stored) in marked.into_iter().zip(stored) {
            find_stored(marked, stored, depth, found);
        }
    } else if let Some(number) = number_in(marked)
        // A text of a user can look like a marker, but is stored as it is written.
        && marked != stored
    {
        found.entry(number).or_default().push(Bytes::copy_from_slice(stored));
    }
}

fn number_in(marker: &[u8]) -> Option<usize> {
    wire::decode::<&str>(marker).ok()?.strip_prefix(MARKER_PREFIX)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{DEPTH_MAX, MARKER_PREFIX, StoredParts, find_stored};
    use crate::rows::record::encode;

    #[test]
    fn collections_in_a_list_get_the_stored_parts_at_their_positions() {
        let marked = encode(&[1, 0].map(|number| format!("{MARKER_PREFIX}{number}")));
        let mut found = StoredParts::new();
        find_stored(&marked, &encode(&[[7], [8]]), DEPTH_MAX, &mut found);
        assert_eq!(found, [(0, vec![encode(&[8])]), (1, vec![encode(&[7])])].into());
    }

    #[test]
    fn stored_text_that_looks_like_a_marker_is_no_collection() {
        let text = encode(&format!("{MARKER_PREFIX}0"));
        let mut found = StoredParts::new();
        find_stored(&text, &text, DEPTH_MAX, &mut found);
        assert_eq!(found, StoredParts::new());
    }
}
