//! Reads of the changes that a handler gets.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::fenced::FencedProjection;
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::limits::PAGE_ROWS;
use crate::projection::{EncodedChange, LogLocation, ProjectionHandler};
use crate::rows;
use crate::rows::own::RowWrite;
use crate::rows::projection::{EntityPosition, ProjectedLog, state_hash};
use crate::rows::record::{EntityRecord, encode};
use crate::rows::reference::{entry_key, index_key, parse_index};

/// Number of records that are read at a time. Each can have a megabyte.
const READ_RECORDS_MAX: usize = 32;

/// Length of the states and entries from which a batch takes no further entity, in bytes.
const BATCH_LEN_MAX: usize = 4 << 20;

/// Entity with the keys of its marks.
#[derive(Debug)]
pub(super) struct MarkedEntity {
    pub(super) address: EntityAddress,
    pub(super) marks: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct ChangeBatch {
    /// Number of the first entities that were read.
    pub(super) entities: usize,
    pub(super) changes: Vec<EncodedChange>,
    /// Writes after a success. The positions go first, because a scan relies on them once the marks are gone.
    pub(super) positions: Vec<RowWrite>,
    pub(super) marks: Vec<RowWrite>,
    /// True if an entity keeps its marks.
    pub(super) is_partial: bool,
    len: usize,
}

#[derive(Debug)]
pub(super) enum BatchFailure {
    /// The store has failed, or this node has lost the projection.
    Store(Error),
    /// The handler has failed, or cannot get one of the entities.
    Refused(String),
}

/// New entries of a log.
struct LogPage {
    is_reset: bool,
    entries: Vec<(u64, Bytes)>,
    position: Option<ProjectedLog>,
    has_more: bool,
}

impl From<EntityStoreError> for BatchFailure {
    fn from(error: EntityStoreError) -> Self {
        Self::Store(error.into())
    }
}

impl ChangeBatch {
    /// Reads the first entities, as many as fit.
    pub(super) async fn read(
        fenced: &FencedProjection<'_>,
        handler: &dyn ProjectionHandler,
        marked: &[MarkedEntity],
    ) -> Result<Self, BatchFailure> {
        let mut batch = Self::default();
        for part in marked.chunks(READ_RECORDS_MAX) {
            let records = part.iter().map(|entity| rows::state(&entity.address)).collect();
            let positions = part.iter().map(|it| fenced.keys.position(&it.address)).collect();
            let (records, positions) =
                tokio::try_join!(fenced.store.get_many(records), fenced.store.get_many(positions))?;

            for ((entity, record), position) in part.iter().zip(records).zip(positions) {
                if batch.len >= BATCH_LEN_MAX {
                    return Ok(batch);
                }
                let record = EntityRecord::decode(&entity.address, record.as_deref());
                let position = position.map(|row| EntityPosition::from_row(&row));
                batch.add(fenced, handler, entity, record.map_err(refused)?, position).await?;
                batch.entities += 1;
            }
        }
        Ok(batch)
    }

    /// Adds a change also if the position has this state, because the handler may have got another one since, and have failed.
    async fn add(
        &mut self,
        fenced: &FencedProjection<'_>,
        handler: &dyn ProjectionHandler,
        entity: &MarkedEntity,
        record: EntityRecord,
        last: Option<EntityPosition>,
    ) -> Result<(), BatchFailure> {
        let address = &entity.address;
        let mut change = EncodedChange {
            entity: address.clone(),
            state: record.state.clone(),
            is_reset: true,
            entries: Vec::new(),
        };
        let Some(state) = &record.state else {
            self.changes.push(change);
            self.advance(fenced, entity, None);
            return Ok(());
        };

        self.len += state.len();
        let mut position = EntityPosition { state: Some(state_hash(state)), log: None };
        let Some(log) = locate_log(fenced, handler, address, state).map_err(refused)? else {
            self.changes.push(change);
            self.advance(fenced, entity, Some(&position));
            return Ok(());
        };

        // The newest entries are still in the journal. The owner moves them to their rows without a further mark.
        if record.rows.journal.is_some() {
            self.is_partial = true;
            return Ok(());
        }

        let page = read_log(fenced, address, log, last.and_then(|last| last.log)).await?;
        position.log = page.position;
        position.state.take_if(|_| page.has_more);
        self.advance(fenced, entity, Some(&position));

        self.len += page.entries.iter().map(|(_, entry)| entry.len()).sum::<usize>();
        if page.is_reset || !page.entries.is_empty() {
            change.is_reset = page.is_reset;
            change.entries = page.entries;
            self.changes.push(change);
        }
        Ok(())
    }

    /// Adds the write of a position, which a deleted entity lacks. The marks go unless further entries follow.
    fn advance(
        &mut self,
        fenced: &FencedProjection<'_>,
        entity: &MarkedEntity,
        position: Option<&EntityPosition>,
    ) {
        self.positions.push((fenced.keys.position(&entity.address), position.map(encode)));
        if position.is_some_and(|position| position.state.is_none()) {
            self.is_partial = true;
        } else {
            self.marks.extend(entity.marks.iter().map(|key| (key.clone(), None)));
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn refused(error: Error) -> BatchFailure {
    BatchFailure::Refused(error.to_string())
}

fn locate_log(
    fenced: &FencedProjection<'_>,
    handler: &dyn ProjectionHandler,
    address: &EntityAddress,
    state: &Bytes,
) -> Result<Option<LogLocation>, Error> {
    fenced.hosted.admit_state(address, Some(state))?;
    catch_unwind(AssertUnwindSafe(|| handler.locate_log(address, state)))
        .map_err(|_panic| Error::Failed(format!("the choice of a log of {address} has panicked")))?
}

async fn read_log(
    fenced: &FencedProjection<'_>,
    address: &EntityAddress,
    log: LogLocation,
    last: Option<ProjectedLog>,
) -> Result<LogPage, EntityStoreError> {
    let (id, indices) = match log {
        LogLocation::Rows { id, indices } => (id, indices),
        // Nothing tells such a log from the one that the handler has got last. It is empty, or gets rows at its next change.
        LogLocation::InState(entries) => {
            return Ok(LogPage { is_reset: true, entries, position: None, has_more: false });
        }
    };

    // An operator can have put an earlier state back.
    let continued = last.filter(|last| last.id == id && last.next <= indices.end);
    let start = continued.map_or(0, |last| last.next).max(indices.start);
    let defect =
        planted!(*fenced.task.runtime.0.bug.lock(), crate::bug::EntityDefect::SkipsLogEntry);
    let start = start + u64::from(defect && continued.is_some());
    let (entries, has_more) = read_entries(fenced, address, id, start..indices.end).await?;

    let after_page = entries.last().filter(|_| has_more).map(|(index, _)| index + 1);
    let position = Some(ProjectedLog { id, next: after_page.unwrap_or(indices.end) });
    Ok(LogPage { is_reset: continued.is_none(), entries, position, has_more })
}

/// Returns the first entries, and true if more follow. The entity may have dropped some since its record was read.
async fn read_entries(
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
