//! Capacity: which connections count, which wait, and which are evicted.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::super::error::ConnectError;
use super::api::{CloseReason, Output};
use super::peer::{Conn, Dial, PooledNode, State};
use super::policy::{CapacityWaiter, Policy, Timer};
use crate::link::ConnId;

/// Error of a dial beyond the share of reported peers.
pub(super) const TOO_MANY_UNVERIFIED: ConnectError =
    ConnectError::NotReady("too many nodes that are known only from reports are dialled");

/// Maximum number of connections that are asked to drain at once.
const RETIRING_MAX: usize = 32;

/// Part of the concurrent dials that peers which are known only from reports can take. Each races
/// two addresses, so they take at most half of all attempts.
const UNVERIFIED_SHARE: usize = 4;

/// Time for which a connection that was in use is not asked to drain again.
pub(super) const BUSY_GRACE: Duration = Duration::from_secs(1);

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
