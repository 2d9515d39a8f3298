//! Access to the rows of a projection, by the node that runs it.

use std::sync::Arc;

use super::status::ProjectionStatus;
use super::task::ProjectionTask;
use crate::background_scan::owner_status;
use crate::error::{EntityStoreError, Error};
use crate::kind::KindRuntime;
use crate::limits::COMMIT_ROWS_MAX;
use crate::rows::own::RowWrite;
use crate::rows::projection::ProjectionKeys;
use crate::store::{EntityStore, StoreCommit};

/// Rows of a projection, under one epoch of its fence.
pub(super) struct FencedProjection<'a> {
    pub(super) task: &'a ProjectionTask,
    pub(super) status: &'a ProjectionStatus,
    pub(super) hosted: Arc<KindRuntime>,
    pub(super) keys: ProjectionKeys,
    pub(super) store: Arc<dyn EntityStore>,
    /// True if the store is the voters' own, and no database.
    pub(super) is_embedded: bool,
    pub(super) epoch: u64,
    /// Lock that a batch holds from its first read to its last write.
    pub(super) batch: tokio::sync::Mutex<()>,
}

impl FencedProjection<'_> {
    /// Commits some writes in their order, and not atomically. A full store takes a write that `frees_space` in the end.
    pub(super) async fn write(
        &self,
        writes: &[RowWrite],
        frees_space: bool,
    ) -> Result<(), EntityStoreError> {
        for writes in writes.chunks(COMMIT_ROWS_MAX) {
            let fences = vec![(self.keys.fence.clone(), self.epoch)];
            let commit = StoreCommit { fences, writes: writes.to_vec(), is_deletion: frees_space };
            self.store.commit(commit).await?;
        }
        Ok(())
    }

    /// Returns the names of the kind's projections that have a handler in this program.
    pub(super) fn running_names(&self) -> Vec<String> {
        let projections = self.hosted.behavior.projections().into_iter();
        projections.filter(|it| it.handler.is_some()).map(|it| it.name).collect()
    }

    /// Checks that the host of this node has the first shard, and so a lease.
    pub(super) async fn confirm_ownership(&self) -> Result<(), Error> {
        let ProjectionTask { runtime, kind, .. } = self.task;
        let status = owner_status(runtime, runtime.0.parts.node, kind, vec![0]).await;
        if status.is_some() { Ok(()) } else { Err(not_owner()) }
    }
}

pub(super) fn not_owner() -> Error {
    Error::Unavailable("this node does not have the first shard of the kind".to_owned())
}
