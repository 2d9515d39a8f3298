//! Dials: one for each peer, racing its addresses.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_infra_transport::overlay::is_overlay;

use super::api::{ADOPTED, AcquireError, AttemptId, CloseReason, DialFailure, Output};
use super::peer::{Conn, Dial};
use super::policy::{CapacityWaiter, Policy, Timer};
use crate::link::ConnId;

/// Maximum number of addresses that a dial tries.
const ADDRESSES_MAX: usize = 8;

/// Maximum number of concurrent attempts to dial a peer that is known only from reports.
const UNVERIFIED_ATTEMPTS_MAX: usize = 2;

/// Factor of the delay after the dial of a relayed address. Its handshake takes longer, and the addresses after it are
/// probably closed ports of a NAT, whose dial can hinder hole punching.
const RELAYED_RACE_FACTOR: u32 = 8;

/// Maximum duration of a dial once it has capacity. The endpoint's handshake timeout ends each
/// attempt earlier. If that notification is lost, the dial ends all the same.
pub(super) const DIAL_MAX: Duration = Duration::from_secs(150);

impl Policy {
    /// Dials a peer as soon as there is capacity.
    pub(super) fn dial(&mut self, now: Instant, id: NodeId) {
        let addresses = self.peer(now, id).addresses.clone();
        self.dial_at(now, id, addresses, false);
    }

    /// Dials the given addresses of a peer: all of them, or the direct ones to replace a relayed
    /// connection.
    pub(super) fn dial_at(
        &mut self,
        now: Instant,
        id: NodeId,
        mut addresses: Vec<SocketAddr>,
        is_upgrade: bool,
    ) {
        addresses.truncate(ADDRESSES_MAX);
        let peer = self.peer(now, id);
        peer.dial = Some(Dial {
            untried: addresses.iter().copied().collect(),
            addresses,
            attempts: BTreeSet::new(),
            has_begun: false,
            is_exempt: peer.is_protected(),
            is_upgrade,
            failure: DialFailure::Unreachable,
        });
        self.waiting.push_back(CapacityWaiter::Dial(id));
        self.timers.set(Timer::DialCapacity(id), now + self.config.room_wait);
        self.admit(now);
    }

    /// Adds addresses to the dial of a peer, so that they need not wait until the others have timed out.
    pub(super) fn extend_dial(&mut self, now: Instant, id: NodeId, addresses: &[SocketAddr]) {
        let dial = self.peers.get_mut(&id).and_then(|peer| peer.dial.as_mut());
        let Some(dial) = dial.filter(|dial| !dial.is_upgrade) else { return };
        let was_exhausted = dial.untried.is_empty();
        for address in addresses {
            if dial.addresses.len() < ADDRESSES_MAX && !dial.addresses.contains(address) {
                dial.addresses.push(*address);
                dial.untried.push_back(*address);
            }
        }
        if was_exhausted && let Some(next) = dial.untried.front() {
            let mut before = addresses.iter().copied().take_while(|address| address != next);
            let factor = if before.any(is_overlay) { RELAYED_RACE_FACTOR } else { 1 };
            self.timers.set(Timer::Race(id), now + self.config.race_delay * factor);
        }
    }

    /// Dials the first address, now that there is capacity.
    pub(super) fn start_dial(&mut self, now: Instant, id: NodeId) {
        self.timers.clear(Timer::DialCapacity(id));
        if let Some(dial) = self.peers.get_mut(&id).and_then(|peer| peer.dial.as_mut()) {
            dial.has_begun = true;
            self.timers.set(Timer::Dial(id), now + DIAL_MAX);
            self.dial_next(now, id);
        }
    }

    /// Ends a dial that has taken too long. Its attempts in progress count as failed.
    pub(super) fn on_dial_timeout(&mut self, now: Instant, id: NodeId) {
        let Some(dial) = self.dial_of(id) else { return };
        self.stats.dial_failures += u64::try_from(dial.attempts.len()).unwrap_or(u64::MAX);
        self.end_failed_dial(now, id, DialFailure::TimedOut);
        self.resume_dials(now);
    }

    /// Dials the next address of a peer, unless the limit of concurrent dials is reached.
    pub(super) fn dial_next(&mut self, now: Instant, id: NodeId) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let is_unverified = peer.is_unverified;
        let Some(dial) = &mut peer.dial else { return };
        if !dial.has_begun || dial.untried.is_empty() {
            return;
        }
        if is_unverified && !dial.is_exempt && dial.attempts.len() >= UNVERIFIED_ATTEMPTS_MAX {
            // The next address is dialled as soon as an attempt has failed.
            return;
        }
        if self.attempts.len() >= self.config.dials_max {
            if !self.postponed.contains(&id) {
                self.postponed.push_back(id);
            }
            return;
        }
        if let Some(address) = dial.untried.pop_front() {
            self.next_attempt += 1;
            let attempt = AttemptId(self.next_attempt);
            dial.attempts.insert(attempt);
            if !dial.untried.is_empty() {
                let factor = if is_overlay(address) { RELAYED_RACE_FACTOR } else { 1 };
                self.timers.set(Timer::Race(id), now + self.config.race_delay * factor);
            }
            self.attempts.insert(attempt, id);
            self.stats.dials += 1;
            self.out.push_back(Output::Dial { attempt, peer: id, address });
        }
    }

    /// Continues postponed dials, as far as the limit of concurrent dials allows.
    pub(super) fn resume_dials(&mut self, now: Instant) {
        while self.attempts.len() < self.config.dials_max
            && let Some(id) = self.postponed.pop_front()
        {
            self.dial_next(now, id);
        }
    }

    /// Ends a dial, and aborts its attempts in progress.
    pub(super) fn end_dial(&mut self, id: NodeId) {
        let Some(dial) = self.peers.get_mut(&id).and_then(|peer| peer.dial.take()) else { return };
        for attempt in dial.attempts {
            self.attempts.remove(&attempt);
            self.out.push_back(Output::Abort { attempt });
        }
        for timer in [Timer::Race, Timer::DialCapacity, Timer::Dial] {
            self.timers.clear(timer(id));
        }
        self.waiting.retain(|waiter| *waiter != CapacityWaiter::Dial(id));
        self.postponed.retain(|postponed| *postponed != id);
    }

    pub(super) fn on_dialled(
        &mut self,
        now: Instant,
        attempt: AttemptId,
        id: ConnId,
        mut conn: Conn,
    ) {
        if self.conns.contains_key(&id) {
            return;
        }
        let node = conn.peer;
        let dialled = self.attempts.remove(&attempt);
        if let Some(other) = dialled.filter(|dialled| *dialled != node) {
            // An untrusted node has responded in place of the dialled one.
            self.on_attempt_failed(now, other, attempt, DialFailure::Refused);
        }
        let is_expected = dialled == Some(node);
        let peer = self.peer(now, node);
        peer.record(true);
        let is_dial_exempt = peer.dial.as_ref().is_some_and(|dial| dial.is_exempt);
        conn.is_exempt =
            peer.is_protected() || (is_expected && is_dial_exempt) || attempt == ADOPTED;
        if is_expected {
            if let Some(dial) = &mut peer.dial {
                dial.attempts.remove(&attempt);
            }
            // The connection takes over the capacity of the dial.
            self.end_dial(node);
        }
        self.insert(now, id, conn);
        if !is_expected && attempt != ADOPTED && self.is_surplus(now, id, node) {
            return;
        }
        self.establish(now, id);
        if !self.is_connected(node) && self.dial_of(node).is_none() {
            // The peer was restarted meanwhile, and the connection is already dead.
            self.deny_all(node, AcquireError::Failed(DialFailure::Unreachable));
            self.redial_protected(now, node);
        }
        self.admit(now);
        self.resume_dials(now);
    }

    /// Returns true if an aborted dial has still made a connection, and it is not needed. The
    /// connection is drained, since the peer may have begun to use it, and needs no capacity for
    /// that.
    fn is_surplus(&mut self, now: Instant, id: ConnId, peer: NodeId) -> bool {
        let reason = if self.is_connected(peer) {
            self.stats.duplicates += 1;
            CloseReason::Duplicate
        } else if self.live() > self.config.live_high {
            self.stats.overloaded += 1;
            CloseReason::Overloaded
        } else {
            return false;
        };
        if let Some(conn) = self.conns.get_mut(&id) {
            conn.is_exempt = true;
        }
        self.drain(now, id, reason);
        true
    }

    pub(super) fn on_dial_failed(
        &mut self,
        now: Instant,
        attempt: AttemptId,
        failure: DialFailure,
    ) {
        if let Some(id) = self.attempts.remove(&attempt) {
            self.on_attempt_failed(now, id, attempt, failure);
            self.resume_dials(now);
        }
    }

    /// Handles the end of an attempt that has made no connection to the dialled peer.
    fn on_attempt_failed(
        &mut self,
        now: Instant,
        id: NodeId,
        attempt: AttemptId,
        failure: DialFailure,
    ) {
        self.stats.dial_failures += 1;
        let Some(dial) = self.peers.get_mut(&id).and_then(|peer| peer.dial.as_mut()) else {
            return;
        };
        dial.attempts.remove(&attempt);
        // A refusal is a more specific error than no response.
        if dial.failure != DialFailure::Refused {
            dial.failure = failure;
        }
        let failure = dial.failure;
        if !dial.untried.is_empty() {
            self.timers.clear(Timer::Race(id));
            self.dial_next(now, id);
        } else if dial.attempts.is_empty() {
            self.end_failed_dial(now, id, failure);
        }
    }

    /// Ends a dial that has made no connection.
    ///
    /// The failure of an upgrade does not affect the peer's health. If the relayed connection was
    /// lost meanwhile, the peer is dialled as usual.
    fn end_failed_dial(&mut self, now: Instant, id: NodeId, failure: DialFailure) {
        let is_upgrade = self.dial_of(id).is_some_and(|dial| dial.is_upgrade);
        self.end_dial(id);
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if !is_upgrade {
            peer.on_failure(now, &self.config, &mut self.entropy);
            // The peer's own connection may have served a caller meanwhile.
            self.deny_all(id, AcquireError::Failed(failure));
        } else if !peer.requests.is_empty() && !self.is_stopping {
            self.dial(now, id);
        }
        self.redial_protected(now, id);
        self.admit(now);
    }
}
