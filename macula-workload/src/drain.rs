//! Preparation of a node's stop: it resigns all leaderships, takes no new calls and finishes open ones.

use std::time::Duration;

use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::path::{ChildId, Path};
use macula_core::supervision::{Observer, SupervisorHandle};
use macula_infra::mesh::Mesh;
use macula_platform::consensus::Consensus;
use macula_platform::crdt::Crdts;

/// The supervisor of the actor that looks after candidacies. The actor resigns when it is stopped in order.
const CONSENSUS: &str = "platform/consensus";

/// The actor that looks after candidacies.
const ELECTION: &str = "election";

/// Interval at which open calls are counted.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Calls and messages that a drained node has not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drained {
    /// Calls that are still open.
    pub calls: u64,
    /// Copies of published messages that have not reached their subscribers.
    pub messages: u64,
}

impl Drained {
    /// Returns true if nothing was left.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.calls == 0 && self.messages == 0
    }
}

/// Resigns elections and the leadership of the key-value store, withdraws names, and waits for open calls and messages.
pub(crate) fn drain<'a>(
    mesh: &'a Mesh,
    consensus: &'a Consensus,
    crdts: &'a Crdts,
    tree: &'a Observer,
    within: Duration,
) -> BoxFuture<'a, Drained> {
    // Boxed, so that programs do not compile it again.
    Box::pin(drained(mesh, consensus, crdts, tree, within))
}

async fn drained(
    mesh: &Mesh,
    consensus: &Consensus,
    crdts: &Crdts,
    tree: &Observer,
    within: Duration,
) -> Drained {
    let deadline = TokioClock.now() + within;
    mesh.drain();
    consensus.begin_drain();
    if let (Ok(path), Ok(id)) = (Path::parse(CONSENSUS), ChildId::new(ELECTION))
        && let Some(supervisor) = tree.supervisor(&path)
    {
        // A node that has no such actor leads nothing.
        drop(tokio::time::timeout_at(deadline.into(), supervisor.terminate_child(id)).await);
    }
    // Elections are resigned by writes, so the store changes its leader after them. Without a transfer the other
    // voters elect a leader when the lease has run out.
    let transfer = tokio::time::timeout_at(deadline.into(), consensus.kv.operator().resign()).await;
    if let Ok(Err(error)) = transfer {
        tracing::info!(%error, "no other voter took over the leadership of the key-value store");
    }
    loop {
        let messages = mesh.pubsub().delivery_report_of_all().pending();
        let left = Drained { calls: mesh.open_calls(), messages };
        let is_held = !mesh.drain_signal().holds().is_empty();
        if (left.is_complete() && !is_held) || TokioClock.now() >= deadline {
            // The calls that have just ended may have written replicated data.
            drop(crdts.hand_over(deadline.saturating_duration_since(TokioClock.now())).await);
            return left;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Stops the workload and then leaves all buckets, within three quarters of `bound`. The node must still be in the mesh.
pub(crate) async fn leave_buckets(crdts: &Crdts, root: &SupervisorHandle, bound: Duration) {
    if crdts.buckets().is_empty() {
        return;
    }
    // Actors may write until they have ended. The stop of the tree reports those that take longer.
    if let Ok(workload) = ChildId::new("workload") {
        drop(tokio::time::timeout(bound / 2, root.terminate_child(workload)).await);
    }
    drop(crdts.leave_all(bound / 4).await);
}
