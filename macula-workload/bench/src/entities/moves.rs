//! Waits of callers when a host is killed, stops gracefully, or joins.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::entity::{Entity as _, EntityAddress, KindShards};
use macula_workload::{Node, NodeId};

use super::counter::{Hot, Work};
use super::hot;
use crate::kv::cluster::{KvTestbed, TIMEOUT};
use crate::report::{Measure, quantile};

/// Waits until each of the three hosts has a third of the shards, and returns the leader of the voters.
pub(crate) async fn wait_balanced(cluster: &KvTestbed) -> anyhow::Result<NodeId> {
    // A third of the 128 shards is at least 42. Each suite has at least two kinds.
    let is_even = |kind: &KindShards| {
        kind.free == 0 && kind.hosts.iter().filter(|host| host.shards >= 42).count() == 3
    };

    let end = TokioClock.now() + TIMEOUT;
    let placement = || cluster.client().entities().placement();
    while !placement()
        .await
        .is_ok_and(|placed| placed.kinds.len() >= 2 && placed.kinds.iter().all(is_even))
    {
        ensure!(TokioClock.now() < end, "the hosts did not share the shards in time");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.wait_settled().await
}

/// Returns the id of an entity whose owner is the leader, or is not.
async fn entity_on(
    node: &Node,
    leader: NodeId,
    is_leader: bool,
) -> anyhow::Result<(String, NodeId)> {
    for id in (0..1_000).map(|number| format!("takeover-{number}")) {
        let owner = node.entities().owner(&EntityAddress::new(Hot::KIND, &id)?).await?;
        if let Some(owner) = owner.filter(|owner| (*owner == leader) == is_leader) {
            return Ok((id, owner));
        }
    }
    anyhow::bail!("a host has no shards")
}

/// Returns the times from the kill of an owner to the next reply, in milliseconds. Every third owner is the leader.
pub(super) async fn takeovers(cluster: &mut KvTestbed, count: usize) -> anyhow::Result<Vec<f64>> {
    let node = cluster.client().clone();
    let mut took = Vec::new();
    for round in 0..count {
        let leader = wait_balanced(cluster).await?;
        let (id, owner) = entity_on(&node, leader, round % 3 == 0).await?;
        let write = || node.entity::<Hot>(&id).call(&Work::Write).timeout(TIMEOUT);
        let before = write().await?;

        let began = TokioClock.now();
        cluster.kill(owner)?;
        ensure!(write().await? == before + 1, "an acknowledged write was lost");
        took.push((TokioClock.now() - began).as_secs_f64() * 1e3);

        cluster.restart(owner)?;
    }

    wait_balanced(cluster).await?;
    Ok(took)
}

/// Returns the longest wait of 16 callers while a host stops gracefully and joins again, in milliseconds.
async fn planned_move(cluster: &mut KvTestbed, of_leader: bool) -> anyhow::Result<f64> {
    let node = cluster.client().clone();
    let is_done = AtomicBool::new(false);
    let leader = wait_balanced(cluster).await?;
    let (_, host) = entity_on(&node, leader, of_leader).await?;

    let load = async {
        let mut longest = Duration::ZERO;
        while !is_done.load(Ordering::Relaxed) {
            longest = longest.max(hot(&node, Work::Write, 16, 512, 512).await?.longest);
        }
        anyhow::Ok(longest.as_secs_f64() * 1e3)
    };

    let deploy = async {
        cluster.terminate(host).await.context("the host did not stop")?;
        cluster.restart(host)?;
        wait_balanced(cluster).await?;
        is_done.store(true, Ordering::Relaxed);
        Ok(())
    };

    let (longest_ms, ()) = tokio::try_join!(load, deploy)?;
    Ok(longest_ms)
}

pub(super) async fn measure(cluster: &mut KvTestbed, count: usize) -> anyhow::Result<[Measure; 2]> {
    let mut waits = Vec::new();
    for round in 0..count {
        waits.push(planned_move(cluster, round % 3 == 0).await?);
    }
    let mut took = takeovers(cluster, count).await?;

    Ok([
        Measure::new("planned_move", "ms", quantile(&mut waits, 0.5))
            .p99(quantile(&mut waits, 1.0))
            .note("longest wait of 16 callers while a host gets SIGTERM and joins again"),
        Measure::new("takeover", "ms", quantile(&mut took, 0.5))
            .p99(quantile(&mut took, 1.0))
            .note("from `kill -9` of an owner to the next reply, with default settings; every third owner leads the voters"),
    ])
}
