//! Task that runs one projection of a kind. Each host has it, and the owner of the first shard is the one that works.
//!
//! A commit that changes a state also writes a *mark* for each projection. The task reads marks, gives the handler the current states
//! of their entities, stores their *positions*, and deletes the marks. Hosts without the projection and repairs without a host write
//! no marks. Each of them is followed by a move of a shard, so after each move a scan marks the states that differ from their positions.
//! A position also has the version of the projection, so the same scan makes a *rebuild* for a higher version.
//!
//! A stored projection that the program does not run is a *predecessor*. It may be this one under an earlier name, with the same
//! copy. So a scan also marks the entities that a predecessor has got, and this projection has not.
//!
//! While one of several servers is down, the task delivers the marks of the others, and the scans wait.
//!
//! # Invariants
//!
//! 1. **Nothing is lost.** A mark is deleted only by the commit of a later one, or after the handler has succeeded with a state
//!    that was read after that mark.
//!    A scan begins only after the batch that was read before its move. So no position of an older state comes behind the scan.
//! 2. **Order.** The node has the first shard after it has read a batch. So all of its reads precede those of the next owner.
//! 3. **Versions grow.** A version is used only after a commit has reserved it, and each commit names the epoch of the projection's
//!    fence. After any failure of the store, the task takes a new epoch.
//! 4. **Each entity in a copy has a mark or a position.** A retired projection keeps its rows until all others of its kind have
//!    caught up with them. A restore, and a return after a retirement, break this rule, and are reported until a rebuild has ended.

mod batch;
mod delivery;
mod entries;
mod fenced;
mod pacer;
mod progress;
mod retirement;
mod scan;
mod status;
mod task;
mod witness;

use std::convert::Infallible;
use std::sync::Arc;

use macula_core::backoff::exponential_delay;
use macula_core::supervision::background::endless;
use macula_core::supervision::{ChildSpec, Shutdown, Worker};
use macula_platform_store::kv::command::Revision;
use tokio::time::sleep;

use self::fenced::{FencedProjection, not_owner};
use self::pacer::DeliveryPacer;
use self::progress::TrackedProgress;
use self::scan::ScanCursor;
use self::status::ProjectionStatus;
use self::task::{ProjectionTask, RETRY_DELAY_MIN, STORE_DELAY_MAX};
use crate::error::Error;
use crate::kind::KindRuntime;
use crate::placement::directory::TableView;
use crate::placement::table::PlacementTable;
use crate::projection::Projection;
use crate::rows::fenced_writer::FencedWriter;
use crate::rows::projection::ProjectionKeys;
use crate::runtime::EntityRuntime;
use crate::store::selection::EMBEDDED;

/// Returns the workers of the projections of a kind that this node hosts. The caller has to start them.
#[must_use]
pub fn projection_workers(runtime: &EntityRuntime, kind: &str) -> Vec<ChildSpec> {
    let hosted = runtime.0.kinds.read().get(kind).cloned();
    let projections = hosted.map(|hosted| hosted.behavior.projections()).unwrap_or_default();

    let workers = projections.into_iter().filter_map(|projection| {
        let id = format!("projection:{kind}:{}", projection.name);
        let task = ProjectionTask {
            runtime: runtime.clone(),
            kind: kind.to_owned(),
            name: projection.name,
        };
        let worker = Worker::task(id, move || endless(task.clone().run())).ok()?;
        Some(worker.shutdown(Shutdown::Brutal).into())
    });
    workers.collect()
}

/// Reason why this node runs the projection: the revisions at which it got the first shard, and at which the store was chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProjectionTerm {
    shard: Revision,
    store: Revision,
}

impl ProjectionTask {
    async fn run(self) -> Result<(), Error> {
        let mut view = self.runtime.0.directory.subscribe();
        let term_in = |view: &TableView| self.term_in(view.as_ref().ok()?);
        loop {
            let begun = view.wait_for(|view| term_in(view).is_some()).await;
            let Ok(term) = begun.map(|view| term_in(&view)) else { return Ok(()) };
            tokio::select! {
                biased;
                _ = view.wait_for(|view| term_in(view) != term) => {}
                () = Box::pin(self.serve(term)) => {}
            }
        }
    }

    fn term_in(&self, table: &PlacementTable) -> Option<ProjectionTerm> {
        let first = table.kinds.get(&*self.kind)?.assignments.get(&0)?;
        let (_, store) = table.marker.as_ref().filter(|_| !table.is_copying)?;
        let is_own = first.node == self.runtime.0.parts.node;
        is_own.then_some(ProjectionTerm { shard: first.created, store: *store })
    }

    /// Runs the projection, and begins again after each failure of the store. Never returns.
    async fn serve(&self, term: Option<ProjectionTerm>) {
        let status = ProjectionStatus::new(self);
        let mut pacer = DeliveryPacer::new();
        let mut cursor = ScanCursor::default();

        let work = async {
            loop {
                let Err(error) = self.work(term, &status, &mut pacer, &mut cursor).await;
                let failures = status.note_store_failure(&error);
                sleep(exponential_delay(RETRY_DELAY_MIN, STORE_DELAY_MAX, failures)).await;
            }
        };
        tokio::select! {
            biased;
            () = status.report_lag() => {}
            () = work => {}
        }
    }

    async fn work(
        &self,
        term: Option<ProjectionTerm>,
        status: &ProjectionStatus,
        pacer: &mut DeliveryPacer,
        cursor: &mut ScanCursor,
    ) -> Result<Infallible, Error> {
        let Some((hosted, Projection { handler, version, .. })) = self.current_code() else {
            status.retire();
            return std::future::pending().await;
        };
        let fenced = self.fence(term, status, hosted).await?;

        let Some(handler) = handler else {
            status.retire();
            fenced.writer.check_complete()?;
            return retirement::run(&fenced).await;
        };
        let progress = TrackedProgress::open(&fenced, version).await?;
        tokio::select! {
            biased;
            failure = Box::pin(delivery::run(&fenced, &progress, &*handler, pacer)) => failure,
            failure = Box::pin(scan_with_all_servers(&fenced, &progress, cursor)) => failure,
        }
    }

    /// Returns the kind and the projection; `None` if the program has hosted the kind again without it.
    fn current_code(&self) -> Option<(Arc<KindRuntime>, Projection)> {
        let hosted = self.runtime.0.kinds.read().get(&*self.kind).cloned()?;
        let projection =
            hosted.behavior.projections().into_iter().find(|it| it.name == self.name)?;
        Some((hosted, projection))
    }

    async fn fence<'a>(
        &'a self,
        term: Option<ProjectionTerm>,
        status: &'a ProjectionStatus,
        hosted: Arc<KindRuntime>,
    ) -> Result<FencedProjection<'a>, Error> {
        // The copy of a node that is cut off is old, and such a node must not take the fence from its successor.
        let table = self.runtime.read_table().await?;
        let marker = table.marker.as_ref().filter(|_| self.term_in(&table) == term);
        let (marker, _) = marker.ok_or_else(not_owner)?;
        let store = self.runtime.0.parts.stores.open_marked(marker).await?;

        let keys = ProjectionKeys::new(&self.kind, &self.name);
        let writer = Box::pin(FencedWriter::open(Arc::clone(&store), keys.fence.clone())).await?;
        let is_embedded = marker.name == EMBEDDED;
        let batch = ().into();
        Ok(FencedProjection { task: self, status, hosted, keys, store, is_embedded, writer, batch })
    }
}

/// Runs the scans, which need all servers. If one was left out, the term ends at its return, so that the next one has that server.
async fn scan_with_all_servers(
    fenced: &FencedProjection<'_>,
    progress: &TrackedProgress,
    cursor: &mut ScanCursor,
) -> Result<Infallible, Error> {
    if let Err(failure) = fenced.writer.check_complete() {
        fenced.writer.until_server_works().await;
        return Err(failure.into());
    }
    scan::run(fenced, progress, cursor).await
}
