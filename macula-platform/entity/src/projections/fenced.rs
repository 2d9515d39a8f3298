//! Access to the rows of a projection, by the node that runs it.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::status::ProjectionStatus;
use super::task::ProjectionTask;
use crate::address::ShardId;
use crate::error::{EntityStoreError, Error};
use crate::kind::KindRuntime;
use crate::proto::Input;
use crate::proto::host::{self, CallResponder};
use crate::rows::fenced_writer::FencedWriter;
use crate::rows::own::RowWrite;
use crate::rows::projection::ProjectionKeys;
use crate::store::EntityStore;
use crate::wire::Response;

/// Rows of a projection, under one epoch of its fence.
pub(super) struct FencedProjection<'a> {
    pub(super) task: &'a ProjectionTask,
    pub(super) status: &'a ProjectionStatus,
    pub(super) hosted: Arc<KindRuntime>,
    pub(super) keys: ProjectionKeys,
    pub(super) store: Arc<dyn EntityStore>,
    /// True if the store is the voters' own, and no database.
    pub(super) is_embedded: bool,
    pub(super) writer: FencedWriter,
    /// Lock that a batch holds from its first read to its last write.
    pub(super) batch: tokio::sync::Mutex<()>,
}

impl FencedProjection<'_> {
    /// Commits some writes, not atomically. Those of one entity keep their order. A full store takes a write that `frees_space`
    /// in the end.
    pub(super) async fn write(
        &self,
        writes: &[RowWrite],
        frees_space: bool,
    ) -> Result<(), EntityStoreError> {
        Box::pin(self.writer.write(writes, frees_space)).await
    }

    /// Returns the names of the kind's projections that have a handler in this program.
    pub(super) fn running_names(&self) -> Vec<String> {
        let projections = self.hosted.behavior.projections().into_iter();
        projections.filter(|it| it.handler.is_some()).map(|it| it.name).collect()
    }

    /// Checks that the host of this node has the first shard, and so a lease. The server of that shard may be down.
    pub(super) async fn confirm_ownership(&self) -> Result<(), Error> {
        let ProjectionTask { runtime, kind, .. } = self.task;
        let (sender, response) = oneshot::channel();
        let responder = CallResponder(Box::new(|response| drop(sender.send(response))));
        let shard = ShardId { number: 0, kind: kind.as_str().into() };
        runtime.send_to_host(Input::Host(host::Input::HasShard(shard, responder)));

        if matches!(response.await, Ok(Response::Accepted)) { Ok(()) } else { Err(not_owner()) }
    }
}

pub(super) fn not_owner() -> Error {
    Error::Unavailable("this node does not have the first shard of the kind".to_owned())
}
