//! Copy of all entities into another store, which the cluster uses afterwards.
//!
//! Hosts give up their shards while the key `copy` exists, so calls wait. The key is on a lease: if the copy fails, the
//! cluster continues with its old store, from which nothing is deleted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::identity::NodeId;
use macula_platform_store::kv::command::{Compare, LeaseId, Revision, Txn, TxnCondition, TxnOp};
use macula_platform_store::kv::limits::ROW_STORE;
use macula_platform_store::kv::{Kv, StoreClientInternals as _};
use tokio::time::sleep;

use crate::address::ShardId;
use crate::error::Error;
use crate::forwarding::{SettledMessages, settle};
use crate::limits::{COMMIT_ROWS_MAX, SHARDS};
use crate::placement::directory;
use crate::placement::table::{COPY_KEY, PlacementTable};
use crate::rows::fenced_writer::FencedWriter;
use crate::rows::outbox::OUTBOX;
use crate::runtime::EntityRuntime;
use crate::store::EntityStore;
use crate::store::ownership::{check_earlier_use, check_owner, take_ownership};
use crate::store::scan::RowScan;
use crate::store::selection::put_marker;
use crate::wire::{Request, Response, StoreMarker};
use crate::{rows, service};

const LEASE_TTL: Duration = Duration::from_secs(5);

/// Interval at which a copy checks whether shards still have owners.
const OWNER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of these checks.
const OWNER_POLLS_MAX: u32 = 1_200;

/// Time limit for a host to check the target.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of requests to a host that does not respond.
const CHECK_ATTEMPTS_MAX: usize = 2;

/// Fence in the target, which stops the writes of an earlier copy.
const COPY_FENCE: &str = "copy";

/// Result of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopyReport {
    /// Name of the store that the cluster has used.
    pub from: String,
    /// Number of entities that were copied.
    pub entities: u64,
    /// Number of messages that wait for their entities.
    pub messages: u64,
    /// Always empty, because a copy checks that each host reaches the new store.
    pub unchecked_hosts: Vec<NodeId>,
}

pub(crate) async fn copy(
    runtime: &EntityRuntime,
    to: &str,
    is_forced: bool,
) -> Result<CopyReport, Error> {
    let kv = &runtime.0.parts.kv.for_new_user();
    let stores = &runtime.0.parts.stores;
    let (table, _) = directory::read(kv).await?;
    table.check_hosts("the copy")?;
    let (marker, chosen) = table
        .marker
        .clone()
        .ok_or_else(|| Error::Conflict("the cluster has no entities to copy".to_owned()))?;

    let source = stores.open_marked(&marker).await?;
    let (target, new_marker) = stores.open_named(to).await?;
    if new_marker == marker {
        return Err(Error::Conflict(format!(
            "the entities are already in the store {to:?}, or in a database of which it is a restored dump"
        )));
    }
    check_earlier_use(&*target).await?;
    check_owner(&*target, kv).await?;
    for scan in table_scans(&*target) {
        let page = scan.page_rows(1).first_page().await?;
        if !is_forced && let Some((key, _)) = page.rows.first() {
            return Err(Error::Conflict(format!(
                "the store {to:?} has entities, such as {key:?}: force the copy (--force) to delete them"
            )));
        }
    }

    let target = take_ownership(target, kv).await?;
    check_hosts(runtime, &table, &new_marker).await?;
    while_paused(kv, Some(chosen), async |began| {
        let earlier_kinds = table.kinds.into_keys().collect();
        fence_owners(&*source, &wait_for_owners(kv).await?, &earlier_kinds).await?;
        Box::pin(settle(&*source, SettledMessages::All)).await?;

        let writer = FencedWriter::open(Arc::clone(&target), COPY_FENCE.to_owned()).await?;
        writer.check_complete()?;
        // If this process was paused, the target may be in use by now. From here on, a later copy fences this one.
        if kv.get(COPY_KEY).await?.is_none_or(|found| found.created != began) {
            return Err(lost_lease());
        }

        let (entities, messages) = replace_rows(&*source, &*target, &writer).await?;
        switch(kv, began, &new_marker).await?;
        Ok(CopyReport { from: marker.name, entities, messages, unchecked_hosts: Vec::new() })
    })
    .await
}

/// Checks that each host can use the target.
async fn check_hosts(
    runtime: &EntityRuntime,
    table: &PlacementTable,
    target: &StoreMarker,
) -> Result<(), Error> {
    let hosts: BTreeSet<_> =
        table.kinds.values().flat_map(|kind| kind.hosts.keys().copied()).collect();
    let ask = |host| async move {
        let mut attempts = 1;
        loop {
            let request = Request::CheckStore(target.clone());
            match service::request(runtime, host, request, CHECK_TIMEOUT).await {
                Response::Retry { .. } if attempts < CHECK_ATTEMPTS_MAX => attempts += 1,
                response => return (host, response),
            }
        }
    };

    let mut failures = Vec::new();
    for (host, response) in join_all(hosts.into_iter().map(ask)).await {
        match response {
            Response::Accepted => {}
            Response::Refused(error) => failures.push(format!("{}: {error}", host.short())),
            _ => failures.push(format!("{} has not responded", host.short())),
        }
    }

    if failures.is_empty() {
        return Ok(());
    }
    Err(Error::Conflict(format!(
        "nothing was copied, because not all hosts can use the store {:?}. Correct or stop them: {}",
        target.name,
        failures.join("; ")
    )))
}

/// Does some work while hosts take no shards. The work gets the revision at which the pause began.
pub(super) async fn while_paused<T>(
    kv: &Kv,
    chosen: Option<Revision>,
    work: impl AsyncFnOnce(Revision) -> Result<T, Error>,
) -> Result<T, Error> {
    let lease = kv.grant_private(LEASE_TTL).await?.lease;
    let done = tokio::select! {
        biased;
        done = async { work(pause(kv, lease, chosen).await?).await } => done,
        error = keep_alive(kv, lease) => Err(error),
    };
    // If this fails, the lease expires.
    drop(kv.revoke(lease).await);
    done
}

/// Writes the marker, unless the pause has ended.
pub(super) async fn switch(kv: &Kv, began: Revision, marker: &StoreMarker) -> Result<(), Error> {
    let conditions = vec![TxnCondition { key: COPY_KEY.into(), holds: Compare::CreatedAt(began) }];
    match kv.txn(Txn { conditions, then: vec![put_marker(marker)?], ..Txn::default() }).await {
        Ok(done) if done.held => Ok(()),
        Ok(_) => Err(lost_lease()),
        Err(error) => Err(Error::Unknown(format!("the last step of the copy failed: {error}"))),
    }
}

fn lost_lease() -> Error {
    Error::Unavailable("the copy has lost its lease".to_owned())
}

async fn keep_alive(kv: &Kv, lease: LeaseId) -> Error {
    loop {
        sleep(LEASE_TTL / 5).await;
        if let Err(error) = kv.keep_alive(lease).await {
            return Error::Unknown(format!("the copy has lost its lease: {error}"));
        }
    }
}

/// Tells the hosts to give up their shards, and returns the revision of that key.
async fn pause(kv: &Kv, lease: LeaseId, chosen: Option<Revision>) -> Result<Revision, Error> {
    let conditions = vec![
        TxnCondition { key: COPY_KEY.into(), holds: Compare::Absent },
        TxnCondition {
            key: ROW_STORE.into(),
            holds: chosen.map_or(Compare::Absent, Compare::ModifiedAt),
        },
    ];
    let put = TxnOp::Put { key: COPY_KEY.into(), value: Bytes::new(), lease: Some(lease) };
    let done = kv.txn(Txn { conditions, then: vec![put], ..Txn::default() }).await?;
    if !done.held {
        return Err(Error::Conflict("another copy of the entities is in progress".to_owned()));
    }
    Ok(done.revision)
}

async fn wait_for_owners(kv: &Kv) -> Result<PlacementTable, Error> {
    for _ in 0..OWNER_POLLS_MAX {
        let (table, _) = directory::read(kv).await?;
        if table.kinds.values().all(|kind| kind.assignments.is_empty()) {
            return Ok(table);
        }
        sleep(OWNER_POLL_INTERVAL).await;
    }
    Err(Error::Unavailable("the hosts of entities have not given up their shards".to_owned()))
}

/// Makes sure that no delayed commit of an earlier owner changes the source.
async fn fence_owners(
    source: &dyn EntityStore,
    table: &PlacementTable,
    earlier_kinds: &BTreeSet<Arc<str>>,
) -> Result<(), Error> {
    for kind in table.kinds.keys().chain(earlier_kinds).collect::<BTreeSet<_>>() {
        let fence = |number| rows::fence(&ShardId { number, kind: kind.clone() });
        source.acquire((0..SHARDS).map(fence).collect()).await?;
    }
    Ok(())
}

/// Replaces the rows of the target, and returns the numbers of entities and messages.
async fn replace_rows(
    source: &dyn EntityStore,
    target: &dyn EntityStore,
    writer: &FencedWriter,
) -> Result<(u64, u64), Error> {
    // An earlier use of the target may have left messages on their way.
    let outbox = target.servers().map(|_| RowScan::of_prefix(target, OUTBOX));
    for mut scan in outbox.into_iter().chain(table_scans(target)) {
        while let Some(page) = scan.next_page().await? {
            let deletions: Vec<_> = page.rows.into_iter().map(|(key, _)| (key, None)).collect();
            writer.write(&deletions, false).await?;
        }
    }

    let mut entities = 0;
    let mut messages = 0;
    for mut scan in table_scans(source) {
        while let Some(page) = scan.next_page().await? {
            let mut writes = Vec::new();
            for (key, value) in page.rows {
                entities += u64::from(key.starts_with("state/"));
                messages += u64::from(key.starts_with("inbox/"));
                writes.push((key, Some(value)));
            }
            writer.write(&writes, false).await?;
        }
    }
    Ok((entities, messages))
}

/// Returns a scan of each table of a store.
fn table_scans(store: &dyn EntityStore) -> Vec<RowScan<'_>> {
    let scan = |table| RowScan::of_prefix(store, table).page_rows(COMMIT_ROWS_MAX);
    rows::TABLES.into_iter().rev().map(scan).collect()
}

#[cfg(test)]
mod tests {
    use super::{Error, switch};
    use crate::harness::{CALLER, ClusterSetup};
    use crate::tests::cluster::AccountCluster;

    #[tokio::test(start_paused = true)]
    async fn switch_without_the_voters_has_an_unknown_outcome() {
        let setup = ClusterSetup { has_one_voter: true, ..ClusterSetup::default() };
        let cluster = AccountCluster::start(1, setup).await;
        let (marker, chosen) = cluster.caller.read_table().await.unwrap().marker.unwrap();
        cluster.world.cut(CALLER);

        let switched = switch(&cluster.caller.0.parts.kv, chosen, &marker).await;
        assert!(
            matches!(&switched, Err(Error::Unknown(why)) if why.contains("the last step")),
            "{switched:?}"
        );
    }
}
