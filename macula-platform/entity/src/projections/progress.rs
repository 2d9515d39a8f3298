//! Row in which a projection notes its rebuilds, the other projections that it has succeeded, and doubts about its copy.

use std::collections::BTreeMap;

use macula_core::clock::{Clock as _, TokioClock};

use super::fenced::FencedProjection;
use super::witness::StampWitness;
use crate::error::Error;
use crate::limits::millis;
use crate::rows::projection::{
    CopyDivergence, ProjectionKeys, ProjectionProgress, reservation_in, reservations,
};
use crate::rows::record::encode;
use crate::store::ownership::OwningCluster;

/// Stored projection of the same kind that this program does not run. Its handler may have written to the same copy.
#[derive(Debug, Clone)]
pub(super) struct ProjectionPredecessor {
    pub(super) name: String,
    pub(super) keys: ProjectionKeys,
    /// End of its reserved versions. Each term in which its handler is called raises that number.
    pub(super) reserved: u64,
}

/// Progress of the projection that this node runs, as the store has it.
#[derive(Debug)]
pub(super) struct TrackedProgress {
    /// Version of the projection in this program.
    pub(super) version: u32,
    pub(super) predecessors: Vec<ProjectionPredecessor>,
    stored: parking_lot::Mutex<ProjectionProgress>,
}

/// Returns the first version that no batch has had. It is near the time in microseconds, so that it also grows after a restore.
pub(super) fn first_unused_version(reserved: u64) -> u64 {
    reserved.max(millis(TokioClock.since_epoch()).saturating_mul(1_000))
}

impl TrackedProgress {
    /// Reads the progress, and notes what has happened since the projection last ran. Call this before the first batch.
    pub(super) async fn open(fenced: &FencedProjection<'_>, version: u32) -> Result<Self, Error> {
        let keys = &fenced.keys;
        let (row, reservation) = tokio::try_join!(
            fenced.store.get(keys.progress.clone()),
            fenced.store.get(keys.positions.clone())
        )?;
        let stored = ProjectionProgress::from_row(row.as_deref());
        let predecessors = predecessors(fenced).await?;

        // A database is in no backup of the voters, and the recovery of a cluster leaves it as it is.
        let mut progress = ProjectionProgress { origin: None, is_retired: false, ..stored.clone() };
        if fenced.is_embedded {
            progress.origin = Some(OwningCluster::local(&fenced.task.runtime.0.parts.kv).await?);
        } else {
            progress.stamp = stored.stamp.max(StampWitness::of(fenced.task).read().await?);
        }

        let origins = stored.origin.as_ref().zip(progress.origin.as_ref());
        let has_other_origin = origins.is_some_and(|(before, now)| before != now);
        if stored.is_retired {
            progress.diverge(CopyDivergence::Retired);
        } else if has_other_origin || stored.stamp < progress.stamp {
            progress.diverge(CopyDivergence::Restored);
        }

        // The copy may have rows of a predecessor, whose host may have had a clock that is ahead.
        let own_reserved = reservation.as_deref().map_or(0, reservation_in);
        let mut reserved = predecessors.iter().map(|it| it.reserved).fold(own_reserved, u64::max);

        if version > stored.version {
            progress.version = version;
            let has_copy = reserved > 0 || progress.divergence.is_some();
            if has_copy {
                reserved = first_unused_version(reserved);
                progress.rebuilt_from = Some(reserved);
            }
        }

        // The reservation goes first, so that no batch has a version below that of a stored rebuild.
        let mut writes = Vec::new();
        if reserved > own_reserved {
            writes.push((keys.positions.clone(), Some(encode(&reserved))));
        }
        if progress != stored {
            writes.push((keys.progress.clone(), Some(encode(&progress))));
        }
        fenced.write(&writes, true).await?;

        if progress.rebuilt_from.is_some() && progress.version == version {
            fenced.status.note_rebuild(version);
        }
        fenced.status.set_divergence(progress.divergence);
        Ok(Self { version, predecessors, stored: progress.into() })
    }

    /// Returns the predecessors whose handlers have been called since this projection last caught up with them.
    pub(super) fn new_predecessors(&self) -> Vec<ProjectionPredecessor> {
        let stored = self.stored.lock();
        let is_new = |it: &&ProjectionPredecessor| !stored.has_succeeded(&it.name, it.reserved);
        self.predecessors.iter().filter(is_new).cloned().collect()
    }

    pub(super) fn is_diverged(&self) -> bool {
        self.stored.lock().divergence.is_some()
    }

    /// Stores a higher stamp, and returns it. Fails if the database was restored under this term, so that the task begins again.
    pub(super) async fn raise_stamp(&self, fenced: &FencedProjection<'_>) -> Result<u64, Error> {
        let mut progress = self.stored.lock().clone();
        let row = fenced.store.get(fenced.keys.progress.clone()).await?;
        if ProjectionProgress::from_row(row.as_deref()).stamp < progress.stamp {
            return Err(Error::Unavailable("the database has lost commits".to_owned()));
        }

        let stamp = progress.stamp.saturating_add(1);
        progress.stamp = stamp;
        fenced.write(&[(fenced.keys.progress.clone(), Some(encode(&progress)))], true).await?;
        *self.stored.lock() = progress;
        Ok(stamp)
    }

    /// Notes that a scan of this term has ended, and that the handler has since got all marked entities.
    pub(super) async fn note_caught_up(&self, fenced: &FencedProjection<'_>) -> Result<(), Error> {
        let stored = self.stored.lock().clone();
        let succeeded = self.predecessors.iter().map(|it| (it.name.clone(), it.reserved));
        let mut progress =
            ProjectionProgress { succeeded: BTreeMap::from_iter(succeeded), ..stored.clone() };

        // A host with an earlier version of the handler has not read all entities again.
        let rebuilt_from =
            if stored.version == self.version { progress.rebuilt_from.take() } else { None };
        if rebuilt_from.is_some() {
            progress.divergence = None;
        }
        if progress == stored {
            return Ok(());
        }

        fenced.write(&[(fenced.keys.progress.clone(), Some(encode(&progress)))], true).await?;
        if let Some(first_version) = rebuilt_from {
            fenced.status.note_rebuilt(first_version, stored.divergence);
            fenced.status.set_divergence(None);
        }
        *self.stored.lock() = progress;
        Ok(())
    }
}

async fn predecessors(fenced: &FencedProjection<'_>) -> Result<Vec<ProjectionPredecessor>, Error> {
    let kind = &fenced.task.kind;
    let running = fenced.running_names();
    let stored = reservations(&*fenced.store, kind).await?;

    let others = stored.into_iter().filter(|(name, _)| !running.contains(name));
    let predecessors = others.map(|(name, reserved)| ProjectionPredecessor {
        keys: ProjectionKeys::new(kind, &name),
        name,
        reserved,
    });
    Ok(predecessors.collect())
}
