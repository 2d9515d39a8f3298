//! Three voters, and hosts of accounts as nodes of their own. Their store and their calls have faults on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, RuntimeClock, TokioClock};
use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, RequestClient, RequestClientError};
use macula_core::random::SeededRng;
use macula_core::stopping::DrainSignal;
use macula_core::supervision::{Backoff, RunningTree, Supervisor, TreeOptions};
use macula_core::wire;
use macula_platform_raft as raft;
use macula_platform_raft::harness::{From, LATENCY, Lane, until};
use macula_platform_storage::harness::node;
use macula_platform_store::kv::harness::{Skewed, World};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::account::{Account, Accounts, HandlerProbe, KIND, address};
use super::host_faults::{HostFaults, WithFaults};
use crate::bug::EntityDefect;
use crate::wire::Request;
use crate::{
    Config, EmbeddedStore, EntityPublisher, EntityRuntime, EntityRuntimeParts, EntityStore,
    EntityStoreError, EntityStores, KindOptions, RowPage, StoreCommit, StoreFuture,
};

/// Faults that the stores and the ports of all nodes draw.
#[derive(Debug)]
pub(super) struct FaultRates {
    pub(super) rng: SeededRng,
    /// Probability that an operation fails, has an unknown outcome, or takes effect late.
    pub(super) store: f64,
    pub(super) calls: f64,
    pub(super) is_full: bool,
    pub(super) loses_notifications: bool,
    /// Numbers of commits and of rows that were read.
    pub(super) commits: u64,
    pub(super) rows_read: usize,
}

type SharedRates = Arc<Mutex<FaultRates>>;

enum InjectedFault {
    Refused,
    ResponseLost,
    /// The operation takes effect this long after it has failed.
    Late(Duration),
}

impl FaultRates {
    fn draw(&mut self, rate: f64) -> Option<InjectedFault> {
        self.rng.gen_bool(rate).then(|| match self.rng.gen_range(3) {
            0 => InjectedFault::Refused,
            1 => InjectedFault::ResponseLost,
            _ => InjectedFault::Late(Duration::from_millis(1 << self.rng.gen_range(13))),
        })
    }
}

/// Store outside of the cluster, as a database is.
#[derive(Debug, Default)]
pub(super) struct MemoryStore {
    pub(super) rows: Mutex<BTreeMap<String, Bytes>>,
    fences: Mutex<BTreeMap<String, u64>>,
}

async fn round_trip<T>(operation: impl FnOnce() -> T) -> T {
    sleep(Duration::from_millis(1)).await;
    let result = operation();
    sleep(Duration::from_millis(1)).await;
    result
}

impl EntityStore for MemoryStore {
    fn id(&self) -> StoreFuture<'_, String> {
        Box::pin(async { Ok("memory".to_owned()) })
    }

    fn acquire(&self, names: Vec<String>) -> StoreFuture<'_, u64> {
        Box::pin(round_trip(move || {
            let mut fences = self.fences.lock();
            let epoch = fences.values().max().map_or(1, |last| last + 1);
            fences.extend(names.into_iter().map(|name| (name, epoch)));
            Ok(epoch)
        }))
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        Box::pin(round_trip(move || Ok(self.rows.lock().get(&key).cloned())))
    }

    fn range(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        Box::pin(round_trip(move || {
            let rows = self.rows.lock();
            let mut found = rows
                .range(from..)
                .take_while(|(key, _)| **key < to)
                .map(|(key, value)| (key.clone(), value.clone()));
            Ok(RowPage {
                rows: found.by_ref().take(max).collect(),
                has_more: found.next().is_some(),
            })
        }))
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        Box::pin(round_trip(move || {
            if commit.fences.iter().any(|(name, epoch)| self.fences.lock().get(name) != Some(epoch))
            {
                return Err(EntityStoreError::Fenced);
            }
            let mut rows = self.rows.lock();
            for (key, value) in commit.writes {
                drop(match value {
                    Some(value) => rows.insert(key, value),
                    None => rows.remove(&key),
                });
            }
            Ok(())
        }))
    }
}

#[derive(Debug)]
struct FaultyStore(Arc<dyn EntityStore>, SharedRates);

impl FaultyStore {
    fn run<T: Send + 'static, F: Future<Output = Result<T, EntityStoreError>> + Send + 'static>(
        &self,
        operation: impl FnOnce(Arc<dyn EntityStore>) -> F,
    ) -> StoreFuture<'_, T> {
        let mut rates = self.1.lock();
        let (rate, operation) = (rates.store, operation(Arc::clone(&self.0)));
        let fault = rates.draw(rate);
        Box::pin(async move {
            match fault {
                None => return operation.await,
                Some(InjectedFault::Refused) => sleep(Duration::from_millis(20)).await,
                Some(InjectedFault::ResponseLost) => drop(operation.await),
                Some(InjectedFault::Late(delay)) => drop(tokio::spawn(async move {
                    sleep(delay).await;
                    operation.await
                })),
            }
            Err(EntityStoreError::Failed("an injected fault".to_owned()))
        })
    }
}

impl EntityStore for FaultyStore {
    fn id(&self) -> StoreFuture<'_, String> {
        self.run(|store| async move { store.id().await })
    }

    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        self.run(|store| async move { store.acquire(fences).await })
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        // The check of the store reads a row without an id.
        self.1.lock().rows_read += usize::from(key != "state/account/");
        self.run(|store| async move { store.get(key).await })
    }

    fn range(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        let rates = Arc::clone(&self.1);
        self.run(|store| async move {
            store
                .range(from, to, max)
                .await
                .inspect(|page| rates.lock().rows_read += page.rows.len())
        })
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        let keys: BTreeSet<_> = commit.writes.iter().map(|(key, _)| key).collect();
        assert!(
            keys.len() == commit.writes.len() && keys.len() <= 128,
            "an invalid commit: {keys:?}"
        );
        self.1.lock().commits += 1;
        if self.1.lock().is_full && commit.writes.iter().any(|(_, value)| value.is_some()) {
            return Box::pin(round_trip(|| {
                Err(EntityStoreError::Full("an injected fault".to_owned()))
            }));
        }
        self.run(|store| async move { store.commit(commit).await })
    }
}

#[derive(Debug)]
struct FaultyPort(Arc<From>, SharedRates);

impl RequestClient for FaultyPort {
    fn time_left(&self) -> Option<Duration> {
        self.0.time_left()
    }

    fn round_trip(&self, to: NodeId) -> Option<Duration> {
        self.0.round_trip(to).or_else(|| Some(2 * LATENCY))
    }

    fn call<'a>(
        &'a self,
        to: NodeId,
        request: Bytes,
        within: Duration,
    ) -> BoxedFuture<'a, Result<Bytes, RequestClientError>> {
        let mut rates = self.1.lock();
        let is_lost =
            rates.loses_notifications && matches!(wire::decode(&request), Ok(Request::Notify(_)));
        let rate = rates.calls;
        let fault = if is_lost { Some(InjectedFault::Refused) } else { rates.draw(rate) };
        let port = Arc::clone(&self.0);
        Box::pin(async move {
            match fault {
                None => return port.call(to, request, within).await,
                Some(InjectedFault::Refused) => {}
                Some(InjectedFault::ResponseLost) => drop(port.call(to, request, within).await),
                Some(InjectedFault::Late(delay)) => drop(tokio::spawn(async move {
                    sleep(delay).await;
                    port.call(to, request, within).await
                })),
            }
            Err(RequestClientError::NoAnswer("an injected fault".to_owned()))
        })
    }
}

#[derive(Debug)]
struct NoSubscribers;

impl EntityPublisher for NoSubscribers {
    fn publish(&self, _topic: &str, _body: Bytes) {}
}

pub(crate) struct AccountHost {
    pub(crate) runtime: EntityRuntime,
    pub(super) tree: RunningTree,
    pub(super) drain: DrainSignal,
}

pub(crate) struct AccountCluster {
    pub(super) world: World,
    pub(crate) hosts: BTreeMap<u8, AccountHost>,
    /// Node that hosts nothing.
    pub(super) caller: EntityRuntime,
    pub(super) rates: SharedRates,
    pub(super) probe: Arc<Mutex<HandlerProbe>>,
    pub(super) setup: ClusterSetup,
    pub(super) memory: Arc<MemoryStore>,
    pub(super) voter_clocks: [Arc<Skewed>; 3],
    /// Time of the wall clock at the start of the cluster.
    pub(super) wall_start: Arc<Mutex<Duration>>,
    dead: BTreeSet<u8>,
    last_number: u8,
    _clock: RuntimeClock,
}

/// Settings of the hosts that start from now on.
#[derive(Debug, Clone, Default)]
pub(super) struct ClusterSetup {
    pub(super) seed: u64,
    pub(super) config: Config,
    pub(super) options: KindOptions,
    pub(super) version: String,
    /// True if the entities begin in the key-value store, and not in the [`MemoryStore`].
    pub(super) is_embedded: bool,
    pub(super) bug: Option<EntityDefect>,
    pub(super) faults: Arc<Mutex<HostFaults>>,
}

pub(super) const CALLER: u8 = 10;

fn runtime(
    world: &World,
    number: u8,
    setup: &ClusterSetup,
    parts: (&SharedRates, &Arc<MemoryStore>),
) -> EntityRuntime {
    let (kv, (rates, memory)) = (world.client_at(number, false), parts);
    let faulty = |store: Arc<dyn EntityStore>| Arc::new(FaultyStore(store, Arc::clone(rates)));
    let mut stores = [
        ("kv", faulty(Arc::new(EmbeddedStore::new(&kv)))),
        ("memory", faulty(Arc::new(WithFaults(Arc::clone(memory), Arc::clone(&setup.faults))))),
    ];
    stores.rotate_left(usize::from(setup.is_embedded));
    let port = From(Arc::clone(&world.group.wires), node(number), Lane::Entity);
    let runtime = EntityRuntime::new(EntityRuntimeParts {
        node: node(number),
        config: setup.config,
        stores: stores
            .into_iter()
            .fold(EntityStores::new(&kv), |all, (name, store)| all.with(name, store)),
        kv,
        port: Arc::new(FaultyPort(Arc::new(port), Arc::clone(rates))),
        publisher: Arc::new(NoSubscribers),
        drain: DrainSignal::default(),
        client: number.into(),
    });
    *runtime.0.bug.lock() = setup.bug;
    world.group.wires.serve(node(number), Lane::Entity, runtime.service());
    runtime
}

impl AccountCluster {
    /// Starts a cluster, and waits until its hosts have their shards.
    pub(super) async fn start(hosts: usize, setup: ClusterSetup) -> Self {
        let began = TokioClock.now();
        let wall_start = Arc::new(Mutex::new(Duration::from_secs(1_800_000_000)));
        let start = Arc::clone(&wall_start);
        let clock = RuntimeClock::set(move |_| *start.lock() + (TokioClock.now() - began));
        let (mut world, voter_clocks) =
            (World::empty(raft::Config::default()), [1_000; 3].map(Skewed::new));
        world.group.timers = (1..)
            .zip(&voter_clocks)
            .map(|(number, clock)| (number, Arc::clone(clock) as _))
            .collect();
        let world = world.grown(3).await;
        let rng = SeededRng::from_seed(setup.seed);
        let rates = FaultRates {
            rng,
            store: 0.0,
            calls: 0.0,
            is_full: false,
            loses_notifications: false,
            commits: 0,
            rows_read: 0,
        };
        let (rates, memory) = (Arc::new(Mutex::new(rates)), Arc::default());
        let caller = runtime(&world, CALLER, &setup, (&rates, &memory));
        let (probe, dead) = Default::default();
        let mut cluster = Self {
            world,
            hosts: BTreeMap::new(),
            caller,
            rates,
            probe,
            setup,
            memory,
            voter_clocks,
            wall_start,
            dead,
            last_number: CALLER,
            _clock: clock,
        };
        for _ in 0..hosts {
            cluster.add_host().await;
        }
        sleep(Duration::from_secs(1)).await;
        cluster
    }

    pub(crate) async fn of(hosts: usize) -> Self {
        Self::start(hosts, ClusterSetup::default()).await
    }

    pub(super) async fn add_host(&mut self) -> u8 {
        self.last_number += 1;
        let runtime =
            runtime(&self.world, self.last_number, &self.setup, (&self.rates, &self.memory));
        let backoff = Backoff::exponential(Duration::from_millis(100), Duration::from_secs(1));
        let (kind, supervisor) = Supervisor::dynamic(KIND, 1_000_000)
            .unwrap()
            .backoff(backoff)
            .intensity_per_child()
            .split();
        let root = Supervisor::new("root").unwrap().intensity(100, Duration::from_secs(1));
        let root = root.child(kind).child(runtime.host_worker(self.setup.version.clone()).unwrap());
        let options = TreeOptions {
            entropy: Some(SeededRng::from_seed(self.setup.seed)),
            ..TreeOptions::default()
        };
        let tree = root.start_in(options, Default::default()).await.unwrap();
        let accounts = Accounts { runtime: runtime.clone(), probe: Arc::clone(&self.probe) };
        let accounts = WithFaults(accounts, Arc::clone(&self.setup.faults));
        runtime.host_kind(KIND, self.setup.options, Arc::new(accounts), supervisor);
        let drain = runtime.0.parts.drain.clone();
        self.hosts.insert(self.last_number, AccountHost { runtime, tree, drain });
        self.last_number
    }

    /// Ends a host as `kill -9` does.
    pub(super) fn kill(&mut self, number: u8) {
        let host = self.hosts.remove(&number).unwrap();
        self.dead.insert(number);
        self.world.cut(number);
        host.tree.kill();
        host.runtime.close();
    }

    pub(super) async fn stop(&mut self, number: u8) {
        self.hosts[&number].tree.stop().await;
        self.kill(number);
    }

    /// Drains a host, and waits until it has no shards.
    pub(super) async fn drain(&self, number: u8) {
        let drain = &self.hosts[&number].drain;
        drain.set_draining(true);
        until(|| drain.holds().is_empty()).await;
    }

    pub(super) fn mend(&self) {
        self.world.mend();
        self.dead.iter().for_each(|number| self.world.cut(*number));
    }

    pub(super) async fn owner(&self, id: &str) -> u8 {
        let owner = self.caller.owner(&address(id)).await.unwrap();
        self.hosts.keys().copied().find(|number| Some(node(*number)) == owner).unwrap()
    }

    /// Returns the number of shards of each host.
    pub(super) async fn shards(&self) -> Vec<usize> {
        let placed = self.caller.placement().await.unwrap().kinds.remove(0).hosts;
        let of = |number: &u8| {
            placed.iter().find(|host| host.node == node(*number)).map_or(0, |host| host.shards)
        };
        self.hosts.keys().map(of).collect()
    }

    /// Reads an account from the store.
    pub(super) async fn stored(&self, id: &str) -> Account {
        let state = self.caller.stored(&address(id)).await.unwrap().and_then(|stored| stored.state);
        state.map(|state| wire::decode(&state).unwrap()).unwrap_or_default()
    }
}

impl Drop for AccountCluster {
    fn drop(&mut self) {
        self.hosts.values().for_each(|host| host.runtime.close());
    }
}
