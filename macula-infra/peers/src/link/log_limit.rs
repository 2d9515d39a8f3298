//! Rate limit of the log lines that peers can cause.

use std::sync::Arc;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::rate_limit::{FullTablePolicy, PeerRateLimiter, TokenRate};
use parking_lot::Mutex;

/// Rate limit of the lines about one peer: five at once, and then one in ten seconds.
const LINE_RATE: TokenRate = TokenRate { per_s: 1, burst: 5 * LINE_COST };
const LINE_COST: u32 = 10;

/// Maximum number of peers with recent lines. So many peers together cannot flood the log either.
const PEERS_MAX: usize = 64;

/// Rate limiter of the log lines about each peer, over all its connections. Clones share it.
#[derive(Clone)]
pub(crate) struct PeerLogLimiter(Arc<Mutex<PeerRateLimiter<NodeId>>>);

impl Default for PeerLogLimiter {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(PeerRateLimiter::new(
            LINE_RATE,
            PEERS_MAX,
            FullTablePolicy::Refuse,
        ))))
    }
}

impl PeerLogLimiter {
    /// Counts a line about a peer. Returns false if the line has to be left out.
    pub(crate) fn allows(&self, peer: NodeId) -> bool {
        self.0.lock().take(TokioClock.now(), peer, LINE_COST).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_infra_transport::harness::node_id;

    use super::{PEERS_MAX, PeerLogLimiter};

    #[tokio::test(start_paused = true)]
    async fn log_limit_bounds_lines_of_each_peer_and_of_all() {
        let limiter = PeerLogLimiter::default();
        let lines = |peer| (0..100).filter(|_| limiter.allows(peer)).count();
        assert_eq!(lines(node_id(0)), 5);
        assert_eq!((1..100).map(node_id).map(lines).sum::<usize>(), 5 * (PEERS_MAX - 1));
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(lines(node_id(0)), 1);
    }
}
