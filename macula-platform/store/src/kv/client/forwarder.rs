//! Choice of a voter that forwards the requests of this node, while the leader does not respond to it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use macula_core::features::Feature;
use macula_core::identity::NodeId;
use macula_platform_raft::timer;
use parking_lot::Mutex;

use super::discovery::{PROBE_TIMEOUT, VoterDirectory};
use crate::kv::voters::status_of;
use crate::kv::wire::{self, KvRequest, KvResponse};

/// Interval at which the leader is tried directly again, and timeout of that.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Voter that forwards to a leader, if one is needed. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct Forwarder(Arc<Mutex<Option<ForwardingRoute>>>);

#[derive(Debug, Clone, Copy)]
struct ForwardingRoute {
    leader: NodeId,
    via: NodeId,
    /// Time of the next direct attempt.
    retry_at: Instant,
}

impl Forwarder {
    /// Returns the voter that forwards to a leader, if any. Tries the leader directly from time to time.
    pub(super) fn to(&self, leader: NodeId, voters: &VoterDirectory) -> Option<NodeId> {
        let mut guard = self.0.lock();
        let route = guard.as_mut().filter(|route| route.leader == leader)?;
        let now = timer::now();
        let via = route.via;

        if now >= route.retry_at {
            route.retry_at = now + RETRY_INTERVAL;
            let forwarder = self.clone();
            let call = Arc::clone(&voters.parts.call);
            tokio::spawn(async move {
                if status_of(&*call, leader, RETRY_INTERVAL).await.is_some() {
                    forwarder.clear(via);
                }
            });
        }
        drop(guard);
        Some(via)
    }

    /// Uses a voter for the requests to a leader, if all voters support that.
    pub(super) fn set(&self, leader: NodeId, via: NodeId, voters: &VoterDirectory) {
        if voters.can_use(Feature::KvForwarding, via) {
            let retry_at = timer::now() + RETRY_INTERVAL;
            *self.0.lock() = Some(ForwardingRoute { leader, via, retry_at });
        }
    }

    /// Stops using a voter.
    pub(super) fn clear(&self, via: NodeId) {
        self.0.lock().take_if(|route| route.via == via);
    }

    /// Waits until there is a better route to a leader than `used`: the leader responds, but not by that route.
    pub(super) async fn better_route(
        &self,
        leader: NodeId,
        used: Option<NodeId>,
        voters: &VoterDirectory,
    ) {
        while self.to(leader, voters) == used {
            if !responds(voters, leader, used).await {
                // All at once: some of them may not reach the leader either.
                let others = voters.others(leader).into_iter();
                let may_forward = |via: &NodeId| {
                    Some(*via) != used && voters.can_use(Feature::KvForwarding, *via)
                };
                let probe =
                    |via| async move { responds(voters, leader, Some(via)).await.then_some(via) };
                let mut responses: FuturesUnordered<_> =
                    others.filter(may_forward).map(probe).collect();
                while let Some(response) = responses.next().await {
                    if let Some(via) = response {
                        return self.set(leader, via, voters);
                    }
                }
            }
            tokio::time::sleep(PROBE_TIMEOUT).await;
        }
    }
}

/// Returns true if a leader responds directly, or through another voter.
async fn responds(voters: &VoterDirectory, leader: NodeId, via: Option<NodeId>) -> bool {
    let Some(via) = via else { return voters.status_of(leader, PROBE_TIMEOUT).await.is_some() };
    let request = KvRequest::Forward { to: leader.into(), request: Box::new(KvRequest::Status) };
    matches!(
        wire::exchange(&*voters.parts.call, via, &request, RETRY_INTERVAL, Duration::MAX).await,
        Ok(KvResponse::Status(_))
    )
}
