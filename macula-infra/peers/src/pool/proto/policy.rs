//! State of the policy, and the dispatch of inputs to the modules that handle them.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;

use super::super::config::Config;
use super::api::{
    AcquireError, AcquireId, AttemptId, CloseReason, Input, Output, ProtectReason, Stats,
};
use super::peer::{Conn, Dial, PooledNode, State};
use crate::link::ConnId;

/// Time after which a peer without connections and requests is forgotten, with its failures.
const UNUSED_MAX: Duration = Duration::from_secs(3_600);

/// Minimum interval at which such peers are removed.
const FORGET_INTERVAL: Duration = Duration::from_secs(60);

/// Action that is due at a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// The next address of a dial.
    Race(NodeId),
    /// End of the time in which a dial waits for capacity.
    DialCapacity(NodeId),
    /// End of the time for a dial.
    Dial(NodeId),
    /// The next dial of a protected peer.
    Redial(NodeId),
    /// End of the time in which an incoming connection waits for capacity.
    ConnCapacity(ConnId),
    /// End of the time in which a connection has to be used.
    Idle(ConnId),
    /// End of a connection's lifetime.
    Expire(ConnId),
    /// End of the time for draining a connection.
    Drain(ConnId),
    /// The next attempt to reach a peer directly.
    Upgrade(NodeId),
}

impl Timer {
    const fn reason(self) -> &'static str {
        match self {
            Self::Race(_) => "race",
            Self::DialCapacity(_) | Self::ConnCapacity(_) => "room",
            Self::Dial(_) => "dial",
            Self::Redial(_) => "redial",
            Self::Idle(_) => "idle",
            Self::Expire(_) => "lifetime",
            Self::Drain(_) => "drain",
            Self::Upgrade(_) => "upgrade",
        }
    }
}

/// Dial or connection that waits for capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CapacityWaiter {
    /// Dial of a peer.
    Dial(NodeId),
    /// Connection that a peer has dialled.
    Conn(ConnId),
}

/// The pool's policy. See the [module](super) for its decisions.
#[derive(Debug)]
pub struct Policy {
    pub(super) local: NodeId,
    pub(super) config: Config,
    pub(super) entropy: SeededRng,
    pub(super) peers: BTreeMap<NodeId, PooledNode>,
    pub(super) conns: BTreeMap<ConnId, Conn>,
    /// Attempts in progress, and the dialled peers.
    pub(super) attempts: BTreeMap<AttemptId, NodeId>,
    pub(super) next_attempt: u64,
    /// Peer of each pending request.
    pub(super) requests: BTreeMap<AcquireId, NodeId>,
    /// Dials and incoming connections that wait for capacity, in order.
    pub(super) waiting: VecDeque<CapacityWaiter>,
    /// Peers whose next attempt waits for the limit of concurrent dials, in order.
    pub(super) postponed: VecDeque<NodeId>,
    pub(super) timers: TimerQueue<Timer>,
    pub(super) out: VecDeque<Output>,
    pub(super) stats: Stats,
    pub(super) is_stopping: bool,
    /// Earliest time at which unused peers are removed again.
    forget_at: Option<Instant>,
}

impl Policy {
    /// Creates a policy without peers and connections.
    #[must_use]
    pub fn new(local: NodeId, config: Config, entropy: SeededRng) -> Self {
        Self {
            local,
            config,
            entropy,
            peers: BTreeMap::new(),
            conns: BTreeMap::new(),
            attempts: BTreeMap::new(),
            next_attempt: 0,
            requests: BTreeMap::new(),
            waiting: VecDeque::new(),
            postponed: VecDeque::new(),
            timers: TimerQueue::new(),
            out: VecDeque::new(),
            stats: Stats::default(),
            is_stopping: false,
            forget_at: None,
        }
    }

    /// Returns the counters and current sizes.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            live: self.conns.len(),
            dialling: self.peers.values().filter(|peer| peer.dial.is_some()).count(),
            waiting: self.waiting.len(),
            unhealthy: self.peers.values().filter(|peer| !peer.is_healthy()).count(),
            ..self.stats
        }
    }

    /// Returns the number of remembered peers.
    #[must_use]
    pub fn peers_len(&self) -> usize {
        self.peers.len()
    }

    /// Forgets the peers that have been unused for long.
    fn forget_unused(&mut self, now: Instant) {
        if self.forget_at.is_none_or(|at| at <= now) {
            self.forget_at = Some(now + FORGET_INTERVAL);
            self.peers.retain(|_, peer| {
                if !peer.is_idle() {
                    peer.active_at = now;
                }
                now.saturating_duration_since(peer.active_at) < UNUSED_MAX
            });
        }
    }

    /// Returns the recent health of a peer: from 0.0 for always failing to 1.0 for never. `None`
    /// for an unknown peer. When capacity is short, connections to peers below 0.5 are evicted
    /// first.
    #[must_use]
    pub fn health(&self, peer: NodeId) -> Option<f64> {
        self.peers.get(&peer).map(|peer| peer.health)
    }

    /// Returns the state of a peer, which is created if it is unknown. The longest inactive entries
    /// are evicted.
    pub(super) fn peer(&mut self, now: Instant, id: NodeId) -> &mut PooledNode {
        if !self.peers.contains_key(&id) && self.peers.len() >= self.config.peers_max {
            let idle = self.peers.iter().filter(|(_, peer)| peer.is_idle());
            let oldest = idle.min_by_key(|(_, peer)| peer.active_at).map(|(id, _)| *id);
            oldest.and_then(|oldest| self.peers.remove(&oldest));
        }
        let peer = self.peers.entry(id).or_insert_with(|| PooledNode::new(now));
        peer.active_at = now;
        peer
    }

    /// Returns the current dial of a peer.
    pub(super) fn dial_of(&self, peer: NodeId) -> Option<&Dial> {
        self.peers.get(&peer)?.dial.as_ref()
    }

    /// Returns the connections to a peer, the oldest first.
    pub(super) fn conns_of(&self, peer: NodeId) -> impl Iterator<Item = (ConnId, &Conn)> {
        let ids = self.peers.get(&peer).into_iter().flat_map(|peer| &peer.conns);
        ids.filter_map(|id| Some((*id, self.conns.get(id)?)))
    }

    /// Returns true if new operations for a peer have a connection.
    pub(super) fn is_connected(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.used.is_some())
    }

    fn deny(&mut self, request: AcquireId, reason: AcquireError) {
        self.requests.remove(&request);
        self.stats.denied += 1;
        self.stats.denied_full += u64::from(matches!(reason, AcquireError::Full { .. }));
        self.out.push_back(Output::Deny { request, reason });
    }

    /// Refuses all requests that wait for a peer.
    pub(super) fn deny_all(&mut self, peer: NodeId, reason: AcquireError) {
        let requests = self.peers.get_mut(&peer).map(|peer| std::mem::take(&mut peer.requests));
        requests.into_iter().flatten().for_each(|request| self.deny(request, reason));
    }

    /// Grants the connection to a peer to all requests that wait for it.
    pub(super) fn grant_all(&mut self, now: Instant, peer: NodeId) {
        let Some(peer) = self.peers.get_mut(&peer) else { return };
        let Some(id) = peer.used else { return };
        for request in std::mem::take(&mut peer.requests) {
            if let Some(conn) = self.conns.get_mut(&id) {
                conn.last_used = now;
            }
            self.requests.remove(&request);
            self.stats.granted += 1;
            self.out.push_back(Output::Grant { request, conn: id });
        }
    }

    fn acquire(
        &mut self,
        now: Instant,
        request: AcquireId,
        id: NodeId,
        addresses: Vec<SocketAddr>,
        is_unverified: bool,
    ) {
        if self.requests.contains_key(&request) {
            return;
        }
        if self.is_stopping {
            return self.deny(request, AcquireError::Stopping);
        }
        self.extend_dial(now, id, &addresses);
        let peer = self.peer(now, id);
        peer.is_unverified = is_unverified;
        if !addresses.is_empty() {
            peer.addresses = addresses;
        }
        if peer.used.is_none() && peer.dial.is_none() {
            if let Some(until) = peer.retry_at.filter(|until| *until > now) {
                return self.deny(request, AcquireError::BackingOff { until });
            }
            if peer.addresses.is_empty() {
                return self.deny(request, AcquireError::NoAddress);
            }
        }
        peer.requests.push(request);
        self.requests.insert(request, id);
        if self.is_connected(id) {
            return self.grant_all(now, id);
        }
        if self.dial_of(id).is_some_and(|dial| dial.is_upgrade) {
            // The relayed connection is lost, and another may do as well as a direct one.
            self.end_dial(id);
        }
        let dials_each = planted!(self.config.bug, super::bug::PoolDefect::NoSingleFlight);
        if self.dial_of(id).is_none() || dials_each {
            self.dial(now, id);
        }
    }

    /// Uses the current addresses of a known peer: in its dial, and to dial it again if it is protected.
    fn on_learned(&mut self, now: Instant, id: NodeId, addresses: Vec<SocketAddr>) {
        self.extend_dial(now, id, &addresses);
        if let Some(peer) = self.peers.get_mut(&id).filter(|_| !addresses.is_empty()) {
            peer.addresses = addresses;
            self.redial_protected(now, id);
        }
    }

    fn cancel(&mut self, request: AcquireId) {
        let Some(id) = self.requests.remove(&request) else { return };
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.requests.retain(|waiting| *waiting != request);
        let is_unwanted = peer.requests.is_empty() && !peer.is_protected();
        if is_unwanted && peer.dial.as_ref().is_some_and(|dial| !dial.has_begun) {
            self.end_dial(id);
        }
    }

    fn protect(
        &mut self,
        now: Instant,
        id: NodeId,
        reason: ProtectReason,
        addresses: Vec<SocketAddr>,
    ) {
        self.extend_dial(now, id, &addresses);
        let peer = self.peer(now, id);
        peer.protected.insert(reason);
        if !addresses.is_empty() {
            peer.addresses = addresses;
        }
        if let Some(dial) = &mut peer.dial {
            dial.is_exempt = true;
        }
        for conn in self.conns.values_mut().filter(|conn| conn.peer == id) {
            conn.is_exempt = true;
        }
        self.admit(now);
        self.redial_protected(now, id);
    }

    fn unprotect(&mut self, id: NodeId, reason: ProtectReason) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.protected.remove(&reason);
        if !peer.is_protected() {
            self.timers.clear(Timer::Redial(id));
        }
    }

    /// Dials a protected peer without a connection, now or after its backoff.
    pub(super) fn redial_protected(&mut self, now: Instant, id: NodeId) {
        let Some(peer) = self.peers.get(&id) else { return };
        if self.is_stopping
            || !peer.is_protected()
            || peer.used.is_some()
            || peer.dial.is_some()
            || peer.addresses.is_empty()
        {
            return;
        }
        match peer.retry_at.filter(|until| *until > now) {
            Some(until) => self.timers.set(Timer::Redial(id), until),
            None => self.dial(now, id),
        }
    }

    /// Ends all backoffs, and begins the running dials again: their packets went to the earlier network.
    fn on_network_change(&mut self, now: Instant) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for id in peers {
            if let Some(peer) = self.peers.get_mut(&id) {
                peer.reset_backoff();
                peer.upgrades = 0;
            }
            if self.dial_of(id).is_some_and(|dial| dial.has_begun && !dial.is_upgrade) {
                self.end_dial(id);
                self.dial(now, id);
            }
            self.redial_protected(now, id);
            self.timers.clear(Timer::Upgrade(id));
            self.schedule_upgrade(now, id);
        }
    }

    fn reconfigure(&mut self, now: Instant, config: Config) {
        self.config = config;
        for (id, conn) in self.conns.iter().filter(|(_, conn)| conn.is_up()) {
            let idle_at = (conn.last_used + self.config.idle_ttl).max(now);
            self.timers.set(Timer::Idle(*id), idle_at);
        }
        self.admit(now);
        self.resume_dials(now);
    }

    fn stop(&mut self, now: Instant) {
        self.is_stopping = true;
        self.waiting.clear();
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for peer in peers {
            self.deny_all(peer, AcquireError::Stopping);
            self.end_dial(peer);
            self.timers.clear(Timer::Redial(peer));
            self.timers.clear(Timer::Upgrade(peer));
        }
        let conns: Vec<(ConnId, State)> =
            self.conns.iter().map(|(id, conn)| (*id, conn.state)).collect();
        for (conn, state) in conns {
            match state {
                State::Pending => self.close(conn, CloseReason::Stopping),
                State::Up | State::Retiring => self.drain(now, conn, CloseReason::Stopping),
                State::Draining { .. } => self.expedite_drain(now, conn),
                State::Closing => {}
            }
        }
    }
}

impl Machine for Policy {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.forget_unused(now);
        match input {
            Input::Acquire { request, peer, addresses, is_unverified } => {
                self.acquire(now, request, peer, addresses, is_unverified);
            }
            Input::Cancel { request } => self.cancel(request),
            Input::Protect { peer, reason, addresses } => {
                self.protect(now, peer, reason, addresses);
            }
            Input::Unprotect { peer, reason } => self.unprotect(peer, reason),
            Input::Dialed { attempt, conn, peer, incarnation, relayed } => {
                self.on_dialled(
                    now,
                    attempt,
                    conn,
                    Conn::new(now, peer, incarnation, true, relayed),
                );
            }
            Input::DialFailed { attempt, failure } => self.on_dial_failed(now, attempt, failure),
            Input::Accepted { peer, conn, incarnation, relayed } => {
                self.on_accepted(now, conn, Conn::new(now, peer, incarnation, false, relayed));
            }
            Input::Resolved { peer, addresses } => self.dial_directly(now, peer, addresses),
            Input::Learned { peer, addresses } => self.on_learned(now, peer, addresses),
            Input::Closed { conn, clean } => self.on_closed(now, conn, clean),
            Input::Retired { conn } => self.on_retired(now, conn),
            Input::Busy { conn, last_used } => self.on_busy(now, conn, last_used),
            Input::Draining { conn } => self.on_peer_drain(now, conn),
            Input::NetworkChanged => self.on_network_change(now),
            Input::Reconfigure(config) => self.reconfigure(now, config),
            Input::Stop => self.stop(now),
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Race(peer) => self.dial_next(now, peer),
                Timer::DialCapacity(peer) => self.refuse_dial(now, peer),
                Timer::Dial(peer) => self.on_dial_timeout(now, peer),
                Timer::Redial(peer) => self.redial_protected(now, peer),
                Timer::ConnCapacity(conn) => self.refuse_conn(conn),
                Timer::Idle(conn) => self.on_idle_timeout(now, conn),
                Timer::Expire(conn) => self.on_expired(now, conn),
                Timer::Drain(conn) => self.close(conn, CloseReason::Slow),
                Timer::Upgrade(peer) => self.upgrade_due(now, peer),
            }
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, timer)| (at, timer.reason()))
    }
}
