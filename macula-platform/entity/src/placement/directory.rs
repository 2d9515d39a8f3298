//! Copy of the placement table on a node, which follows the key-value store once something uses it.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_platform_store::kv::command::Event;
use macula_platform_store::kv::limits::{PLACEMENT, ROW_STORE};
use macula_platform_store::kv::{Kv, Watch, WatchInternals as _};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::capabilities::OutdatedHost;
use super::table::{COPY_KEY, KindTable, PlacementTable, ShardAssignment};
use crate::address::EntityAddress;
use crate::error::Error;
use crate::limits::millis;

/// Minimum time between two reads or refreshes of the table.
const READ_INTERVAL: Duration = Duration::from_millis(500);

/// Time limit of the request that finds out why a read of the table takes long.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time in which a refresh must get the missing changes. After that, the whole table is read.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Reason why the voters do not respond.
type VoterFailure = Arc<parking_lot::Mutex<Option<String>>>;

/// The table as last seen, or the reason why there is none.
pub(crate) type TableView = Result<Arc<PlacementTable>, Error>;

#[derive(Debug)]
pub(crate) struct PlacementDirectory {
    kv: Kv,
    view: watch::Sender<TableView>,
    refresh: Arc<Notify>,
    failure: VoterFailure,
    /// Runtime of the node, which outlives the runtimes of callers.
    runtime: Option<tokio::runtime::Handle>,
    follower: OnceLock<parking_lot::Mutex<JoinSet<()>>>,
}

impl PlacementDirectory {
    pub(crate) fn new(kv: &Kv) -> Self {
        let unread = Error::Unavailable("the store of the cluster has not responded".to_owned());
        Self {
            kv: kv.for_new_user(),
            view: watch::Sender::new(Err(unread)),
            refresh: Arc::default(),
            failure: Arc::default(),
            runtime: tokio::runtime::Handle::try_current().ok(),
            follower: OnceLock::new(),
        }
    }

    /// Returns a receiver of the table, and starts to follow it if necessary.
    pub(crate) fn subscribe(&self) -> watch::Receiver<TableView> {
        self.follower.get_or_init(|| {
            let refresh = Arc::clone(&self.refresh);
            let failure = Arc::clone(&self.failure);
            self.spawn(follow(self.kv.clone(), self.view.clone(), refresh, failure)).into()
        });
        self.view.subscribe()
    }

    /// Runs a task on the runtime of the node, until the returned set is dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(task, &self.runtime.clone().unwrap_or_else(tokio::runtime::Handle::current));
        tasks
    }

    pub(crate) fn view(&self) -> TableView {
        self.view.borrow().clone()
    }

    /// Returns a number that changes when a node gains or loses a shard.
    pub(crate) fn assignments_digest(&self, node: NodeId) -> u64 {
        let Ok(table) = self.view() else { return 0 };
        let assignments = table.kinds.values().flat_map(|kind| kind.assignments.values());
        let own = assignments.filter(|assignment| assignment.node == node);
        own.fold(0, |digest: u64, assignment| {
            digest.wrapping_mul(31).wrapping_add(assignment.created)
        })
    }

    /// Returns the reason why the voters do not respond to the read of the table.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Asks soon for the changes that the table lacks, because the voter of the watch may be behind.
    pub(crate) fn refresh(&self) {
        self.refresh.notify_one();
    }

    /// Stops following the table.
    pub(crate) fn close(&self) {
        self.follower.get_or_init(Default::default).lock().abort_all();
        drop(self.view.send_replace(Err(Error::Conflict("this node has stopped".to_owned()))));
    }
}

/// Returns the assignment of the shard of an entity.
///
/// The error for an outdated owner lets a call go on, because the keys of a host that was killed stay until its lease ends.
pub(crate) fn owner_in(
    view: &TableView,
    address: &EntityAddress,
) -> Result<ShardAssignment, Error> {
    let table = view.as_ref().map_err(Clone::clone)?;
    let shard = address.shard();
    let placed = table.kinds.get(&shard.kind);
    let Some(assignment) = placed.and_then(|placed| placed.assignments.get(&shard.number)) else {
        return Err(Error::Unavailable(no_owner(address.kind(), table)));
    };

    if placed.is_some_and(|placed| placed.outdated.contains(&assignment.node)) {
        let owner = OutdatedHost { node: assignment.node, kind: Arc::clone(&shard.kind) };
        return Err(Error::Unavailable(owner.to_string()));
    }
    Ok(*assignment)
}

fn no_owner(kind: &str, table: &PlacementTable) -> String {
    match table.kinds.get(kind) {
        _ if table.is_copying => "the entities are being copied to another store".to_owned(),
        Some(placed) if placed.staying().next().is_some() => "its shard has no owner".to_owned(),
        Some(placed) if !placed.hosts.is_empty() => match table.outdated_host() {
            Some(host) => host.to_string(),
            None => no_working_host(kind, placed),
        },
        _ => no_host(kind, table),
    }
}

fn no_working_host(kind: &str, table: &KindTable) -> String {
    let reported = table.hosts.iter().find_map(|(node, host)| {
        Some(format!("{} reports: {}", node.short(), host.offer.problem.as_ref()?))
    });
    let cause = reported.as_deref().unwrap_or("see `macula status` there");
    format!("the hosts of {kind:?} are drained, or cannot use their store: {cause}")
}

/// Returns the message for a kind without hosts.
pub(crate) fn no_host(kind: &str, table: &PlacementTable) -> String {
    let hosted = table.hosted_kinds().collect::<Vec<_>>().join(", ");
    let separator = if hosted.is_empty() { "" } else { ", only: " };
    format!("no node hosts the kind {kind:?}{separator}{hosted}")
}

/// Reads the table at one revision, and returns it with the watch of its changes.
pub(crate) async fn read(kv: &Kv) -> Result<(PlacementTable, Watch), Error> {
    let mut table = PlacementTable::default();
    let mut pages = kv.prefix(PLACEMENT);
    let mut first = None;
    let mut last = 0;
    while let Some(page) = pages.next().await? {
        page.items.iter().for_each(|(key, item)| table.apply(key, Some(item), 0));
        first.get_or_insert(page.revision);
        last = page.revision;
    }

    let mut watch = Watch::after_read(kv, PLACEMENT.into(), first.unwrap_or(last));
    // Later pages are newer than the first one.
    while watch.revision() < last {
        let events = watch.request(false).await;
        let events = events.map_err(|error| Error::Unavailable(error.to_string()))?;
        if events.is_empty() && watch.revision() < last {
            sleep(Duration::from_millis(10)).await;
        }
        apply(&mut table, &events);
    }
    table.revision = watch.revision();
    Ok((table, watch))
}

fn apply(table: &mut PlacementTable, events: &[Event]) {
    let now_ms = millis(TokioClock.since_epoch());
    for event in events {
        table.apply(&event.key, event.item.as_ref(), now_ms);
        table.revision = event.revision;
    }
}

/// Finds out why a read takes long. The read's own error would come after the time limit of most calls.
async fn probe(kv: &Kv, failure: &VoterFailure) -> Infallible {
    loop {
        sleep(READ_INTERVAL).await;
        let read = kv.clone().timeout(PROBE_TIMEOUT).get(ROW_STORE).await;
        *failure.lock() = read.err().map(|error| error.to_string());
    }
}

async fn follow(
    kv: Kv,
    view: watch::Sender<TableView>,
    refresh: Arc<Notify>,
    failure: VoterFailure,
) {
    loop {
        let pause = sleep(READ_INTERVAL);
        let result = tokio::select! {
            biased;
            result = read(&kv) => result,
            never = Box::pin(probe(&kv, &failure)) => match never {},
        };
        *failure.lock() = match &result {
            Err(Error::Unavailable(reason)) => Some(reason.clone()),
            _ => None,
        };

        match result {
            Ok((mut table, watch)) => {
                if let Ok(before) = &*view.borrow() {
                    table.inherit_moves(before, millis(TokioClock.since_epoch()));
                }

                // The watch goes on during a refresh, so slow voters delay no change that it brings.
                let mut next = Some((table, watch));
                while let Some((table, watch)) = next {
                    next = tokio::select! {
                        biased;
                        () = publish_changes(table, watch, &view) => None,
                        next = Box::pin(next_refresh(&kv, &view, &refresh, &failure)) => next,
                    };
                }
            }
            // An earlier table is still of use, because a former owner refuses calls.
            Err(error) if view.borrow().is_err() => drop(view.send_replace(Err(error))),
            Err(error) => tracing::debug!(%error, "the placement of entities cannot be read"),
        }
        pause.await;
    }
}

/// Waits until a refresh is requested, and returns the result of [`catch_up`].
async fn next_refresh(
    kv: &Kv,
    view: &watch::Sender<TableView>,
    refresh: &Notify,
    failure: &VoterFailure,
) -> Option<(PlacementTable, Watch)> {
    sleep(READ_INTERVAL).await;
    refresh.notified().await;
    tokio::select! {
        biased;
        next = catch_up(kv, view, failure) => next,
        never = Box::pin(probe(kv, failure)) => match never {},
    }
}

/// Returns the published table with all changes up to now, and a new watch; `None` if the whole table has to be read.
async fn catch_up(
    kv: &Kv,
    view: &watch::Sender<TableView>,
    failure: &VoterFailure,
) -> Option<(PlacementTable, Watch)> {
    let published = || view.borrow().clone().ok();
    let mut table = Arc::unwrap_or_clone(published()?);
    let mut watch = Watch::after_read(kv, PLACEMENT.into(), table.revision);

    // A linearizable read of a key that is nearly always absent brings the newest revision.
    let newest = loop {
        let page = kv.prefix(COPY_KEY).next().await;
        match page.map_err(Error::from) {
            Ok(page) => break page?.revision,
            Err(Error::Unavailable(reason)) => *failure.lock() = Some(reason),
            Err(_) => return None,
        }
        sleep(READ_INTERVAL).await;
    };
    *failure.lock() = None;
    if newest < table.revision {
        // The cluster was replaced.
        return None;
    }

    let changes = async {
        // The earlier watch may publish further changes meanwhile, and the table must not go back.
        loop {
            let newest = newest.max(published()?.revision);
            if watch.revision() >= newest {
                return Some(());
            }

            let events = watch.request(false).await.ok()?;
            if events.is_empty() && watch.revision() < newest {
                sleep(Duration::from_millis(10)).await;
            }
            apply(&mut table, &events);
        }
    };
    timeout(CATCH_UP_TIMEOUT, changes).await.ok()??;
    table.revision = watch.revision();
    Some((table, watch))
}

/// Publishes the table, and again after each change, until the watch fails.
///
/// The keys of the system kind are no part of the table, so the published revision may be older than theirs.
async fn publish_changes(
    mut table: PlacementTable,
    mut watch: Watch,
    view: &watch::Sender<TableView>,
) {
    drop(view.send_replace(Ok(Arc::new(table.clone()))));
    let skipped = super::table::system_keys();
    while let Ok(events) = watch.request(true).await {
        if events.iter().any(|event| !event.key.starts_with(skipped.as_bytes())) {
            apply(&mut table, &events);
            drop(view.send_replace(Ok(Arc::new(table.clone()))));
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_platform_store::kv::StoreClientInternals as _;
    use macula_platform_store::kv::command::{Txn, TxnOp};

    use super::{Arc, Duration, KindTable, sleep};
    use crate::SystemAccess;
    use crate::tests::cluster::AccountCluster;

    #[tokio::test(start_paused = true)]
    async fn refresh_does_not_read_the_table_again() {
        let cluster = AccountCluster::of(1).await;
        let directory = &cluster.caller.0.directory;
        let mut view = directory.subscribe();
        let is_placed = |kind: &KindTable| kind.assignments.len() == 128;
        let placed =
            view.wait_for(|view| view.as_ref().is_ok_and(|it| it.kinds.values().any(is_placed)));
        drop(placed.await.unwrap());

        // The voters do not have this kind, so a read would remove it.
        directory.view.send_modify(|view| {
            Arc::make_mut(view.as_mut().unwrap()).kinds.insert("mark".into(), KindTable::default());
        });
        view.mark_unchanged();
        directory.refresh();
        view.changed().await.unwrap();
        assert!(directory.view().unwrap().kinds.contains_key("mark"));
    }

    #[tokio::test(start_paused = true)]
    async fn system_key_does_not_publish_the_table() {
        let cluster = AccountCluster::of(0).await;
        let mut view = cluster.caller.0.directory.subscribe();
        drop(view.wait_for(Result::is_ok).await.unwrap());

        let kv = SystemAccess(&cluster.caller).kv();
        let key = SystemAccess::key_prefix() + "1/1";
        let lease = kv.grant_private(Duration::from_secs(10)).await.unwrap().lease;
        let put = TxnOp::Put { key: key.into(), value: "".into(), lease: Some(lease) };
        kv.txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap();
        kv.revoke(lease).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert!(!view.has_changed().unwrap());
    }
}
