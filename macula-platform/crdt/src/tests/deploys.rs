//! Nodes that stop gracefully, crash, return, or are replaced by others.

mod adoption;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula_core::identity::{Keypair, NodeId};
use macula_core::supervision::{Supervisor, TreeOptions};
use macula_platform_storage::media::Memory;
use tokio::sync::watch;

use super::{From, Node, SOON, Wires, settings, until};
use crate::bucket_store::{BucketStore, ReplicaOrigin, number_of};
use crate::config::ReplicationConfig;
use crate::replication::{RememberedMembers, Replica};
use crate::tree::ReplicationTransport;
use crate::types::PnCounter;
use crate::{ConsistencyLevel, Crdts, Error, ReplicatedKey, UpdateFailure, actor, service};

const COLLECT: Duration = Duration::from_millis(500);
const WITHIN: Duration = Duration::from_secs(10);

/// Nodes whose mesh follows their starts and stops.
#[derive(Default)]
struct Fleet {
    wires: Arc<Wires>,
    near: watch::Sender<BTreeSet<NodeId>>,
    starts: u64,
    nodes: BTreeMap<u32, Node>,
    disks: BTreeMap<u32, Memory>,
    /// Changes of the settings of single nodes.
    adjustments: BTreeMap<u32, fn(&mut ReplicationConfig)>,
    /// Folder of the files of members, if the nodes have such files.
    folder: Option<PathBuf>,
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.folder.iter().for_each(|folder| drop(std::fs::remove_dir_all(folder)));
    }
}

fn id(number: u32) -> NodeId {
    let mut seed = [7; 32];
    seed[..4].copy_from_slice(&number.to_be_bytes());
    Keypair::from_seed(seed).node_id()
}

impl Fleet {
    fn with_files(name: &str) -> Self {
        let folder = std::env::temp_dir().join(format!("crdt-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let mut fleet = Self::default();
        fleet.folder = Some(folder);
        fleet
    }

    /// Starts a node. Only those below 10 have a disk. The others have all buckets in memory.
    async fn start(&mut self, number: u32) {
        self.starts += 1;
        let node = id(number);
        let origin = ReplicaOrigin { node, new_life: self.starts, seed: self.starts };
        let mut settings = ReplicationConfig { folder: Some("unused".into()), ..settings() };
        settings.bucket.collect_ms = u64::try_from(COLLECT.as_millis()).unwrap();
        settings.durable.retain(|_| number < 10);
        self.adjustments.get(&number).inspect(|adjust| adjust(&mut settings));
        let disk = (number < 10).then(|| self.disks.entry(number).or_default().clone());
        let disk = disk.as_ref().map(|disk| disk as _);
        let store = BucketStore::with_storage(settings, <_>::default(), origin, disk).unwrap();
        if let Some(folder) = &self.folder {
            store.remember_members_in(folder.join(number.to_string()));
        }
        let service = Arc::new(service::BucketFrameHandler(store.clone()));
        self.wires.services.lock().insert(node, service);
        self.near.send_if_modified(|near| near.insert(node));
        let transport = ReplicationTransport {
            call: Arc::new(From(Arc::clone(&self.wires), node)),
            near: self.near.subscribe(),
            knows_mesh: watch::channel(true).1,
        };
        let (spec, actor) = actor::worker(store.clone(), transport).unwrap().split();
        let root = Supervisor::new("root").unwrap().child(spec);
        let root = root.start(TreeOptions::default()).await.unwrap();
        until(async || store.knows_mesh()).await;
        self.nodes.insert(number, Node { root, crdts: Crdts(store), actor });
    }

    /// Starts nodes that each count 1 in a bucket.
    async fn start_counting(&mut self, numbers: impl IntoIterator<Item = u32>, bucket: &str) {
        for number in numbers {
            self.start(number).await;
            let sum = self.sum(number, bucket).with_level(ConsistencyLevel::All);
            sum.increment(1).await.unwrap();
        }
    }

    async fn crash(&mut self, number: u32) {
        self.wires.services.lock().remove(&id(number));
        self.near.send_if_modified(|near| near.remove(&id(number)));
        self.nodes.remove(&number).unwrap().root.stop().await;
    }

    /// Stops nodes in order, all at once.
    async fn stop(&mut self, numbers: &[u32]) {
        let stores = numbers.iter().map(|number| &self.nodes[number].crdts.0);
        let stranded = join_all(stores.map(|store| store.leave_all(WITHIN))).await;
        assert!(stranded.iter().all(Vec::is_empty), "{stranded:?}");
        for number in numbers {
            self.crash(*number).await;
        }
    }

    /// Cuts nodes off, so that the others take them for crashed.
    fn hide(&self, numbers: &[u32]) {
        for node in numbers.iter().copied().map(id) {
            self.wires.cut.lock().insert(node);
            self.near.send_if_modified(|near| near.remove(&node));
        }
    }

    fn sum(&self, number: u32, bucket: &str) -> ReplicatedKey<PnCounter, ()> {
        self.nodes[&number].crdts.counter(&format!("{bucket}/sum"))
    }

    /// Waits until the file of a node has a number of other members.
    async fn until_saved(&self, number: u32, bucket: &str, others: usize) {
        type Saved = BTreeMap<String, RememberedMembers>;
        let path = self.folder.as_ref().unwrap().join(number.to_string());
        let saved = || macula_core::wire::decode::<Saved>(&std::fs::read(&path).ok()?).ok();
        until(async || saved().is_some_and(|all| all[bucket].members.len() == others)).await;
    }

    /// Waits until a node has exactly the running ones as members.
    async fn until_members(&self, number: u32, bucket: &str) {
        let running: BTreeSet<u64> = self.nodes.keys().map(|node| number_of(id(*node))).collect();
        let crdts = &self.nodes[&number].crdts;
        until(async || crdts.members(bucket).await.unwrap().iter().eq(&running)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_node_counts_members_that_it_does_not_reach() {
    for (bucket, is_orderly) in [("cart", true), ("cart", false), ("disk", true)] {
        let mut fleet = Fleet::with_files(&format!("restarted-{bucket}-{is_orderly}"));
        fleet.start_counting(1..=3, bucket).await;
        fleet.start(4).await;
        fleet.until_saved(1, bucket, 2).await;
        if is_orderly {
            fleet.stop(&[1]).await;
        } else {
            fleet.crash(1).await;
        }
        fleet.hide(&[2, 3]);
        fleet.start(1).await;
        let sum = fleet.sum(1, bucket).with_level(ConsistencyLevel::Majority).timeout(WITHIN);
        let alone = UpdateFailure::NotReached { reached: 1, wanted: 2, members: 3 };
        assert_eq!(sum.increment(1).await, Err(alone.clone().into()), "{bucket}");
        assert_eq!(sum.value().await, Err(alone.into()), "{bucket}");
        // An operator declares the two lost.
        for lost in [2, 3] {
            fleet.nodes[&1].crdts.evict_member(bucket, number_of(id(lost))).await.unwrap();
        }
        assert_eq!(sum.increment(1).await.unwrap().members, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn deploy_in_place_keeps_counter_exact_and_levels_working() {
    for bucket in ["cart", "disk"] {
        let mut fleet = Fleet::with_files(&format!("in-place-{bucket}"));
        fleet.start_counting(1..=3, bucket).await;
        for (turn, number) in (1..=3).cycle().take(9).enumerate() {
            let other = fleet.sum(number % 3 + 1, bucket).with_level(ConsistencyLevel::All);
            fleet.sum(number, bucket).increment(1).await.unwrap();
            fleet.stop(&[number]).await;
            assert_eq!(other.increment(1).await.unwrap().members, 2, "{bucket}, turn {turn}");
            fleet.start(number).await;
            // The node holds the bucket again without a use.
            fleet.until_members(number % 3 + 1, bucket).await;
        }
        assert_eq!(fleet.sum(3, bucket).with_level(ConsistencyLevel::All).value().await, Ok(21));
    }
}

#[tokio::test(start_paused = true)]
async fn sole_member_hands_bucket_to_node_that_never_used_it() {
    let mut fleet = Fleet::default();
    fleet.start_counting([1], "cart").await;
    fleet.start(2).await;
    // Writes go on after the handover of a drain, until the stop.
    let sum = fleet.sum(1, "cart");
    assert!(fleet.nodes[&1].crdts.0.hand_over(Duration::MAX).await.is_empty());
    assert_eq!(fleet.nodes[&2].crdts.buckets(), ["cart".into()]);
    sum.increment(1).await.unwrap();
    fleet.stop(&[1]).await;
    assert_eq!(sum.increment(1).await, Err(UpdateFailure::Leaving.into()));
    assert_eq!(fleet.sum(2, "cart").with_level(ConsistencyLevel::All).value().await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn members_that_stop_at_once_hand_bucket_to_new_node() {
    for members in 2..=5 {
        let mut fleet = Fleet::default();
        let old: Vec<u32> = (10..10 + members).collect();
        fleet.start_counting(old.clone(), "cart").await;
        fleet.start(20).await;
        fleet.stop(&old).await;
        let sum = fleet.sum(20, "cart").with_level(ConsistencyLevel::All);
        assert_eq!(sum.value().await, Ok(members.into()));
    }
}

#[tokio::test(start_paused = true)]
async fn stop_reports_bucket_that_reaches_no_other_node() {
    let mut fleet = Fleet::default();
    fleet.start_counting(10..12, "cart").await;
    fleet.wires.cut.lock().insert(id(11));
    fleet.sum(10, "cart").increment(1).await.unwrap();
    assert_eq!(fleet.nodes[&10].crdts.0.leave_all(WITHIN).await, ["cart".into()]);
}

#[tokio::test(start_paused = true)]
async fn first_read_waits_for_data_of_other_nodes_or_fails() {
    let mut fleet = Fleet::default();
    fleet.start_counting([10], "cart").await;
    fleet.wires.cut.lock().insert(id(10));
    // Two new nodes reach each other, and not the one with the data.
    fleet.start(11).await;
    fleet.start(12).await;
    for number in [11, 12] {
        let sum = fleet.sum(number, "cart").timeout(SOON);
        assert_eq!(sum.value().await, Err(Error::Failed(UpdateFailure::NotLoaded)));
        assert_eq!(sum.remove().await, Err(Error::Failed(UpdateFailure::NotLoaded)));
        let set = fleet.nodes[&number].crdts.lww_set("cart/set").timeout(SOON);
        assert_eq!(set.remove_element(&1).await, Err(Error::Failed(UpdateFailure::NotLoaded)));
    }
    fleet.wires.cut.lock().clear();
    assert_eq!(fleet.sum(12, "cart").timeout(Duration::MAX).value().await, Ok(1));
    fleet.start(13).await;
    assert_eq!(fleet.sum(13, "cart").value().await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn member_that_restarts_without_bucket_is_evicted() {
    let mut fleet = Fleet::default();
    fleet.start_counting(10..13, "cart").await;
    fleet.crash(12).await;
    fleet.start(12).await;
    let sum = fleet.sum(10, "cart").with_level(ConsistencyLevel::All).timeout(Duration::MAX);
    assert_eq!(sum.increment(1).await.unwrap().members, 2);
}

#[tokio::test(start_paused = true)]
async fn node_that_returns_after_many_departures_counts_nothing_twice() {
    let mut fleet = Fleet::with_files("returns");
    fleet.start_counting(1..=3, "disk").await;
    fleet.stop(&[1]).await;
    let mut running = [2, 3];
    for number in 10..34 {
        fleet.start_counting([number], "disk").await;
        tokio::time::sleep(COLLECT * 4).await;
        fleet.stop(&running[..1]).await;
        running = [running[1], number];
    }
    fleet.start(1).await;
    fleet.sum(1, "disk").increment(1).await.unwrap();
    for number in [1, running[0], running[1]] {
        fleet.until_members(number, "disk").await;
        let sum = fleet.sum(number, "disk").with_level(ConsistencyLevel::All);
        until(async || sum.value().await == Ok(28)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn tables_stay_flat_while_nodes_come_and_go() {
    let nodes = std::env::var("MACULA_CRDT_NODES").map_or(100, |nodes| nodes.parse().unwrap());
    let mut fleet = Fleet::default();
    fleet.start_counting(10..15, "cart").await;
    let mut spans = Vec::new();
    for number in 15..10 + nodes {
        fleet.start(number).await;
        let sum = fleet.sum(number, "cart");
        if number % 2 == 0 {
            assert_eq!(sum.value().await, Ok((number - 10).into()));
        }
        sum.with_level(ConsistencyLevel::All).increment(1).await.unwrap();
        tokio::time::sleep(COLLECT * 3).await;
        fleet.stop(&[number - 5]).await;
        let bucket = fleet.nodes[&number].crdts.0.get("cart").unwrap();
        let (stats, tables) = (
            bucket.with_replica(Replica::stats).unwrap(),
            bucket.with_replica(Replica::table_lens).unwrap(),
        );
        spans.push(stats.spans);
        // Garbage collection may be some departures behind.
        assert!(stats.spans <= 16 && stats.weight < 1_200, "node {number}: {stats:?}");
        assert!(tables.0 <= 32 && tables.1 <= 6, "node {number}: {tables:?}");
    }
    let is_flat =
        spans.as_chunks::<40>().0.iter().all(|spans| spans.iter().sum::<usize>() <= 8 * 40);
    assert!(is_flat, "garbage collection is more than one departure behind on average: {spans:?}");
    let sum = fleet.sum(9 + nodes, "cart").with_level(ConsistencyLevel::All);
    assert_eq!(sum.value().await, Ok(nodes.into()));
    // Five members remain, and one total of all that have left.
    let crdts = &fleet.nodes[&(9 + nodes)].crdts;
    until(async || crdts.stats("cart").await.unwrap().spans == 6).await;
}
