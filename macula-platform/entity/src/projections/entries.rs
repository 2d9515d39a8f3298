//! Reads of the entries of a log that a handler gets.
//!
//! A copy may have entries that the log has dropped, and a reset destroys those. So a reset needs evidence that the log is another
//! one, unless the log still has its first entry and all entries therefore come again.

use std::ops::Range;

use bytes::Bytes;

use super::fenced::FencedProjection;
use super::progress::TrackedProgress;
use crate::address::EntityAddress;
use crate::error::EntityStoreError;
use crate::limits::PAGE_ROWS;
use crate::projection::LogLocation;
use crate::rows;
use crate::rows::projection::{EntityPosition, ProjectedLog};
use crate::rows::record::EntityRecord;
use crate::rows::record::repaired_logs::LogNumbering;
use crate::rows::reference::{entry_key, index_key, parse_index};

/// Log of an entity, as its committed record has it.
pub(super) struct CommittedLog<'a> {
    address: &'a EntityAddress,
    record: &'a EntityRecord,
    /// Id of the collection, or [`ProjectedLog::IN_STATE`].
    id: u64,
    indices: Range<u64>,
    /// Entries of a log without rows.
    in_state: Option<Vec<(u64, Bytes)>>,
    numbering: LogNumbering,
}

/// Relation between a log and the entries that the handler has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogReading {
    /// The handler has the entries before this index.
    Continued(u64),
    /// The entries come again, and those that the log has dropped stay valid.
    Repeated,
    /// The earlier entries no longer count.
    Reset,
}

/// Refusal of a log whose entries would take the places of dropped ones in the copy.
#[derive(Debug, derive_more::Display)]
#[display(
    "a repair has renumbered its log, which would overwrite dropped entries in the copy. Give `macula entity replace` the log as \
     {{\"start\": {}, \"entries\": [..]}}, and add to that start the number of entries that the log has dropped since",
    position.start.saturating_add(position.shortfall)
)]
pub(super) struct RenumberedLog {
    /// Position that keeps the refusal until a later repair corrects the indices.
    pub(super) position: ProjectedLog,
}

/// Entries of a log for one batch.
pub(super) struct LogPage {
    pub(super) entries: Vec<(u64, Bytes)>,
    /// Indices of all entries of the log.
    pub(super) indices: Range<u64>,
    /// `None` for a log that has never had an entry.
    pub(super) position: Option<ProjectedLog>,
    pub(super) has_more: bool,
}

impl<'a> CommittedLog<'a> {
    pub(super) fn new(
        address: &'a EntityAddress,
        record: &'a EntityRecord,
        location: LogLocation,
    ) -> Self {
        let (id, indices, in_state) = match location {
            LogLocation::Rows { id, indices } => (id, indices, None),
            LogLocation::InState { indices, entries } => {
                (ProjectedLog::IN_STATE, indices, Some(entries))
            }
        };

        let state = record.state.as_deref().unwrap_or_default();
        let row_id = in_state.is_none().then_some(id);
        let numbering = record.repaired_logs.numbering_of(state, row_id, &indices);
        Self { address, record, id, indices, in_state, numbering }
    }

    /// Returns the position to assume for an entity without one. The copy can have its entries from a predecessor, or from the
    /// time before a retirement.
    pub(super) async fn assumed_position(
        &self,
        fenced: &FencedProjection<'_>,
        progress: &TrackedProgress,
    ) -> Result<EntityPosition, EntityStoreError> {
        let mut earlier = Vec::new();
        for predecessor in &progress.predecessors {
            let row = fenced.store.get(predecessor.keys.position(self.address)).await?;
            earlier.extend(row.and_then(|row| EntityPosition::from_row(&row)?.log));
        }

        // A predecessor may have followed another log of the state, which says nothing about this one.
        let is_gone = |log: &ProjectedLog| self.lacks_rows_of(*log);
        let is_replaced =
            !earlier.iter().any(|log| self.continues(*log)) && earlier.iter().any(is_gone);

        let renumbered = earlier.iter().copied().find(|log| self.shortfall(*log) > 0);

        // A diverged copy has entries that no position describes, and these can be from before any repair.
        let shift = if progress.is_diverged() { 0 } else { self.numbering.shift };
        let unread = (!is_replaced).then(|| ProjectedLog { shift, ..self.position_at(0) });
        let log = renumbered.or(unread);
        Ok(EntityPosition { state: None, log, version: progress.version })
    }

    /// Decides how a projection of some version reads the log after a position.
    ///
    /// Refuses a log that a repair has renumbered, because its entries would take the places of dropped ones in the copy.
    pub(super) fn reading(
        &self,
        last: &EntityPosition,
        version: u32,
    ) -> Result<LogReading, RenumberedLog> {
        let Some(log) = last.log.filter(|log| self.continues(*log)) else {
            return Ok(LogReading::Reset);
        };
        let shortfall = self.shortfall(log);
        if shortfall > 0 {
            let position =
                ProjectedLog { shift: log.shift, shortfall, ..self.position_at(log.next) };
            return Err(RenumberedLog { position });
        }

        // Only rows are known to be as the handler got them, and a restored database can have fewer of those.
        let has_same_rows = self.in_state.is_none() && log.id == self.id;
        let is_prefix = has_same_rows && (1..=self.indices.end).contains(&log.next);
        let is_complete = self.indices.start == 0;

        if is_prefix && last.version >= version {
            Ok(LogReading::Continued(log.next))
        } else if is_complete && !is_prefix {
            Ok(LogReading::Reset)
        } else {
            Ok(LogReading::Repeated)
        }
    }

    fn position_at(&self, next: u64) -> ProjectedLog {
        ProjectedLog {
            id: self.id,
            next,
            start: self.indices.start,
            last_repair: self.record.repaired_logs.last_repair,
            shift: self.numbering.shift,
            shortfall: 0,
        }
    }

    /// Returns true if this log stands for an earlier one.
    fn continues(&self, earlier: ProjectedLog) -> bool {
        // A log in the state gets an id with its next change, which lowers neither its start nor its end.
        let has_got_rows = earlier.id == ProjectedLog::IN_STATE
            && earlier.start <= self.indices.start
            && earlier.next <= self.indices.end;
        earlier.id == self.id || has_got_rows || earlier.shortfall > 0 || self.is_repair_of(earlier)
    }

    /// Returns true if a repair may have put this log in the place of an earlier one.
    fn is_repair_of(&self, earlier: ProjectedLog) -> bool {
        // A host of release 0.4.0 notes no repair. But the entries that a handler adds get rows, and those of a repair do not.
        let has_entries_in_state = self.in_state.is_some() && self.indices.end > 0;
        let is_noted = self.record.repaired_logs.start_of(earlier.id).is_some();
        is_noted
            || self.has_repair_after(earlier)
            || (has_entries_in_state && self.lacks_rows_of(earlier))
    }

    /// Returns true if the entity was repaired after a log was read, and has no rows of that log.
    fn has_repair_after(&self, earlier: ProjectedLog) -> bool {
        let last_repair = self.record.repaired_logs.last_repair;
        last_repair.is_some() && last_repair != earlier.last_repair && self.lacks_rows_of(earlier)
    }

    fn lacks_rows_of(&self, earlier: ProjectedLog) -> bool {
        !self.record.rows.collections.contains(&earlier.id)
    }

    /// Returns the number by which repairs have made the indices of this log lower than those of an earlier one.
    fn shortfall(&self, earlier: ProjectedLog) -> u64 {
        let by_shift = self.numbering.shift.saturating_sub(earlier.shift);

        // A renumbered log reaches the earlier start when it drops entries, and its indices are then still wrong.
        let has_repair = self.has_repair_after(earlier);
        if earlier.shortfall > 0 && !has_repair {
            return earlier.shortfall;
        }
        if !self.is_repair_of(earlier) {
            return by_shift;
        }

        // The shift lacks a repair of a damaged record, one by a host of release 0.4.0, and one of a log that has moved.
        let noted = self.record.repaired_logs.start_of(earlier.id);
        let needed_start = earlier.start.max(noted.unwrap_or(0)).saturating_add(earlier.shortfall);
        let given_start = if has_repair { self.numbering.start } else { self.indices.start };
        by_shift.max(needed_start.saturating_sub(given_start))
    }

    /// Returns the first entries that a reading needs, or `None` if the log was deleted while they were read.
    pub(super) async fn read(
        self,
        fenced: &FencedProjection<'_>,
        reading: LogReading,
    ) -> Result<Option<LogPage>, EntityStoreError> {
        let start = match reading {
            LogReading::Continued(next) => {
                let defect = planted!(
                    *fenced.task.runtime.0.bug.lock(),
                    crate::bug::EntityDefect::SkipsLogEntry
                );
                next.max(self.indices.start) + u64::from(defect)
            }
            LogReading::Repeated | LogReading::Reset => self.indices.start,
        };

        let unread = self.position_at(0);
        let Self { address, id, indices, in_state, .. } = self;
        let (entries, has_more) = match in_state {
            Some(entries) => (entries, false),
            None => read_rows(fenced, address, id, start..indices.end).await?,
        };

        let next = match entries.last() {
            Some((index, _)) if has_more => index + 1,
            _ => indices.end,
        };

        // The rows of a deleted log go in several commits. The rest of them would reach the handler as a log with a gap.
        let has_gap = (entries.len() as u64) < next.saturating_sub(start);
        if has_gap && is_deleted(fenced, address, id).await? {
            return Ok(None);
        }

        if let LogReading::Continued(next) = reading {
            let first = entries.first().map_or(indices.end, |(index, _)| *index);
            if next < first {
                fenced.status.note_missed_entries(address, next..first);
            }
        }

        let position = (next > 0).then_some(ProjectedLog { next, ..unread });
        Ok(Some(LogPage { entries, indices, position, has_more }))
    }
}

/// Returns true if the current record of an entity no longer has a log.
async fn is_deleted(
    fenced: &FencedProjection<'_>,
    address: &EntityAddress,
    id: u64,
) -> Result<bool, EntityStoreError> {
    let row = fenced.store.get(rows::state(address)).await?;
    let record = EntityRecord::decode(address, row.as_deref());
    Ok(record.is_ok_and(|record| record.state.is_none() || !record.rows.collections.contains(&id)))
}

/// Returns the first entries, and true if more follow. The entity may have dropped some since its record was read.
async fn read_rows(
    fenced: &FencedProjection<'_>,
    address: &EntityAddress,
    id: u64,
    indices: Range<u64>,
) -> Result<(Vec<(u64, Bytes)>, bool), EntityStoreError> {
    if indices.is_empty() {
        return Ok((Vec::new(), false));
    }

    let prefix = rows::own_rows(address) + &entry_key(id, "");
    let key = |index| prefix.clone() + &index_key(index);
    let page = fenced.store.range(key(indices.start), key(indices.end), PAGE_ROWS).await?;

    let entries = page
        .rows
        .into_iter()
        .filter_map(|(key, entry)| Some((parse_index(key.strip_prefix(&prefix)?)?, entry)));
    let entries = Vec::from_iter(entries);
    let has_more = page.has_more && !entries.is_empty();
    Ok((entries, has_more))
}
