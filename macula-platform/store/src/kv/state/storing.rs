//! Replicated state machine: applies log entries, and writes snapshots in chunks.

use bytes::Bytes;
use imbl::{OrdSet, Vector};
use macula_core::wire::{body_len, decode};
use macula_platform_raft::ReplicatedState;
use macula_platform_raft::bootstrap::Beginning;
use macula_platform_raft::snapshots::CHUNK_LEN_MAX;
use serde::{Deserialize, Serialize};

use super::super::command::{Event, KeyValue, KvCommandResult, KvRejection, LeaseId, Revision};
use super::super::validate::{event_len, item_len, size};
use super::applying::encode;
use super::log_entry::LoggedCommand;
use super::sessions::ReplicatedSession;
use super::{Lease, State};

/// Size of the page that a chunk fills, in bytes, unless its elements are large.
const PAGE_LEN_MIN: usize = 64 << 10;

/// Part of a page that the file needs beside the elements of a chunk, in bytes.
const PAGE_OVERHEAD_LEN: usize = 256;

/// Maximum number of skipped ranges. The events before an older one are deleted.
const SKIPPED_MAX: usize = 1_024;

/// A chunk of a state. The first is a `Head`.
#[derive(Serialize, Deserialize)]
enum KvSnapshotChunk {
    Head(KvSnapshotHead),
    Sessions(Vec<(u128, ReplicatedSession)>),
    Leases(Vec<(LeaseId, Lease)>),
    Items(Vec<(Bytes, KeyValue)>),
    Events(Vec<Event>),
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
}

impl KvSnapshotHead {
    fn of(state: &State) -> Self {
        let State { index, revision, compacted, origin, unknown, leaders, .. } = *state;
        let skipped = state.skipped.clone();
        Self { index, revision, compacted, origin, unknown, leaders, skipped }
    }

    fn apply_to(self, state: State) -> State {
        let Self { index, revision, compacted, origin, unknown, leaders, skipped } = self;
        State { index, revision, compacted, origin, unknown, leaders, skipped, ..state }
    }
}

/// Groups elements into chunks. The file of snapshots gives each chunk a page whose size is a power of two. So a chunk
/// ends where it fills most of such a page.
fn grouped<T: Serialize>(elements: impl Iterator<Item = T>) -> impl Iterator<Item = Vec<T>> {
    let mut elements =
        elements.map(|element| (body_len(&element).unwrap_or(0), element)).peekable();
    std::iter::from_fn(move || {
        let (mut group, mut len) = (Vec::new(), PAGE_OVERHEAD_LEN);
        while let Some((next_len, element)) = elements.next_if(|(next_len, _)| {
            let page_len = len.next_power_of_two().max(PAGE_LEN_MIN);
            let may_grow = len < page_len - page_len / 8 && len + next_len <= CHUNK_LEN_MAX;
            group.is_empty() || len + next_len <= page_len || may_grow
        }) {
            len += next_len;
            group.push(element);
        }
        (!group.is_empty()).then_some(group)
    })
}

impl State {
    /// Adds a placeholder for the leases that this state may lack.
    fn add_unknown_lease(&mut self, at: Beginning) {
        if let Some(ttl_ms) = at.unknown_ttl_ms {
            self.unknown = at.index;
            self.leases.insert(at.index, Lease::new(ttl_ms, OrdSet::new(), None));
        }
    }
}

impl ReplicatedState for State {
    fn apply(&mut self, index: u64, command: &Bytes) -> Bytes {
        self.index = index;
        match decode::<LoggedCommand>(command) {
            Ok(logged) => {
                let LoggedCommand { is_for_key, is_private, .. } = logged;
                let (request, node) = logged.into();
                let result = self.command(index, &request, node);
                // The id of a lease is the index of its grant.
                if (is_for_key || is_private)
                    && let Some(lease) = self.leases.get_mut(&index)
                {
                    (lease.is_for_key, lease.is_private) = (is_for_key, is_private);
                }
                result
            }
            Err(error) => {
                encode(&KvCommandResult::Refused(KvRejection::Unreadable(error.to_string())))
            }
        }
    }

    fn skip_to(&mut self, index: u64) {
        self.index = index;
        // Each leader begins with an empty entry. Membership changes are counted too, which is
        // harmless: leases then last longer.
        self.leaders += 1;
    }

    fn begin(&mut self, at: Beginning) {
        self.origin = if self.index == 0 { at.index } else { 0 };
        // A watch with a later revision of an earlier cluster reports a gap.
        (self.index, self.revision, self.compacted) = (at.index, at.index, at.index);
        (self.events, self.events_len) = (Vector::new(), 0);
        // The checkpoint of a lease may be older than its last acknowledged keep-alive.
        self.leaders += 1;
        (self.unknown, self.skipped) = (0, Vector::new());
        self.add_unknown_lease(at);
    }

    fn resume(&mut self, at: Beginning) {
        self.skipped.push_back((self.index, at.index));
        (self.index, self.revision) = (at.index, at.index);
        if self.skipped.len() > SKIPPED_MAX
            && let Some((_, end)) = self.skipped.pop_front()
        {
            self.forget_events_to(end);
        }
        self.add_unknown_lease(at);
    }

    fn len_hint(&self) -> u64 {
        self.len + self.events_len + self.sessions.len()
    }

    fn chunks(&self) -> Box<dyn Iterator<Item = Bytes> + Send + '_> {
        let head = KvSnapshotChunk::Head(KvSnapshotHead::of(self));
        let sessions = grouped(self.sessions.iter());
        let leases = grouped(self.leases.iter().map(|(id, lease)| (*id, lease.clone())));
        let items = grouped(self.items.iter().map(|(key, item)| (key.clone(), item.clone())));
        let events = grouped(self.events.iter().cloned());
        let rest = sessions
            .map(KvSnapshotChunk::Sessions)
            .chain(leases.map(KvSnapshotChunk::Leases))
            .chain(items.map(KvSnapshotChunk::Items))
            .chain(events.map(KvSnapshotChunk::Events));
        Box::new(std::iter::once(encode(&head)).chain(rest.map(|chunk| encode(&chunk))))
    }

    fn restore(chunks: &mut dyn Iterator<Item = Bytes>) -> Result<Self, String> {
        let mut state = Self::default();
        for chunk in chunks {
            let chunk = decode(&chunk).map_err(|error| error.to_string())?;
            match chunk {
                KvSnapshotChunk::Head(head) => state = head.apply_to(state),
                KvSnapshotChunk::Sessions(sessions) => {
                    sessions.into_iter().for_each(|(id, one)| state.sessions.put(id, one));
                }
                KvSnapshotChunk::Leases(leases) => state.leases.extend(leases),
                KvSnapshotChunk::Items(items) => {
                    for (key, item) in items {
                        state.len += size(item_len(&key, Some(&item)));
                        state.items.insert(key, item);
                    }
                }
                KvSnapshotChunk::Events(events) => {
                    let more: Vector<Event> = events.into();
                    state.events_len +=
                        more.iter().map(|event| size(event_len(event))).sum::<u64>();
                    state.events.append(more);
                }
            }
        }
        Ok(state)
    }
}
