//! Capacity of a voter, shared fairly between nodes.
//!
//! A node may use more than its share, an eighth, only as long as no other node needs the capacity. An
//! eighth of the capacity stays free for the others. If even that is in use, the nodes above their
//! share get nothing new for a while, and waiting watches of such nodes end early.

use std::time::{Duration, Instant};

use macula_core::fair_shares::FairShares;
use macula_core::identity::NodeId;
use macula_platform_raft::timer;
use parking_lot::Mutex;

use crate::kv::wire::KvErrorResponse;

/// Time after a refusal for which nodes above their share get nothing new.
const CONTENTION_PERIOD: Duration = Duration::from_secs(10);

/// Shares of the nodes, and whether a node waits for its share.
#[derive(Debug)]
struct NodeShares {
    shares: FairShares<NodeId>,
    /// Time until which a node below its share is assumed to wait.
    contended_until: Option<Instant>,
}

impl NodeShares {
    const fn new(max: usize) -> Self {
        Self { shares: FairShares::new(max), contended_until: None }
    }

    fn is_contended(&self, now: Instant) -> bool {
        self.contended_until.is_some_and(|until| now < until)
    }

    /// Takes capacity for a node. Returns false if there is none for it.
    fn take(&mut self, now: Instant, node: NodeId, count: usize) -> bool {
        let is_fair = self.shares.is_fair(node, count);
        let is_taken = (is_fair || !self.is_contended(now)) && self.shares.take(node, count);
        if is_fair && !is_taken {
            self.contended_until = Some(now + CONTENTION_PERIOD);
        }
        is_taken
    }

    /// Returns true if another node needs what this one has above its share.
    fn must_yield(&self, now: Instant, node: NodeId) -> bool {
        self.is_contended(now) && !self.shares.is_fair(node, 0)
    }
}

/// Limited capacity of a voter.
#[derive(Debug)]
pub(super) struct SharedCapacity {
    /// Name of the capacity in errors.
    what: &'static str,
    shares: Mutex<NodeShares>,
}

/// Capacity in use, until this is dropped.
#[derive(Debug)]
pub(super) struct CapacityInUse<'a> {
    of: &'a SharedCapacity,
    node: NodeId,
    count: usize,
}

impl Drop for CapacityInUse<'_> {
    fn drop(&mut self) {
        self.of.shares.lock().shares.release(self.node, self.count);
    }
}

impl CapacityInUse<'_> {
    /// Returns true if another node needs this capacity, and the user has more than its share.
    pub(super) fn must_yield(&self) -> bool {
        self.of.shares.lock().must_yield(timer::now(), self.node)
    }
}

impl SharedCapacity {
    pub(in crate::kv) const fn new(what: &'static str, max: usize) -> Self {
        Self { what, shares: Mutex::new(NodeShares::new(max)) }
    }

    /// Returns how much is in use.
    pub(in crate::kv) fn used(&self) -> usize {
        self.shares.lock().shares.used()
    }

    /// Returns how much a node has.
    pub(in crate::kv) fn used_by(&self, node: NodeId) -> usize {
        self.shares.lock().shares.used_by(node)
    }

    /// Takes capacity for a node.
    ///
    /// # Errors
    ///
    /// [`KvErrorResponse::Busy`] if there is none for it.
    pub(in crate::kv) fn take(
        &self,
        node: NodeId,
        count: usize,
    ) -> Result<CapacityInUse<'_>, KvErrorResponse> {
        if self.shares.lock().take(timer::now(), node, count) {
            return Ok(CapacityInUse { of: self, node, count });
        }
        Err(KvErrorResponse::Busy(format!("too many {}", self.what)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use macula_core::identity::{Keypair, NodeId};

    use super::{CONTENTION_PERIOD, NodeShares};

    fn node(number: u8) -> NodeId {
        Keypair::from_seed([number; 32]).node_id()
    }

    #[expect(clippy::disallowed_methods, reason = "a test has to begin somewhere")]
    fn now() -> Instant {
        Instant::now()
    }

    #[test]
    fn single_node_leaves_capacity_for_others_and_yields_when_they_need_more() {
        let (mut shares, now) = (NodeShares::new(80), now());
        let greedy = (0..100).filter(|_| shares.take(now, node(1), 1)).count();
        assert_eq!(greedy, 70);
        // Another node gets its share at once.
        assert!((0..10).all(|_| shares.take(now, node(2), 1)));
        assert!(!shares.must_yield(now, node(1)));
        // A third one does not, so the first one has to make room.
        assert!(!shares.take(now, node(3), 1));
        assert!(shares.must_yield(now, node(1)) && !shares.must_yield(now, node(2)));
        shares.shares.release(node(1), 1);
        assert!(!shares.take(now, node(1), 1), "a node above its share took what another needs");
        assert!(shares.take(now, node(3), 1));
        let later = now + CONTENTION_PERIOD;
        shares.shares.release(node(1), 20);
        assert!(shares.take(later, node(1), 1) && !shares.must_yield(later, node(1)));
    }
}
