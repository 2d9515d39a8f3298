//! Voters, and hosts as nodes of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, RuntimeClock, TokioClock};
use macula_core::random::SeededRng;
use macula_core::stopping::{DrainSignal, DrainSignalInternals as _};
use macula_core::supervision::{
    Backoff, RunningTree, Supervisor, SupervisorInternals as _, TreeOptions,
};
use macula_platform_raft as raft;
use macula_platform_raft::harness::{From, Lane, until};
use macula_platform_storage::harness::node;
use macula_platform_store::kv::harness::{Skewed, World};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::assertions;
use super::faults::{FaultRates, FaultyPort, FaultyStore, MemoryStore, SharedRates};
use super::host_faults::{HostFaults, WithFaults};
use super::servers::{SimulatedServers, SpreadStore};
use super::system_kind::PlainSystemKind;
use crate::rows::record::EntityRecord;
use crate::store::scan::RowScan;
use crate::{
    Config, EmbeddedStore, EntityAddress, EntityBehavior, EntityPublisher, EntityRuntime,
    EntityRuntimeInternals as _, EntityRuntimeParts, EntityService, EntityStore, EntityStores,
    KindOptions, SystemKind, host_kind, host_worker, projection_workers,
};

/// Program of the hosts, with the observations of its handlers.
pub trait HostProgram: Default {
    fn kinds(&self, runtime: &EntityRuntime) -> Vec<(&'static str, Box<dyn EntityBehavior>)>;

    /// Returns the system kind of one node, also of one that hosts nothing.
    #[must_use]
    fn system_kind(_seed: u64) -> Arc<dyn SystemKind> {
        Arc::new(PlainSystemKind)
    }
}

#[derive(Debug)]
struct NoSubscribers;

impl EntityPublisher for NoSubscribers {
    fn publish(&self, _topic: &str, _body: Bytes) {}
}

pub struct SimulatedHost {
    pub runtime: EntityRuntime,
    pub tree: RunningTree,
    pub drain: DrainSignal,
}

impl SimulatedHost {
    /// Waits until this node's copy of the placement changes, or is refreshed.
    pub async fn next_placement(&self) {
        let mut view = self.runtime.0.directory.subscribe();
        view.mark_unchanged();
        drop(view.changed().await);
    }
}

pub struct SimulatedCluster<P> {
    pub world: World,
    pub hosts: BTreeMap<u8, SimulatedHost>,
    /// Node that hosts nothing.
    pub caller: EntityRuntime,
    pub rates: SharedRates,
    pub probe: P,
    pub setup: ClusterSetup,
    pub memory: Arc<MemoryStore>,
    /// Servers of that store, if it has [several](ClusterSetup::workers).
    pub servers: Arc<Mutex<SimulatedServers>>,
    pub voter_clocks: [Arc<Skewed>; 3],
    /// Time of the wall clock at the start of the cluster.
    pub wall_start: Arc<Mutex<Duration>>,
    dead: BTreeSet<u8>,
    last_number: u8,
    _clock: RuntimeClock,
}

/// Settings of the hosts that start from now on.
#[derive(Debug, Clone, Default)]
pub struct ClusterSetup {
    pub seed: u64,
    pub config: Config,
    pub options: KindOptions,
    pub version: String,
    /// True if the entities begin in the key-value store, and not in the [`MemoryStore`].
    pub is_embedded: bool,
    /// True if the stores are partitioned, as the tables of release 0.4.0 are on Citus.
    pub is_partitioned: bool,
    /// Number of the workers over which the [`MemoryStore`] is spread; 0 for a single server.
    pub workers: u32,
    /// True for one voter in place of three, which takes less time to simulate.
    pub has_one_voter: bool,
    #[cfg(test)]
    pub(crate) bug: Option<crate::bug::EntityDefect>,
    /// File of the trial reads.
    pub trials: Option<std::path::PathBuf>,
    pub faults: Arc<Mutex<HostFaults>>,
    /// First invariant that a host has violated. The cluster panics with it when it is dropped.
    pub violation: Arc<std::sync::OnceLock<String>>,
}

impl ClusterSetup {
    pub(super) const fn voters(&self) -> u8 {
        if self.has_one_voter { 1 } else { 3 }
    }
}

pub const CALLER: u8 = 10;

fn runtime<P: HostProgram>(
    world: &World,
    number: u8,
    setup: &ClusterSetup,
    rates: &SharedRates,
    memory: &Arc<MemoryStore>,
    servers: &Arc<Mutex<SimulatedServers>>,
) -> EntityRuntime {
    let mut database: Arc<dyn EntityStore> =
        Arc::new(WithFaults(Arc::clone(memory), Arc::clone(&setup.faults)));
    if setup.workers > 0 {
        database = Arc::new(SpreadStore::new(database, Arc::clone(servers)));
    }

    let kv = world.client_at(number, false);
    let faulty = |store: Arc<dyn EntityStore>| Arc::new(FaultyStore(store, Arc::clone(rates)));
    let mut stores =
        [("kv", faulty(Arc::new(EmbeddedStore::new(&kv)))), ("memory", faulty(database))];
    stores.rotate_left(usize::from(setup.is_embedded));
    let port = From(Arc::clone(&world.group.wires), node(number), Lane::Application);
    let runtime = EntityRuntime::new(EntityRuntimeParts {
        node: node(number),
        config: setup.config,
        stores: stores
            .into_iter()
            .fold(EntityStores::new(&kv), |all, (name, store)| all.with(name, store)),
        kv,
        port: Arc::new(FaultyPort(Arc::new(port), Arc::clone(rates))),
        publisher: Arc::new(NoSubscribers),
        system: P::system_kind(number.into()),
        drain: DrainSignal::default(),
        client: number.into(),
    });
    *runtime.0.violation.lock() = Some(Arc::clone(&setup.violation));
    #[cfg(test)]
    runtime.0.bug.lock().clone_from(&setup.bug);
    if let Some(path) = &setup.trials {
        runtime.record_trials_in(path.clone());
    }
    world.group.wires.serve(
        node(number),
        Lane::Application,
        Arc::new(EntityService(runtime.clone())),
    );
    runtime
}

impl<P: HostProgram> SimulatedCluster<P> {
    /// Starts a cluster, and waits until its hosts have their shards.
    pub async fn start(hosts: usize, setup: ClusterSetup) -> Self {
        assertions::record();

        let began = TokioClock.now();
        let wall_start = Arc::new(Mutex::new(Duration::from_secs(1_800_000_000)));
        let start = Arc::clone(&wall_start);
        let clock = RuntimeClock::set(move |_| *start.lock() + (TokioClock.now() - began));
        let mut world = World::empty(raft::Config::default());
        let voter_clocks = [1_000; 3].map(Skewed::new);
        world.group.timers = (1..)
            .zip(&voter_clocks)
            .map(|(number, clock)| (number, Arc::clone(clock) as _))
            .collect();
        let world = world.grown(setup.voters()).await;
        let rng = SeededRng::from_seed(setup.seed);
        let rates = FaultRates {
            rng,
            store: 0.0,
            calls: 0.0,
            is_full: false,
            is_partitioned: setup.is_partitioned,
            loses_notifications: false,
            loses_follower_notices: false,
            commits: 0,
            rows_read: 0,
            rows_written: 0,
            commit_delay: Duration::ZERO,
            ranges: None,
            invalid_commit: None,
            outages: Vec::new(),
            releases: BTreeMap::new(),
        };
        let rates = Arc::new(Mutex::new(rates));
        let memory = Arc::default();
        let servers = Arc::new(Mutex::new(SimulatedServers::new(setup.workers)));
        let caller = runtime::<P>(&world, CALLER, &setup, &rates, &memory, &servers);
        let mut cluster = Self {
            world,
            hosts: BTreeMap::new(),
            caller,
            rates,
            probe: P::default(),
            setup,
            memory,
            servers,
            voter_clocks,
            wall_start,
            dead: BTreeSet::new(),
            last_number: CALLER,
            _clock: clock,
        };
        for _ in 0..hosts {
            cluster.add_host().await;
        }
        sleep(Duration::from_secs(1)).await;
        cluster
    }

    pub async fn of(hosts: usize) -> Self {
        Self::start(hosts, ClusterSetup::default()).await
    }

    pub async fn add_host(&mut self) -> u8 {
        self.last_number += 1;
        let runtime = runtime::<P>(
            &self.world,
            self.last_number,
            &self.setup,
            &self.rates,
            &self.memory,
            &self.servers,
        );
        let backoff = Backoff::exponential(Duration::from_millis(100), Duration::from_secs(1));
        let mut root = Supervisor::new("root").unwrap().intensity(100, Duration::from_secs(1));
        let mut kinds = Vec::new();
        for (kind, behavior) in self.probe.kinds(&runtime) {
            let actors = Supervisor::dynamic(kind, 1_000_000).unwrap().backoff(backoff);
            let (child, supervisor) = actors.intensity_per_child().split();
            root = root.child(child);
            kinds.push((kind, WithFaults(behavior, Arc::clone(&self.setup.faults)), supervisor));
        }
        let root = root.child(host_worker(&runtime, self.setup.version.clone()).unwrap());
        let options = TreeOptions {
            entropy: Some(SeededRng::from_seed(self.setup.seed)),
            ..TreeOptions::default()
        };
        let tree = root.start_in(options, Default::default()).await.unwrap();
        for (kind, behavior, supervisor) in kinds {
            let checker =
                host_kind(&runtime, kind, self.setup.options, Arc::new(behavior), supervisor);
            for worker in checker.into_iter().chain(projection_workers(&runtime, kind)) {
                tree.handle().start_child(worker).await.unwrap();
            }
        }
        let drain = runtime.0.parts.drain.clone();
        self.hosts.insert(self.last_number, SimulatedHost { runtime, tree, drain });
        self.last_number
    }

    /// Ends a host as `kill -9` does.
    pub fn kill(&mut self, number: u8) {
        let host = self.hosts.remove(&number).unwrap();
        self.dead.insert(number);
        self.world.cut(number);
        host.tree.kill();
        host.runtime.close();
    }

    pub async fn stop(&mut self, number: u8) {
        self.hosts[&number].tree.stop().await;
        self.kill(number);
    }

    /// Drains a host, and waits until it has no shards.
    pub async fn drain(&self, number: u8) {
        let drain = &self.hosts[&number].drain;
        drain.set_draining(true);
        until(|| drain.holds().is_empty()).await;
    }

    pub fn mend(&self) {
        self.world.mend();
        self.dead.iter().for_each(|number| self.world.cut(*number));
    }

    pub async fn owner_of(&self, address: &EntityAddress) -> u8 {
        let owner = self.caller.owner(address).await.unwrap();
        self.hosts.keys().copied().find(|number| Some(node(*number)) == owner).unwrap()
    }

    /// Reads the store that is in use, with states in place of records. Rows that fit on a page are read at one moment.
    pub async fn rows(&self) -> Option<BTreeMap<String, Bytes>> {
        let (marker, _) = self.caller.read_table().await.ok()?.marker?;
        let store = self.caller.0.parts.stores.open_marked(&marker).await.ok()?;
        let mut all = BTreeMap::new();
        let mut scan = RowScan::between(&*store, String::new(), "~".to_owned()).page_rows(1_000);
        while let Some(page) = scan.next_page().await.ok()? {
            all.extend(page.rows.into_iter().filter_map(|(key, value)| {
                let Some(address) = key.strip_prefix("state/") else { return Some((key, value)) };
                let (kind, id) = address.split_once('/')?;
                let record =
                    EntityRecord::decode(&EntityAddress::new(kind, id).unwrap(), Some(&value));
                Some((key, record.unwrap().state?))
            }));
        }
        Some(all)
    }
}

impl<P> Drop for SimulatedCluster<P> {
    fn drop(&mut self) {
        self.hosts.values().for_each(|host| host.runtime.close());
        let invalid = self.rates.lock().invalid_commit.take();
        let invalid = invalid.or_else(|| self.servers.lock().invalid_commit.take());
        assert!(invalid.is_none() || std::thread::panicking(), "an invalid commit: {invalid:?}");

        let violation = assertions::take_failure().or_else(|| self.setup.violation.get().cloned());
        assert!(
            violation.is_none() || std::thread::panicking(),
            "a violated invariant: {violation:?}"
        );
    }
}
