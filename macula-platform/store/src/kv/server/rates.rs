//! Rate limit of each node's requests.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::rate_limit::{TokenBucket, TokenRate};

/// Maximum number of nodes with recent requests.
const NODES_MAX: usize = 10_000;

/// Minimum interval at which nodes without recent requests are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Rate limiter of requests, for each node.
#[derive(Debug)]
pub(super) struct NodeRateLimiter {
    rate: TokenRate,
    nodes: BTreeMap<NodeId, TokenBucket>,
    swept_at: Option<Instant>,
}

impl NodeRateLimiter {
    /// Creates a limiter for `per_s` requests per second and node, all of which may come at once.
    /// The minimum is one.
    pub(in crate::kv) fn new(per_s: u32) -> Self {
        let per_s = per_s.max(1);
        Self::with_rate(TokenRate { per_s, burst: per_s })
    }

    /// Creates a limiter with this rate for each node.
    pub(super) const fn with_rate(rate: TokenRate) -> Self {
        Self { rate, nodes: BTreeMap::new(), swept_at: None }
    }

    /// Returns true if so many requests are never admitted at once.
    pub(in crate::kv) fn exceeds_burst(&self, count: usize) -> bool {
        u32::try_from(count).map_or(true, |count| count > self.rate.burst)
    }

    /// Admits requests of a node.
    ///
    /// # Errors
    ///
    /// The time until the node may send its next request.
    pub(in crate::kv) fn admit(
        &mut self,
        now: Instant,
        node: NodeId,
        count: usize,
    ) -> Result<(), Duration> {
        let rate = self.rate;
        let is_due = self.swept_at.is_none_or(|at| now >= at + SWEEP_INTERVAL);
        if (is_due || self.nodes.len() >= NODES_MAX) && !self.nodes.contains_key(&node) {
            self.swept_at = Some(now);
            self.nodes.retain(|_, bucket| !bucket.is_full(now, rate));
            if self.nodes.len() >= NODES_MAX {
                return Err(Duration::from_secs(1));
            }
        }
        let bucket = self.nodes.entry(node).or_insert_with(|| TokenBucket::full(now, rate));
        bucket.take(now, rate, u32::try_from(count).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use macula_core::identity::Keypair;
    use macula_platform_raft::timer;

    use super::{NODES_MAX, NodeRateLimiter};
    use std::time::{Duration, Instant};

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test has to begin somewhere")]
    fn rate_limiter_limits_each_node_and_refills_over_time() {
        let (mut rates, now) = (NodeRateLimiter::new(10), Instant::now());
        let node = |number: u8| Keypair::from_seed([number; 32]).node_id();
        assert!((0..10).all(|_| rates.admit(now, node(1), 1).is_ok()));
        assert_eq!(rates.admit(now, node(1), 1), Err(Duration::from_millis(100)));
        assert_eq!(rates.admit(now, node(2), 1), Ok(()));
        let later = now + Duration::from_millis(300);
        assert!((0..3).all(|_| rates.admit(later, node(1), 1).is_ok()));
        assert!(rates.admit(later, node(1), 1).is_err());
        assert_eq!(rates.admit(later + super::SWEEP_INTERVAL, node(3), 1), Ok(()));
        assert_eq!(rates.nodes.len(), 1, "nodes without recent requests were not removed");
    }

    #[test]
    fn rate_limiter_refuses_only_new_nodes_while_its_table_is_full() {
        let (mut rates, now) = (NodeRateLimiter::new(10), timer::now());
        let node = |number: usize| {
            let mut seed = [0; 32];
            seed[..2].copy_from_slice(&u16::try_from(number).unwrap().to_be_bytes());
            Keypair::from_seed(seed).node_id()
        };
        assert!((0..NODES_MAX).all(|number| rates.admit(now, node(number), 1).is_ok()));
        let wait = Duration::from_secs(1);
        assert_eq!(rates.admit(now, node(NODES_MAX), 1), Err(wait));
        assert_eq!(rates.admit(now, node(0), 1), Ok(()));
        assert_eq!(rates.admit(now + wait, node(NODES_MAX), 1), Ok(()));
    }
}
