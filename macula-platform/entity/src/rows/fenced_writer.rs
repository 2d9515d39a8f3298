//! Writer of rows in any partitions, for work that belongs to no shard: a projection, or a copy.
//!
//! A fence protects only the commits of its own server. So in a store with several servers, the writer has one more fence in each
//! partition, and divides its writes by server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use tokio::time::sleep;

use super::own::RowWrite;
use super::partition::StorePartition;
use crate::error::EntityStoreError;
use crate::limits::{COMMIT_LEN_MAX, COMMIT_ROWS_MAX};
use crate::store::servers::{PartitionSet, StoreServers};
use crate::store::{EntityStore, StoreCommit};

/// Maximum number of attempts of a write whose partitions move.
const ATTEMPTS_MAX: usize = 4;

/// Time between two looks at the servers that the writer lacks.
const SERVER_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct FencedWriter {
    store: Arc<dyn EntityStore>,
    fence: String,
    epoch: u64,
    /// Epochs of the fences in the partitions, by their numbers.
    partition_epochs: BTreeMap<u8, u64>,
    /// Error of a server that has given no epoch. The writer must neither read nor write its partitions.
    failure: Option<EntityStoreError>,
}

impl FencedWriter {
    /// Takes an epoch of a fence, which ends the writes of earlier writers with that name. Servers that fail are left out.
    pub(crate) async fn open(
        store: Arc<dyn EntityStore>,
        fence: String,
    ) -> Result<Self, EntityStoreError> {
        let epoch = store.acquire(vec![fence.clone()]).await?;
        let servers = store.servers().unwrap_or_default();
        let mut writer =
            Self { store, fence, epoch, partition_epochs: BTreeMap::new(), failure: None };

        let requests = servers.workers.iter().map(|server| {
            let fences = server.partitions.numbers().map(|number| writer.fence_in(number));
            writer.store.acquire(fences.collect())
        });
        for (server, result) in servers.workers.iter().zip(join_all(requests).await) {
            match result {
                Ok(epoch) => {
                    let epochs = server.partitions.numbers().map(|number| (number, epoch));
                    writer.partition_epochs.extend(epochs);
                }
                Err(error) => writer.failure = Some(error),
            }
        }
        Ok(writer)
    }

    /// Fails if a server was left out.
    pub(crate) fn check_complete(&self) -> Result<(), EntityStoreError> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Returns the partitions in which the writer has fenced its predecessors.
    pub(crate) fn partitions(&self) -> PartitionSet {
        match self.failure {
            Some(_) => self.partition_epochs.keys().copied().collect(),
            None => PartitionSet::ALL,
        }
    }

    /// Waits until a server that was left out works, so that a new writer would have more partitions.
    pub(crate) async fn until_server_works(&self) {
        loop {
            sleep(SERVER_POLL_INTERVAL).await;
            let working = self.store.servers().unwrap_or_default().working();
            if working.intersection(self.partitions()) != working {
                return;
            }
        }
    }

    /// Commits some writes, not atomically. Those of one partition keep their order. A full store takes a write that
    /// `frees_space` in the end.
    pub(crate) async fn write(
        &self,
        writes: &[RowWrite],
        frees_space: bool,
    ) -> Result<(), EntityStoreError> {
        for _ in 0..ATTEMPTS_MAX {
            let Some(servers) = self.store.servers() else {
                let fences = |_: &[RowWrite]| vec![(self.fence.clone(), self.epoch)];
                return self.write_in_order(writes.to_vec(), &fences, frees_space).await;
            };
            match self.write_by_server(&servers, writes, frees_space).await {
                Err(EntityStoreError::Moved) => {}
                result => return result,
            }
        }
        Err(EntityStoreError::Moved)
    }

    async fn write_by_server(
        &self,
        servers: &StoreServers,
        writes: &[RowWrite],
        frees_space: bool,
    ) -> Result<(), EntityStoreError> {
        let mut by_server = BTreeMap::<_, Vec<_>>::new();
        for write in writes {
            let partition = StorePartition::of_spread_row(&write.0);
            let server = partition.and_then(|it| servers.of(it.number())).map(|server| server.id);
            by_server.entry(server).or_default().push(write.clone());
        }

        // The coordinator's rows describe those in the partitions, so they go first.
        let fences = |writes: &[RowWrite]| self.fences_of(writes);
        let central = by_server.remove(&None).unwrap_or_default();
        self.write_in_order(central, &fences, frees_space).await?;

        let commits =
            by_server.into_values().map(|writes| self.write_in_order(writes, &fences, frees_space));
        try_join_all(commits).await.map(drop)
    }

    /// Commits the writes of one server, in as few commits as their size allows.
    async fn write_in_order(
        &self,
        mut writes: Vec<RowWrite>,
        fences: &(impl Fn(&[RowWrite]) -> Vec<(String, u64)> + Sync),
        frees_space: bool,
    ) -> Result<(), EntityStoreError> {
        while !writes.is_empty() {
            let rest = writes.split_off(fitting_count(&writes));
            let commit = StoreCommit { fences: fences(&writes), writes, is_deletion: frees_space };
            self.store.commit(commit).await?;
            writes = rest;
        }
        Ok(())
    }

    /// Returns the fences for some writes to a store with several servers.
    fn fences_of(&self, writes: &[RowWrite]) -> Vec<(String, u64)> {
        let partitions: BTreeSet<_> =
            writes.iter().map(|(key, _)| StorePartition::of_spread_row(key)).collect();
        let fences = partitions.into_iter().map(|partition| match partition {
            None => (self.fence.clone(), self.epoch),
            Some(partition) => {
                let epoch = self.partition_epochs.get(&partition.number());
                debug_assert!(epoch.is_some(), "{partition:?} is written without an epoch");
                // No fence has the epoch zero, so the store would refuse the commit.
                (self.fence_in(partition.number()), epoch.copied().unwrap_or(0))
            }
        });
        fences.collect()
    }

    /// Returns the name of the fence in a partition. The number follows the only slash, and no kind begins with a colon.
    fn fence_in(&self, partition: u8) -> String {
        format!(":{}/{partition:03}", self.fence.replace('/', ":"))
    }
}

/// Returns the number of the first writes that fit into a commit, and at least one.
fn fitting_count(writes: &[RowWrite]) -> usize {
    let mut len = 0;
    let fitting = writes.iter().take(COMMIT_ROWS_MAX).take_while(|(key, value)| {
        len += key.len() + value.as_ref().map_or(0, Bytes::len);
        len <= COMMIT_LEN_MAX
    });
    fitting.count().max(1)
}
