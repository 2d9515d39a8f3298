//! Hosts whose voters or whose store respond slowly.

use macula_core::settings::{ms, secs};
use tokio::time::sleep;

use super::account::KIND;
use super::cluster::{AccountCluster, ClusterSetup};

async fn cluster_of_one() -> AccountCluster {
    AccountCluster::start(1, ClusterSetup { has_one_voter: true, ..ClusterSetup::default() }).await
}

#[tokio::test(start_paused = true)]
async fn host_keeps_shards_while_renewals_take_most_of_the_lease() {
    let cluster = cluster_of_one().await;
    let before = cluster.caller.read_table().await.unwrap();

    cluster.world.group.wires.slow_pair(1, 11, ms(800), u64::MAX);
    sleep(secs(10)).await;
    let after = cluster.caller.read_table().await.unwrap();
    assert_eq!(after.kinds[KIND].assignments, before.kinds[KIND].assignments);
}

#[tokio::test(start_paused = true)]
async fn store_that_slows_down_beyond_a_lease_is_not_silent() {
    let cluster = cluster_of_one().await;
    for delay in [secs(2), secs(3)] {
        cluster.setup.faults.lock().delay = delay;
        for _ in 0..150 {
            sleep(ms(100)).await;
            assert_eq!(cluster.hosts[&11].runtime.store_problem(), None, "at {delay:?}");
        }
    }
}
