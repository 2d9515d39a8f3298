//! Connections from their wait for capacity to their end.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::random::SeededRngInternals as _;

use super::super::config::Config;
use super::super::error::ConnectError;
use super::api::{CloseReason, Output};
use super::peer::{Conn, Dial, PooledNode, State};
use super::policy::{CapacityWaiter, Policy, Timer};
use crate::link::ConnId;

/// Maximum number of connections of one peer. For a further one, the oldest is closed.
const PEER_CONNS_MAX: usize = 8;
/// Maximum number of connections to one peer that drain without urgency at once.
const SLOW_DRAINS_MAX: usize = 4;
/// Jitter of a connection's lifetime, as a fraction in both directions.
const LIFETIME_JITTER: f64 = 0.1;
/// Lifetime of connections that the peer dialled, in multiples of the configured one. The dialler
/// has this time to replace them.
const ACCEPTED_LIFETIME: f64 = 1.5;
/// Error of a dial beyond the share of reported peers.
pub(super) const TOO_MANY_UNVERIFIED: ConnectError =
    ConnectError::NotReady("too many nodes that are known only from reports are dialled");
/// Maximum number of connections that are asked to drain at once.
const RETIRING_MAX: usize = 32;
/// Part of the concurrent dials that peers which are known only from reports can take. Each races
/// two addresses, so they take at most half of all attempts.
const UNVERIFIED_SHARE: usize = 4;
/// Time for which a connection that was in use is not asked to drain again.
const BUSY_GRACE: Duration = Duration::from_secs(1);

// Connections: which is used, which is a duplicate, and how they end.
impl Policy {
    pub(super) fn insert(&mut self, now: Instant, id: ConnId, conn: Conn) {
        self.close_surplus(conn.peer);
        let peer = self.peer(now, conn.peer);
        peer.conns.push(id);
        peer.is_unverified = false;
        self.conns.insert(id, conn);
    }

    /// Closes the oldest connection of a peer that has as many as it may have. One that accepts no
    /// new operations is closed first.
    fn close_surplus(&mut self, peer: NodeId) {
        let open = self.conns_of(peer).filter(|(_, conn)| conn.state != State::Closing);
        let open: Vec<(bool, ConnId)> = open.map(|(id, conn)| (conn.is_up(), id)).collect();
        if open.len() >= PEER_CONNS_MAX
            && let Some((_is_up, oldest)) = open.iter().min()
        {
            self.stats.surplus += 1;
            self.close(*oldest, CloseReason::Surplus);
        }
    }

    /// Lets a connection wait for capacity: an incoming one, or that of a single attempt.
    pub(super) fn on_accepted(&mut self, now: Instant, id: ConnId, mut conn: Conn) {
        if self.conns.contains_key(&id) {
            return;
        }

        if !conn.dialled {
            self.stats.accepted += 1;
        }
        conn.is_exempt = self.peer(now, conn.peer).is_protected();
        self.insert(now, id, conn);
        if self.close_unwanted(id) {
            return;
        }

        self.supersede(now, id);
        self.waiting.push_back(CapacityWaiter::Conn(id));
        self.timers.set(Timer::ConnCapacity(id), now + self.config.room_wait);
        self.admit(now);
    }

    /// Closes a new connection if the node is stopping, or if the peer was restarted after the
    /// connection was made. Returns true in this case.
    fn close_unwanted(&mut self, id: ConnId) -> bool {
        if self.is_stopping {
            self.close(id, CloseReason::Stopping);
            return true;
        }

        let incarnation = self.conns.get(&id).map_or(0, |conn| conn.incarnation);
        let is_stale = self.others(id).any(|(_, other)| other.incarnation > incarnation);
        if is_stale {
            self.stats.stale += 1;
            self.close(id, CloseReason::Stale);
        }
        is_stale
    }

    /// Returns the other connections to the same peer that are not closing.
    fn others(&self, id: ConnId) -> impl Iterator<Item = (ConnId, &Conn)> {
        let peer = self.conns.get(&id).map(|conn| conn.peer);
        let conns = peer.into_iter().flat_map(|peer| self.conns_of(peer));
        conns.filter(move |(other, conn)| *other != id && conn.state != State::Closing)
    }

    /// Closes the connections that a new one makes obsolete. Those of earlier incarnations of the
    /// peer are closed at once. If the peer dialled the new one, its earlier ones are drained: the
    /// peer has lost them, or is draining them with operations in flight.
    fn supersede(&mut self, now: Instant, id: ConnId) {
        let Some(conn) = self.conns.get(&id) else { return };
        let is_stale = |other: &Conn| other.incarnation < conn.incarnation;
        let is_retained = |other: &Conn| {
            let is_draining = matches!(other.state, State::Draining { .. });
            let is_same_dial = conn.relayed && other.is_young_and_direct(now);
            conn.dialled || other.dialled || is_draining || is_same_dial
        };

        let others = self.others(id);
        let obsolete = others.filter(|(_, other)| is_stale(other) || !is_retained(other));
        let is_upgrade = |other: &Conn| other.relayed && !conn.relayed;
        let obsolete: Vec<_> =
            obsolete.map(|(id, other)| (id, is_stale(other), is_upgrade(other))).collect();

        for (other, is_stale, is_upgrade) in obsolete {
            if is_stale {
                self.stats.stale += 1;
                self.close(other, CloseReason::Stale);
            } else {
                if is_upgrade {
                    self.stats.upgraded += 1;
                } else {
                    self.stats.duplicates += 1;
                }
                self.on_peer_drain(now, other);
                self.out.push_back(Output::Drain { conn: other, reason: CloseReason::Duplicate });
            }
        }
    }

    /// Accepts a connection that has capacity, and lets new operations use it.
    pub(super) fn establish(&mut self, now: Instant, id: ConnId) {
        if self.close_unwanted(id) {
            return;
        }
        self.supersede(now, id);

        let is_dialled = self.conns.get(&id).is_some_and(|conn| conn.dialled);
        let factor = if is_dialled { 1.0 } else { ACCEPTED_LIFETIME };
        let lifetime = self.config.lifetime.mul_f64(factor);
        let lifetime = self.entropy.jitter(lifetime, LIFETIME_JITTER);

        let Some(conn) = self.conns.get_mut(&id) else { return };
        if !matches!(conn.state, State::Pending | State::Up) {
            return;
        }
        conn.state = State::Up;
        let peer = conn.peer;

        self.timers.set(Timer::Idle(id), now + self.config.idle_ttl);
        self.timers.set(Timer::Expire(id), now + lifetime);
        self.timers.clear(Timer::Redial(peer));
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.reset_backoff();
        }

        self.replace_own(now, id);
        self.drain_duplicates(now, peer);
        self.select_conn(peer);
        self.grant_all(now, peer);
        self.schedule_upgrade(now, peer);
    }

    /// Drains the earlier connections that this node dialled, after it has dialled a new one.
    fn replace_own(&mut self, now: Instant, id: ConnId) {
        let Some(conn) = self.conns.get(&id).filter(|conn| conn.dialled) else { return };
        // A relayed connection replaces no direct one.
        let older = self.others(id).filter(|(_, other)| {
            other.dialled && other.is_up() && (other.relayed || !conn.relayed)
        });
        let older: Vec<_> = older.map(|(id, other)| (id, other.relayed && !conn.relayed)).collect();
        for (other, is_upgrade) in older {
            if is_upgrade {
                self.stats.upgraded += 1;
            }
            self.drain(now, other, CloseReason::Lifetime);
        }
    }

    /// Drains duplicate connections. With a direct connection, each side drains the relayed ones
    /// that it dialled. If one dialled by each side is left, the node with the greater id drains
    /// its own.
    fn drain_duplicates(&mut self, now: Instant, peer: NodeId) {
        self.drain_relayed(now, peer);

        let is_relayed = !self.is_direct(peer);
        let up = self.conns_of(peer).filter(|(_, conn)| conn.is_up() && conn.relayed == is_relayed);
        let (own, theirs): (Vec<_>, Vec<_>) =
            up.map(|(id, conn)| (id, conn.dialled)).partition(|(_, is_dialled)| *is_dialled);
        if theirs.is_empty() || !self.drains_own(peer) {
            return;
        }

        for (id, _) in own {
            self.stats.duplicates += 1;
            self.drain(now, id, CloseReason::Duplicate);
        }
    }

    /// Returns true if this node has to drain its own connection of a duplicate pair.
    fn drains_own(&self, peer: NodeId) -> bool {
        self.local > peer
            && !planted!(self.config.bug, super::bug::PoolDefect::KeepsBothConnections)
    }

    /// Selects the connection for new operations: a direct one if possible. Of several, the one that
    /// the node with the smaller id dialled is preferred, and then the newest.
    fn select_conn(&mut self, id: NodeId) {
        let smaller_dials = self.local < id;
        let up = self.conns_of(id).filter(|(_, conn)| conn.is_up());
        let best = up.max_by_key(|(number, conn)| {
            (!conn.relayed, conn.dialled == smaller_dials, conn.since, *number)
        });
        let best = best.map(|(conn, _)| conn);

        let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.used != best) else { return };
        if let Some(conn) = std::mem::replace(&mut peer.used, best) {
            self.out.push_back(Output::Unuse { peer: id, conn });
        }
        if let Some(conn) = best {
            self.out.push_back(Output::Use { peer: id, conn });
        }
    }

    /// Drains a connection: it refuses new operations, and is closed when none is in flight.
    pub(super) fn drain(&mut self, now: Instant, id: ConnId, reason: CloseReason) {
        if self.conns.get(&id).is_some_and(Conn::is_up) {
            self.out.push_back(Output::Drain { conn: id, reason });
            let is_urgent = matches!(reason, CloseReason::Stopping | CloseReason::Overloaded);
            self.set_draining(now, id, is_urgent);
        }
    }

    /// Marks a connection as draining. `drain_timeout` bounds the operations in flight of an urgent
    /// one. Otherwise the lifetime of a connection does, since its capacity is not needed.
    fn set_draining(&mut self, now: Instant, id: ConnId, is_urgent: bool) {
        let slow = State::Draining { is_urgent: false };
        let others = self.others(id).filter(|(_, other)| other.state == slow).count();
        let is_urgent = is_urgent || others >= SLOW_DRAINS_MAX;

        let Some(conn) = self.conns.get_mut(&id) else { return };
        conn.state = State::Draining { is_urgent };
        let peer = conn.peer;

        self.timers.clear(Timer::Idle(id));
        self.timers.clear(Timer::Expire(id));
        let Config { drain_timeout, lifetime, .. } = self.config;
        let timeout = if is_urgent { drain_timeout } else { lifetime.max(drain_timeout) };
        self.timers.set(Timer::Drain(id), now + timeout);
        self.select_conn(peer);
    }

    /// Shortens the time that a draining connection has left to `drain_timeout`.
    pub(super) fn expedite_drain(&mut self, now: Instant, id: ConnId) {
        let slow = State::Draining { is_urgent: false };
        if let Some(conn) = self.conns.get_mut(&id).filter(|conn| conn.state == slow) {
            conn.state = State::Draining { is_urgent: true };
            self.timers.set(Timer::Drain(id), now + self.config.drain_timeout);
        }
    }

    /// Closes a connection at once.
    pub(super) fn close(&mut self, id: ConnId, reason: CloseReason) {
        let conn = self.conns.get_mut(&id).filter(|conn| conn.state != State::Closing);
        let Some(conn) = conn else { return };
        conn.state = State::Closing;
        let peer = conn.peer;
        self.clear_timers(id);
        self.out.push_back(Output::Close { conn: id, reason });
        self.select_conn(peer);
    }

    fn clear_timers(&mut self, id: ConnId) {
        self.waiting.retain(|waiter| *waiter != CapacityWaiter::Conn(id));
        for timer in [Timer::ConnCapacity, Timer::Idle, Timer::Expire, Timer::Drain] {
            self.timers.clear(timer(id));
        }
    }

    /// Forgets a connection that has ended, and passes its capacity on. Only an early loss counts for the
    /// backoff, so that a peer whose connections break at once is not dialled in a loop.
    pub(super) fn on_closed(&mut self, now: Instant, id: ConnId, is_clean: bool) {
        let Some(conn) = self.conns.remove(&id) else { return };
        self.clear_timers(id);

        let was_lost = conn.is_up() && !is_clean;
        let was_lasting = now.saturating_duration_since(conn.since) >= self.config.backoff_reset;
        if was_lost {
            self.stats.lost += 1;
        }
        self.peer(now, conn.peer).conns.retain(|other| *other != id);
        if let Some(peer) = self.peers.get_mut(&conn.peer) {
            if was_lasting {
                peer.losses = 0;
                peer.record(true);
            }
            if was_lost {
                peer.record(false);
                if !was_lasting {
                    peer.on_loss(now, &self.config, &mut self.entropy);
                }
            }
        }

        self.select_conn(conn.peer);
        self.dial_if_wanted(now, conn.peer);
        self.schedule_upgrade(now, conn.peer);
        self.admit(now);
    }

    pub(super) fn on_retired(&mut self, now: Instant, id: ConnId) {
        let retiring = self.conns.get(&id).filter(|conn| conn.state == State::Retiring);
        let Some(&Conn { is_evicted, .. }) = retiring else { return };
        if is_evicted {
            self.stats.evicted += 1;
        } else {
            self.stats.idle += 1;
        }
        self.set_draining(now, id, is_evicted);
    }

    pub(super) fn on_busy(&mut self, now: Instant, id: ConnId, last_used: Instant) {
        let retiring = self.conns.get_mut(&id).filter(|conn| conn.state == State::Retiring);
        let Some(conn) = retiring else { return };

        conn.state = State::Up;
        conn.last_used = conn.last_used.max(last_used.min(now));
        conn.grace_until = now + BUSY_GRACE;

        let idle_at = (conn.last_used + self.config.idle_ttl).max(now + BUSY_GRACE);
        let is_evicted = std::mem::take(&mut conn.is_evicted);
        self.timers.set(Timer::Idle(id), idle_at);
        if is_evicted {
            // The eviction has freed no capacity, so another connection has to be asked.
            self.admit(now);
        }
    }

    /// Handles a connection that the peer drains.
    pub(super) fn on_peer_drain(&mut self, now: Instant, id: ConnId) {
        match self.conns.get(&id).map(|conn| conn.state) {
            Some(State::Up | State::Retiring) => self.set_draining(now, id, false),
            // The connection still waited for capacity, and no longer needs any.
            Some(State::Pending) => self.close(id, CloseReason::Duplicate),
            Some(State::Draining { .. } | State::Closing) | None => {}
        }
    }

    pub(super) fn on_idle_timeout(&mut self, now: Instant, id: ConnId) {
        let Some(conn) = self.conns.get(&id).filter(|conn| conn.state == State::Up) else {
            return;
        };
        if self.peers.get(&conn.peer).is_some_and(PooledNode::is_protected) {
            self.timers.set(Timer::Idle(id), now + self.config.idle_ttl);
        } else {
            self.retire(id, conn.last_used, false);
        }
    }

    pub(super) fn on_expired(&mut self, now: Instant, id: ConnId) {
        let Some(conn) = self.conns.get(&id).filter(|conn| conn.is_up()) else { return };
        let Some(peer) = self.peers.get(&conn.peer) else { return };
        let node = conn.peer;
        let has_dial = peer.dial.is_some();
        self.stats.aged += 1;

        let is_replaced_first =
            peer.is_protected() && conn.dialled && !self.book.addresses(node).is_empty();
        if !is_replaced_first {
            return self.drain(now, id, CloseReason::Lifetime);
        }

        // The connection stays until there is another one.
        if !has_dial {
            self.dial(now, node, false);
        }
        let lifetime = self.entropy.jitter(self.config.lifetime, LIFETIME_JITTER);
        self.timers.set(Timer::Expire(id), now + lifetime);
    }
}

// Capacity: which connections count, which wait, and which are evicted.
impl Policy {
    /// Returns the number of peers that take up capacity, with connections or with a dial. A peer
    /// counts once, however many of its connections are draining.
    pub(super) fn live(&self) -> usize {
        self.peers.values().filter(|peer| self.takes_capacity(peer)).count()
    }

    fn takes_capacity(&self, peer: &PooledNode) -> bool {
        peer.dial.as_ref().is_some_and(Dial::takes_capacity)
            || self.counted_conns(peer).next().is_some()
    }

    /// Returns the connections of a peer that take up capacity.
    fn counted_conns(&self, peer: &PooledNode) -> impl Iterator<Item = &Conn> {
        let conns = peer.conns.iter().filter_map(|id| self.conns.get(id));
        conns.filter(|conn| !conn.is_exempt && conn.takes_capacity())
    }

    /// Returns true if a peer will soon take up no capacity: its connections were asked to drain, or
    /// drain within `drain_timeout`.
    fn is_leaving(&self, peer: &PooledNode) -> bool {
        let urgent = State::Draining { is_urgent: true };
        self.takes_capacity(peer)
            && !peer.dial.as_ref().is_some_and(Dial::takes_capacity)
            && self.counted_conns(peer).all(|conn| [State::Retiring, urgent].contains(&conn.state))
    }

    /// Returns the number of further peers that can be dialled although they are known only from
    /// reports.
    fn unverified_left(&self) -> usize {
        let is_dialled = |peer: &&PooledNode| {
            peer.is_unverified && peer.dial.as_ref().is_some_and(Dial::takes_capacity)
        };
        let dialled = self.peers.values().filter(is_dialled).count();
        (self.config.dials_max / UNVERIFIED_SHARE).max(1).saturating_sub(dialled)
    }

    /// Returns true for the dial of a peer that is known only from reports.
    fn is_unverified(&self, waiter: CapacityWaiter) -> bool {
        let CapacityWaiter::Dial(id) = waiter else { return false };
        let peer = self.peers.get(&id).filter(|peer| peer.is_unverified);
        peer.and_then(|peer| peer.dial.as_ref()).is_some_and(|dial| !dial.is_exempt)
    }

    /// Admits waiting dials and connections in order, as far as there is capacity. Evicts
    /// connections for the rest, but for no peer that is known only from reports.
    pub(super) fn admit(&mut self, now: Instant) {
        if self.is_stopping || self.waiting.is_empty() {
            return;
        }

        let mut free = self.config.live_high.saturating_sub(self.live());
        let mut unverified_left = self.unverified_left();
        let mut rest = VecDeque::new();
        let mut unverified = VecDeque::new();
        while let Some(waiter) = self.waiting.pop_front() {
            let is_exempt = self.is_exempt(waiter);
            if self.is_unverified(waiter) {
                if free == 0 || unverified_left == 0 {
                    unverified.push_back(waiter);
                    continue;
                }
                unverified_left -= 1;
            }
            if !is_exempt {
                if free == 0 {
                    rest.push_back(waiter);
                    continue;
                }
                free -= 1;
            }

            match waiter {
                CapacityWaiter::Dial(id) => self.start_dial(now, id),
                CapacityWaiter::Conn(conn) => {
                    self.timers.clear(Timer::ConnCapacity(conn));
                    self.establish(now, conn);
                }
            }
        }

        // An admission may have added new entries to the queue.
        rest.append(&mut self.waiting);
        let is_full = !rest.is_empty();
        rest.append(&mut unverified);
        self.waiting = rest;
        if is_full {
            self.evict(now);
        }
    }

    /// Returns true if a dial or connection needs no further capacity.
    fn is_exempt(&self, waiter: CapacityWaiter) -> bool {
        let (is_exempt, peer) = match waiter {
            CapacityWaiter::Dial(id) => (self.dial_of(id).is_none_or(|dial| dial.is_exempt), id),
            CapacityWaiter::Conn(id) => match self.conns.get(&id) {
                Some(conn) => (conn.is_exempt, conn.peer),
                None => return true,
            },
        };
        is_exempt || self.peers.get(&peer).is_some_and(|peer| self.takes_capacity(peer))
    }

    /// Asks connections to drain, down to the low watermark: first those to unhealthy peers, then
    /// the least recently used. If none can be evicted, all waiting dials and connections are
    /// refused.
    fn evict(&mut self, now: Instant) {
        let is_retiring = |conn: &&Conn| !conn.is_exempt && conn.state == State::Retiring;
        let retiring = self.conns.values().filter(is_retiring).count();
        let leaving = self.peers.values().filter(|peer| self.is_leaving(peer)).count();
        // At least one, and at most as many as are above the low watermark.
        let surplus = self.live().saturating_sub(self.config.live_low).max(1);
        let wanted = surplus.saturating_sub(leaving).min(RETIRING_MAX.saturating_sub(retiring));

        let evicts_used = planted!(self.config.bug, super::bug::PoolDefect::EvictsTheBusy);
        let candidates = self.conns.iter().filter(|(_, conn)| {
            conn.state == State::Up
                && !conn.is_exempt
                && (conn.grace_until <= now || evicts_used)
                && !self.peers.get(&conn.peer).is_some_and(PooledNode::is_protected)
        });
        let mut candidates: Vec<(bool, Instant, ConnId)> = candidates
            .map(|(id, conn)| {
                let is_healthy = self.peers.get(&conn.peer).is_none_or(PooledNode::is_healthy);
                (is_healthy, conn.last_used, *id)
            })
            .collect();

        if candidates.is_empty() && retiring == 0 && leaving == 0 {
            return self.refuse_waiting(now);
        }

        // `false` sorts first, so unhealthy peers come before the least recently used ones.
        candidates.sort_unstable();
        for (_is_healthy, last_used, conn) in candidates.into_iter().take(wanted) {
            self.retire(conn, last_used, true);
        }
    }

    /// Asks a connection to drain if it was not used later.
    pub(super) fn retire(&mut self, id: ConnId, unused_since: Instant, is_evicted: bool) {
        let Some(conn) = self.conns.get_mut(&id) else { return };
        conn.state = State::Retiring;
        conn.is_evicted = is_evicted;
        let closes = planted!(self.config.bug, super::bug::PoolDefect::EvictsTheBusy);
        self.out.push_back(if is_evicted && closes {
            Output::Close { conn: id, reason: CloseReason::Evicted }
        } else {
            Output::Retire { conn: id, unused_since }
        });
    }

    /// Refuses all waiting dials and connections, since none can be evicted.
    fn refuse_waiting(&mut self, now: Instant) {
        for waiter in std::mem::take(&mut self.waiting) {
            match waiter {
                CapacityWaiter::Dial(id) => self.refuse_dial(now, id),
                CapacityWaiter::Conn(conn) => self.refuse_conn(conn),
            }
        }
    }

    pub(super) fn refuse_dial(&mut self, now: Instant, id: NodeId) {
        let is_unverified = self.is_unverified(CapacityWaiter::Dial(id));
        self.end_dial(id);
        let live = self.live();
        let high = self.config.live_high;
        let error = if is_unverified && live < high {
            TOO_MANY_UNVERIFIED
        } else {
            ConnectError::Full { live, high }
        };
        self.deny_all(id, &error);

        // A peer that became protected meanwhile needs no capacity, and was admitted.
        self.dial_if_wanted(now, id);
    }

    pub(super) fn refuse_conn(&mut self, conn: ConnId) {
        self.waiting.retain(|waiter| *waiter != CapacityWaiter::Conn(conn));
        if self.conns.get(&conn).is_some_and(|conn| conn.state == State::Pending) {
            self.stats.overloaded += 1;
            self.close(conn, CloseReason::Overloaded);
        }
    }
}
