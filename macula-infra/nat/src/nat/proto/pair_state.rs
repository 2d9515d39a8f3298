//! State for each peer with a relayed connection.

use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::rate_limit::{FullTablePolicy, PeerRateLimiter, TokenRate};

use super::super::wire::Candidates;
use super::attempt::{AttemptStage, PunchAttempt};

/// Rate limit of the attempts with one peer: eight at once, and then one in four seconds.
const ATTEMPT_RATE: TokenRate = TokenRate { per_s: 1, burst: 8 * ATTEMPT_COST };
const ATTEMPT_COST: u32 = 4;

/// Maximum number of peers with recent attempts. Attempts with further ones wait.
const PEERS_MAX: usize = 8_192;

/// Interval at which the peers without recent attempts are forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Rate limiter of the attempts with each peer, whatever causes them. The limit outlasts the peer's connections.
#[derive(Debug)]
pub(super) struct AttemptLimiter(PeerRateLimiter<NodeId>);

impl AttemptLimiter {
    pub(super) const fn new() -> Self {
        let limiter = PeerRateLimiter::new(ATTEMPT_RATE, PEERS_MAX, FullTablePolicy::Refuse);
        Self(limiter.with_sweep_interval(SWEEP_INTERVAL))
    }

    /// Counts an attempt, or returns the time until one is allowed.
    pub(super) fn take(&mut self, now: Instant, peer: NodeId) -> Result<(), Duration> {
        self.0.take(now, peer, ATTEMPT_COST)
    }
}

/// Peer with a relayed connection.
#[derive(Debug, Default)]
pub(super) struct RelayedPair {
    pub(super) attempt: Option<PunchAttempt>,
    /// Number of consecutive failed attempts.
    pub(super) failures: u32,
    pub(super) begun_at: Option<Instant>,
    /// Number of consecutive attempts for which a side had no capacity to probe ports.
    pub(super) postponed: u32,
    /// Addresses of this node in the last attempt.
    pub(super) offered: Option<Candidates>,
    pub(super) is_unsupported: bool,
    /// End of the time in which the nodes make attempts.
    pub(super) needed_until: Option<Instant>,
    /// End of the time for which a program needs the peer. `None` if only upkeep has used the connection.
    pub(super) used_until: Option<Instant>,
    /// True if an attempt became due while the peer was not needed.
    pub(super) is_deferred: bool,
}

/// Delay of the attempts with a peer whose punched paths have stalled soon.
#[derive(Debug, Clone, Copy)]
pub(super) struct Penalty {
    pub(super) stalls: u32,
    pub(super) until: Instant,
}

impl RelayedPair {
    pub(super) fn is_needed(&self, now: Instant) -> bool {
        self.needed_until.is_some_and(|until| now < until)
    }

    pub(super) fn is_used(&self, now: Instant) -> bool {
        self.used_until.is_some_and(|until| now < until)
    }

    pub(super) fn is_dialling(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.stage == AttemptStage::Dialling)
    }
}
