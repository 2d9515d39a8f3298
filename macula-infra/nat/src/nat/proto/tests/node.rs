//! Harness for one state machine, whose peers the test plays.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_infra_peers::link::ConnId;
use macula_infra_transport::harness::node_id;
use macula_infra_transport::{Side, SocketId};

use super::super::{Input, Link, LocalIdentity, Output, Route, Traversal, UdpPath};
use crate::nat::wire::{Candidates, Probe, ProbeKind, Report, Signal, Token};
use crate::nat::{Config, NatKind, Reachability};

pub(super) const UDP: Route = Route::Udp { socket: SocketId(0), port: Some(7_400) };

/// Returns a node id. The ids ascend with their numbers, from 0 to 10.
pub(super) fn id(number: u8) -> NodeId {
    static IDS: LazyLock<Vec<NodeId>> = LazyLock::new(|| {
        let mut ids = Vec::from_iter((0..=10).map(node_id));
        ids.sort_unstable();
        ids
    });
    IDS[usize::from(number)]
}

/// Returns a public address. Host 100 is the NAT of the node, and a peer has the host of its number.
pub(super) fn address(host: u8, port: u16) -> SocketAddr {
    ([192, 0, 2, host], port).into()
}

/// Returns the address on the node's interface.
pub(super) fn local() -> SocketAddr {
    address(200, 7_400)
}

pub(super) fn link(peer: u8, side: Side, route: Route) -> Link {
    Link { peer: id(peer), side, remote: address(peer, 1), route }
}

pub(super) fn candidates(peer: u8, nat: NatKind) -> Candidates {
    Candidates { addresses: vec![address(peer, 1)], nat, probed: Some(address(peer, 1)) }
}

pub(super) fn is_offer(output: &Output) -> bool {
    matches!(output, Output::Signal { signal: Signal::Offer { .. }, .. })
}

pub(super) fn is_probe(output: &Output) -> bool {
    matches!(output, Output::Probe { .. })
}

pub(super) fn is_end(output: &Output) -> bool {
    matches!(output, Output::Ended(_))
}

/// Returns the token of a check among the outputs.
pub(super) fn check_in(outputs: &[Output]) -> Option<Token> {
    outputs.iter().find_map(|output| match output {
        Output::Report { report: Report::Check { token, .. }, .. } => Some(*token),
        _ => None,
    })
}

/// Node under test. The first connection of a peer has the number of that peer.
pub(super) struct DrivenNode {
    pub(super) machine: Traversal,
    pub(super) now: Instant,
    /// Round-trip time of the relayed connections.
    pub(super) round_trip: Duration,
    /// True while a program uses all relayed connections.
    pub(super) is_busy: bool,
    /// Peers that have had a relayed connection.
    relayed: BTreeSet<NodeId>,
}

impl DrivenNode {
    pub(super) fn new(number: u8, config: Config, advertised: Vec<SocketAddr>) -> Self {
        let now = TokioClock.now();
        let me =
            LocalIdentity { node: id(number), secret: [1; 32].into(), advertised, is_relay: false };
        let mut machine = Traversal::new(now, me, config, SeededRng::from_seed(1));
        machine.handle(now, Input::Interfaces(vec![local()]));
        Self { machine, now, round_trip: Duration::ZERO, is_busy: true, relayed: BTreeSet::new() }
    }

    /// Creates a node with a smaller id than its peers.
    pub(super) fn initiator() -> Self {
        Self::new(0, Config::default(), Vec::new())
    }

    /// Creates a node with a greater id than its peers.
    pub(super) fn responder() -> Self {
        Self::new(10, Config::default(), Vec::new())
    }

    /// Connects to peer 1, whose reports show a kind of NAT.
    pub(super) fn behind(mut self, nat: NatKind) -> Self {
        self.open(1, Side::Dialler, UDP);
        if nat != NatKind::Unknown {
            let first = if nat == NatKind::None { local() } else { address(100, 1) };
            let second = if nat == NatKind::Symmetric { address(100, 2) } else { first };
            let token = check_in(&self.seen_at(1, first)).unwrap();
            if nat == NatKind::None {
                self.dial_back(token);
            }
            self.report(1, Report::Reflected { token, address: second });
        }
        assert_eq!(self.reachability().nat, nat);
        self
    }

    pub(super) fn reachability(&self) -> &Reachability {
        &self.machine.own.current
    }

    pub(super) fn tell(&mut self, input: Input) -> Vec<Output> {
        self.machine.handle(self.now, input);
        self.pass(Duration::ZERO)
    }

    /// Advances the time in one step.
    pub(super) fn pass(&mut self, time: Duration) -> Vec<Output> {
        self.now += time;
        if self.is_busy {
            for peer in &self.relayed {
                self.machine.handle(self.now, Input::Needed(*peer));
            }
        }
        self.machine.handle_timeout(self.now);
        std::iter::from_fn(|| self.machine.poll_output()).collect()
    }

    /// Advances the time by deadlines. Returns the selected outputs with their delays in milliseconds.
    pub(super) fn record(
        &mut self,
        time: Duration,
        selects: fn(&Output) -> bool,
    ) -> Vec<(u128, Output)> {
        let (start, end, mut recorded) = (self.now, self.now + time, Vec::new());
        while self.now < end {
            let next = self.machine.poll_timeout().map_or(end, |(at, _)| at.min(end));
            let outputs = self.pass(next - self.now).into_iter().filter(selects);
            recorded.extend(outputs.map(|output| ((self.now - start).as_millis(), output)));
        }
        recorded
    }

    /// Advances the time to the first selected output. Returns it with its delay in milliseconds.
    pub(super) fn wait_for(&mut self, selects: fn(&Output) -> bool) -> (u128, Output) {
        let start = self.now;
        for _ in 0..1_000 {
            let (next, _) = self.machine.poll_timeout().expect("the node is idle");
            if let Some(output) = self.pass(next - self.now).into_iter().find(selects) {
                return ((self.now - start).as_millis(), output);
            }
        }
        panic!("no such output in {:?}", self.now - start)
    }

    pub(super) fn open(&mut self, peer: u8, side: Side, route: Route) -> Vec<Output> {
        self.open_link(peer, link(peer, side, route))
    }

    pub(super) fn open_link(&mut self, conn: u8, link: Link) -> Vec<Output> {
        if link.route == Route::Relayed {
            self.relayed.insert(link.peer);
        }
        self.tell(Input::Opened { conn: ConnId(conn.into()), link })
    }

    pub(super) fn report(&mut self, conn: u8, report: Report) -> Vec<Output> {
        self.tell(Input::Report { conn: ConnId(conn.into()), report })
    }

    /// Lets a peer report the port of the NAT at which it sees the node.
    pub(super) fn seen(&mut self, peer: u8, port: u16) -> Vec<Output> {
        self.seen_at(peer, address(100, port))
    }

    pub(super) fn seen_at(&mut self, peer: u8, address: SocketAddr) -> Vec<Output> {
        self.report(peer, Report::Observed { address })
    }

    /// Dials a peer, which then reports an address.
    pub(super) fn add_observer(&mut self, peer: u8, address: SocketAddr) -> Vec<Output> {
        self.open(peer, Side::Dialler, UDP);
        self.seen_at(peer, address)
    }

    pub(super) fn dial_back(&mut self, token: Token) {
        let probe = Probe { kind: ProbeKind::DialBack, token, nonce: 0 };
        self.tell(Input::Probe { path: UdpPath::to(address(1, 2)), probe });
    }

    pub(super) fn signal(&mut self, peer: u8, signal: Signal) -> Vec<Output> {
        self.tell(Input::Signal { peer: id(peer), signal, round_trip: self.round_trip })
    }

    /// Opens a relayed connection, and returns the token of the offer.
    pub(super) fn offer(&mut self, peer: u8) -> Token {
        self.offer_with_candidates(peer).0
    }

    pub(super) fn offer_with_candidates(&mut self, peer: u8) -> (Token, Candidates) {
        match self.open(peer, Side::Dialler, Route::Relayed).pop() {
            Some(Output::Signal { signal: Signal::Offer { token, candidates, .. }, .. }) => {
                (token, candidates)
            }
            other => panic!("no offer: {other:?}"),
        }
    }

    pub(super) fn answer(&mut self, peer: u8, token: Token, nat: NatKind) -> Vec<Output> {
        self.signal(peer, Signal::Answer { token, candidates: candidates(peer, nat) })
    }

    /// Lets a peer behind a cone NAT send an offer.
    pub(super) fn receive_offer(&mut self, peer: u8, token: Token) -> Vec<Output> {
        let candidates = candidates(peer, NatKind::Cone);
        self.signal(peer, Signal::Offer { token, candidates, failures: 0 })
    }

    /// Responds to the next ping. Returns true if the node then dials.
    pub(super) fn dials_after_pong(&mut self) -> bool {
        let (_, Output::Probe { path, probe, .. }) = self.wait_for(is_probe) else {
            unreachable!()
        };
        let probe = Probe { kind: ProbeKind::Pong, ..probe };
        matches!(self.tell(Input::Probe { path, probe })[..], [Output::Dial { .. }])
    }
}
