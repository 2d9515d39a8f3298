//! Stores and ports whose operations fail, lose their response, or take effect late.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, RequestClient, RequestClientError};
use macula_core::random::SeededRng;
use macula_core::wire;
use macula_platform_raft::harness::{From, LATENCY};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::address::SYSTEM_KIND;
use crate::limits::{COMMIT_LEN_MAX, COMMIT_ROWS_MAX, WIDE_COMMIT_ROWS_MAX};
use crate::store::ownership::LINK_FENCE_PREFIX;
use crate::wire::Request;
use crate::{
    EntityStore, EntityStoreError, PartitionSet, RowPage, RowRange, StoreCommit, StoreFuture,
    StorePartition, StoreServers,
};

/// Faults that the stores and the ports of all nodes draw.
#[derive(Debug)]
pub struct FaultRates {
    pub rng: SeededRng,
    /// Probability that an operation fails, has an unknown outcome, or takes effect late.
    pub store: f64,
    pub calls: f64,
    pub is_full: bool,
    /// True if the stores say that they are partitioned, and check that the commits of hosts keep to that.
    pub is_partitioned: bool,
    pub loses_notifications: bool,
    pub loses_follower_notices: bool,
    /// Numbers of commits and of rows that were read.
    pub commits: u64,
    pub rows_read: usize,
    pub rows_written: usize,
    /// Time by which each commit is delayed.
    pub commit_delay: Duration,
    /// First keys of the ranges that were read, if a test asks for them.
    pub ranges: Option<Vec<String>>,
    /// Commit that breaks a limit. A supervisor would hide a panic, so the end of the cluster reports it.
    pub(super) invalid_commit: Option<String>,
    pub(super) outages: Vec<InjectedOutage>,
    /// Releases that nodes announce in the mesh.
    pub releases: BTreeMap<NodeId, Arc<str>>,
}

/// Time in which all operations of the stores fail.
#[derive(Debug)]
pub(super) struct InjectedOutage {
    pub(super) during: Range<Instant>,
    /// True if an operation fails only at the end of the outage.
    pub(super) is_silent: bool,
}

pub(super) type SharedRates = Arc<Mutex<FaultRates>>;

enum InjectedFault {
    Refused,
    ResponseLost,
    /// The operation takes effect this long after it has failed.
    Late(Duration),
}

impl FaultRates {
    fn outage(&self) -> Option<&InjectedOutage> {
        self.outages.iter().find(|outage| outage.during.contains(&TokioClock.now()))
    }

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
pub struct MemoryStore {
    pub rows: Mutex<BTreeMap<String, Bytes>>,
    pub fences: Mutex<BTreeMap<String, u64>>,
    /// Size in bytes, of which commits may fill the same parts as in the key-value store.
    pub quota: Mutex<Option<usize>>,
    /// True if the store takes no wide commits. A test sets this before the first one.
    pub is_narrow: Mutex<bool>,
    /// Greatest length of the values that one commit has replaced or deleted.
    pub replaced_len_max: AtomicUsize,
}

impl MemoryStore {
    fn is_beyond_quota(&self, commit: &StoreCommit) -> bool {
        let (Some(quota), rows) = (*self.quota.lock(), self.rows.lock()) else { return false };
        let len = |key: &str, value: Option<&Bytes>| value.map_or(0, |it| key.len() + it.len());
        let before: usize = rows.iter().map(|(key, value)| len(key, Some(value))).sum();
        let after = commit.writes.iter().fold(before, |sum, (key, value)| {
            sum + len(key, value.as_ref()) - len(key, rows.get(key))
        });
        after > before.max(quota - quota / if commit.is_deletion { 16 } else { 8 })
    }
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

    fn range_rev(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        Box::pin(round_trip(move || {
            let rows = self.rows.lock();
            let mut found = rows
                .range(..to)
                .rev()
                .take_while(|(key, _)| **key >= from)
                .map(|(key, value)| (key.clone(), value.clone()));
            Ok(RowPage {
                rows: found.by_ref().take(max).collect(),
                has_more: found.next().is_some(),
            })
        }))
    }

    fn takes_wide_commits(&self) -> bool {
        !*self.is_narrow.lock()
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        Box::pin(round_trip(move || {
            if commit.fences.iter().any(|(name, epoch)| self.fences.lock().get(name) != Some(epoch))
            {
                return Err(EntityStoreError::Fenced);
            }
            if self.is_beyond_quota(&commit) {
                return Err(EntityStoreError::Full("its quota is reached".to_owned()));
            }
            let mut rows = self.rows.lock();
            let replaced = commit.writes.iter().filter_map(|(key, _)| rows.get(key));
            self.replaced_len_max.fetch_max(replaced.map(Bytes::len).sum(), Ordering::Relaxed);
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
pub(super) struct FaultyStore(pub(super) Arc<dyn EntityStore>, pub(super) SharedRates);

impl FaultyStore {
    /// Waits for as long as a refusal takes.
    async fn refuse(&self) {
        sleep(Duration::from_millis(20)).await;
        while self.is_silent() {
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn is_silent(&self) -> bool {
        self.1.lock().outage().is_some_and(|outage| outage.is_silent)
    }

    fn run<T: Send + 'static, F: Future<Output = Result<T, EntityStoreError>> + Send + 'static>(
        &self,
        operation: impl FnOnce(Arc<dyn EntityStore>) -> F,
    ) -> StoreFuture<'_, T> {
        let mut rates = self.1.lock();
        let (rate, operation) = (rates.store, operation(Arc::clone(&self.0)));
        let fault =
            if rates.outage().is_some() { Some(InjectedFault::Refused) } else { rates.draw(rate) };
        Box::pin(async move {
            match fault {
                None => return operation.await,
                Some(InjectedFault::Refused) => self.refuse().await,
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

/// Returns true if a commit of shards has a fence or a row in a second partition. Only messages may be there.
fn leaves_its_partition(commit: &StoreCommit) -> bool {
    let is_of_shard = |fence: &str| fence.matches('/').count() == 1;
    if !commit.fences.iter().any(|(fence, _)| is_of_shard(fence)) {
        return false;
    }

    let fences = commit.fences.iter().map(|(fence, _)| StorePartition::of_fence(fence));
    let rows = commit.writes.iter().filter(|(key, _)| !key.starts_with("inbox/"));
    let rows = rows.map(|(key, _)| StorePartition::of_row(key));
    fences.chain(rows).collect::<BTreeSet<_>>().len() > 1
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
        self.1.lock().rows_read += usize::from(!key.ends_with('/'));
        self.run(|store| async move { store.get(key).await })
    }

    fn range(&self, from: String, to: String, rows_max: usize) -> StoreFuture<'_, RowPage> {
        self.range_within(PartitionSet::ALL, RowRange { from, to, rows_max, is_descending: false })
    }

    fn range_rev(&self, from: String, to: String, rows_max: usize) -> StoreFuture<'_, RowPage> {
        self.range_within(PartitionSet::ALL, RowRange { from, to, rows_max, is_descending: true })
    }

    fn range_within(&self, partitions: PartitionSet, range: RowRange) -> StoreFuture<'_, RowPage> {
        let rates = Arc::clone(&self.1);
        rates.lock().ranges.iter_mut().for_each(|ranges| ranges.push(range.from.clone()));
        self.run(|store| async move {
            let page = store.range_within(partitions, range).await?;
            rates.lock().rows_read += page.rows.len();
            Ok(page)
        })
    }

    fn get_many(&self, keys: Vec<String>) -> StoreFuture<'_, Vec<Option<Bytes>>> {
        self.1.lock().rows_read += keys.len();
        self.run(|store| async move { store.get_many(keys).await })
    }

    fn takes_wide_commits(&self) -> bool {
        self.0.takes_wide_commits()
    }

    fn servers(&self) -> Option<Arc<StoreServers>> {
        self.0.servers()
    }

    fn is_partitioned(&self) -> bool {
        self.1.lock().is_partitioned
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        if self.is_partitioned() && leaves_its_partition(&commit) {
            self.1.lock().invalid_commit = Some(format!("several partitions in {commit:?}"));
        }

        let is_of_keeper =
            matches!(&*commit.fences, [(fence, _)] if fence.starts_with(SYSTEM_KIND));
        let is_short =
            |(_, value): &(_, Option<Bytes>)| value.as_ref().is_none_or(|it| it.len() < 56 << 10);
        let is_of_journal = commit.fences.len() == 1 && commit.writes.iter().all(is_short);
        let is_of_links = commit.fences.iter().all(|(it, _)| it.starts_with(LINK_FENCE_PREFIX));
        let is_wide = (is_of_keeper || is_of_journal || is_of_links) && self.takes_wide_commits();
        let rows_max = if is_wide { WIDE_COMMIT_ROWS_MAX } else { COMMIT_ROWS_MAX };
        let keys: BTreeSet<_> = commit.writes.iter().map(|(key, _)| key).collect();
        let values = commit.writes.iter().flat_map(|(_, value)| value).map(Bytes::len);
        let len: usize = keys.iter().map(|key| key.len()).chain(values).sum();
        if keys.len() < commit.writes.len() || keys.len() > rows_max || len > COMMIT_LEN_MAX {
            self.1.lock().invalid_commit = Some(format!("{len} bytes in {keys:?}"));
        }
        self.1.lock().commits += 1;
        self.1.lock().rows_written += keys.len();
        if self.1.lock().is_full
            && !commit.is_deletion
            && commit.writes.iter().any(|(_, value)| value.is_some())
        {
            return Box::pin(round_trip(|| {
                Err(EntityStoreError::Full("an injected fault".to_owned()))
            }));
        }
        let delay = self.1.lock().commit_delay;
        self.run(|store| async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            store.commit(commit).await
        })
    }
}

#[derive(Debug)]
pub(super) struct FaultyPort(pub(super) Arc<From>, pub(super) SharedRates);

impl RequestClient for FaultyPort {
    fn time_left(&self) -> Option<Duration> {
        self.0.time_left()
    }

    fn round_trip(&self, to: NodeId) -> Option<Duration> {
        self.0.round_trip(to).or_else(|| Some(2 * LATENCY))
    }

    fn release_of(&self, node: NodeId) -> Option<Arc<str>> {
        self.1.lock().releases.get(&node).cloned()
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
        let is_lost = is_lost
            || (rates.loses_follower_notices
                && matches!(wire::decode(&request), Ok(Request::Changed(_))));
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
