//! State of the state machine, and the dispatch of inputs to the modules that handle them.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_infra_peers::link::ConnId;
use zeroize::Zeroizing;

use super::super::config::Config;
use super::super::wire::{Probe, ProbeKind, Report, Token};
use super::api::{Input, Output, UdpPath};
use super::link_table::LinkTable;
use super::own_addresses::OwnAddresses;
use super::pair_state::{AttemptLimiter, Penalty, RelayedPair};
use super::port_state::PortProbing;

/// Identity and configured addresses of a state machine's node.
#[derive(Debug, Clone)]
pub struct LocalIdentity {
    /// Node id.
    pub node: NodeId,
    /// Key of the nonces in pings.
    pub secret: Zeroizing<[u8; 32]>,
    /// Addresses at which the operator says that the node can be dialled.
    pub advertised: Vec<SocketAddr>,
    /// True if the node is a relay, which all others have to be able to dial.
    pub is_relay: bool,
}

/// Action that is due at a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// The next step of the check.
    Check,
    /// The repetition of failed checks.
    Recheck,
    /// End of the time for which members want a relay to this node.
    Wanted,
    /// The next attempt with a peer.
    Attempt(NodeId),
    /// The next pings of an attempt.
    Round(NodeId),
    /// End of an attempt.
    Deadline(NodeId),
    /// The next probes of ports.
    Ports,
}

/// NAT traversal of one node. See the [module](super) for its protocol.
#[derive(Debug)]
pub struct Traversal {
    pub(super) me: LocalIdentity,
    pub(super) config: Config,
    pub(super) entropy: SeededRng,
    pub(super) links: LinkTable,
    pub(super) own: OwnAddresses,
    /// Peers with a relayed connection.
    pub(super) pairs: BTreeMap<NodeId, RelayedPair>,
    /// Peer of each running attempt.
    pub(super) attempts: BTreeMap<Token, NodeId>,
    pub(super) attempt_limit: AttemptLimiter,
    /// Peers whose punched paths have stalled soon.
    pub(super) penalties: BTreeMap<NodeId, Penalty>,
    pub(super) ports: PortProbing,
    pub(super) timers: TimerQueue<Timer>,
    pub(super) out: VecDeque<Output>,
    #[cfg(any(test, feature = "turmoil"))]
    pub(super) bug: Option<super::TraversalDefect>,
}

impl Traversal {
    /// Creates the state of a node without connections.
    #[must_use]
    pub fn new(now: Instant, me: LocalIdentity, config: Config, entropy: SeededRng) -> Self {
        Self {
            ports: PortProbing::new(now, &config),
            me,
            config,
            entropy,
            links: LinkTable::default(),
            own: OwnAddresses::default(),
            pairs: BTreeMap::new(),
            attempts: BTreeMap::new(),
            attempt_limit: AttemptLimiter::new(),
            penalties: BTreeMap::new(),
            timers: TimerQueue::new(),
            out: VecDeque::new(),
            #[cfg(any(test, feature = "turmoil"))]
            bug: None,
        }
    }

    /// Plants a bug.
    #[cfg(any(test, feature = "turmoil"))]
    #[must_use]
    pub fn with(self, bug: Option<super::TraversalDefect>) -> Self {
        Self { bug, ..self }
    }

    /// Returns true once the node has had a connection to another machine.
    #[must_use]
    pub const fn is_active(&self) -> bool {
        self.links.has_had_remote
    }

    pub(super) fn token(&mut self) -> Token {
        Token(self.entropy.next_u64())
    }

    pub(super) fn report(&mut self, conn: ConnId, report: Report) {
        self.out.push_back(Output::Report { conn, report });
    }

    fn receive_report(&mut self, now: Instant, conn: ConnId, report: &Report) {
        match *report {
            Report::Observe => self.report_address(conn),
            Report::Observed { address } => self.on_observed(now, conn, address),
            Report::Check { token, port } => self.serve_check(conn, token, port),
            Report::Checked { token, port } => self.on_checked(now, token, port),
            Report::Reflected { token, address } => self.on_reflected(now, token, address),
            Report::Confirm { token, node, ip } => {
                if self.links.is_at(node, ip) {
                    self.report(conn, Report::Confirmed { token });
                }
            }
            Report::Confirmed { token } => self.on_confirmed(now, token),
        }
    }

    fn receive_probe(&mut self, now: Instant, path: UdpPath, probe: Probe) {
        match probe.kind {
            ProbeKind::Ping => self.on_ping(path, probe),
            ProbeKind::Pong => self.on_pong(now, path, probe),
            ProbeKind::DialBack => self.on_dial_back(probe.token),
            ProbeKind::Reflect => {
                if let Some(conn) = self.links.checks.remove(&probe.token) {
                    self.report(
                        conn,
                        Report::Reflected { token: probe.token, address: path.remote },
                    );
                }
            }
        }
    }
}

impl Machine for Traversal {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Probe { path, probe } => return self.receive_probe(now, path, probe),
            Input::Interfaces(addresses) => self.set_interfaces(now, addresses),
            Input::Resumed => self.on_network_change(now),
            Input::Mapped(address) => self.set_mapped(now, address),
            Input::Opened { conn, link } => self.on_opened(now, conn, link),
            Input::Closed(conn) => self.on_closed(now, conn),
            Input::Stalled(conn) => self.on_stalled(now, conn),
            Input::MtuTooLow(conn) => self.on_mtu_too_low(now, conn),
            Input::Migrated { conn, remote } => self.on_migrated(conn, remote),
            Input::Report { conn, report } => self.receive_report(now, conn, &report),
            Input::Signal { peer, signal, round_trip } => {
                self.receive_signal(now, peer, signal, round_trip);
            }
            Input::Needed(peer) => self.on_used(now, peer),
            Input::Unrestricted(peer) => self.on_needed(now, peer),
            Input::Unsupported(peer) => self.on_unsupported(peer),
            Input::SocketsOpened { token, sockets } => self.on_sockets_opened(now, token, sockets),
            Input::DialFailed(token) => self.on_dial_failed(now, token),
            Input::Wanted => self.on_relay_wanted(now),
        }
        self.update_reachability(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Check => self.check_due(now),
                Timer::Recheck => self.recheck_due(now),
                Timer::Wanted => self.wanted_due(now),
                Timer::Attempt(peer) => self.attempt_due(now, peer),
                Timer::Round(peer) => self.round_due(now, peer),
                Timer::Deadline(peer) => self.deadline_due(now, peer),
                Timer::Ports => self.probe_ports(now),
            }
        }
        self.update_reachability(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, timer)| match timer {
            Timer::Check | Timer::Recheck => (at, "check"),
            Timer::Wanted => (at, "wanted"),
            Timer::Attempt(_) => (at, "attempt"),
            Timer::Round(_) => (at, "round"),
            Timer::Deadline(_) => (at, "deadline"),
            Timer::Ports => (at, "ports"),
        })
    }
}
