//! State of the policy, and the dispatch of inputs to the modules that handle them.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_infra_transport::DialError;

use super::super::address_book::AddressBook;
use super::super::config::Config;
use super::super::error::ConnectError;
use super::api::{
    AcquireId, AttemptId, CloseReason, DialAttempt, Input, Output, ProtectReason, Stats,
};
use super::peer::{Conn, Dial, PooledNode, State};
use crate::link::{ConnId, NEED_TTL};

/// Time after which a peer without connections and requests is forgotten, with its failures.
const UNUSED_MAX: Duration = Duration::from_secs(3_600);

/// Minimum interval at which such peers are removed.
const FORGET_INTERVAL: Duration = Duration::from_secs(60);

/// Error of all requests after the stop.
pub(super) const STOPPING: ConnectError = ConnectError::NotReady("the node is stopping");

/// Action that is due at a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// The next address of a dial.
    Race(NodeId),
    /// End of the time in which a dial waits for capacity.
    DialCapacity(NodeId),
    /// End of the time for a dial.
    Dial(NodeId),
    /// End of the time for a single attempt, in case its result is lost.
    Attempt(AttemptId),
    /// End of the wait for a backoff or a record.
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
            Self::Dial(_) | Self::Attempt(_) => "dial",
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
    /// Connection that a peer or a single attempt has made.
    Conn(ConnId),
}

/// The pool's policy. See the [module](super) for its decisions.
#[derive(Debug)]
pub struct Policy {
    pub(super) local: NodeId,
    pub(super) config: Config,
    pub(super) entropy: SeededRng,
    pub(super) book: AddressBook,
    pub(super) peers: BTreeMap<NodeId, PooledNode>,
    pub(super) conns: BTreeMap<ConnId, Conn>,
    /// Attempts in progress.
    pub(super) attempts: BTreeMap<AttemptId, DialAttempt>,
    pub(super) last_attempt: AttemptId,
    /// Peer of each pending request.
    pub(super) requests: BTreeMap<AcquireId, NodeId>,
    /// Dials and incoming connections that wait for capacity, in order.
    pub(super) waiting: VecDeque<CapacityWaiter>,
    /// Attempts that wait for the limit of concurrent dials, in order.
    pub(super) queued: BTreeMap<AttemptId, DialAttempt>,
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
    pub fn new(local: NodeId, config: Config, book: AddressBook, entropy: SeededRng) -> Self {
        Self {
            local,
            config,
            entropy,
            book,
            peers: BTreeMap::new(),
            conns: BTreeMap::new(),
            attempts: BTreeMap::new(),
            last_attempt: AttemptId(0),
            requests: BTreeMap::new(),
            waiting: VecDeque::new(),
            queued: BTreeMap::new(),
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
            if let Some(oldest) = oldest {
                self.peers.remove(&oldest);
            }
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

    pub(super) fn deny(&mut self, request: AcquireId, reason: ConnectError) {
        self.requests.remove(&request);
        self.stats.denied += 1;
        if matches!(reason, ConnectError::Full { .. }) {
            self.stats.denied_full += 1;
        }
        self.out.push_back(Output::Deny { request, reason });
    }

    /// Refuses all requests that wait for a peer.
    pub(super) fn deny_all(&mut self, peer: NodeId, reason: &ConnectError) {
        let Some(peer) = self.peers.get_mut(&peer) else { return };
        for request in std::mem::take(&mut peer.requests) {
            self.deny(request, reason.clone());
        }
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

    pub(super) fn acquire(&mut self, now: Instant, request: AcquireId, id: NodeId) {
        if self.requests.contains_key(&request) {
            return;
        }
        if self.is_stopping {
            return self.deny(request, STOPPING);
        }

        self.extend_dial(now, id);
        let is_unverified = self.book.is_unverified(id);
        let peer = self.peer(now, id);
        peer.is_unverified = is_unverified;
        let needs_dial = peer.used.is_none() && peer.dial.is_none();
        if needs_dial
            && let Some(until) = peer.retry_at
            && until > now
        {
            return self.deny(request, ConnectError::BackingOff { retry_in: until - now });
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
        if planted!(self.config.bug, super::bug::PoolDefect::NoSingleFlight) {
            self.dial(now, id, false);
        }
        self.dial_if_wanted(now, id);
    }

    /// Records that a program needs a peer.
    fn set_needed(&mut self, now: Instant, id: NodeId) {
        let peer = self.peer(now, id);
        let was_needed = peer.is_needed(now);
        peer.needed_until = Some(now + NEED_TTL);

        // The failed upgrades so far have not tried all addresses.
        if !was_needed && !self.is_stopping {
            self.restart_upgrades(now, id);
        }
    }

    fn on_needed(&mut self, now: Instant, conn: ConnId) {
        if let Some(&Conn { peer, .. }) = self.conns.get(&conn) {
            self.set_needed(now, peer);
        }
    }

    fn on_learned(&mut self, now: Instant, id: NodeId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.is_unverified &= self.book.is_unverified(id);
            self.extend_dial(now, id);
            self.dial_if_wanted(now, id);
        }
    }

    fn cancel(&mut self, request: AcquireId) {
        let Some(id) = self.requests.remove(&request) else {
            // A single attempt that runs already may still serve other callers.
            for dial in self.attempts.values_mut() {
                if dial.request == Some(request) {
                    dial.request = None;
                }
            }
            self.queued.retain(|_, dial| dial.request != Some(request));
            return;
        };

        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.requests.retain(|waiting| *waiting != request);
        if !peer.is_wanted() && peer.dial.as_ref().is_some_and(|dial| !dial.has_begun) {
            self.end_dial(id);
        }
    }

    fn protect(&mut self, now: Instant, id: NodeId, reason: ProtectReason) {
        let peer = self.peer(now, id);
        peer.protected.insert(reason);
        if let Some(dial) = &mut peer.dial {
            dial.is_exempt = true;
        }
        self.extend_dial(now, id);
        for conn in self.conns.values_mut().filter(|conn| conn.peer == id) {
            conn.is_exempt = true;
        }

        self.admit(now);
        self.dial_if_wanted(now, id);
    }

    fn unprotect(&mut self, now: Instant, id: NodeId, reason: ProtectReason) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.protected.remove(&reason);
        self.dial_if_wanted(now, id);
    }

    /// Ends all backoffs, and begins the running dials again: their packets went to the earlier network.
    fn on_network_change(&mut self, now: Instant) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for id in peers {
            if let Some(peer) = self.peers.get_mut(&id) {
                peer.reset_backoff();
            }
            if self.dial_of(id).is_some_and(|dial| dial.has_begun && !dial.is_upgrade) {
                self.end_dial(id);
                self.dial(now, id, false);
            }
            self.dial_if_wanted(now, id);
            self.restart_upgrades(now, id);
        }
    }

    fn reconfigure(&mut self, now: Instant, config: Config) {
        self.config = config;
        for (id, conn) in self.conns.iter().filter(|(_, conn)| conn.is_up()) {
            let idle_at = (conn.last_used + self.config.idle_ttl).max(now);
            self.timers.set(Timer::Idle(*id), idle_at);
        }
        self.admit(now);
    }

    fn stop(&mut self, now: Instant) {
        self.is_stopping = true;
        self.waiting.clear();

        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for peer in peers {
            self.deny_all(peer, &STOPPING);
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
            Input::Acquire { request, peer } => {
                self.set_needed(now, peer);
                self.acquire(now, request, peer);
            }
            Input::AcquireForUpkeep { request, peer } => self.acquire(now, request, peer),
            Input::Needed { conn } => self.on_needed(now, conn),
            Input::Dial(dial) => self.dial_once(dial),
            Input::Cancel { request } => self.cancel(request),
            Input::Protect { peer, reason } => self.protect(now, peer, reason),
            Input::Unprotect { peer, reason } => self.unprotect(now, peer, reason),
            Input::Dialed { attempt, conn, peer, incarnation, relayed, tunnel } => {
                let made = Conn { tunnel, ..Conn::new(now, peer, incarnation, true, relayed) };
                self.on_dialled(now, attempt, conn, made);
            }
            Input::DialFailed { attempt, error } => self.on_dial_failed(now, attempt, &error),
            Input::Accepted { peer, conn, incarnation, relayed } => {
                self.on_accepted(now, conn, Conn::new(now, peer, incarnation, false, relayed));
            }
            Input::Learned { peer } => self.on_learned(now, peer),
            Input::Closed { conn, clean } => self.on_closed(now, conn, clean),
            Input::Retired { conn } => self.on_retired(now, conn),
            Input::Busy { conn, last_used } => self.on_busy(now, conn, last_used),
            Input::Draining { conn } => self.on_peer_drain(now, conn),
            Input::NetworkChanged => self.on_network_change(now),
            Input::Reconfigure(config) => self.reconfigure(now, config),
            Input::Stop => self.stop(now),
        }
        self.start_attempts(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Race(peer) => self.dial_next(now, peer),
                Timer::DialCapacity(peer) => self.refuse_dial(now, peer),
                Timer::Dial(peer) => self.on_dial_timeout(now, peer),
                Timer::Attempt(attempt) => {
                    self.out.push_back(Output::Abort { attempt });
                    self.on_dial_failed(now, attempt, &DialError::GivenUp);
                }
                Timer::Redial(peer) => self.dial_if_wanted(now, peer),
                Timer::ConnCapacity(conn) => self.refuse_conn(conn),
                Timer::Idle(conn) => self.on_idle_timeout(now, conn),
                Timer::Expire(conn) => self.on_expired(now, conn),
                Timer::Drain(conn) => self.close(conn, CloseReason::Slow),
                Timer::Upgrade(peer) => self.upgrade_due(now, peer),
            }
        }
        self.start_attempts(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, timer)| (at, timer.reason()))
    }
}
