//! State of one peer, of its dial, and of one connection.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_core::random::{SeededRng, SeededRngInternals as _};

use super::super::config::Config;
use super::api::{AcquireId, AttemptId, ProtectReason};
use crate::link::ConnId;

/// Weight of one result in a peer's health.
const HEALTH_STEP: f64 = 0.2;

/// Below this health a peer fails more often than not.
const HEALTHY_MIN: f64 = 0.5;

/// Maximum backoff of a peer whose connections are lost early, in multiples of the first backoff.
const LOSS_BACKOFFS_MAX: u32 = 10;

/// A peer.
#[derive(Debug)]
pub(super) struct PooledNode {
    /// Connections to the peer, the oldest first.
    pub(super) conns: Vec<ConnId>,
    /// Connection for new operations.
    pub(super) used: Option<ConnId>,
    /// Requests that wait for a connection.
    pub(super) requests: Vec<AcquireId>,
    pub(super) dial: Option<Dial>,
    pub(super) protected: BTreeSet<ProtectReason>,
    /// End of the time for which a program needs the peer.
    pub(super) needed_until: Option<Instant>,
    /// End of the wait for the record of the peer, which all requests share.
    pub(super) record_deadline: Option<Instant>,
    /// True if the peer is known only from reports of third nodes.
    pub(super) is_unverified: bool,
    /// Number of consecutive failed dials.
    failures: u32,
    /// Number of consecutive failed attempts to replace a relayed connection with a direct one.
    pub(super) upgrades: u32,
    /// Number of consecutive connections that were lost early.
    pub(super) losses: u32,
    /// End of the backoff.
    pub(super) retry_at: Option<Instant>,
    /// 1.0 for a peer that never fails, towards 0.0 for one that always does.
    pub(super) health: f64,
    /// Time of the last event that concerns the peer.
    pub(super) active_at: Instant,
}

impl PooledNode {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            conns: Vec::new(),
            used: None,
            requests: Vec::new(),
            dial: None,
            protected: BTreeSet::new(),
            needed_until: None,
            record_deadline: None,
            is_unverified: false,
            failures: 0,
            upgrades: 0,
            losses: 0,
            retry_at: None,
            health: 1.0,
            active_at: now,
        }
    }

    pub(super) fn is_protected(&self) -> bool {
        !self.protected.is_empty()
    }

    /// Returns true if the node has more reason than its own upkeep to reach the peer.
    pub(super) fn is_needed(&self, now: Instant) -> bool {
        self.is_protected() || self.needed_until.is_some_and(|until| now < until)
    }

    /// Returns true if the peer needs a connection.
    pub(super) fn is_wanted(&self) -> bool {
        self.is_protected() || !self.requests.is_empty()
    }

    /// Returns true if only the failure history is lost with the entry.
    pub(super) fn is_idle(&self) -> bool {
        self.conns.is_empty() && self.dial.is_none() && !self.is_wanted()
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.health >= HEALTHY_MIN
    }

    /// Updates the health with a result.
    pub(super) fn record(&mut self, is_success: bool) {
        let result = if is_success { 1.0 } else { 0.0 };
        self.health += HEALTH_STEP * (result - self.health);
    }

    /// Ends the backoff after a successful dial.
    pub(super) const fn reset_backoff(&mut self) {
        self.retry_at = None;
        self.failures = 0;
    }

    /// Records a failed dial. The backoff grows with each failure.
    pub(super) fn on_failure(&mut self, now: Instant, config: &Config, entropy: &mut SeededRng) {
        self.failures = self.failures.saturating_add(1);
        self.record(false);
        let wait = exponential_delay(config.backoff_initial, config.backoff_max, self.failures);
        self.retry_at = Some(now + entropy.jitter(wait, config.jitter));
    }

    /// Records the early loss of a connection. The peer is reachable, so the first redial is
    /// immediate, and later ones follow after a short backoff.
    pub(super) fn on_loss(&mut self, now: Instant, config: &Config, entropy: &mut SeededRng) {
        if self.losses > 0 {
            let max = (config.backoff_initial * LOSS_BACKOFFS_MAX).min(config.backoff_max);
            let wait = exponential_delay(config.backoff_initial, max, self.losses);
            self.retry_at = Some(now + entropy.jitter(wait, config.jitter));
        }
        self.losses = self.losses.saturating_add(1);
    }
}

/// Dial of a peer, at one or more of its addresses.
#[derive(Debug, Default)]
pub(super) struct Dial {
    /// All addresses of the dial.
    pub(super) addresses: Vec<SocketAddr>,
    /// Addresses that have not been dialled.
    pub(super) untried: VecDeque<SocketAddr>,
    /// Attempts that run or are queued.
    pub(super) attempts: BTreeSet<AttemptId>,
    /// True once the dial has capacity.
    pub(super) has_begun: bool,
    /// True if the dial needs no capacity.
    pub(super) is_exempt: bool,
    /// True if the dial is to replace a relayed connection with a direct one.
    pub(super) is_upgrade: bool,
    /// First refusal, which is a more specific error than no response.
    pub(super) refusal: Option<String>,
}

impl Dial {
    /// Returns true if the dial takes up capacity.
    pub(super) const fn takes_capacity(&self) -> bool {
        self.has_begun && !self.is_exempt
    }
}

/// State of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The connection waits for capacity.
    Pending,
    /// New operations may use the connection.
    Up,
    /// The connection was asked to drain if it is idle.
    Retiring,
    /// The connection refuses new operations.
    Draining {
        /// True if its capacity is needed, or the node stops.
        is_urgent: bool,
    },
    /// The connection is closing.
    Closing,
}

/// A connection.
#[derive(Debug)]
pub(super) struct Conn {
    pub(super) peer: NodeId,
    /// True if this node dialled the connection.
    pub(super) dialled: bool,
    /// Incarnation of the peer.
    pub(super) incarnation: u64,
    /// True if the connection is relayed.
    pub(super) relayed: bool,
    /// Address of the peer, if this node has dialled it over TCP.
    pub(super) tunnel: Option<SocketAddr>,
    pub(super) since: Instant,
    /// Time of the last known use.
    pub(super) last_used: Instant,
    /// Time until which the connection is not asked to drain again, after it was in use.
    pub(super) grace_until: Instant,
    pub(super) state: State,
    /// True if the connection does not count against the limit.
    pub(super) is_exempt: bool,
    /// True if the connection was asked to drain for its capacity, and not as idle.
    pub(super) is_evicted: bool,
}

impl Conn {
    /// Creates a connection that this node dialled, or that waits for capacity.
    pub(super) const fn new(
        now: Instant,
        peer: NodeId,
        incarnation: u64,
        dialled: bool,
        relayed: bool,
    ) -> Self {
        Self {
            peer,
            dialled,
            incarnation,
            relayed,
            tunnel: None,
            since: now,
            last_used: now,
            grace_until: now,
            state: if dialled { State::Up } else { State::Pending },
            is_exempt: false,
            is_evicted: false,
        }
    }

    /// Returns true if the connection takes up capacity.
    pub(super) const fn takes_capacity(&self) -> bool {
        matches!(self.state, State::Up | State::Retiring | State::Draining { .. })
    }

    /// Returns true if the connection accepts new operations.
    pub(super) const fn is_up(&self) -> bool {
        matches!(self.state, State::Up | State::Retiring)
    }
}
