//! Scans after moves of shards: they mark the changes that have no mark, and so also fill or rebuild a projection.

use std::collections::VecDeque;
use std::convert::Infallible;

use bytes::Bytes;
use macula_platform_store::kv::command::Revision;
use tokio::time::sleep;

use super::fenced::{FencedProjection, not_owner};
use super::progress::TrackedProgress;
use super::task::STORE_DELAY_MAX;
use crate::address::EntityAddress;
use crate::background_scan::{AfterMove, BackgroundScan, ShardOwners, run_after_moves};
use crate::error::{EntityStoreError, Error};
use crate::rows;
use crate::rows::projection::{ChangeMark, EntityPosition, ProjectionKeys, state_hash};
use crate::rows::record::EntityRecord;
use crate::store::RowPage;
use crate::store::scan::RowScan;

/// Number of positions whose records are read at a time. Each can have a megabyte.
const POSITIONS_MAX: usize = 64;

/// Progress of the scans, which outlasts a failure of the store.
#[derive(Debug, Default)]
pub(super) struct ScanCursor {
    /// Revision of the owners of the current or the last scan.
    revision: Revision,
    /// Rows that the current scan has yet to read.
    parts: VecDeque<ScanPart>,
    /// Last key of the first part whose marks are stored; `None` at its beginning.
    last_key: Option<String>,
}

#[derive(Debug, Clone)]
enum ScanPart {
    Positions,
    Records,
    PredecessorMarks(ProjectionKeys),
    PredecessorPositions(ProjectionKeys),
}

struct ProjectionScan<'a> {
    fenced: &'a FencedProjection<'a>,
    progress: &'a TrackedProgress,
    cursor: &'a mut ScanCursor,
}

/// Row of an entity's record, and its position.
struct ComparedEntity {
    address: EntityAddress,
    record: Option<Bytes>,
    position: Option<Bytes>,
}

/// Finishes the scan that a failure has interrupted, and then scans after each move, until the store fails.
pub(super) async fn run(
    fenced: &FencedProjection<'_>,
    progress: &TrackedProgress,
    cursor: &mut ScanCursor,
) -> Result<Infallible, Error> {
    let mut scan = ProjectionScan { fenced, progress, cursor };
    scan.read_parts().await?;
    run_after_moves(&fenced.task.runtime, &fenced.task.kind, &mut scan).await?;
    Err(not_owner())
}

impl BackgroundScan for ProjectionScan<'_> {
    const AFTER_MOVE: AfterMove = AfterMove::Finish;

    fn scanned_revision(&self) -> Revision {
        self.cursor.revision
    }

    async fn scan(&mut self, owners: &ShardOwners) -> Result<(), Error> {
        // A batch that was read before these owners could store the position of an older state behind the scan.
        drop(self.fenced.batch.lock().await);

        let cursor = &mut *self.cursor;
        cursor.revision = owners.revision;
        cursor.parts.extend([ScanPart::Positions, ScanPart::Records]);
        // A late batch of a predecessor writes its positions before it deletes its marks, so this order misses no entity.
        for predecessor in self.progress.new_predecessors() {
            cursor.parts.push_back(ScanPart::PredecessorMarks(predecessor.keys.clone()));
            cursor.parts.push_back(ScanPart::PredecessorPositions(predecessor.keys));
        }

        self.read_parts().await
    }
}

impl ProjectionScan<'_> {
    /// Reads the rest of the current scan, if there is one.
    async fn read_parts(&mut self) -> Result<(), Error> {
        while let Some(part) = self.cursor.parts.front().cloned() {
            self.read_part(&part).await?;
            self.cursor.parts.pop_front();
            self.cursor.last_key = None;
            if self.cursor.parts.is_empty() {
                self.fenced.status.note_scanned();
            }
        }
        Ok(())
    }

    async fn read_part(&mut self, part: &ScanPart) -> Result<(), Error> {
        let fenced = self.fenced;
        let version = self.progress.version;
        let prefix = match part {
            ScanPart::Positions => fenced.keys.positions.clone(),
            ScanPart::Records => rows::states(&fenced.task.kind),
            ScanPart::PredecessorMarks(keys) => keys.marks.clone(),
            ScanPart::PredecessorPositions(keys) => keys.positions.clone(),
        };

        // The row whose key is the bare prefix of the positions is a reservation.
        let last_key = self.cursor.last_key.as_ref().unwrap_or(&prefix);
        let mut scan = RowScan::of_prefix(&*fenced.store, &prefix).after(last_key).paced();
        if matches!(part, ScanPart::Positions) {
            scan = scan.page_rows(POSITIONS_MAX);
        }

        while let Some(page) = scan.next_page().await? {
            let last_key = page.rows.last().map(|(key, _)| key.clone());
            let changed = match part {
                ScanPart::Positions => compare_positions(fenced, version, page).await?,
                ScanPart::Records => compare_records(fenced, version, page).await?,
                ScanPart::PredecessorMarks(keys) => marked_by(fenced, keys, &page),
                ScanPart::PredecessorPositions(keys) => compare_with(fenced, keys, page).await?,
            };
            write_marks(fenced, &changed).await?;
            self.cursor.last_key = last_key;
        }
        Ok(())
    }
}

/// Marks some entities, and waits while the store is full.
async fn write_marks(
    fenced: &FencedProjection<'_>,
    changed: &[EntityAddress],
) -> Result<(), EntityStoreError> {
    let defect =
        planted!(*fenced.task.runtime.0.bug.lock(), crate::bug::EntityDefect::SkipsProjectionScan);
    if changed.is_empty() || defect {
        return Ok(());
    }

    let mark = |id| (fenced.keys.mark(id, ChangeMark::OF_SCAN), Some(Bytes::new()));
    let marks = Vec::from_iter(changed.iter().map(|address| mark(address.id())));
    fenced.status.note_filling();
    loop {
        match fenced.write(&marks, false).await {
            // The batches go on meanwhile, and free the space of their marks.
            Err(EntityStoreError::Full(_)) => sleep(STORE_DELAY_MAX).await,
            written => return written,
        }
    }
}

/// Returns the changed entities in a page of positions, which include the deleted ones.
async fn compare_positions(
    fenced: &FencedProjection<'_>,
    version: u32,
    page: RowPage,
) -> Result<Vec<EntityAddress>, Error> {
    let positions = with_addresses(fenced, &fenced.keys.positions, page.rows);
    let keys = positions.iter().map(|(address, _)| rows::state(address)).collect();
    let records = fenced.store.get_many(keys).await?;

    let entities = positions.into_iter().zip(records).map(|((address, position), record)| {
        ComparedEntity { address, record, position: Some(position) }
    });
    Ok(entities.filter(|it| it.has_changed(version)).map(|it| it.address).collect())
}

/// Returns the changed entities in a page of records, which include the new ones.
async fn compare_records(
    fenced: &FencedProjection<'_>,
    version: u32,
    page: RowPage,
) -> Result<Vec<EntityAddress>, Error> {
    let records = with_addresses(fenced, &rows::states(&fenced.task.kind), page.rows);
    let keys = records.iter().map(|(address, _)| fenced.keys.position(address)).collect();
    let positions = fenced.store.get_many(keys).await?;

    let entities = records.into_iter().zip(positions).map(|((address, record), position)| {
        ComparedEntity { address, record: Some(record), position }
    });
    Ok(entities.filter(|it| it.has_changed(version)).map(|it| it.address).collect())
}

/// Returns the entities in a page of a predecessor's marks. Its handler may have stored any of their states, and then have failed.
fn marked_by(
    fenced: &FencedProjection<'_>,
    predecessor: &ProjectionKeys,
    page: &RowPage,
) -> Vec<EntityAddress> {
    let ids = page.rows.iter().filter_map(|(key, _)| predecessor.marked_id(key));
    let mut marked =
        Vec::from_iter(ids.filter_map(|id| EntityAddress::new(&fenced.task.kind, id).ok()));
    marked.dedup();
    marked
}

/// Returns the entities in a page of a predecessor's positions of which this projection has got no state, or another one.
async fn compare_with(
    fenced: &FencedProjection<'_>,
    predecessor: &ProjectionKeys,
    page: RowPage,
) -> Result<Vec<EntityAddress>, Error> {
    let earlier = with_addresses(fenced, &predecessor.positions, page.rows);
    let keys = earlier.iter().map(|(address, _)| fenced.keys.position(address)).collect();
    let own = fenced.store.get_many(keys).await?;

    let state_in = |row: &[u8]| EntityPosition::from_row(row)?.state;
    let changed = earlier.into_iter().zip(own).filter_map(|((address, earlier), own)| {
        let own_state = own.as_deref().and_then(state_in);
        let has_same_state = own_state.is_some() && own_state == state_in(&earlier);
        (!has_same_state).then_some(address)
    });
    Ok(changed.collect())
}

fn with_addresses(
    fenced: &FencedProjection<'_>,
    prefix: &str,
    rows: Vec<(String, Bytes)>,
) -> Vec<(EntityAddress, Bytes)> {
    let address = |key: &str| EntityAddress::new(&fenced.task.kind, key.strip_prefix(prefix)?).ok();
    rows.into_iter().filter_map(|(key, value)| Some((address(&key)?, value))).collect()
}

impl ComparedEntity {
    /// Is also true for a damaged record, whose delivery then fails and names it.
    fn has_changed(&self, version: u32) -> bool {
        let Ok(record) = EntityRecord::decode(&self.address, self.record.as_deref()) else {
            return true;
        };
        match (record.state, &self.position) {
            (Some(state), Some(row)) => EntityPosition::from_row(row).is_none_or(|position| {
                position.version < version || position.state != Some(state_hash(&state))
            }),
            (None, None) => false,
            (Some(_), None) | (None, Some(_)) => true,
        }
    }
}
