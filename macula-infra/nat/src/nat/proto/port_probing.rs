//! The birthday method against a symmetric NAT: many sockets on one side, and pings to random ports from the other.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_infra_transport::SocketId;

use super::super::wire::{Report, Token};
use super::api::{Output, UdpPath};
use super::port_state::{PortProbeRun, PortRole};
use super::traversal::{Timer, Traversal};

/// Number of sockets that the side behind the symmetric NAT opens.
pub(super) const SOCKETS: usize = 256;

/// Maximum number of ports that the other side pings in one attempt.
pub(super) const PROBES_MAX: u32 = 2_000;

/// Number of ports that are pinged together, and the interval of that.
const PROBES_AT_ONCE: u32 = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// Lowest port that is pinged. NATs do not choose the system ports below it.
pub(super) const PORT_MIN: u16 = 1_024;

/// Number of the ports from there on.
const PORTS: u32 = 64_512;

/// Distance between consecutive ports. It has no divisor in common with their number, so none is pinged twice.
const PORT_STRIDE: u32 = 39_869;

/// Time that the usual pings have first.
const HEAD_START: Duration = Duration::from_millis(300);

/// Hop limit of the first pings from the sockets, and the time until they ping without one.
const OPENING_HOPS: u8 = 5;
const REOPEN_DELAY: Duration = Duration::from_secs(3);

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

        let confirmation_token = self.token();
        let begins_at = at + HEAD_START;
        let first = u32::try_from(self.entropy.gen_range(PORTS.into())).unwrap_or(0);
        self.ports.running = Some(PortProbeRun {
            token,
            role,
            target,
            confirmation_token: Some(confirmation_token),
            begins_at,
            sockets: Vec::new(),
            first,
            sent: 0,
        });

        let report = Report::Confirm { token: confirmation_token, node: peer, ip: target.ip() };
        self.out.push_back(Output::AskRelay { peer, report });
        if planted!(self.bug, super::TraversalDefect::ProbesUnconfirmed) {
            self.on_confirmed(at, confirmation_token);
        }
        PROBE_INTERVAL * (PROBES_MAX / PROBES_AT_ONCE)
    }

    pub(super) fn on_confirmed(&mut self, now: Instant, confirmation_token: Token) {
        if let Some(running) = &mut self.ports.running
            && running.confirmation_token == Some(confirmation_token)
        {
            running.confirmation_token = None;
            self.timers.set(Timer::Ports, running.begins_at.max(now));
        }
    }

    pub(super) fn probe_ports(&mut self, now: Instant) {
        let Some(running) = &mut self.ports.running else { return };
        let PortProbeRun { token, target, first, sent, .. } = *running;
        match running.role {
            PortRole::Opener if running.sockets.is_empty() => {
                self.out.push_back(Output::OpenSockets { token, count: SOCKETS, to: target });
            }
            // A carrier's NAT may be further away than the first pings went.
            PortRole::Opener => self.ping_from_sockets(now, None),
            PortRole::Prober if sent < PROBES_MAX => {
                self.timers.set(Timer::Ports, now + PROBE_INTERVAL);
                if self.ports.budget.take(now, self.ports.rate, PROBES_AT_ONCE).is_ok() {
                    running.sent += PROBES_AT_ONCE;
                    for number in sent..running.sent {
                        let offset = (first + number * PORT_STRIDE) % PORTS;
                        let port = PORT_MIN + u16::try_from(offset).unwrap_or(0);
                        self.ping(token, UdpPath::to((target.ip(), port).into()), None);
                    }
                }
            }
            PortRole::Prober => {}
        }
    }

    pub(super) fn on_sockets_opened(&mut self, now: Instant, token: Token, sockets: Vec<SocketId>) {
        let Some(running) = self.ports.running.as_mut().filter(|running| running.token == token)
        else {
            return self.out.push_back(Output::CloseSockets(sockets));
        };
        if !sockets.is_empty() {
            running.sockets = sockets;
            self.timers.set(Timer::Ports, now + REOPEN_DELAY);
            self.ping_from_sockets(now, Some(OPENING_HOPS));
        }
    }

    fn ping_from_sockets(&mut self, now: Instant, hops: Option<u8>) {
        let Some(running) = &self.ports.running else { return };
        let PortProbeRun { token, target, .. } = *running;
        for socket in running.sockets.clone() {
            if self.ports.budget.take(now, self.ports.rate, 1).is_ok() {
                self.ping(token, UdpPath { socket: Some(socket), ..UdpPath::to(target) }, hops);
            }
        }
    }

    pub(super) fn end_port_probing(&mut self, token: Token) {
        let Some(PortProbeRun { sockets, .. }) =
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
