//! Scans after claims to shards: they mark the changes that have no mark, and so also fill a new projection.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_platform_store::kv::command::Revision;
use tokio::time::sleep;

use super::fenced::{FencedProjection, not_owner};
use super::task::STORE_DELAY_MAX;
use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::labels::check::owns_shards;
use crate::limits::{PAGE_ROWS, SHARDS};
use crate::placement::directory::TableView;
use crate::placement::table::KindTable;
use crate::rows;
use crate::rows::projection::{ChangeMark, EntityPosition, state_hash};
use crate::rows::record::EntityRecord;

/// Time between two questions to owners that have not yet fenced their predecessors.
const CONFIRM_DELAY: Duration = Duration::from_millis(250);

/// Minimum time between two pages. A scan also pauses for as long as the last page took.
const PAGE_PAUSE: Duration = Duration::from_millis(10);

/// Number of positions whose records are read at a time. Each can have a megabyte.
const POSITIONS_MAX: usize = 64;

/// Progress of the scans, which outlasts a failure of the store.
#[derive(Debug, Default)]
pub(super) struct ScanCursor {
    /// Revision of the last claim before the current or the last scan.
    claimed: Revision,
    /// Key at which the current scan goes on: first among the positions, and then among the records.
    next: Option<String>,
}

/// Row of an entity's record, and its position.
struct ComparedEntity {
    address: EntityAddress,
    record: Option<Bytes>,
    position: Option<Bytes>,
}

/// Scans after each claim, until the store fails. A scan always runs to its end, so that frequent moves cannot starve it.
pub(super) async fn run_after_claims(
    fenced: &FencedProjection<'_>,
    cursor: &mut ScanCursor,
) -> Result<Infallible, Error> {
    loop {
        let Some(from) = cursor.next.clone() else {
            fenced.status.set_filling(false);
            let claimed = next_claims(fenced, cursor.claimed).await?;
            drop(fenced.batch.lock().await);
            cursor.claimed = claimed;
            cursor.next = Some(rows::after(&fenced.keys.positions));
            continue;
        };

        let began = TokioClock.now();
        let (entities, next) = if from.starts_with(&fenced.keys.positions) {
            read_positions(fenced, from).await?
        } else {
            read_records(fenced, from).await?
        };

        let changed = entities.iter().filter(|entity| entity.has_changed());
        let mark = |id| (fenced.keys.mark(id, ChangeMark::OF_SCAN), Some(Bytes::new()));
        let marks = Vec::from_iter(changed.map(|entity| mark(entity.address.id())));
        let defect = planted!(
            *fenced.task.runtime.0.bug.lock(),
            crate::bug::EntityDefect::SkipsProjectionScan
        );
        if !marks.is_empty() && !defect {
            fenced.status.set_filling(true);
            match fenced.write(&marks, false).await {
                // The batches go on meanwhile, and free the space of their marks.
                Err(EntityStoreError::Full(_)) => {
                    sleep(STORE_DELAY_MAX).await;
                    continue;
                }
                written => written?,
            }
        }

        cursor.next = next;
        sleep(PAGE_PAUSE.max(TokioClock.now() - began)).await;
    }
}

/// Deletes the rows of a projection that has ended. Hosts of the version before write marks until they lose their claims.
pub(super) async fn delete_after_claims(
    fenced: &FencedProjection<'_>,
) -> Result<Infallible, Error> {
    let mut claimed = 0;
    loop {
        claimed = next_claims(fenced, claimed).await?;
        for prefix in [&fenced.keys.marks, &fenced.keys.positions] {
            let mut next = Some(prefix.clone());
            while let Some(from) = next {
                let page = fenced.store.range(from, rows::end_of(prefix), PAGE_ROWS).await?;
                next = page.next_key();
                let deletions = Vec::from_iter(page.rows.into_iter().map(|(key, _)| (key, None)));
                fenced.write(&deletions, true).await?;
            }
        }
        fenced.status.note_store_success();
        fenced.status.clear_problem();
    }
}

/// Waits for a claim after the revision `last`, until all shards have owners that have fenced the earlier ones. Returns its revision.
async fn next_claims(fenced: &FencedProjection<'_>, last: Revision) -> Result<Revision, Error> {
    let kind = &*fenced.task.kind;
    let newer_claims = |view: &TableView| {
        let table = view.as_ref().ok()?.kinds.get(kind)?;
        let latest = table.claims.values().map(|claim| claim.created).max()?;
        let is_due = table.claims.len() == usize::from(SHARDS) && latest != last;
        is_due.then(|| (table.clone(), latest))
    };

    let mut view = fenced.task.runtime.0.directory.subscribe();
    loop {
        let found = view.wait_for(|view| newer_claims(view).is_some()).await;
        let found = found.ok().and_then(|view| newer_claims(&view));
        let (table, latest) = found.ok_or_else(not_owner)?;

        // The delay also lets the moves of one deploy share a scan.
        sleep(CONFIRM_DELAY).await;
        if have_owners_fenced(fenced, &table).await {
            return Ok(latest);
        }
    }
}

async fn have_owners_fenced(fenced: &FencedProjection<'_>, table: &KindTable) -> bool {
    let mut shards_by_owner = BTreeMap::<_, Vec<_>>::new();
    for (number, claim) in &table.claims {
        shards_by_owner.entry(claim.node).or_default().push(*number);
    }

    for (owner, shards) in shards_by_owner {
        if !owns_shards(&fenced.task.runtime, owner, &fenced.task.kind, shards).await {
            return false;
        }
    }
    true
}

/// Reads a page of positions, which also finds the deleted entities. Returns the key of the next page too.
async fn read_positions(
    fenced: &FencedProjection<'_>,
    from: String,
) -> Result<(Vec<ComparedEntity>, Option<String>), Error> {
    let prefix = &fenced.keys.positions;
    let page = fenced.store.range(from, rows::end_of(prefix), POSITIONS_MAX).await?;
    let next = page.next_key().unwrap_or_else(|| rows::states(&fenced.task.kind));

    let positions = with_addresses(fenced, prefix, page.rows);
    let keys = positions.iter().map(|(address, _)| rows::state(address)).collect();
    let records = fenced.store.get_many(keys).await?;

    let entities = positions.into_iter().zip(records).map(|((address, position), record)| {
        ComparedEntity { address, record, position: Some(position) }
    });
    Ok((entities.collect(), Some(next)))
}

async fn read_records(
    fenced: &FencedProjection<'_>,
    from: String,
) -> Result<(Vec<ComparedEntity>, Option<String>), Error> {
    let prefix = rows::states(&fenced.task.kind);
    let page = fenced.store.range(from, rows::end_of(&prefix), PAGE_ROWS).await?;
    let next = page.next_key();

    let records = with_addresses(fenced, &prefix, page.rows);
    let keys = records.iter().map(|(address, _)| fenced.keys.position(address)).collect();
    let positions = fenced.store.get_many(keys).await?;

    let entities = records.into_iter().zip(positions).map(|((address, record), position)| {
        ComparedEntity { address, record: Some(record), position }
    });
    Ok((entities.collect(), next))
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
    fn has_changed(&self) -> bool {
        let Ok(record) = EntityRecord::decode(&self.address, self.record.as_deref()) else {
            return true;
        };
        match (record.state, &self.position) {
            (Some(state), Some(row)) => {
                EntityPosition::from_row(row).state != Some(state_hash(&state))
            }
            (None, None) => false,
            (Some(_), None) | (None, Some(_)) => true,
        }
    }
}
