//! Memory use of an idle connection, both ends together.

use macula_infra::idle_connections::BenchConnections;
use macula_infra::transport::raw::QuicBaseline;
use macula_workload::identity::EphemeralRealm;

use crate::report::{Measure, resident_bytes};

/// Number of connections before the first measurement, which excludes one-time costs.
const BEFORE: usize = 50;

#[expect(clippy::cast_precision_loss, reason = "bytes far below 2^52")]
pub(super) async fn measure(connections: usize) -> anyhow::Result<Measure> {
    let realm = EphemeralRealm::new()?;
    let raw = QuicBaseline::connect(&realm.issue()?, &realm.issue()?).await?;
    let warm = raw.idle(BEFORE).await?;
    let begin = resident_bytes()?;
    let idle = raw.idle(connections).await?;
    let raw_bytes = resident_bytes()?.saturating_sub(begin);
    drop((warm, idle, raw));

    let mut ours = BenchConnections::start(realm.issue()?, realm.issue()?)
        .await
        .map_err(anyhow::Error::from_boxed)?;
    ours.grow(BEFORE).await.map_err(anyhow::Error::from_boxed)?;
    let begin = resident_bytes()?;
    ours.grow(connections).await.map_err(anyhow::Error::from_boxed)?;
    let bytes = resident_bytes()?.saturating_sub(begin);
    ours.stop().await;
    Ok(Measure::new("idle_connection_memory", "B", bytes as f64 / connections as f64)
        .against("both ends of a raw QUIC connection", raw_bytes as f64 / connections as f64))
}
