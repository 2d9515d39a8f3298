//! The birthday method against a symmetric NAT: many sockets on one side, and pings to random ports from the other.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::rate_limit::{TokenBucket, TokenRate};

use super::super::config::Config;
use super::super::status::NatKind;
use super::super::wire::{Candidates, Report, Token};
use super::api::{Output, UdpPath};
use super::traversal::{Timer, Traversal};
use crate::transport::SocketId;

/// Number of sockets that the side behind the symmetric NAT opens.
const SOCKETS: usize = 256;

/// Maximum number of ports that the other side pings in one attempt.
const PROBES_MAX: u32 = 2_000;

/// Number of ports that are pinged together, and the interval of that.
const PROBES_AT_ONCE: u32 = 4;
const PROBE_EVERY: Duration = Duration::from_millis(20);

/// Lowest port that is pinged. NATs do not choose the system ports below it.
const PORT_MIN: u16 = 1_024;

/// Number of the ports from there on.
const PORTS: u32 = 64_512;

/// Distance between consecutive ports. It has no divisor in common with their number, so none is pinged twice.
const PORT_STRIDE: u32 = 39_869;

/// Time that the usual pings have first.
const HEAD_START: Duration = Duration::from_millis(300);

/// Hop limit of the first pings from the sockets, and the time until they ping without one.
const OPENING_HOPS: u8 = 5;
const REOPEN_AFTER: Duration = Duration::from_secs(3);

/// Minimum number of probes in the budget with which the node agrees to an attempt.
const BUDGET_MIN: u32 = 1_000;

/// Number of failed attempts after which ports are probed only in every fourth one.
const EAGER_ATTEMPTS: u32 = 6;

/// Part of a side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortRole {
    /// Opens sockets.
    Opener,
    /// Pings random ports.
    Prober,
}

impl PortRole {
    /// Returns the part of this side, if ports are probed. Both sides come to matching results.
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
    rate: TokenRate,
    budget: TokenBucket,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    token: Token,
    role: PortRole,
    /// Observed address of the peer.
    target: SocketAddr,
    /// Token of the question to the relay, until it has confirmed the address.
    question: Option<Token>,
    begins_at: Instant,
    sockets: Vec<SocketId>,
    /// Position of the first port, and the number of those that were pinged.
    first: u32,
    sent: u32,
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
        let mut budget = self.budget;
        self.running.is_none() && budget.take(now, self.rate, BUDGET_MIN).is_ok()
    }

    /// Returns true if the ports of an attempt were probed.
    pub(super) fn has_begun(&self, token: Token) -> bool {
        self.running
            .as_ref()
            .is_some_and(|running| running.token == token && running.question.is_none())
    }
}

impl Traversal {
    /// Asks the relay whether the peer has its address. Returns the time that the probing needs.
    pub(super) fn begin_port_probing(
        &mut self,
        at: Instant,
        peer: NodeId,
        token: Token,
        role: PortRole,
        target: SocketAddr,
    ) -> Duration {
        if self.ports.running.is_some() {
            return Duration::ZERO;
        }
        let (question, begins_at) = (self.token(), at + HEAD_START);
        let first = u32::try_from(self.entropy.gen_range(PORTS.into())).unwrap_or(0);
        self.ports.running = Some(Running {
            token,
            role,
            target,
            question: Some(question),
            begins_at,
            sockets: Vec::new(),
            first,
            sent: 0,
        });
        let report = Report::Confirm { token: question, node: peer, ip: target.ip() };
        self.out.push_back(Output::AskRelay { peer, report });
        if planted!(self.bug, super::TraversalDefect::ProbesUnconfirmed) {
            self.confirmed(at, question);
        }
        PROBE_EVERY * (PROBES_MAX / PROBES_AT_ONCE)
    }

    pub(super) fn confirmed(&mut self, now: Instant, question: Token) {
        if let Some(running) =
            self.ports.running.as_mut().filter(|running| running.question == Some(question))
        {
            running.question = None;
            self.timers.set(Timer::Ports, running.begins_at.max(now));
        }
    }

    pub(super) fn probe_ports(&mut self, now: Instant) {
        let Some(running) = &mut self.ports.running else { return };
        let Running { token, target, first, sent, .. } = *running;
        match running.role {
            PortRole::Opener if running.sockets.is_empty() => {
                self.out.push_back(Output::OpenSockets { token, count: SOCKETS, to: target });
            }
            // A carrier's NAT may be further away than the first pings went.
            PortRole::Opener => self.ping_from_sockets(now, None),
            PortRole::Prober if sent < PROBES_MAX => {
                self.timers.set(Timer::Ports, now + PROBE_EVERY);
                if self.ports.budget.take(now, self.ports.rate, PROBES_AT_ONCE).is_ok() {
                    running.sent += PROBES_AT_ONCE;
                    for number in sent..running.sent {
                        let port = u16::try_from((first + number * PORT_STRIDE) % PORTS)
                            .unwrap_or(0)
                            + PORT_MIN;
                        self.ping(token, UdpPath::to((target.ip(), port).into()), None);
                    }
                }
            }
            PortRole::Prober => {}
        }
    }

    pub(super) fn sockets_opened(&mut self, now: Instant, token: Token, sockets: Vec<SocketId>) {
        let Some(running) = self.ports.running.as_mut().filter(|running| running.token == token)
        else {
            return self.out.push_back(Output::CloseSockets(sockets));
        };
        if !sockets.is_empty() {
            running.sockets = sockets;
            self.timers.set(Timer::Ports, now + REOPEN_AFTER);
            self.ping_from_sockets(now, Some(OPENING_HOPS));
        }
    }

    fn ping_from_sockets(&mut self, now: Instant, hops: Option<u8>) {
        let Some(Running { token, target, sockets, .. }) = &self.ports.running else { return };
        let (token, target) = (*token, *target);
        for socket in sockets.clone() {
            if self.ports.budget.take(now, self.ports.rate, 1).is_ok() {
                self.ping(token, UdpPath { socket: Some(socket), ..UdpPath::to(target) }, hops);
            }
        }
    }

    pub(super) fn end_port_probing(&mut self, token: Token) {
        let Some(Running { sockets, .. }) =
            self.ports.running.take_if(|running| running.token == token)
        else {
            return;
        };
        self.timers.clear(Timer::Ports);
        if !sockets.is_empty() && !planted!(self.bug, super::TraversalDefect::LeaksSockets) {
            self.out.push_back(Output::CloseSockets(sockets));
        }
    }
}
