//! Snapshots of the state, in chunks.
//!
//! A state without shared entries is written in the form that all releases read. Any other state is written with the bytes
//! that its keys and events have in memory.

use bytes::Bytes;
use imbl::Vector;
use macula_core::wire::{BodyError, body_len, decode};
use macula_platform_raft::snapshots::CHUNK_LEN_MAX;
use serde::{Deserialize, Serialize};

use super::item::{ItemView, StoredItem};
use super::purges::PurgeProgress;
use super::results::encode;
use super::sessions::ReplicatedSession;
use super::{Lease, State};
use crate::kv::command::{Event, KeyValue, LeaseId, Revision};
use crate::kv::validate::size;

/// Size of the page that a chunk fills, in bytes, unless its elements are large.
const PAGE_LEN_MIN: usize = 64 << 10;

/// Part of a page that the file needs beside the elements of a chunk, in bytes.
const PAGE_OVERHEAD_LEN: usize = 256;

/// A chunk of a state. The first is a `Head`.
#[derive(Serialize, Deserialize)]
enum KvSnapshotChunk<I, E> {
    Head(KvSnapshotHead),
    /// Offset of the positions. Earlier releases would ignore a field of the head, but refuse this chunk.
    SharedEntries(u64),
    Sessions(Vec<(u128, ReplicatedSession)>),
    Leases(Vec<(LeaseId, Lease)>),
    Items(Vec<I>),
    Events(Vec<E>),
    PackedItems(Vec<StoredItem>),
    PackedEvents(Vec<StoredItem>),
}

/// Borrowed form of an [`Event`], with the same encoding.
#[derive(Serialize)]
struct KvEventView<'a> {
    revision: Revision,
    #[serde(with = "serde_bytes")]
    key: &'a [u8],
    item: Option<ItemView<'a>>,
}

/// The fields of a [`State`] that have no chunks of their own.
#[derive(Serialize, Deserialize)]
struct KvSnapshotHead {
    index: u64,
    revision: Revision,
    compacted: Revision,
    #[serde(default)]
    origin: Revision,
    #[serde(default)]
    unknown: LeaseId,
    #[serde(default)]
    leaders: u64,
    #[serde(default, skip_serializing_if = "Vector::is_empty")]
    skipped: Vector<(Revision, Revision)>,
    #[serde(default, skip_serializing_if = "PurgeProgress::is_empty")]
    purges: PurgeProgress,
}

impl KvSnapshotHead {
    fn of(state: &State) -> Self {
        let State { index, revision, compacted, origin, unknown, leaders, purges, .. } = *state;
        let skipped = state.skipped.clone();
        Self { index, revision, compacted, origin, unknown, leaders, skipped, purges }
    }

    fn apply_to(self, state: State) -> State {
        let Self { index, revision, compacted, origin, unknown, leaders, skipped, purges } = self;
        State { index, revision, compacted, origin, unknown, leaders, skipped, purges, ..state }
    }
}

/// Groups elements into chunks. The file of snapshots gives each chunk a page whose size is a power of two. So a chunk
/// ends where it fills most of such a page.
fn grouped<T: Serialize>(elements: impl Iterator<Item = T>) -> impl Iterator<Item = Vec<T>> {
    let mut elements =
        elements.map(|element| (body_len(&element).unwrap_or(0), element)).peekable();
    std::iter::from_fn(move || {
        let mut group = Vec::new();
        let mut len = PAGE_OVERHEAD_LEN;
        while let Some((next_len, element)) =
            elements.next_if(|(next_len, _)| group.is_empty() || fits_chunk(len, *next_len))
        {
            len += next_len;
            group.push(element);
        }
        (!group.is_empty()).then_some(group)
    })
}

/// Returns true if a chunk of `len` bytes takes an element of `next_len` bytes.
fn fits_chunk(len: usize, next_len: usize) -> bool {
    let page_len = len.next_power_of_two().max(PAGE_LEN_MIN);
    // A chunk that would waste more than an eighth of its page moves to a larger one.
    let may_grow = len < page_len - page_len / 8 && len + next_len <= CHUNK_LEN_MAX;
    len + next_len <= page_len || may_grow
}

/// Encodes a state.
pub(super) fn write(state: &State) -> impl Iterator<Item = Bytes> + Send {
    let data: Box<dyn Iterator<Item = _> + Send> = if state.has_shared_entries() {
        let items = grouped(state.items.iter_from(&[])).map(KvSnapshotChunk::PackedItems);
        let events = grouped(state.events.iter().cloned()).map(KvSnapshotChunk::PackedEvents);
        Box::new(
            [KvSnapshotChunk::SharedEntries(state.offset)].into_iter().chain(items).chain(events),
        )
    } else {
        let items = state.items.views().map(|(key, item)| (serde_bytes::Bytes::new(key), item));
        let events = state.events.iter().map(|event| {
            let item = (!event.is_deletion()).then(|| event.view());
            KvEventView { revision: event.revision(), key: event.key(), item }
        });
        Box::new(
            grouped(items)
                .map(KvSnapshotChunk::Items)
                .chain(grouped(events).map(KvSnapshotChunk::Events)),
        )
    };

    let leases = state.leases.iter().map(|(id, lease)| (*id, lease.clone()));
    std::iter::once(KvSnapshotChunk::Head(KvSnapshotHead::of(state)))
        .chain(grouped(state.sessions.iter()).map(KvSnapshotChunk::Sessions))
        .chain(grouped(leases).map(KvSnapshotChunk::Leases))
        .chain(data)
        .map(|chunk| encode(&chunk))
}

/// Decodes a state.
pub(super) fn read(chunks: &mut dyn Iterator<Item = Bytes>) -> Result<State, BodyError> {
    let mut state = State::default();
    for chunk in chunks {
        match decode::<KvSnapshotChunk<(Bytes, KeyValue), Event>>(&chunk)? {
            KvSnapshotChunk::Head(head) => state = head.apply_to(state),
            KvSnapshotChunk::SharedEntries(offset) => state.offset = offset,
            KvSnapshotChunk::Sessions(sessions) => {
                sessions.into_iter().for_each(|(id, one)| state.sessions.put(id, one));
            }
            KvSnapshotChunk::Leases(leases) => state.leases.extend(leases),
            KvSnapshotChunk::Items(items) => {
                add_items(&mut state, items.iter().map(|(key, item)| StoredItem::of(key, item)));
            }
            KvSnapshotChunk::Events(events) => {
                let pack = |Event { revision, key, item }| match item {
                    Some(item) => StoredItem::of(&key, &item),
                    None => StoredItem::deletion(&key, revision),
                };
                add_events(&mut state, events.into_iter().map(pack));
            }
            KvSnapshotChunk::PackedItems(items) => add_items(&mut state, items),
            KvSnapshotChunk::PackedEvents(events) => add_events(&mut state, events),
        }
    }
    Ok(state)
}

fn add_items(state: &mut State, items: impl IntoIterator<Item = StoredItem>) {
    for item in items {
        state.len += size(item.len());
        state.items.apply(&item);
    }
}

fn add_events(state: &mut State, events: impl IntoIterator<Item = StoredItem>) {
    for event in events {
        state.events_len += size(event.len());
        // The last event of a key shares its memory with the key.
        let current = state.items.get(event.key()).filter(|current| *current == event);
        state.events.push_back(current.unwrap_or(event));
    }
}
