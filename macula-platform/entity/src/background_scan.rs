//! Driver of the scans that follow each move of a shard: of labels, of projections, and of the rows of retired projections.
//!
//! A host whose program lacks a label or a projection leaves no trace of the states that it changes. But it needs a shard to change
//! any. So the owner of the first shard takes these steps, again and again:
//!
//! 1. Wait until all shards have owners, and one of them is newer than the last scan.
//! 2. Ask each owner whether it has fenced its predecessors. From then on, each commit is one of those owners or of later ones.
//! 3. Scan. The rows are read by a [paced](crate::store::scan::RowScan::paced) scan, which pauses after each page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_core::wire;
use macula_platform_store::kv::command::Revision;
use tokio::time::sleep;

use crate::error::Error;
use crate::limits::SHARDS;
use crate::placement::directory::TableView;
use crate::placement::table::PlacementTable;
use crate::runtime::EntityRuntime;
use crate::service;
use crate::wire::{LabelStatus, Request, Response};

/// Shortest time without a move before a scan, so that the moves of one deploy share it.
pub(crate) const DELAY_MIN: Duration = Duration::from_millis(250);

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Work on all rows of a kind that is due after each move.
pub(crate) trait BackgroundScan {
    const AFTER_MOVE: AfterMove;

    /// Longest time between two questions to owners that are not ready. The time doubles from [`DELAY_MIN`] on.
    const DELAY_MAX: Duration = DELAY_MIN;

    /// Returns the [`ShardOwners::revision`] of the last scan, or 0.
    fn scanned_revision(&self) -> Revision;

    /// Returns true if the scan may rely on the commits of an owner with this status.
    fn accepts_owner(&self, _status: &LabelStatus) -> bool {
        true
    }

    /// Takes note that the owners were not ready, this many times in a row.
    fn note_failure(&self, _failures: u32, _error: &Error) {}

    /// Takes note that the driver waits for other owners, so that earlier failures no longer matter.
    fn note_waiting(&self) {}

    /// Does the work, after these owners have fenced their predecessors.
    async fn scan(&mut self, owners: &ShardOwners) -> Result<(), Error>;
}

/// Effect of a move on a scan that has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterMove {
    /// The scan runs to its end, so that frequent moves cannot starve it.
    Finish,
    /// The scan ends, because its result would be void. Such a scan also waits until all owners have one version of the program.
    Abandon,
}

/// Owners of a kind whose shards all have one.
#[derive(Debug, Clone)]
pub(crate) struct ShardOwners {
    pub(crate) table: Arc<PlacementTable>,
    /// Owner of the first shard, which runs the scans.
    pub(crate) scanner: NodeId,
    /// Revision at which a shard has last got its owner.
    pub(crate) revision: Revision,
    /// True if all owners have one version of the program.
    pub(crate) has_one_version: bool,
}

impl ShardOwners {
    /// Returns the owners of a kind; `None` while a shard has no owner.
    pub(crate) fn of(table: &Arc<PlacementTable>, kind: &str) -> Option<Self> {
        let kind = table.kinds.get(kind)?;
        if kind.assignments.len() != usize::from(SHARDS) {
            return None;
        }

        let scanner = kind.assignments.get(&0)?.node;
        let version = |node| kind.hosts.get(&node).map(|host| &host.offer.version);
        Some(Self {
            table: Arc::clone(table),
            scanner,
            revision: kind.assignments.values().map(|shard| shard.created).max()?,
            has_one_version: kind
                .assignments
                .values()
                .all(|it| version(it.node) == version(scanner)),
        })
    }

    fn shards_by_owner(&self, kind: &str) -> BTreeMap<NodeId, Vec<u8>> {
        let mut shards = BTreeMap::<_, Vec<_>>::new();
        for (number, shard) in self.table.kinds.get(kind).iter().flat_map(|kind| &kind.assignments)
        {
            shards.entry(shard.node).or_default().push(*number);
        }
        shards
    }
}

/// Runs a scan after each move. Returns the first error of the scan, or `Ok` when the node stops.
pub(crate) async fn run_after_moves<S: BackgroundScan>(
    runtime: &EntityRuntime,
    kind: &str,
    scan: &mut S,
) -> Result<(), Error> {
    let owners_in = |view: &TableView| {
        let owners = ShardOwners::of(view.as_ref().ok()?, kind)?;
        let is_settled = owners.has_one_version || S::AFTER_MOVE == AfterMove::Finish;
        (is_settled && owners.scanner == runtime.0.parts.node).then_some(owners)
    };
    let revision_in = |view: &TableView| owners_in(view).map(|owners| owners.revision);

    let mut view = runtime.0.directory.subscribe();
    loop {
        scan.note_waiting();
        let scanned = scan.scanned_revision();
        let is_due = |view: &TableView| revision_in(view).is_some_and(|it| it != scanned);
        let due = view.wait_for(is_due).await.ok().and_then(|view| owners_in(&view));
        let Some(owners) = due else { return Ok(()) };

        let has_moved = |view: &TableView| revision_in(view) != Some(owners.revision);
        tokio::select! {
            biased;
            _ = view.wait_for(has_moved) => continue,
            () = wait_for_fences(runtime, kind, &owners, scan) => {}
        }

        tokio::select! {
            biased;
            _ = view.wait_for(has_moved), if S::AFTER_MOVE == AfterMove::Abandon => {}
            result = Box::pin(scan.scan(&owners)) => result?,
        }
    }
}

/// Asks the owners until all have fenced their predecessors, and are accepted by the scan.
async fn wait_for_fences<S: BackgroundScan>(
    runtime: &EntityRuntime,
    kind: &str,
    owners: &ShardOwners,
    scan: &S,
) {
    for attempt in 1..=u32::MAX {
        sleep(exponential_delay(DELAY_MIN, S::DELAY_MAX, attempt)).await;
        match confirm_fences(runtime, kind, owners, scan).await {
            Ok(()) => return,
            Err(error) => scan.note_failure(attempt, &error),
        }
    }
}

async fn confirm_fences(
    runtime: &EntityRuntime,
    kind: &str,
    owners: &ShardOwners,
    scan: &impl BackgroundScan,
) -> Result<(), Error> {
    for (owner, shards) in owners.shards_by_owner(kind) {
        let status = owner_status(runtime, owner, kind, shards).await;
        if !status.is_some_and(|status| scan.accepts_owner(&status)) {
            let reason = format!("the host {} has other labels, or is not ready", owner.short());
            return Err(Error::Unavailable(reason));
        }
    }
    Ok(())
}

/// Asks a node for its labels. A node responds only if it has these shards, and has fenced their earlier owners.
pub(crate) async fn owner_status(
    runtime: &EntityRuntime,
    node: NodeId,
    kind: &str,
    shards: Vec<u8>,
) -> Option<LabelStatus> {
    let request = Request::Labels(kind.to_owned(), shards);
    match service::request(runtime, node, request, STATUS_TIMEOUT).await {
        Response::Done(Ok(status)) => wire::decode(&status).ok(),
        _ => None,
    }
}
