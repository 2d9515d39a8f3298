//! Warnings about wall clocks that differ by more than records may. Each of the two nodes refuses
//! what the other publishes, and both log a warning.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use parking_lot::Mutex;

/// Minimum interval between warnings about the same node.
const WARN_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum number of nodes warned about in that time. If this node's own clock is wrong, all others
/// differ.
const WARNED_MAX: usize = 8;

/// Maximum number of remembered nodes whose clocks differ.
const DIFFERING_MAX: usize = 64;

/// Compares the wall clocks of peers with this node's.
#[derive(Debug)]
pub(super) struct SkewWatch {
    skew_max: Duration,
    /// Time of the last warning about each node.
    warned: Mutex<BTreeMap<NodeId, Instant>>,
    /// The nodes whose clocks differ by too much, with the warning about each.
    differing: Mutex<BTreeMap<NodeId, String>>,
}

impl SkewWatch {
    pub(super) fn new(skew_max: Duration) -> Self {
        Self { skew_max, warned: Mutex::default(), differing: Mutex::default() }
    }

    /// Compares a peer's wall clock with this node's. Returns the warning, if one is due.
    pub(super) fn compare(
        &self,
        now: Instant,
        peer: NodeId,
        theirs: Duration,
        ours: Duration,
    ) -> Option<String> {
        let Self { skew_max, warned, differing } = self;
        let skew = theirs.abs_diff(ours);
        if skew <= *skew_max {
            differing.lock().remove(&peer);
            return None;
        }

        let side = if theirs > ours { "ahead of" } else { "behind" };
        let warning = format!(
            "the clock of node {} is {} s {side} this node's (limit {} s): the two nodes do not find each other's records and subscriptions. Synchronise their clocks, for instance with NTP",
            peer.short(),
            skew.as_secs(),
            skew_max.as_secs()
        );

        let mut differing = differing.lock();
        if differing.len() < DIFFERING_MAX || differing.contains_key(&peer) {
            differing.insert(peer, warning.clone());
        }
        drop(differing);

        let mut warned = warned.lock();
        warned.retain(|_, at| now.saturating_duration_since(*at) < WARN_INTERVAL);
        if warned.len() >= WARNED_MAX || warned.contains_key(&peer) {
            return None;
        }
        warned.insert(peer, now);
        Some(warning)
    }

    /// Ends the warnings about unknown nodes.
    pub(super) fn retain(&self, is_known: &dyn Fn(NodeId) -> bool) {
        self.differing.lock().retain(|node, _| is_known(*node));
    }

    /// Returns a warning for each node whose clock differs by too much.
    pub(super) fn warnings(&self) -> Vec<String> {
        self.differing.lock().values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::identity::{Keypair, NodeId};

    use super::{SkewWatch, WARN_INTERVAL, WARNED_MAX};

    const NOON: Duration = Duration::from_secs(1_800_000_000);

    fn node(number: u8) -> NodeId {
        Keypair::from_seed([number; 32]).node_id()
    }

    #[test]
    fn skew_watch_names_node_and_limit_at_both_ends() {
        let (now, second) = (TokioClock.now(), Duration::from_secs(1));
        let compare = |theirs, ours| {
            SkewWatch::new(300 * second).compare(now, node(1), theirs, ours).unwrap_or_default()
        };
        let warning = compare(NOON + 600 * second, NOON);
        let name = node(1).short();
        let expected =
            format!("the clock of node {name} is 600 s ahead of this node's (limit 300 s)");
        assert!(warning.starts_with(&expected), "{warning}");
        assert!(compare(NOON, NOON + 600 * second).contains("600 s behind this node's"));
        assert_eq!(compare(NOON + 300 * second, NOON), "");
    }

    #[test]
    fn skew_watch_ends_warning_about_departed_node() {
        let watch = SkewWatch::new(Duration::ZERO);
        watch.compare(TokioClock.now(), node(1), NOON, Duration::ZERO).unwrap();
        watch.compare(TokioClock.now(), node(2), NOON, Duration::ZERO).unwrap();
        watch.retain(&|other| other != node(1));
        assert!(matches!(&watch.warnings()[..], [left] if left.contains(&node(2).short())));
    }

    #[test]
    fn skew_watch_limits_warnings_per_node_and_in_total() {
        let (now, watch) = (TokioClock.now(), SkewWatch::new(Duration::ZERO));
        let warns = |now, number| watch.compare(now, node(number), NOON, Duration::ZERO).is_some();
        assert!(warns(now, 0) && !warns(now, 0));
        let warned = (1..=20).filter(|number| warns(now, *number)).count();
        assert_eq!(warned, WARNED_MAX - 1);
        assert!(warns(now + WARN_INTERVAL, 0));
    }
}
