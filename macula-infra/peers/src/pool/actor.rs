//! Supervised actor of the pool: it runs the policy and carries out its outputs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use macula_core::clock::TokioClock;
use macula_core::driver::{Effects, InputQueue, MachineActor, MachineParts, Wake};
use macula_core::path::InvalidId;
use macula_core::random::SeededRng;
use macula_core::supervision::{Start, Worker};
use macula_infra_transport::CloseCode;
use ractor::Actor;
use tokio_util::sync::CancellationToken;

use super::client::Pool;
use super::config::Config;
use super::metrics::remembered;
use super::proto::{AttemptId, CloseReason, ConnId, DialTarget, Input, Output, Policy};

/// Maximum number of queued inputs to the policy. Further requests are refused.
const INBOX_LEN_MAX: usize = 65_536;

/// Returns the worker of the policy. `entropy` makes the RNG of each incarnation.
///
/// # Errors
///
/// Never: its id is valid.
pub fn worker(
    pool: Pool,
    config: Config,
    entropy: impl Fn() -> SeededRng + Send + Sync + 'static,
) -> Result<Worker<impl Actor<Msg = Wake>>, InvalidId> {
    Worker::with("policy", move |_: &_| {
        let inbox = InputQueue::new(INBOX_LEN_MAX);
        pool.0.registry.attach(&inbox);
        let policy = Policy::new(pool.node(), config.clone(), pool.book().clone(), entropy());
        let effects = PoolEffects { pool: pool.clone(), dials: BTreeMap::new(), peers: 0 };
        let parts = MachineParts::new(policy, effects, TokioClock, inbox);
        Ok(Start::Run(MachineActor::default(), parts))
    })
}

/// Effects of the policy.
pub(crate) struct PoolEffects {
    pool: Pool,
    dials: BTreeMap<AttemptId, CancellationToken>,
    /// Number of peers when the policy was last observed.
    peers: usize,
}

impl Drop for PoolEffects {
    fn drop(&mut self) {
        self.pool.0.registry.detach();
        self.dials.values().for_each(CancellationToken::cancel);
    }
}

impl Effects<Policy> for PoolEffects {
    fn apply(&mut self, _now: Instant, output: Output, inbox: &InputQueue<Input>) {
        let shared = &self.pool.0;
        match output {
            Output::Dial { attempt, target, address } => self.dial(attempt, target, address, inbox),
            Output::Abort { attempt } => {
                if let Some(dial) = self.dials.remove(&attempt) {
                    dial.cancel();
                }
            }
            Output::Grant { request, conn } => {
                let caller = shared.registry.take_caller(request);
                if let (Some(caller), Some(link)) = (caller, shared.registry.get(conn)) {
                    // If the connection has ended meanwhile, the caller gets no response and repeats
                    // its request.
                    drop(caller.send(Ok(link)));
                }
            }
            Output::Deny { request, reason } => {
                if let Some(caller) = shared.registry.take_caller(request) {
                    drop(caller.send(Err(reason)));
                }
            }
            Output::Use { peer, conn } => {
                if let Some(link) = shared.registry.get(conn) {
                    shared.used.insert(peer, link);
                }
            }
            Output::Unuse { peer, conn } => {
                shared.used.remove_if(&peer, |_, link| link.id == conn);
            }
            Output::Retire { conn, unused_since } => {
                if let Some(link) = shared.registry.get(conn) {
                    let has_retired = link.drain_if_idle(unused_since);
                    let response = if has_retired {
                        Input::Retired { conn }
                    } else {
                        Input::Busy { conn, last_used: link.last_used() }
                    };
                    inbox.push_unbounded(response);
                }
            }
            Output::Drain { conn, reason } => {
                if let Some(link) = shared.registry.get(conn) {
                    link.drain(label(reason));
                }
            }
            Output::Close { conn, reason } => self.close(conn, reason),
        }
    }

    fn observe(&mut self, policy: &Policy) {
        *self.pool.0.stats.lock() = policy.stats();
        if self.peers != policy.peers_len() {
            self.peers = policy.peers_len();
            remembered("pool", self.peers);
        }
    }
}

impl PoolEffects {
    fn dial(
        &mut self,
        attempt: AttemptId,
        target: DialTarget,
        address: SocketAddr,
        inbox: &InputQueue<Input>,
    ) {
        let pool = self.pool.clone();
        let inbox = inbox.clone();
        let aborted = CancellationToken::new();
        self.dials.retain(|_, dial| !dial.is_cancelled());
        self.dials.insert(attempt, aborted.clone());

        drop(tokio::spawn(async move {
            // An attempt that has ended can no longer be aborted.
            let ended = aborted.clone().drop_guard();
            let dialled = pool.connect(&aborted, target, address).await;
            drop(ended);
            match dialled {
                Ok((connection, endpoint_gone)) => pool.add(connection, endpoint_gone, attempt),
                Err(error) => {
                    let peer = target.peer().map(|peer| peer.short());
                    tracing::debug!(peer, "dial failed: {error}");
                    inbox.push_unbounded(Input::DialFailed { attempt, error });
                }
            }
        }));
    }

    fn close(&self, conn: ConnId, reason: CloseReason) {
        if let Some(link) = self.pool.0.registry.get(conn) {
            let used = &self.pool.0.used;
            used.remove_if(&link.node(), |_, link| link.id == conn);
            if let (CloseReason::Stale, Some(current)) = (reason, used.get(&link.node())) {
                current.warn_of_twin(link.peer());
            }

            link.close(match reason {
                CloseReason::Duplicate | CloseReason::Stale => CloseCode::Duplicate,
                CloseReason::Overloaded | CloseReason::Surplus => CloseCode::Overloaded,
                CloseReason::Stopping => CloseCode::Stopping,
                CloseReason::Idle
                | CloseReason::Evicted
                | CloseReason::Lifetime
                | CloseReason::Slow => CloseCode::Done,
            });
        }
    }
}

const fn label(reason: CloseReason) -> &'static str {
    match reason {
        CloseReason::Idle => "idle",
        CloseReason::Evicted => "evicted",
        CloseReason::Lifetime => "lifetime",
        CloseReason::Duplicate => "duplicate",
        CloseReason::Overloaded => "overloaded",
        CloseReason::Surplus => "too many connections",
        CloseReason::Stale => "stale",
        CloseReason::Slow => "slow",
        CloseReason::Stopping => "stopping",
    }
}

#[cfg(test)]
mod tests;
