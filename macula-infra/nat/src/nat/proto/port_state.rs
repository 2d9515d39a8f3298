//! Budget and progress of the probing of ports.

use std::net::SocketAddr;
use std::time::Instant;

use macula_core::rate_limit::{TokenBucket, TokenRate};
use macula_infra_transport::SocketId;

use super::super::config::Config;
use super::super::status::NatKind;
use super::super::wire::{Candidates, Token};

/// Minimum number of probes in the budget with which the node agrees to an attempt.
const BUDGET_MIN: u32 = 1_000;

/// Number of failed attempts after which ports are probed only in every fourth one.
const EAGER_ATTEMPTS: u32 = 6;

/// Role of a side in the probing of ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortRole {
    /// Opens sockets.
    Opener,
    /// Pings random ports.
    Prober,
}

impl PortRole {
    /// Returns the role of this side, if ports are probed. Both sides come to matching results.
    ///
    /// A NAT that is not classified may be symmetric, which is tried once an attempt has failed.
    pub(super) fn of(
        own: &Candidates,
        theirs: &Candidates,
        failures: u32,
        is_initiator: bool,
    ) -> Option<Self> {
        let is_due = failures < EAGER_ATTEMPTS || failures.is_multiple_of(4);
        if !is_due || own.probed?.is_ipv4() != theirs.probed?.is_ipv4() {
            return None;
        }

        let opens = match (own.nat, theirs.nat) {
            (NatKind::Symmetric, NatKind::Symmetric)
            | (NatKind::UdpBlocked, _)
            | (_, NatKind::UdpBlocked) => return None,
            (NatKind::Symmetric, _) => true,
            (_, NatKind::Symmetric) => false,
            _ if failures == 0 => return None,
            (NatKind::Unclassified, NatKind::Unclassified) => {
                // Either NAT may be the symmetric one, so the sides swap their roles with each failure.
                failures.is_multiple_of(2) == is_initiator
            }
            (NatKind::Unclassified, _) => true,
            (_, NatKind::Unclassified) => false,
            _ => return None,
        };
        Some(if opens { Self::Opener } else { Self::Prober })
    }
}

/// Budget of the node, and the one attempt that uses it.
#[derive(Debug)]
pub(super) struct PortProbing {
    pub(super) rate: TokenRate,
    pub(super) budget: TokenBucket,
    pub(super) running: Option<PortProbeRun>,
}

#[derive(Debug)]
pub(super) struct PortProbeRun {
    pub(super) token: Token,
    pub(super) role: PortRole,
    /// Observed address of the peer.
    pub(super) target: SocketAddr,
    /// Token of the request to the relay, until it has confirmed the address.
    pub(super) confirmation_token: Option<Token>,
    pub(super) begins_at: Instant,
    pub(super) sockets: Vec<SocketId>,
    /// Position of the first port, and the number of those that were pinged.
    pub(super) first: u32,
    pub(super) sent: u32,
}

impl PortProbing {
    pub(super) fn new(now: Instant, config: &Config) -> Self {
        let rate = TokenRate {
            per_s: config.port_probes_per_minute / 60,
            burst: config.port_probes_per_minute,
        };
        Self { rate, budget: TokenBucket::full(now, rate), running: None }
    }

    pub(super) fn is_available(&self, now: Instant) -> bool {
        // The probes are taken from a copy, so the budget stays as it is.
        let mut budget = self.budget;
        self.running.is_none() && budget.take(now, self.rate, BUDGET_MIN).is_ok()
    }

    /// Returns true if the ports of an attempt were probed.
    pub(super) fn has_begun(&self, token: Token) -> bool {
        self.running
            .as_ref()
            .is_some_and(|running| running.token == token && running.confirmation_token.is_none())
    }
}
