//! Replication latency among three nodes, over QUIC on the loopback interface.

use anyhow::Context as _;
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::bootstrap::Seed;
use macula_workload::crdt::{ConsistencyLevel, KeySubscription};
use macula_workload::identity::EphemeralRealm;
use macula_workload::{Config, Node};

use crate::report::{Measure, quantile};

/// Number of measured writes.
const WRITES: usize = 2_000;

/// Maximum number of polls, every 10 ms, until the nodes are connected.
const POLLS_MAX: usize = 6_000;

async fn start(realm: &EphemeralRealm, seed: Option<&Node>) -> anyhow::Result<Node> {
    let mut config = Config::default();
    config.crdt.settings.hold = vec!["bench".to_owned()];
    config.crdt.settings.bucket.greet_ms = 50;
    let addresses = seed.into_iter().flat_map(|node| node.mesh().listening());
    config.mesh.bootstrap.seeds = addresses.map(Seed::Address).collect();
    Ok(Node::builder().config(config).credentials(realm.issue()?).start().await?)
}

async fn wait_connected(nodes: &[Node; 3]) -> anyhow::Result<()> {
    for node in nodes {
        let mut polls = 0;
        while node.crdt().stats("bench").await?.in_touch < 2 {
            polls += 1;
            anyhow::ensure!(polls < POLLS_MAX, "the nodes did not connect in time");
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }
    Ok(())
}

async fn expect_remote_change(subscription: &mut KeySubscription) -> anyhow::Result<()> {
    let delivery = subscription.next().await.context("the subscription of the bucket ended")?;
    anyhow::ensure!(!delivery.is_local && delivery.lost == 0, "unexpected change notification");
    Ok(())
}

pub(super) async fn measure(scale: usize) -> anyhow::Result<Measure> {
    let realm = EphemeralRealm::new()?;
    let first = start(&realm, None).await?;
    let second = start(&realm, Some(&first)).await?;
    let third = start(&realm, Some(&first)).await?;
    let nodes = [first, second, third];
    wait_connected(&nodes).await?;

    let [first, second, third] = &nodes;
    let mut here = second.crdt().subscribe("bench", "bench/").await?;
    let mut there = third.crdt().subscribe("bench", "bench/").await?;
    let counter = first.crdt().counter("bench/counter");

    let mut times = Vec::new();
    let mut waits = Vec::new();
    for _ in 0..(WRITES / scale).max(10) {
        let begin = TokioClock.now();
        counter.increment(1).await?;
        expect_remote_change(&mut here).await?;
        expect_remote_change(&mut there).await?;
        times.push((TokioClock.now() - begin).as_secs_f64() * 1e3);

        let begin = TokioClock.now();
        counter.clone().with_level(ConsistencyLevel::All).increment(1).await?;
        waits.push((TokioClock.now() - begin).as_secs_f64() * 1e3);
        expect_remote_change(&mut here).await?;
        expect_remote_change(&mut there).await?;
    }

    for node in nodes {
        node.shutdown().await?;
    }
    Ok(Measure::new("converge_3", "ms", quantile(&mut times, 0.5))
        .p99(quantile(&mut times, 0.99))
        .against("a write with consistency level `all`", quantile(&mut waits, 0.5))
        .note("from a write on one node to the notifications of subscribers on both other nodes"))
}
