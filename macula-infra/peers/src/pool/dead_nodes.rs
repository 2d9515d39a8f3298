//! Nodes that the membership has declared dead. Callers wait only briefly for connections to them.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_core::identity::NodeId;
use tokio::sync::watch;

/// Maximum time that a caller waits for a connection to a dead node. A node that is back responds
/// within it. The dial continues for later callers.
const DIAL_TIMEOUT: Duration = Duration::from_millis(250);

/// Nodes that the membership has declared dead.
#[derive(Default)]
pub(super) struct DeadNodes(watch::Sender<BTreeSet<NodeId>>);

impl DeadNodes {
    pub(super) fn set(&self, dead: BTreeSet<NodeId>) {
        self.0.send_replace(dead);
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.borrow().contains(&node)
    }

    /// Waits until a node is declared dead, and has had time to respond in case it is back.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing is lost.
    pub(super) async fn wait(&self, node: NodeId) {
        let mut changes = self.0.subscribe();
        loop {
            // The sender exists as long as this value.
            let is_dead = changes.wait_for(|dead| dead.contains(&node)).await.is_ok();
            tokio::time::sleep(DIAL_TIMEOUT).await;
            if is_dead && self.contains(node) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{BTreeSet, DIAL_TIMEOUT, DeadNodes};
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::identity::Keypair;

    #[tokio::test(start_paused = true)]
    async fn dead_node_wait_ends_unless_node_returns() {
        let (dead, node) = (DeadNodes::default(), Keypair::from_seed([1; 32]).node_id());
        let wait = |within| tokio::time::timeout(within, dead.wait(node));
        assert!(wait(DIAL_TIMEOUT * 10).await.is_err());
        dead.set(BTreeSet::from([node]));
        let began = TokioClock.now();
        assert!(wait(DIAL_TIMEOUT * 2).await.is_ok() && TokioClock.now() - began >= DIAL_TIMEOUT);
        let back = async {
            tokio::time::sleep(DIAL_TIMEOUT / 2).await;
            dead.set(BTreeSet::new());
        };
        let (waited, ()) = tokio::join!(wait(DIAL_TIMEOUT * 10), back);
        assert!(waited.is_err());
    }
}
