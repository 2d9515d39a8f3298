//! Deletion of the rows of a projection that has ended.

use std::convert::Infallible;
use std::time::Duration;

use macula_platform_store::kv::command::Revision;
use tokio::time::sleep;

use super::fenced::{FencedProjection, not_owner};
use super::witness::StampWitness;
use crate::background_scan::{AfterMove, BackgroundScan, ShardOwners, run_after_moves};
use crate::error::Error;
use crate::rows::projection::{ProjectionKeys, ProjectionProgress, reservation_in};
use crate::rows::record::encode;
use crate::store::scan::RowScan;

/// Time between two looks at a projection that has yet to catch up.
const SUCCESSOR_DELAY: Duration = Duration::from_secs(1);

/// Deletes the rows after each move, because hosts of the version before write marks until they lose their shards.
pub(super) async fn run(fenced: &FencedProjection<'_>) -> Result<Infallible, Error> {
    let mut scan = RetirementScan { fenced, scanned: 0 };
    run_after_moves(&fenced.task.runtime, &fenced.task.kind, &mut scan).await?;
    Err(not_owner())
}

struct RetirementScan<'a> {
    fenced: &'a FencedProjection<'a>,
    scanned: Revision,
}

impl BackgroundScan for RetirementScan<'_> {
    const AFTER_MOVE: AfterMove = AfterMove::Finish;

    fn scanned_revision(&self) -> Revision {
        self.scanned
    }

    async fn scan(&mut self, owners: &ShardOwners) -> Result<(), Error> {
        let fenced = self.fenced;

        // Without a reservation, the handler has not been called, or an earlier round has got past this step.
        if let Some(row) = fenced.store.get(fenced.keys.positions.clone()).await? {
            hand_over(fenced, reservation_in(&row)).await?;
        }
        for prefix in [&fenced.keys.marks, &fenced.keys.positions] {
            delete_rows(fenced, prefix).await?;
        }
        if !fenced.is_embedded {
            StampWitness::of(fenced.task).remove().await?;
        }

        fenced.status.note_store_success();
        fenced.status.clear_problem();
        self.scanned = owners.revision;
        Ok(())
    }
}

/// Waits until no other projection needs the rows, and leaves a note for the case that this one comes back.
///
/// The rows are the only record of the entities that the copy has. If the projection was renamed, its successor needs them to
/// remove the deleted ones. Nothing says which projection that is, so all of the kind count.
async fn hand_over(fenced: &FencedProjection<'_>, reserved: u64) -> Result<(), Error> {
    let successors = fenced.running_names();
    for successor in &successors {
        let keys = ProjectionKeys::new(&fenced.task.kind, successor);
        while !read_progress(fenced, &keys).await?.has_succeeded(&fenced.task.name, reserved) {
            sleep(SUCCESSOR_DELAY).await;
        }
    }

    let note = ProjectionProgress {
        version: read_progress(fenced, &fenced.keys).await?.version,
        is_retired: true,
        ..ProjectionProgress::default()
    };
    fenced.write(&[(fenced.keys.progress.clone(), Some(encode(&note)))], true).await?;
    fenced.status.note_retired(&successors);
    Ok(())
}

async fn read_progress(
    fenced: &FencedProjection<'_>,
    of: &ProjectionKeys,
) -> Result<ProjectionProgress, Error> {
    let row = fenced.store.get(of.progress.clone()).await?;
    Ok(ProjectionProgress::from_row(row.as_deref()))
}

async fn delete_rows(fenced: &FencedProjection<'_>, prefix: &str) -> Result<(), Error> {
    let mut scan = RowScan::of_prefix(&*fenced.store, prefix);
    while let Some(page) = scan.next_page().await? {
        let deletions = Vec::from_iter(page.rows.into_iter().map(|(key, _)| (key, None)));
        fenced.write(&deletions, true).await?;
    }
    Ok(())
}
