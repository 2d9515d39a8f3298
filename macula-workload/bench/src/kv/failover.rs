//! Time from the kill of a leader to the next acknowledged write.

use anyhow::ensure;
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::kv::Kv;

use super::cluster::{KvTestbed, TIMEOUT};

/// Kills `count` leaders one after another, each when all voters are healthy. Returns the times
/// until the next acknowledged write, in milliseconds.
pub(super) async fn measure(cluster: &mut KvTestbed, count: usize) -> anyhow::Result<Vec<f64>> {
    let mut took = Vec::with_capacity(count);
    for number in 0..count {
        let leader = cluster.wait_settled().await?;
        // A connection to the leader is there, as in the middle of a load.
        cluster.kv().put("failover/before", number.to_string()).await?;

        let began = TokioClock.now();
        cluster.kill(leader)?;
        put_until_acknowledged(cluster.kv(), number).await?;
        took.push((TokioClock.now() - began).as_secs_f64() * 1e3);

        cluster.restart(leader)?;
    }

    cluster.wait_settled().await?;
    for number in 0..count {
        let found = cluster.kv().get(key(number)).await?;
        ensure!(found.is_some(), "the acknowledged write {number} was lost");
    }
    Ok(took)
}

fn key(number: usize) -> String {
    format!("failover/{number}")
}

/// Repeats a write until it is acknowledged.
async fn put_until_acknowledged(kv: &Kv, number: usize) -> anyhow::Result<()> {
    let end = TokioClock.now() + TIMEOUT;
    while let Err(error) = kv.put(key(number), "acknowledged").await {
        ensure!(TokioClock.now() < end, "no write was acknowledged in time: {error}");
    }
    Ok(())
}
