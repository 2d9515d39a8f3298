//! Notes by which a projection tells a log that an operator has exported and put back from one that a handler has replaced.
//!
//! A repair can also *renumber* a log, by giving it a lower start. The log then drops entries and reaches its earlier start, so
//! only the repair itself sees that. It knows no types, and the new log has no id. So its notes name a log by its path in the state.

use std::collections::BTreeMap;
use std::ops::Range;

use macula_core::wire;
use serde::{Deserialize, Serialize};

use crate::limits::COLLECTIONS_MAX;
use crate::rows::reference::{self, CollectionType};
use crate::state_version::VersionedState;

/// Number of levels of a state in which logs are searched.
const DEPTH_MAX: usize = 32;

/// Traces of the repairs of an entity.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RepairedLogs {
    /// Id of the last repair. A repair cannot name the logs that were in the state, or in a damaged record.
    pub(crate) last_repair: Option<u64>,
    /// Logs whose references repairs have replaced, the oldest first.
    logs: Vec<RepairedLog>,
    /// Numberings that differ from the default, by the hashes of their paths.
    numberings: BTreeMap<u64, LogNumbering>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct RepairedLog {
    id: u64,
    start: u64,
}

/// Indices that repairs have given to a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogNumbering {
    /// First index after the last repair.
    pub(crate) start: u64,
    /// Number by which repairs have lowered the indices, as far as no later one has raised them again.
    pub(crate) shift: u64,
}

/// Part of a state that is a log, or a list and so may be one.
struct PossibleLog {
    /// Id of the collection; `None` if the entries are in the state.
    id: Option<u64>,
    indices: Range<u64>,
}

impl RepairedLogs {
    pub(crate) const fn is_empty(&self) -> bool {
        self.last_repair.is_none()
    }

    /// Returns the first index that a log had when a repair replaced it; `None` for any other log.
    pub(crate) fn start_of(&self, id: u64) -> Option<u64> {
        self.logs.iter().find(|log| log.id == id).map(|log| log.start)
    }

    /// Returns the numbering of a log of the current state. A log without an id is known only by its indices.
    pub(crate) fn numbering_of(
        &self,
        state: &[u8],
        id: Option<u64>,
        indices: &Range<u64>,
    ) -> LogNumbering {
        if self.numberings.is_empty() {
            return LogNumbering::default();
        }

        let mut logs = possible_logs(state);
        logs.retain(|_, log| log.id == id && log.indices == *indices);
        let numberings = logs.keys().filter_map(|path| self.numberings.get(path));
        numberings.copied().max_by_key(|numbering| numbering.shift).unwrap_or_default()
    }

    /// Notes a repair, and the logs to which only the state before it refers.
    pub(super) fn note(&mut self, before: Option<&[u8]>, after: &[u8]) {
        // No projection reads an unchanged state, so it would take a later change for this repair.
        if before == Some(after) {
            return;
        }
        self.last_repair = Some(repair_id(before, after));
        self.note_numberings(before.unwrap_or_default(), after);

        let earlier = reference::all_in(before);
        let kept = reference::all_in(Some(after));
        let logs = earlier.difference(&kept).filter(|it| it.of == CollectionType::Log);
        self.logs.extend(logs.map(|log| RepairedLog { id: log.id, start: log.start }));

        let excess = self.logs.len().saturating_sub(COLLECTIONS_MAX);
        self.logs.drain(..excess);
    }

    fn note_numberings(&mut self, before: &[u8], after: &[u8]) {
        let earlier_logs = possible_logs(before);
        let earlier_numberings = std::mem::take(&mut self.numberings);

        for (path, log) in possible_logs(after) {
            let earlier_start = earlier_logs.get(&path).map_or(0, |log| log.indices.start);
            let earlier_shift = earlier_numberings.get(&path).map_or(0, |it| it.shift);
            let start = log.indices.start;
            let shift = earlier_start.saturating_add(earlier_shift).saturating_sub(start);

            // A log without a note counts as one that has begun at 0, so the limit can only cause a refusal.
            let numbering = LogNumbering { start, shift };
            if numbering != LogNumbering::default() && self.numberings.len() < COLLECTIONS_MAX {
                self.numberings.insert(path, numbering);
            }
        }
    }
}

/// Returns the possible logs of a state, by the hashes of their paths. A path is the same in all versions of the state.
fn possible_logs(state: &[u8]) -> BTreeMap<u64, PossibleLog> {
    let mut logs = BTreeMap::new();
    add_possible_logs(VersionedState::parse(state).value, 0, DEPTH_MAX, &mut logs);
    logs
}

fn add_possible_logs(value: &[u8], path: u64, depth: usize, logs: &mut BTreeMap<u64, PossibleLog>) {
    let Some(depth) = depth.checked_sub(1) else { return };
    let path_of = |name: &[u8]| short_hash(&path.to_le_bytes(), name);

    if let Some(elements) = wire::list_elements(value) {
        logs.insert(path, PossibleLog { id: None, indices: 0..elements.len() as u64 });
        for (index, element) in (0_u64..).zip(elements) {
            add_possible_logs(element, path_of(&index.to_le_bytes()), depth, logs);
        }
    } else if let Some((start, entries)) = reference::split_shifted_log(value) {
        logs.insert(path, PossibleLog { id: None, indices: start..start + entries.len() as u64 });
    } else if let Some(fields) = wire::map_entries(value) {
        for (name, field) in fields {
            add_possible_logs(field, path_of(name), depth, logs);
        }
    } else if let Some((_, log)) = reference::locate(value).next()
        && log.of == CollectionType::Log
    {
        logs.insert(path, PossibleLog { id: Some(log.id), indices: log.start..log.end() });
    }
}

/// Returns a hash of a repair. A count would repeat itself after a damage, or after a host of release 0.4.0 has dropped it.
fn repair_id(before: Option<&[u8]>, after: &[u8]) -> u64 {
    short_hash(before.unwrap_or_default(), after)
}

fn short_hash(first: &[u8], second: &[u8]) -> u64 {
    let hash = blake3::Hasher::new().update(first).update(second).finalize();
    hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
}
