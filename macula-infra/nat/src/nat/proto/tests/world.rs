//! Hosts with their state machines, and what the pool and the transport do around them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Keypair, NodeId};
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_infra_peers::link::ConnId;
use macula_infra_transport::overlay::Overlay;
use macula_infra_transport::{Side, SocketId};

use super::super::{
    Input, Link, LocalIdentity, Output, Route, Traversal, TraversalDefect, UdpPath,
};
use super::network::{Kind, Router};
use crate::nat::wire::{Probe, Signal};
use crate::nat::{Config, Reachability, RelayReason};

/// Index of the relay. The two nodes have 0 and 1.
pub(super) const RELAY: usize = 2;

/// Port on which all hosts listen. The id of a socket is its port.
const LISTEN: u16 = 7_400;

/// Port of each host's socket that does not listen.
const SECOND: u16 = 7_401;

/// Number of routers between two hosts, including their own.
const DISTANCE: u8 = 3;

/// Interval of the packets on an idle connection.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// Interval of the calls between the two nodes.
const CALL_INTERVAL: Duration = Duration::from_secs(10);

/// Number of paths that a QUIC connection can have in its lifetime.
const PATHS_MAX: u32 = 5;

pub(super) struct Host {
    pub(super) node: NodeId,
    machine: Traversal,
    pub(super) router: Router,
    pub(super) sockets: BTreeSet<u16>,
    pub(super) reachability: Reachability,
    pub(super) reason: Option<RelayReason>,
}

/// Direct connection.
#[derive(Debug, Clone, Copy)]
struct Connection {
    dialler: usize,
    port: u16,
    acceptor: usize,
    to: SocketAddr,
    /// Address of the dialler, as the acceptor knows it.
    from: SocketAddr,
    paths: u32,
    works: bool,
}

enum Event {
    Input(usize, Input),
    /// Datagram that arrives at the router of an address.
    Datagram {
        from: SocketAddr,
        to: SocketAddr,
        probe: Probe,
    },
    KeepAlive(ConnId),
    /// Call of a program between the two nodes, if this is still their relayed connection.
    Call(ConnId),
}

pub(super) struct World {
    pub(super) now: Instant,
    pub(super) hosts: Vec<Host>,
    entropy: SeededRng,
    /// Delay of a packet in one direction.
    delay: Duration,
    /// Fraction of the probes that are lost.
    pub(super) loss: f64,
    /// True if punched paths pass probes, but no QUIC packets.
    pub(super) blocks_handshakes: bool,
    /// Changes the signals of node 1.
    pub(super) tamper: fn(&mut Signal),
    events: BTreeMap<(Instant, u64), Event>,
    last_id: u64,
    connections: BTreeMap<ConnId, Connection>,
    relayed: Option<ConnId>,
    /// Probes that were sent, with their sender and their receiver.
    pub(super) sent: Vec<(usize, SocketAddr, Probe)>,
    /// Addresses that were dialled after pongs.
    pub(super) dialled: Vec<SocketAddr>,
}

fn public_ip(host: usize) -> IpAddr {
    [192, 88, 99, u8::try_from(host).unwrap() + 1].into()
}

impl World {
    /// Creates two nodes that are connected to the relay, and through it to each other.
    pub(super) fn new(
        seed: u64,
        kinds: [Kind; 2],
        config: &Config,
        bug: Option<TraversalDefect>,
    ) -> Self {
        let (now, mut entropy) = (TokioClock.now(), SeededRng::from_seed(seed));
        let host = |(index, kind): (usize, Kind)| {
            let mut secret = [u8::try_from(index).unwrap(); 32];
            secret[1..9].copy_from_slice(&seed.to_be_bytes());
            let node = Keypair::from_seed(secret).node_id();
            let me = LocalIdentity {
                node,
                secret: secret.into(),
                advertised: Vec::new(),
                is_relay: index == RELAY,
            };
            let machine = Traversal::new(now, me, config.clone(), entropy.split()).with(bug);
            let (router, (sockets, reachability, reason)) =
                (Router::new(kind, public_ip(index)), Default::default());
            Host { node, machine, router, sockets, reachability, reason }
        };
        let hosts = kinds.into_iter().chain([Kind::Public]).enumerate().map(host).collect();
        let delay = Duration::from_millis(15 + entropy.gen_range(60));
        let (events, connections, sent, dialled) = Default::default();
        let mut world = Self {
            now,
            hosts,
            entropy,
            delay,
            loss: 0.0,
            blocks_handshakes: false,
            tamper: |_| {},
            events,
            last_id: 0,
            connections,
            relayed: None,
            sent,
            dialled,
        };
        for index in 0..=RELAY {
            let is_public = world.hosts[index].router.kind == Kind::Public;
            let ip = if is_public {
                public_ip(index)
            } else {
                [10, 0, u8::try_from(index).unwrap(), 2].into()
            };
            world.input(index, Duration::ZERO, Input::Interfaces(vec![(ip, LISTEN).into()]));
        }
        for index in 0..RELAY {
            world.connect(index, LISTEN, (public_ip(RELAY), LISTEN).into(), false).unwrap();
        }
        world.update_relayed();
        world
    }

    /// Returns true if the nodes have a direct connection that carries data.
    pub(super) fn is_direct(&self) -> bool {
        self.connections.values().any(|connection| connection.acceptor != RELAY && connection.works)
    }

    /// Returns true if both nodes reach the relay.
    pub(super) fn reaches_relay(&self) -> bool {
        self.connections
            .values()
            .filter(|connection| connection.acceptor == RELAY && connection.works)
            .count()
            >= 2
    }

    /// Runs until a condition holds, at most for a time. Returns true if it holds.
    pub(super) fn run_until(&mut self, within: Duration, holds: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + within;
        while !holds(self) {
            let timers =
                self.hosts.iter().filter_map(|host| host.machine.poll_timeout()).map(|(at, _)| at);
            let next = timers.chain(self.events.keys().next().map(|(at, _)| *at)).min();
            self.now = next.unwrap_or(end).clamp(self.now, end);
            if self.now == end {
                return false;
            }
            let now = self.now;
            if let Some(due) = self.events.first_entry().filter(|first| first.key().0 <= now) {
                let event = due.remove();
                self.happen(event);
            }
            for index in 0..=RELAY {
                if self.hosts[index].machine.poll_timeout().is_some_and(|(at, _)| at <= now) {
                    self.hosts[index].machine.handle_timeout(now);
                }
                while let Some(output) = self.hosts[index].machine.poll_output() {
                    self.apply(index, output);
                }
            }
        }
        true
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        self.last_id += 1;
        self.events.insert((self.now + after, self.last_id), event);
    }

    pub(super) fn input(&mut self, host: usize, after: Duration, input: Input) {
        self.schedule(after, Event::Input(host, input));
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Input(host, input) => self.hosts[host].machine.handle(self.now, input),
            Event::Datagram { from, to, probe } => {
                if let Some((host, port)) = self.arrive(from, to) {
                    let path =
                        UdpPath { socket: Some(SocketId(port.into())), local: None, remote: from };
                    self.hosts[host].machine.handle(self.now, Input::Probe { path, probe });
                }
            }
            Event::KeepAlive(conn) if self.connections.contains_key(&conn) => {
                self.schedule(KEEP_ALIVE, Event::KeepAlive(conn));
                self.exchange(conn);
            }
            Event::Call(conn) if self.relayed == Some(conn) => {
                self.schedule(CALL_INTERVAL, Event::Call(conn));
                for host in 0..RELAY {
                    let peer = self.hosts[1 - host].node;
                    self.hosts[host].machine.handle(self.now, Input::Needed(peer));
                }
            }
            Event::KeepAlive(_) | Event::Call(_) => {}
        }
    }

    fn depart(&mut self, host: usize, port: u16, to: SocketAddr) -> SocketAddr {
        self.hosts[host].router.outbound(self.now, port, to, &mut self.entropy)
    }

    /// Returns the host and the port at which a packet arrives.
    fn arrive(&mut self, from: SocketAddr, to: SocketAddr) -> Option<(usize, u16)> {
        let index = self.hosts.iter().position(|host| host.router.ip == to.ip())?;
        Some((index, self.hosts[index].router.inbound(self.now, to.port(), from)?))
    }

    /// Sends a packet and its response. Returns the receiver and the source that it has seen, if both arrive.
    fn round_trip(
        &mut self,
        host: usize,
        port: u16,
        to: SocketAddr,
    ) -> Option<(usize, SocketAddr)> {
        let from = self.depart(host, port, to);
        let (receiver, at) = self.arrive(from, to)?;
        // A dialler discards packets from another address.
        let is_same = self.depart(receiver, at, from) == to;
        (is_same && self.arrive(to, from) == Some((host, port))).then_some((receiver, from))
    }

    fn connect(
        &mut self,
        dialler: usize,
        port: u16,
        to: SocketAddr,
        is_punched: bool,
    ) -> Option<()> {
        let (acceptor, from) = self.round_trip(dialler, port, to)?;
        self.last_id += 1;
        let conn = ConnId(self.last_id);
        self.connections
            .insert(conn, Connection { dialler, port, acceptor, to, from, paths: 1, works: true });
        let listening = Route::Udp { socket: SocketId(LISTEN.into()), port: Some(LISTEN) };
        let route = if is_punched { Route::Punched } else { listening };
        for (host, peer, side, remote) in
            [(dialler, acceptor, Side::Dialler, to), (acceptor, dialler, Side::Acceptor, from)]
        {
            let link = Link { peer: self.hosts[peer].node, side, remote, route };
            self.input(host, Duration::ZERO, Input::Opened { conn, link });
        }
        self.schedule(KEEP_ALIVE, Event::KeepAlive(conn));
        Some(())
    }

    /// Sends a packet from the dialler of a connection, which migrates or stalls if a NAT has changed.
    fn exchange(&mut self, conn: ConnId) {
        let Some(mut connection) = self.connections.get(&conn).copied() else { return };
        let seen = self.round_trip(connection.dialler, connection.port, connection.to);
        if let Some((_, remote)) =
            seen.filter(|(_, from)| *from != connection.from && connection.paths < PATHS_MAX)
        {
            (connection.from, connection.paths) = (remote, connection.paths + 1);
            self.input(connection.acceptor, self.delay, Input::Migrated { conn, remote });
        }
        connection.works = seen.is_some_and(|(_, from)| from == connection.from);
        self.connections.insert(conn, connection);
        if !connection.works {
            for host in [connection.dialler, connection.acceptor] {
                self.input(host, self.delay * 6, Input::Stalled(conn));
            }
        }
    }

    fn close(&mut self, conn: ConnId) -> Option<Connection> {
        let connection = self.connections.remove(&conn)?;
        self.hosts[connection.dialler].sockets.remove(&connection.port);
        for host in [connection.dialler, connection.acceptor] {
            self.input(host, Duration::ZERO, Input::Closed(conn));
        }
        Some(connection)
    }

    /// Keeps a relayed connection exactly while the nodes have no direct one, as the pool does.
    fn update_relayed(&mut self) {
        let has_direct = self.connections.values().any(|connection| connection.acceptor != RELAY);
        if let Some(conn) = self.relayed.take_if(|_| has_direct) {
            (0..RELAY).for_each(|host| self.input(host, self.delay, Input::Closed(conn)));
        } else if !has_direct && self.relayed.is_none() {
            self.last_id += 1;
            let conn = *self.relayed.insert(ConnId(self.last_id));
            for (host, side) in [(0, Side::Dialler), (1, Side::Acceptor)] {
                let peer = self.hosts[1 - host].node;
                let link =
                    Link { peer, side, remote: Overlay::address_of(peer), route: Route::Relayed };
                self.input(host, self.delay * 4, Input::Opened { conn, link });
            }
            self.schedule(self.delay * 4, Event::Call(conn));
        }
    }

    fn send_probe(
        &mut self,
        host: usize,
        port: u16,
        to: SocketAddr,
        probe: Probe,
        hops: Option<u8>,
    ) {
        self.sent.push((host, to, probe));
        let from = self.depart(host, port, to);
        if hops.is_none_or(|hops| hops >= DISTANCE) && !self.entropy.gen_bool(self.loss) {
            // Paths differ, so one side's pings may arrive before the other side has sent any.
            let delay = self.delay.mul_f64(0.5 + self.entropy.gen_f64());
            self.schedule(delay, Event::Datagram { from, to, probe });
        }
    }

    fn apply(&mut self, host: usize, output: Output) {
        let port_of =
            |path: UdpPath| path.socket.map_or(LISTEN, |socket| u16::try_from(socket.0).unwrap());
        match output {
            Output::Report { conn, report } => {
                if let Some(connection) =
                    self.connections.get(&conn).filter(|connection| connection.works)
                {
                    let peer = connection.dialler + connection.acceptor - host;
                    self.input(peer, self.delay, Input::Report { conn, report });
                }
            }
            Output::AskRelay { report, .. } => {
                let mut own = self
                    .connections
                    .iter()
                    .filter(|(_, own)| (own.dialler, own.acceptor) == (host, RELAY));
                if let Some(conn) = own.next_back().map(|(conn, _)| *conn) {
                    self.apply(host, Output::Report { conn, report });
                }
            }
            Output::Signal { mut signal, .. } => {
                if host == 1 {
                    (self.tamper)(&mut signal);
                }
                // The estimate of the round trip may be far off.
                let (peer, round_trip) =
                    (self.hosts[host].node, self.delay.mul_f64(3.0 + 2.0 * self.entropy.gen_f64()));
                self.input(1 - host, self.delay * 2, Input::Signal { peer, signal, round_trip });
            }
            Output::Probe { path, probe, hops } => {
                self.send_probe(host, port_of(path), path.remote, probe, hops);
            }
            Output::DialBack { conn, token, to } => {
                if to.port() != 0 {
                    let probe =
                        Probe { kind: crate::nat::wire::ProbeKind::DialBack, token, nonce: 0 };
                    self.send_probe(host, SECOND + 1, to, probe, None);
                }
                let report = crate::nat::wire::Report::Checked { token, port: Some(SECOND) };
                self.apply(host, Output::Report { conn, report });
            }
            Output::Dial { token, path, .. } => {
                self.dialled.push(path.remote);
                if self.blocks_handshakes
                    || self.connect(host, port_of(path), path.remote, true).is_none()
                {
                    self.input(host, Duration::from_secs(5), Input::DialFailed(token));
                }
                self.update_relayed();
            }
            Output::OpenSockets { token, count, .. } => {
                let first = 10_000 + u16::try_from(self.entropy.gen_range(50_000)).unwrap();
                let ports = (first..).take(count);
                self.hosts[host].sockets.extend(ports.clone());
                let sockets = ports.map(|port| SocketId(port.into())).collect();
                self.input(host, Duration::ZERO, Input::SocketsOpened { token, sockets });
            }
            other => self.apply_locally(host, other),
        }
    }

    fn apply_locally(&mut self, host: usize, output: Output) {
        match output {
            Output::CloseSockets(sockets) => {
                let is_used = |port: u16| {
                    self.connections.values().any(|used| (used.dialler, used.port) == (host, port))
                };
                self.hosts[host]
                    .sockets
                    .retain(|port| is_used(*port) || !sockets.contains(&SocketId((*port).into())));
            }
            Output::Ping(conn) => self.exchange(conn),
            Output::Redial(conn) | Output::Leave(conn) => {
                if let Some(Connection { dialler, to, .. }) =
                    self.close(conn).filter(|closed| closed.acceptor == RELAY)
                {
                    self.connect(dialler, LISTEN, to, false);
                }
                self.update_relayed();
            }
            Output::Reachability(found) => self.hosts[host].reachability = found,
            Output::Reason { reason, .. } => self.hosts[host].reason = reason,
            _ => {}
        }
    }
}
