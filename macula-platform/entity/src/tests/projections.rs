//! Projections whose store changes behind their backs.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_core::network::BoxedFuture;
use macula_core::settings::{ms, secs};
use macula_core::wire;
use macula_platform_raft::harness::until;
use parking_lot::Mutex;

use super::account::{Accounts, KIND, address};
use super::cluster::MemoryStore;
use super::log::take_log;
use super::shelf::{Shelf, ShelfOp, run_ops};
use crate::harness::{ClusterSetup, HostProgram, ServerOutage, SimulatedCluster};
use crate::rows::projection::ProjectionKeys;
use crate::runtime::EntityRuntimeInternals as _;
use crate::{
    EncodedChange, EntityAddress, EntityBehavior, EntityRuntime, Error, LogLocation, Projection,
    ProjectionHandler, host_kind, locate_log, rows,
};

/// Program with one projection of the logs of shelves.
#[derive(Debug, Clone, Default)]
struct ShelfArchive(Arc<Mutex<ArchiveProbe>>);

#[derive(Debug, Default)]
struct ArchiveProbe {
    changes: Vec<EncodedChange>,
    /// Store in which a deletion begins between the next read of a record and that of its entries.
    deletes_in: Option<Arc<MemoryStore>>,
    /// True if the choice of the log panics.
    panics: bool,
    /// True if the hosts that start from now on have no handler.
    is_retired: bool,
}

type ArchiveCluster = SimulatedCluster<ShelfArchive>;

impl HostProgram for ShelfArchive {
    fn kinds(&self, runtime: &EntityRuntime) -> Vec<(&'static str, Box<dyn EntityBehavior>)> {
        let name = "archive".to_owned();
        let is_retired = self.0.lock().is_retired;
        let handler = (!is_retired).then(|| Arc::new(self.clone()) as _);
        let projections = vec![Projection { name, version: 0, handler }];
        let accounts = Accounts { runtime: runtime.clone(), probe: Arc::default(), projections };
        vec![(KIND, Box::new(accounts))]
    }
}

impl ProjectionHandler for ShelfArchive {
    fn locate_log(&self, of: &EntityAddress, state: &[u8]) -> Result<Option<LogLocation>, Error> {
        if self.0.lock().panics {
            std::panic::resume_unwind(Box::new("as requested"));
        }
        let store = self.0.lock().deletes_in.take();
        if let Some(store) = store {
            let mut stored = store.rows.lock();
            let first_entry = stored.range(rows::own_rows(of)..).next().unwrap().0.clone();
            stored.remove(&rows::state(of));
            stored.remove(&first_entry);
        }
        locate_log(&wire::decode::<Shelf>(state).unwrap().log).map(Some)
    }

    fn handle(&self, _: u64, changes: Vec<EncodedChange>) -> BoxedFuture<'_, Result<(), String>> {
        self.0.lock().changes.extend(changes);
        Box::pin(async { Ok(()) })
    }
}

impl ArchiveCluster {
    /// Adds three entries to a shelf, and waits until the handler has got a further change.
    async fn push(&self, id: &str) {
        let count = self.probe.0.lock().changes.len();
        let push = ShelfOp::Push { count: 3, padding: 0 };
        run_ops(&self.caller, address(id), 1, &[push]).await.unwrap();
        until(|| self.probe.0.lock().changes.len() > count).await;
    }

    /// Waits until the voters have a stamp above some earlier one, and returns it.
    async fn next_stamp(&self, earlier: u64) -> u64 {
        let key = format!("macula/placement/kinds/{KIND}/projection/archive");
        for _ in 0..600 {
            let item = self.caller.0.parts.kv.get(key.clone()).await.unwrap();
            let stamp = item.map_or(0, |item| wire::decode(&item.value).unwrap());
            if stamp > earlier {
                return stamp;
            }
            tokio::time::sleep(ms(100)).await;
        }
        panic!("the stamp has stayed at {earlier}");
    }

    async fn replace_host(&mut self, rows: Option<BTreeMap<String, bytes::Bytes>>) {
        let host = *self.hosts.keys().next().unwrap();
        self.stop(host).await;
        if let Some(rows) = rows {
            *self.memory.rows.lock() = rows;
        }
        self.add_host().await;
    }

    fn divergence(&self) -> String {
        self.hosts.values().flat_map(|host| host.runtime.diverged_projections()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn log_that_is_deleted_while_it_is_read_arrives_only_as_its_deletion() {
    let cluster = ArchiveCluster::of(1).await;
    cluster.probe.0.lock().deletes_in = Some(Arc::clone(&cluster.memory));
    cluster.push("a").await;

    let first = cluster.probe.0.lock().changes.remove(0);
    assert!(first.state.is_none() && first.entries.is_empty(), "{first:?}");
}

#[tokio::test(start_paused = true)]
async fn restore_of_a_database_is_a_divergence_and_a_restart_is_none() {
    take_log();
    for restarts_host in [true, false] {
        let mut cluster = ArchiveCluster::of(1).await;
        let stamp = cluster.next_stamp(0).await;
        cluster.replace_host(None).await;
        let stamp = cluster.next_stamp(stamp).await;
        assert_eq!(cluster.divergence(), "");

        let backup = cluster.memory.rows.lock().clone();
        cluster.push("a").await;
        cluster.next_stamp(stamp).await;

        if restarts_host {
            cluster.replace_host(Some(backup)).await;
        } else {
            *cluster.memory.rows.lock() = backup;
            cluster.push("b").await;
        }
        until(|| cluster.divergence().contains("may be ahead of the store")).await;
        assert!(take_log().concat().contains("raise its `projection_version`"));
    }
}

#[tokio::test(start_paused = true)]
async fn projection_goes_on_without_the_worker_of_the_first_shard_and_catches_up_at_its_return() {
    let setup = ClusterSetup { workers: 2, has_one_voter: true, ..ClusterSetup::default() };
    let mut cluster = ArchiveCluster::start(1, setup).await;
    let places = cluster.servers.lock().places.clone();
    let entity_at = |worker| {
        let mut all = (0..).map(|id: u32| address(&id.to_string()));
        all.find(|it| places[usize::from(it.shard_number())] == worker).unwrap()
    };
    let probe = cluster.probe.clone();
    let has_got =
        |entity: &EntityAddress| probe.0.lock().changes.iter().any(|it| it.entity == *entity);
    let push = [ShelfOp::Push { count: 1, padding: 0 }];

    // The worker fails before the projection has read the mark, and the next host gets no epoch of the first shard.
    let stranded = entity_at(places[0]);
    run_ops(&cluster.caller, stranded.clone(), 0, &push).await.unwrap();
    cluster.servers.lock().outages.insert(places[0], ServerOutage::Silent);
    cluster.stop(11).await;
    cluster.add_host().await;
    tokio::time::sleep(std::time::Duration::from_secs(20)).await;

    let healthy = entity_at(places[1]);
    run_ops(&cluster.caller, healthy.clone(), 0, &push).await.unwrap();
    until(|| has_got(&healthy)).await;
    assert!(!has_got(&stranded));

    cluster.servers.lock().outages.clear();
    until(|| has_got(&stranded)).await;
}

#[tokio::test(start_paused = true)]
async fn retired_projection_deletes_its_stamp_at_the_voters() {
    take_log();
    let mut cluster = ArchiveCluster::of(1).await;
    cluster.push("a").await;
    cluster.next_stamp(0).await;
    cluster.probe.0.lock().is_retired = true;
    cluster.replace_host(None).await;

    let key = format!("macula/placement/kinds/{KIND}/projection/archive");
    let removed = async {
        while cluster.caller.0.parts.kv.get(key.clone()).await.unwrap().is_some() {
            tokio::time::sleep(ms(100)).await;
        }
    };
    tokio::time::timeout(secs(60), removed).await.unwrap();
    assert!(take_log().concat().contains("a projection is retired"));
}

#[tokio::test(start_paused = true)]
async fn projection_reports_a_panic_in_the_choice_of_its_log_and_recovers() {
    take_log();
    let cluster = ArchiveCluster::of(1).await;
    cluster.probe.0.lock().panics = true;
    let push = [ShelfOp::Push { count: 1, padding: 0 }];
    run_ops(&cluster.caller, address("a"), 1, &push).await.unwrap();
    until(|| take_log().concat().contains("the choice of a log of account/a has panicked")).await;

    cluster.probe.0.lock().panics = false;
    until(|| cluster.probe.0.lock().changes.iter().any(|it| it.entries.len() == 1)).await;
}

#[tokio::test(start_paused = true)]
async fn projection_warns_of_entries_that_their_log_has_dropped() {
    take_log();
    let cluster = ArchiveCluster::of(1).await;
    cluster.push("a").await;
    let ops = [ShelfOp::Push { count: 3, padding: 0 }, ShelfOp::KeepLast(1)];
    run_ops(&cluster.caller, address("a"), 1, &ops).await.unwrap();

    let is_warning = |line: &String| line.contains("dropped entries") && line.contains("3..5");
    until(|| take_log().iter().any(is_warning)).await;
}

#[tokio::test(start_paused = true)]
async fn scan_marks_a_damaged_record_so_that_its_projection_names_it() {
    let mut cluster = ArchiveCluster::of(1).await;
    let mut stored = cluster.memory.rows.lock().clone();
    stored.insert(rows::state(&address("a")), "junk".into());
    take_log();
    cluster.replace_host(Some(stored)).await;

    let is_warning =
        |line: &String| line.contains("projection") && line.contains("record of account/a");
    until(|| take_log().iter().any(is_warning)).await;
}

#[tokio::test(start_paused = true)]
async fn projection_takes_no_fence_once_its_kind_is_hosted_without_it() {
    let cluster = ArchiveCluster::of(1).await;
    cluster.push("a").await;
    let fence = ProjectionKeys::new(KIND, "archive").fence;
    let epoch = cluster.memory.fences.lock()[&fence];

    let host = &cluster.hosts[&11];
    let hosted = Arc::clone(&host.runtime.0.kinds.read()[KIND]);
    let runtime = host.runtime.clone();
    let accounts = Arc::new(Accounts { runtime, probe: Arc::default(), projections: Vec::new() });
    let supervisor = hosted.supervisor.clone();
    assert!(host_kind(&host.runtime, KIND, hosted.options, accounts, supervisor).is_none());

    host.tree.handle().restart_running("projection:account:archive").await.unwrap();
    tokio::time::sleep(secs(2)).await;
    assert_eq!(cluster.memory.fences.lock()[&fence], epoch);
    assert!(host.runtime.projection_problems().is_empty());
}
