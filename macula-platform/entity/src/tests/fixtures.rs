//! Checks by which a simulated cluster finds the commits that a real store would refuse.

use bytes::Bytes;

use super::account::address;
use super::cluster::{AccountCluster, ClusterSetup};
use crate::{StoreCommit, rows};

/// Writes the records of some accounts under a fence, and ends the cluster. Returns the number of stored rows.
async fn commit_records(setup: ClusterSetup, fence: String, ids: [&str; 2]) -> usize {
    let cluster = AccountCluster::start(0, ClusterSetup { has_one_voter: true, ..setup }).await;
    let store = cluster.caller.0.parts.stores.find("memory").unwrap();
    let epoch = store.acquire(vec![fence.clone()]).await.unwrap();

    let writes = ids.map(|id| (rows::state(&address(id)), Some(Bytes::new()))).into();
    let commit = StoreCommit { fences: vec![(fence, epoch)], writes, is_deletion: false };
    store.commit(commit).await.unwrap();
    cluster.memory.rows.lock().len()
}

fn fence_of(id: &str) -> String {
    rows::fence(address(id).shard())
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "bytes in")]
async fn cluster_reports_a_commit_that_repeats_a_key() {
    commit_records(ClusterSetup::default(), fence_of("a"), ["a", "a"]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "several partitions in")]
async fn partitioned_cluster_reports_a_commit_of_a_shard_that_leaves_its_partition() {
    let setup = ClusterSetup { is_partitioned: true, ..ClusterSetup::default() };
    commit_records(setup, fence_of("a"), ["a", "b"]).await;
}

#[tokio::test(start_paused = true)]
async fn partitioned_cluster_lets_a_copy_span_partitions() {
    let setup = ClusterSetup { is_partitioned: true, ..ClusterSetup::default() };
    assert_eq!(commit_records(setup, "copy".to_owned(), ["a", "b"]).await, 2);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "no fence for")]
async fn cluster_with_workers_reports_a_row_without_a_fence_in_its_partition() {
    let setup = ClusterSetup { workers: 1, ..ClusterSetup::default() };
    commit_records(setup, fence_of("a"), ["a", "b"]).await;
}
