//! Buckets that a node holds only because another one has handed them over.

use macula_core::settings::{KIB, MIB};

use super::{Fleet, WITHIN, id, until};
use crate::CrdtsInternals as _;
use crate::config::ReplicationConfig;
use crate::replication::Replica;
use crate::types::LwwRegister;
use crate::{ConsistencyLevel, Error, UpdateFailure};

const WEIGHT_MAX: usize = MIB;
const VALUE_LEN: usize = 50 * KIB;

fn small(settings: &mut ReplicationConfig) {
    settings.bucket.limits.weight_max = WEIGHT_MAX;
}

fn small_on_disk(settings: &mut ReplicationConfig) {
    small(settings);
    settings.durable = vec!["*".to_owned()];
}

impl Fleet {
    async fn start_with(&mut self, number: u32, adjust: fn(&mut ReplicationConfig)) {
        self.adjustments.insert(number, adjust);
        self.start(number).await;
    }

    /// Writes a number of long values.
    async fn fill(&self, number: u32, bucket: &str, keys: usize) {
        for key in 0..keys {
            let key = self.nodes[&number].crdts.key::<LwwRegister, ()>(&format!("{bucket}/{key}"));
            key.update(|register, write| register.set(vec![7; VALUE_LEN], write)).await.unwrap();
        }
    }

    /// Returns the number of keys that a node has in a bucket, without a use of the bucket.
    fn keys(&self, number: u32, bucket: &str) -> usize {
        let bucket = self.nodes[&number].crdts.0.get(bucket);
        bucket.and_then(|open| open.with_replica(Replica::stats).ok()).map_or(0, |stats| stats.keys)
    }
}

#[tokio::test(start_paused = true)]
async fn adopted_buckets_share_one_budget_and_stop_reports_the_rest() {
    let mut fleet = Fleet::default();
    let buckets = ["a", "b", "c", "d", "e", "f"];
    fleet.start(10).await;
    for bucket in buckets {
        fleet.fill(10, bucket, 8).await;
    }
    fleet.start_with(11, small).await;
    let stranded = fleet.nodes[&10].crdts.leave_all(WITHIN).await;
    assert!((4..6).contains(&stranded.len()), "one or two buckets fit: {stranded:?}");
    for bucket in buckets {
        let expected = if stranded.contains(&bucket.into()) { 0 } else { 8 };
        assert_eq!(fleet.keys(11, bucket), expected, "{bucket}");
    }
}

#[tokio::test(start_paused = true)]
async fn adopted_bucket_may_be_full_and_configured_one_needs_no_budget() {
    let mut fleet = Fleet::default();
    fleet.start(10).await;
    let keys = WEIGHT_MAX / VALUE_LEN;
    for bucket in ["cart", "disk"] {
        fleet.fill(10, bucket, keys).await;
    }
    fleet.start_with(1, small).await;
    fleet.stop(&[10]).await;
    assert_eq!([fleet.keys(1, "cart"), fleet.keys(1, "disk")], [keys; 2]);
}

#[tokio::test(start_paused = true)]
async fn hand_over_passes_full_nodes_which_do_not_remain_members() {
    let mut fleet = Fleet::default();
    fleet.start(10).await;
    fleet.fill(10, "cart", 30).await;
    fleet.start_with(1, small_on_disk).await;
    fleet.start_with(11, small).await;
    let crdts = fleet.nodes[&10].crdts.clone();
    // The handover ends without a time limit, since each node says that it is full.
    let handed = tokio::time::timeout(WITHIN * 60, crdts.hand_over(std::time::Duration::MAX));
    assert_eq!(handed.await, Ok(vec!["cart".into()]));
    until(async || [1, 11].iter().all(|node| fleet.nodes[node].crdts.buckets().is_empty())).await;
    fleet.start(12).await;
    fleet.stop(&[10]).await;
    assert_eq!(fleet.keys(12, "cart"), 30);
    let sum = fleet.sum(12, "cart").with_level(ConsistencyLevel::All);
    assert_eq!(sum.increment(1).await.unwrap().members, 1);
}

#[tokio::test(start_paused = true)]
async fn empty_adopted_buckets_count_and_leave_a_share_to_other_inviters() {
    let mut fleet = Fleet::default();
    fleet.start_with(10, small).await;
    fleet.start(11).await;
    // The weight is the limit of one node, and the number of buckets that of the other.
    for (number, expected) in [(10, 17), (11, 196)] {
        let (store, mut taken) = (&fleet.nodes[&number].crdts.0, 0);
        while store.accept_invitation(id(20), taken.to_string().into()).await {
            taken += 1;
        }
        assert_eq!(taken, expected);
        assert!(store.accept_invitation(id(21), "other".into()).await);
        store.open(&"0".into()).await.unwrap();
        store.open(&"1".into()).await.unwrap();
        assert!(store.accept_invitation(id(20), "next".into()).await, "own buckets still count");
    }
}

#[tokio::test(start_paused = true)]
async fn adopted_bucket_keeps_data_and_budget_over_restart_until_node_uses_it() {
    for (name, adjust) in [("memory", small as fn(&mut _)), ("disk", small_on_disk)] {
        let mut fleet = Fleet::with_files(&format!("adopted-{name}"));
        fleet.start(10).await;
        fleet.fill(10, "cart", 10).await;
        fleet.start_with(1, adjust).await;
        assert!(fleet.nodes[&10].crdts.hand_over(WITHIN).await.is_empty());
        // This also reads the file as earlier releases do.
        fleet.until_saved(1, "cart", 1).await;
        fleet.crash(1).await;
        fleet.start(1).await;
        until(async || fleet.keys(1, "cart") == 10).await;
        // A list of the buckets is no use of them.
        let crdts = &fleet.nodes[&1].crdts;
        until(async || crdts.stats("cart").await.unwrap().compared > 0).await;
        fleet.fill(10, "cart", 30).await;
        until(async || crdts.stats("cart").await.unwrap().refused > 0).await;
        assert!((10..=22).contains(&fleet.keys(1, "cart")), "{name}");
        assert_eq!(fleet.nodes[&10].crdts.hand_over(WITHIN).await, ["cart".into()]);
        let two = fleet.nodes[&10].crdts.register("cart/long").with_level(ConsistencyLevel::N(2));
        let late = two.set(&"x".repeat(60_000)).await;
        assert!(matches!(late, Err(Error::Failed(UpdateFailure::NotReached { .. }))), "{late:?}");
        crdts.open("cart").await.unwrap();
        until(async || fleet.keys(1, "cart") == 31).await;
    }
}
