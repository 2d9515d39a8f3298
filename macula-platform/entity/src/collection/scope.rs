//! Connection of collections to the turn in whose task they are used.
//!
//! A collection can be anywhere in a state, and only `serde` visits all of those places. So a collection finds its turn in a
//! task-local, and hands over its changes while the state is encoded.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::wire::{self, SerializeError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::link::{LinkWatch, RowLink, WatchedLinks, with_references};
use crate::address::EntityAddress;
use crate::error::Error;
use crate::limits::{ENTRIES_LEN_MAX, ENTRY_LEN_MAX, MESSAGES_MAX, PAGE_ROWS};
use crate::rows::own::{OwnRows, RangeEnd, RowActions, RowWrite};
use crate::rows::reference::{self, CollectionRef, CollectionType, entry_key, index_key};
use crate::rows::usage::{self, signed};
use crate::turn::{EntityTurn, TurnOutcome};

/// Number of dropped entries up to which the turn deletes their rows itself. More are left to the upkeep.
const DELETED_AT_ONCE_MAX: u64 = MESSAGES_MAX as u64 / 2;

tokio::task_local! {
    static TURN: RefCell<TurnCollections>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EncodingPhase {
    /// An encoding, for example of a reply, changes nothing.
    Handler,
    State,
    Entries,
}

#[derive(Debug)]
pub(crate) struct TurnCollections {
    address: EntityAddress,
    number: u64,
    state_before: Option<Bytes>,
    rows: Option<Arc<OwnRows>>,
    free_collections: usize,
    phase: EncodingPhase,
    /// Present once the encoding of the state has met a collection.
    stored: Option<Box<StoredCollections>>,
    links: WatchedLinks,
    /// Error that the turn gets in place of the handler's, which has only its text.
    failure: Option<Box<Error>>,
}

#[derive(Debug, Default)]
struct StoredCollections {
    /// References of the earlier state that the encoding has not met yet.
    unused: BTreeSet<CollectionRef>,
    /// References that the new state must have.
    references: BTreeSet<CollectionRef>,
    actions: RowActions,
    written_len: usize,
}

/// Changes of one collection since it was last stored.
#[derive(Debug)]
pub(super) struct CollectionChanges {
    pub(super) of: CollectionType,
    pub(super) start: u64,
    pub(super) len: u64,
    /// Writes, with the keys that their entries have within the collection.
    pub(super) writes: Vec<RowWrite>,
    /// Length of the key and the value of each stored entry that the writes replace or delete.
    pub(super) replaced_lens: Vec<usize>,
}

/// Runs the encoding of the state after a handler. The changes of its collections become part of the turn.
#[doc(hidden)]
pub fn store_collections<T>(encode_state: impl FnOnce() -> T) -> T {
    with_turn(|turn| turn.phase = EncodingPhase::State);
    let encoded = with_references(encode_state);
    with_turn(|turn| turn.phase = EncodingPhase::Handler);
    encoded
}

impl TurnCollections {
    pub(crate) fn new(turn: &EntityTurn) -> Self {
        Self {
            address: turn.address.clone(),
            number: turn.number,
            state_before: turn.state.clone(),
            rows: turn.rows.clone().filter(|rows| !rows.collections.is_empty()),
            free_collections: turn.free_collections,
            phase: EncodingPhase::Handler,
            stored: None,
            links: WatchedLinks::default(),
            failure: None,
        }
    }

    /// Runs a handler, and adds the changes of its collections to its outcome.
    pub(crate) fn scope(
        mut self,
        links: &mut WatchedLinks,
        handler: impl Future<Output = Result<TurnOutcome, Error>>,
    ) -> impl Future<Output = Result<Box<TurnOutcome>, Error>> {
        self.links = std::mem::take(links);
        TURN.scope(self.into(), async {
            // An outcome is large, and moves many times on its way to a commit.
            let result = handler.await.map(Box::new);
            TURN.with(|turn| {
                let mut turn = turn.borrow_mut();
                let result = turn.finish(result);
                turn.links.prune();
                *links = std::mem::take(&mut turn.links);
                result
            })
        })
    }

    fn finish(
        &mut self,
        result: Result<Box<TurnOutcome>, Error>,
    ) -> Result<Box<TurnOutcome>, Error> {
        match self.failure.take().map(|failure| *failure) {
            // The handler may have taken the failed read for an absent entry, so even its success does not count.
            Some(Error::Unavailable(reason)) => return Ok(TurnOutcome::interrupted(reason).into()),
            Some(error) => return Err(error),
            None => {}
        }

        let mut outcome = result?;
        let has_collections = self.stored.is_some() || self.rows.is_some();
        if outcome.state.is_none() || !has_collections {
            return Ok(outcome);
        }

        // The host deletes each collection whose reference it does not find.
        let kept = reference::all_in(outcome.state.as_deref());
        self.check_released(&kept)?;
        if let Some(stored) = self.stored.take() {
            if !stored.references.is_subset(&kept) {
                return Err(self.misuse("a collection is hidden by a custom encoding of the state"));
            }
            outcome.actions.rows = Some(Box::new(stored.actions));
        }
        Ok(outcome)
    }

    /// Checks that the handler has dropped each collection that the new state lacks.
    fn check_released(&mut self, kept: &BTreeSet<CollectionRef>) -> Result<(), Error> {
        let Some(rows) = &self.rows else { return Ok(()) };
        let kept_ids = kept.iter().map(|reference| reference.id).collect();
        let released = &rows.collections - &kept_ids;

        if self.links.release(&released) {
            return Err(self.misuse(
                "a collection has left the state and is still in use, but its entries would be deleted: read them with \
                 `range(..).first(count)`, pass on that page, and drop the collection",
            ));
        }
        Ok(())
    }

    fn add(
        &mut self,
        before: Option<CollectionRef>,
        changes: CollectionChanges,
    ) -> Result<Option<CollectionRef>, Error> {
        let CollectionChanges { of, start, len, writes, replaced_lens } = changes;
        let mut after = match before {
            Some(before) => CollectionRef { start, len, ..before },
            None if writes.is_empty() => return Ok(None),
            None => CollectionRef { of, id: self.new_id(), start, len, revision: 0 },
        };
        if !writes.is_empty() {
            after.revision += 1;
        }

        let is_foreign = before.is_some_and(|before| self.rows_of(before).is_none());
        let stored = self.stored.get_or_insert_with(|| {
            let unused = reference::all_in(self.state_before.as_deref());
            Box::new(StoredCollections { unused, ..StoredCollections::default() })
        });
        if is_foreign || before.is_some_and(|before| !stored.unused.remove(&before)) {
            return Err(self.misuse(
                "a collection in the state comes from another state: get its entries with a request that returns a page",
            ));
        }
        stored.references.insert(after);

        // The quota counts whole keys.
        let row_len = usage::of_own_row(&self.address, &entry_key(after.id, ""));
        match before {
            Some(before) => stored.drop_oldest(before, start, row_len),
            None => {
                stored.actions.created.push(after.id);
                self.free_collections -= 1;
            }
        }
        for replaced_len in replaced_lens {
            stored.actions.growth -= signed(row_len + replaced_len);
        }
        for (entry, value) in writes {
            if let Some(value) = &value {
                stored.actions.growth += signed(row_len + entry.len() + value.len());
            }
            stored.write(entry_key(after.id, &entry), value);
        }

        if stored.written_len > ENTRIES_LEN_MAX {
            return Err(Error::Full(format!(
                "a request may write {ENTRIES_LEN_MAX} bytes to the collections of {}: add the rest in further requests",
                self.address
            )));
        }
        Ok(Some(after))
    }

    /// Returns an id that no other collection has had. A simulation gets the same one in each run.
    fn new_id(&self) -> u64 {
        let count = self.stored.as_ref().map_or(0, |stored| stored.references.len());
        let now = TokioClock.since_epoch();
        let hash =
            blake3::hash(format!("{} {now:?} {} {count}", self.address, self.number).as_bytes());
        hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
    }

    fn rows_of(&self, collection: CollectionRef) -> Option<&Arc<OwnRows>> {
        self.rows.as_ref().filter(|rows| rows.collections.contains(&collection.id))
    }

    fn misuse(&self, problem: &str) -> Error {
        Error::Failed(format!("the state of {} cannot be stored: {problem}", self.address))
    }
}

impl StoredCollections {
    fn write(&mut self, key: String, value: Option<Bytes>) {
        self.written_len += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.actions.writes.insert(key, value);
    }

    /// Deletes the stored entries of a log before its new start.
    fn drop_oldest(&mut self, before: CollectionRef, start: u64, row_len: usize) {
        let end = start.min(before.end());
        let count = end - before.start;
        if count > DELETED_AT_ONCE_MAX {
            self.actions.garbage.insert(before.id, end);
        } else {
            for index in before.start..end {
                self.write(entry_key(before.id, &index_key(index)), None);
            }
        }

        // The entries were not read, so only their keys are credited. The next measurement of the tenant finds the rest.
        self.actions.growth -= count.cast_signed() * signed(row_len);
    }
}

fn with_turn<T>(change: impl FnOnce(&mut TurnCollections) -> T) -> Option<T> {
    TURN.try_with(|turn| change(&mut turn.borrow_mut())).ok()
}

/// Lets the running turn watch a new link.
pub(super) fn watch(id: u64) -> Option<Arc<LinkWatch>> {
    with_turn(|turn| turn.links.add(id))
}

/// Keeps the first error of a turn.
pub(super) fn note_failure(error: &Error) {
    with_turn(|turn| {
        turn.failure.get_or_insert_with(|| error.clone().into());
    });
}

/// Adds the changes of a collection to the turn, if its state is being stored. Returns the new reference in that case.
pub(super) fn store(
    before: Option<CollectionRef>,
    changes: &dyn Fn() -> Result<CollectionChanges, Error>,
) -> Result<Option<CollectionRef>, Error> {
    let begin = |turn: &mut TurnCollections| {
        match turn.phase {
        EncodingPhase::State if before.is_some() || turn.free_collections > 0 => {
            turn.phase = EncodingPhase::Entries;
            Ok(true)
        }
        // The reference would leave the state, and the host would delete the rows.
        EncodingPhase::Entries if before.is_some() => {
            Err(turn.misuse(
                "a stored collection cannot move into an entry of another one: read its entries, and store those",
            ))
        }
        _ => Ok(false),
    }
    };
    if !with_turn(begin).unwrap_or(Ok(false)).inspect_err(note_failure)? {
        return Ok(None);
    }

    let changes = changes();
    let end = |turn: &mut TurnCollections| {
        turn.phase = EncodingPhase::State;
        turn.add(before, changes?)
    };
    with_turn(end).unwrap_or(Ok(None)).inspect_err(note_failure)
}

pub(super) fn encode_entry<T: Serialize + DeserializeOwned>(entry: &T) -> Result<Bytes, Error> {
    // An entry without a row is a part of its state, and may have a stored collection. `store` refuses to make that a row.
    check_entry(with_references(|| wire::encode_lossless(entry, None)))
}

/// Returns an encoded entry, if it can be a row.
pub(super) fn check_entry(encoded: Result<Bytes, SerializeError>) -> Result<Bytes, Error> {
    let encoded = encoded.map_err(|error| {
        Error::Failed(format!("an entry of a collection cannot be encoded: {error}"))
    })?;
    if encoded.len() > ENTRY_LEN_MAX {
        return Err(Error::Full(format!(
            "an entry of a collection has {} bytes, and at most {ENTRY_LEN_MAX} are allowed: split it",
            encoded.len()
        )));
    }
    Ok(encoded)
}

pub(super) fn decode_entry<T: DeserializeOwned>(key: &str, entry: &[u8]) -> Result<T, Error> {
    wire::decode(entry).map_err(|error| {
        Error::Undecodable(format!(
            "the entry {key:?} of a collection cannot be decoded, and is kept: {error}"
        ))
    })
}

/// Returns the stored value of an entry.
pub(super) async fn read_entry(link: &RowLink, key: &str) -> Result<Option<Bytes>, Error> {
    rows_of(link)?.read(&entry_key(link.reference.id, key)).await.inspect_err(note_failure)
}

/// Returns up to `count` stored entries from one end of a range of keys, beginning at that end.
pub(super) async fn read_entries(
    link: &RowLink,
    mut keys: Range<String>,
    end: RangeEnd,
    count: usize,
) -> Result<Vec<(String, Bytes)>, Error> {
    let rows = rows_of(link)?;
    let prefix_len = entry_key(link.reference.id, "").len();

    let mut entries = Vec::new();
    let mut len = 0;
    while entries.len() < count && !keys.is_empty() {
        let missing = count - entries.len();
        let page = rows.take_page(&mut keys, end, missing.min(PAGE_ROWS)).await;
        for (mut key, value) in page.inspect_err(note_failure)?.into_iter().take(missing) {
            len += key.len() + value.len();
            entries.push((key.split_off(prefix_len), value));
        }

        if len > ENTRIES_LEN_MAX {
            return Err(Error::Invalid(format!(
                "a page of a collection may have {ENTRIES_LEN_MAX} bytes: ask for fewer entries"
            )));
        }
    }
    Ok(entries)
}

fn rows_of(link: &RowLink) -> Result<Arc<OwnRows>, Error> {
    let rows = with_turn(|turn| turn.rows_of(link.reference).cloned());
    rows.flatten().ok_or_else(|| link.refuse_read())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EntityMap;

    #[tokio::test]
    async fn turn_fails_if_the_encoding_of_the_state_hides_a_collection() {
        let turn = TurnCollections {
            address: EntityAddress::new("cart", "a").unwrap(),
            number: 1,
            state_before: None,
            rows: None,
            free_collections: 1,
            phase: EncodingPhase::Handler,
            stored: None,
            links: WatchedLinks::default(),
            failure: None,
        };
        let handler = async {
            let map = EntityMap::<String, u8>::from_iter([("key".to_owned(), 1)]);
            let encoded = store_collections(|| wire::encode(&map)).unwrap();
            // The reversed bytes stand for a compression.
            let state: Bytes = encoded.iter().rev().copied().collect();
            Ok(TurnOutcome { state: Some(state), ..TurnOutcome::default() })
        };

        let mut links = WatchedLinks::default();
        let error = turn.scope(&mut links, handler).await.unwrap_err();
        let text = "the state of cart/a cannot be stored: a collection is hidden by a custom encoding of the state";
        assert_eq!(error, Error::Failed(text.to_owned()));
    }
}
