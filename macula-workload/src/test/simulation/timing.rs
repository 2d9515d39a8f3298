//! Times in a simulation: short intervals for its nodes, and one monotonic clock for all runtimes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};

use crate::config::Config;

/// Distance of the common clock from the system's. Runtimes start with the system's clock, and can only be set ahead.
const AHEAD: Duration = Duration::from_secs(24 * 3600);

/// Returns a configuration with short timeouts of connections, so that virtual seconds suffice.
#[must_use]
pub fn short_timeouts() -> Config {
    let mut config = Config::default();
    let ms = Duration::from_millis;
    config.transport.handshake_timeout = ms(1_500);
    config.transport.idle_timeout = ms(2_000);
    config.transport.keep_alive = ms(500);
    config.pool.backoff_max = ms(1_000);
    config.pool.drain_timeout = ms(1_000);
    config
}

/// Sets short intervals for meshes whose nodes find one another.
pub fn meet_quickly(config: &mut Config) {
    let ms = Duration::from_millis;
    let bootstrap = &mut config.mesh.bootstrap;
    bootstrap.retry_initial = ms(200);
    bootstrap.retry_max = ms(1_000);
    config.membership.reconnect_interval = ms(1_000);
    config.membership.sync_interval = ms(2_000);
    config.membership.join_backoff_max = ms(1_000);
    config.dht.node.table.refresh_own_after = ms(10_000);
    config.dht.node.records.replicate_every = ms(5_000);
    config.dht.node.published.record_every = ms(5_000);
}

/// Monotonic clock of a simulation.
///
/// Each host has a tokio runtime with a clock of its own, which begins at the start of the runtime. A test uses the
/// handles of nodes in its own runtime, so instants of one runtime have to make sense in the others.
#[derive(Debug, Clone)]
pub struct Timeline {
    origin: Instant,
    /// Virtual time in milliseconds.
    now_ms: Arc<AtomicU64>,
}

impl Timeline {
    /// Creates the clock of a simulation that begins now.
    #[must_use]
    pub fn new(now_ms: Arc<AtomicU64>) -> Self {
        Self { origin: TokioClock.now() + AHEAD, now_ms }
    }

    /// Sets the clock of the current runtime to that of the simulation, to the millisecond. Runs before anything else
    /// in the runtime.
    ///
    /// # Panics
    ///
    /// Outside of a paused tokio runtime.
    pub async fn join(&self) {
        let now = self.origin + Duration::from_millis(self.now_ms.load(Ordering::Relaxed));
        let behind_ms = now.saturating_duration_since(TokioClock.now()).as_millis();
        // Timers fire at whole milliseconds of their runtime.
        let behind = Duration::from_millis(u64::try_from(behind_ms).unwrap_or_default());
        tokio::time::advance(behind).await;
    }
}
