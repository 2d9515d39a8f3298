//! Store whose partitions are on several servers, which fail apart and hand partitions to each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::random::SeededRng;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::strikes::pick;
use crate::limits::SHARDS;
use crate::rows::outbox::OUTBOX;
use crate::store::keys::after;
use crate::{
    EntityStore, EntityStoreError, PartitionServer, PartitionSet, RowPage, RowRange, StoreCommit,
    StoreFuture, StorePartition, StoreServerId, StoreServers,
};

/// Number of the coordinator. Those of the workers follow.
pub const COORDINATOR: u32 = 0;

/// Time after which a node gives up on a silent server.
const SILENCE_MAX: Duration = Duration::from_secs(6);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerOutage {
    Refusing,
    Silent,
}

/// State of the servers, which all nodes share.
#[derive(Debug, Default)]
pub struct SimulatedServers {
    workers: u32,
    /// Worker of each partition.
    pub places: Vec<u32>,
    pub outages: BTreeMap<u32, ServerOutage>,
    /// Commit that could span servers. A supervisor would hide a panic, so the end of the cluster reports it.
    pub(super) invalid_commit: Option<String>,
}

/// View of one node, which learns of a failure or a move from its own operations.
#[derive(Debug)]
pub(super) struct SpreadStore {
    rows: Arc<dyn EntityStore>,
    servers: Arc<Mutex<SimulatedServers>>,
    known_places: Mutex<Vec<u32>>,
    known_down: Mutex<BTreeSet<u32>>,
}

/// Partition of a row or fence; `None` for one of the coordinator.
type RowPlace = Option<u8>;

impl SimulatedServers {
    pub(super) fn new(workers: u32) -> Self {
        let places = (1..=workers).cycle().take(SHARDS.into()).collect();
        Self { workers, places, ..Self::default() }
    }

    /// Stops a server, starts all, or moves some partitions between workers that run.
    pub(super) fn strike(&mut self, rng: &mut SeededRng) {
        match rng.gen_range(5) {
            0 | 1 => {
                let outage = pick(rng, [ServerOutage::Refusing, ServerOutage::Silent]);
                self.outages.insert(pick(rng, COORDINATOR..=self.workers), outage);
            }
            2 => self.outages.clear(),
            _ => {
                let target = pick(rng, 1..=self.workers);
                let runs = |server: u32| !self.outages.contains_key(&server);
                for place in &mut self.places {
                    if rng.gen_bool(0.3) && runs(*place) && runs(target) && runs(COORDINATOR) {
                        *place = target;
                    }
                }
            }
        }
    }
}

impl SpreadStore {
    pub(super) fn new(rows: Arc<dyn EntityStore>, servers: Arc<Mutex<SimulatedServers>>) -> Self {
        let known_places = servers.lock().places.clone().into();
        Self { rows, servers, known_places, known_down: Mutex::default() }
    }

    /// Waits until the servers of some places have responded, and returns their number.
    async fn reach(&self, places: &[RowPlace]) -> Result<usize, EntityStoreError> {
        let servers_in = |table: &[u32]| -> BTreeSet<u32> {
            places
                .iter()
                .map(|place| place.map_or(COORDINATOR, |it| table[usize::from(it)]))
                .collect()
        };

        loop {
            let known = self.known_places.lock().clone();
            let servers = servers_in(&known);
            for server in &servers {
                self.reach_server(*server).await?;
            }

            let actual = self.servers.lock().places.clone();
            let is_current =
                |partition: &u8| known[usize::from(*partition)] == actual[usize::from(*partition)];
            if places.iter().flatten().all(is_current) {
                return Ok(servers.len());
            }
            self.reach_server(COORDINATOR).await?;
            *self.known_places.lock() = actual;
        }
    }

    async fn reach_server(&self, server: u32) -> Result<(), EntityStoreError> {
        let outage = self.servers.lock().outages.get(&server).copied();
        let Some(outage) = outage else { return Ok(()) };

        let is_known = self.known_down.lock().contains(&server);
        let is_slow = outage == ServerOutage::Silent && !is_known;
        sleep(if is_slow { SILENCE_MAX } else { Duration::from_millis(1) }).await;
        self.known_down.lock().insert(server);
        Err(EntityStoreError::Failed(failure_of(server)))
    }

    async fn read(
        &self,
        partitions: PartitionSet,
        mut range: RowRange,
    ) -> Result<RowPage, EntityStoreError> {
        let only = StorePartition::of_range(&range.from, &range.to).map(StorePartition::number);
        let numbers = partitions.numbers().filter(|number| only.is_none_or(|only| only == *number));
        let mut places: Vec<_> = numbers.map(Some).collect();
        if StorePartition::reaches_coordinator(&range.from, &range.to) {
            places.push(None);
        }
        self.reach(&places).await?;

        // Only the last page may be empty.
        loop {
            let mut page = self.rows.range_within(PartitionSet::ALL, range.clone()).await?;
            let Some((last, _)) = page.rows.last().cloned() else { return Ok(page) };
            page.rows.retain(|(key, _)| places.contains(&place_of_row(key)));
            if !page.rows.is_empty() || !page.has_more {
                return Ok(page);
            }

            if range.is_descending {
                range.to = last;
            } else {
                range.from = after(&last);
            }
        }
    }
}

impl EntityStore for SpreadStore {
    fn id(&self) -> StoreFuture<'_, String> {
        Box::pin(async move {
            self.reach(&[None]).await?;
            self.known_places.lock().clone_from(&self.servers.lock().places);
            self.rows.id().await
        })
    }

    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        Box::pin(async move {
            self.reach(&Vec::from_iter(fences.iter().map(|it| place_of_fence(it)))).await?;
            self.rows.acquire(fences).await
        })
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            self.reach(&[place_of_row(&key)]).await?;
            self.rows.get(key).await
        })
    }

    fn range(&self, from: String, to: String, rows_max: usize) -> StoreFuture<'_, RowPage> {
        self.range_within(PartitionSet::ALL, RowRange { from, to, rows_max, is_descending: false })
    }

    fn range_rev(&self, from: String, to: String, rows_max: usize) -> StoreFuture<'_, RowPage> {
        self.range_within(PartitionSet::ALL, RowRange { from, to, rows_max, is_descending: true })
    }

    fn range_within(&self, partitions: PartitionSet, range: RowRange) -> StoreFuture<'_, RowPage> {
        Box::pin(self.read(partitions, range))
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            // With a fence in the partition of each row, the commit is right wherever the partitions are.
            let mut places = Vec::from_iter(commit.fences.iter().map(|(it, _)| place_of_fence(it)));
            for (key, value) in &commit.writes {
                let is_forwarded = value.is_none() && key.starts_with(OUTBOX);
                if !places.contains(&place_of_row(key)) && !is_forwarded {
                    self.servers.lock().invalid_commit = Some(format!("no fence for {key:?}"));
                }
            }

            places.extend(commit.writes.iter().map(|(key, _)| place_of_row(key)));
            if self.reach(&places).await? > 1 {
                sleep(Duration::from_millis(1)).await;
                return Err(EntityStoreError::Moved);
            }
            self.rows.commit(commit).await
        })
    }

    fn takes_wide_commits(&self) -> bool {
        self.rows.takes_wide_commits()
    }

    fn servers(&self) -> Option<Arc<StoreServers>> {
        // A node keeps asking a server that is down.
        let mut down = self.known_down.lock();
        down.retain(|server| self.servers.lock().outages.contains_key(server));
        let failure = |server| down.contains(&server).then(|| failure_of(server));

        let places = self.known_places.lock();
        let workers = BTreeSet::from_iter(places.iter().copied()).into_iter().map(|id| {
            let own = (0..SHARDS).filter(|number| places[usize::from(*number)] == id);
            PartitionServer {
                id: StoreServerId(id),
                partitions: own.collect(),
                failure: failure(id),
            }
        });
        let coordinator_failure = failure(COORDINATOR);
        Some(Arc::new(StoreServers { workers: workers.collect(), coordinator_failure }))
    }
}

fn failure_of(server: u32) -> String {
    format!("the server {server} is down")
}

fn place_of_row(key: &str) -> RowPlace {
    StorePartition::of_spread_row(key).map(StorePartition::number)
}

fn place_of_fence(name: &str) -> RowPlace {
    StorePartition::of_spread_fence(name).map(StorePartition::number)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use parking_lot::Mutex;

    use super::{ServerOutage, SimulatedServers, SpreadStore};
    use crate::harness::MemoryStore;
    use crate::{EntityStore as _, rows};

    #[tokio::test(start_paused = true)]
    async fn spread_store_reads_a_range_in_both_directions_only_with_all_workers() {
        let [first, last] =
            ["state/cart/a", "state/cart/b"].map(|key| (key.to_owned(), Bytes::new()));
        let memory = Arc::<MemoryStore>::default();
        memory.rows.lock().extend([first.clone(), last.clone()]);
        let servers = Arc::new(Mutex::new(SimulatedServers::new(2)));
        let store = SpreadStore::new(memory, Arc::clone(&servers));
        let from = rows::states("cart");
        let to = rows::end_of(&from);

        assert_eq!(store.range(from.clone(), to.clone(), 1).await.unwrap().rows, [first]);
        assert_eq!(store.range_rev(from.clone(), to.clone(), 1).await.unwrap().rows, [last]);

        servers.lock().outages.insert(2, ServerOutage::Refusing);
        let error = store.range(from, to, 1).await.unwrap_err().to_string();
        assert!(error.ends_with("the server 2 is down"), "{error}");
    }
}
