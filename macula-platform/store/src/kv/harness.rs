//! Groups with their services, and clients of them, over a network that can be cut.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_debug_implementations,
    reason = "only tests use it"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{
    AnnouncedProvider, BoxedFuture, NameStore, NameStoreEntry, NameStoreError,
};
use macula_platform_raft as raft;
use macula_platform_raft::harness::{From, Group, Lane};
use macula_platform_raft::timer::Timer;
use macula_platform_raft::{ConsensusStartError, actor};
use macula_platform_storage::harness::node;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::kv::actor::{announce, find_other_clusters};
use crate::kv::state::State;
#[cfg(test)]
use crate::kv::wire::{KvRequest, KvResponse};
use crate::kv::{Config, Kv, StoreClientParts, StoreServer};

/// A clock that runs at another rate than all others'.
#[derive(Debug)]
pub struct Skewed(Mutex<Rate>);

/// Rate of a clock since its last correction.
#[derive(Debug, Clone, Copy)]
struct Rate {
    since: Instant,
    /// Time that the clock showed then.
    shown: Instant,
    /// By how many thousandths of the true rate it runs.
    thousandths: u32,
}

impl Skewed {
    pub fn new(rate: u32) -> Arc<Self> {
        let now = raft::timer::now();
        Arc::new(Self(Mutex::new(Rate { since: now, shown: now, thousandths: rate })))
    }

    /// Has it run at another rate from now on, as a clock does whose time is corrected. A clock that promises are
    /// counted by never jumps: the wall clock does, and no voter counts by it.
    pub fn correct(&self, rate: u32) {
        let shown = self.now();
        *self.0.lock() = Rate { since: raft::timer::now(), shown, thousandths: rate };
    }
}

impl Timer for Skewed {
    fn now(&self) -> Instant {
        let Rate { since, shown, thousandths } = *self.0.lock();
        shown + (raft::timer::now() - since) * thousandths / 1_000
    }

    fn until(&self, at: Instant) -> BoxedFuture<'static, ()> {
        let rate = self.0.lock().thousandths;
        let left = at.saturating_duration_since(self.now()) * 1_000 / rate.max(1);
        // Rounded up, so that the timer does not fire slightly too early again and again.
        Box::pin(tokio::time::sleep(left + Duration::from_micros(1)))
    }
}

/// Announcements of one name.
type Providers = BTreeMap<NodeId, Bytes>;

/// A directory that all have.
#[derive(Debug, Clone, Default)]
pub struct Board(Arc<Mutex<BTreeMap<String, Providers>>>, Arc<Mutex<Duration>>);

impl Board {
    pub fn at(&self, node: NodeId) -> Arc<dyn NameStore> {
        Arc::new(At(self.clone(), node))
    }

    /// Has each search for more than one voter take so long, as with a node that hangs.
    pub fn hang(&self, took: Duration) {
        *self.1.lock() = took;
    }

    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.providers(crate::kv::NAME).into_keys().collect()
    }

    fn providers(&self, name: &str) -> Providers {
        self.0.lock().get(name).cloned().unwrap_or_default()
    }
}

#[derive(Debug)]
struct At(Board, NodeId);

impl NameStore for At {
    fn get<'a>(
        &'a self,
        _: &'a str,
    ) -> BoxedFuture<'a, Result<Option<NameStoreEntry>, NameStoreError>> {
        Box::pin(async { Ok(None) })
    }

    fn put<'a>(
        &'a self,
        _: &'a str,
        _: Bytes,
        _: Option<u64>,
    ) -> BoxedFuture<'a, Result<u64, NameStoreError>> {
        Box::pin(async { Err(NameStoreError::Refused("nothing is put here".to_owned())) })
    }

    fn announce<'a>(
        &'a self,
        name: &'a str,
        said: Bytes,
    ) -> BoxedFuture<'a, Result<(), NameStoreError>> {
        self.0.0.lock().entry(name.to_owned()).or_default().insert(self.1, said);
        Box::pin(async { Ok(()) })
    }

    fn withdraw<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, Result<(), NameStoreError>> {
        self.0.0.lock().entry(name.to_owned()).or_default().remove(&self.1);
        Box::pin(async { Ok(()) })
    }

    fn find<'a>(
        &'a self,
        name: &'a str,
        max: usize,
    ) -> BoxedFuture<'a, Result<Vec<AnnouncedProvider>, NameStoreError>> {
        let all = self.0.providers(name);
        let provider = |(node, metadata)| AnnouncedProvider { node, metadata };
        let took = if max > 1 { *self.0.1.lock() } else { Duration::ZERO };
        Box::pin(async move {
            tokio::time::sleep(took).await;
            Ok(all.into_iter().take(max).map(provider).collect())
        })
    }
}

/// A group with its services.
pub struct World {
    pub group: Group<State>,
    pub board: Board,
    pub config: Config,
    places: BTreeMap<u8, actor::RaftSlot<State>>,
    pub services: BTreeMap<u8, StoreServer>,
    beside: BTreeMap<u8, JoinSet<()>>,
    clients: u8,
}

impl World {
    pub fn empty(config: raft::Config) -> Self {
        let (board, places, services, beside) = Default::default();
        let (group, config) = (Group::new(config), Config::default());
        Self { group, board, config, places, services, beside, clients: 100 }
    }

    /// Creates a cluster with `count` voters.
    pub async fn of(count: u8, config: raft::Config) -> Self {
        Self::empty(config).grown(count).await
    }

    pub async fn grown(mut self, count: u8) -> Self {
        self.start(1).await.unwrap();
        self.found(1).await;
        let client = self.client();
        for number in 2..=count {
            self.start(number).await.unwrap();
            client.operator().add_voter(node(number)).await.unwrap();
        }
        self
    }

    /// A member founds a group.
    pub async fn found(&self, number: u8) {
        self.group.members[&number].found().await.unwrap();
        self.group.leader().await;
    }

    /// A voter loses its files and founds a group of its own.
    pub async fn lose(&mut self, number: u8) {
        self.kill(number).await;
        self.group.disks.remove(&number);
        self.start(number).await.unwrap();
        self.found(number).await;
    }

    pub async fn start(&mut self, number: u8) -> Result<(), ConsensusStartError> {
        self.group.try_start(number).await?;
        let member = Arc::clone(&self.group.members[&number]);
        let place = self.places.entry(number).or_default().clone();
        place.put(Some(Arc::clone(&member)));
        let call = Arc::new(From(Arc::clone(&self.group.wires), node(number), Lane::Kv));
        let service = StoreServer::new(&self.config, place, node(number), call).unwrap();
        let service = self.services.entry(number).or_insert(service).clone();
        self.group.wires.serve(node(number), Lane::Kv, Arc::new(service.clone()));
        self.group.wires.serve(node(number), Lane::Change, Arc::new(service.changes()));
        let mut beside = JoinSet::new();
        let directory = self.board.at(node(number));
        beside.spawn(service.clone().expire_leases(Arc::clone(&member)));
        beside.spawn(service.clone().limit_history(Arc::clone(&member)));
        beside.spawn(service.clone().run_purges(Arc::clone(&member)));
        beside.spawn(announce(Arc::clone(&member), Arc::clone(&directory)));
        beside.spawn(find_other_clusters(service, member, directory));
        self.beside.insert(number, beside);
        Ok(())
    }

    /// The power of a member goes.
    pub async fn kill(&mut self, number: u8) {
        self.kill_all(&[number]).await;
    }

    /// The power of members goes at one moment.
    pub async fn kill_all(&mut self, numbers: &[u8]) {
        for number in numbers {
            self.beside.remove(number);
            self.places[number].put(None);
        }
        self.group.kill_all(numbers).await;
    }

    pub async fn start_all(&mut self, count: u8) -> Result<(), ConsensusStartError> {
        for number in 1..=count {
            if !self.group.members.contains_key(&number) {
                self.start(number).await?;
            }
        }
        Ok(())
    }

    /// A client on a node that does not vote.
    pub fn client(&mut self) -> Kv {
        self.clients += 1;
        self.client_at(self.clients, false)
    }

    /// A client that uses only clusters of this founder.
    pub fn client_of(&mut self, founder: NodeId) -> Kv {
        self.clients += 1;
        Kv::with_founder(self.config, self.parts(self.clients, false), Some(founder)).unwrap()
    }

    /// A client on some node, with the node's own service or without.
    pub fn client_at(&self, number: u8, is_local: bool) -> Kv {
        Kv::new(self.config, self.parts(number, is_local)).unwrap()
    }

    fn parts(&self, number: u8, is_local: bool) -> StoreClientParts {
        let way = |lane| Arc::new(From(Arc::clone(&self.group.wires), node(number), lane));
        StoreClientParts {
            node: node(number),
            call: way(Lane::Kv),
            change: way(Lane::Change),
            directory: self.board.at(node(number)),
            local: is_local.then(|| self.services[&number].clone()),
            seed: u64::from(number) << 1 | u64::from(is_local),
        }
    }

    pub fn cut(&self, number: u8) {
        self.group.wires.isolated.lock().insert(node(number));
    }

    /// Disconnects a member from the other members, but not from clients.
    pub fn part(&self, number: u8) {
        self.group.wires.parted.lock().insert(node(number));
    }

    pub fn mend(&self) {
        self.group.wires.mend();
    }

    pub async fn leader(&self) -> u8 {
        self.group.leader().await
    }
}

/// Sends a request of a node directly to a service.
#[cfg(test)]
pub(super) async fn answered(service: &StoreServer, from: u8, ask: KvRequest) -> KvResponse {
    service.respond(&macula_core::network::Caller::unrestricted(node(from)), &ask).await
}
