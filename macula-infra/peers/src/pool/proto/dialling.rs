//! Dials of peers, their attempts at single addresses, and the search for better paths.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_core::random::SeededRngInternals as _;
use macula_infra_transport::DialError;
use macula_infra_transport::contact::ADDRESSES_MAX;
use macula_infra_transport::overlay::is_overlay;
use macula_infra_transport::tls::PeerVerifyError;

use super::super::address_book::DialScope;
use super::super::error::ConnectError;
use super::api::{ADOPTED, AttemptId, CloseReason, DialAttempt, DialTarget, Output};
use super::peer::{Conn, Dial, State};
use super::policy::{CapacityWaiter, Policy, STOPPING, Timer};
use crate::link::ConnId;

/// Maximum time for which the first dial of a reported public address waits for the peer's record.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent attempts to dial a peer that is known only from reports.
const UNVERIFIED_ATTEMPTS_MAX: usize = 2;
/// Factor of the delay after the dial of a relayed address. Its handshake takes longer, and the addresses after it are
/// probably closed ports of a NAT, whose dial can hinder hole punching.
const RELAYED_RACE_FACTOR: u32 = 8;
/// Maximum duration of a dial once it has capacity. The endpoint's handshake timeout ends each
/// attempt earlier. If that notification is lost, the dial ends all the same.
pub(super) const DIAL_MAX: Duration = Duration::from_secs(150);
/// First delay before a peer with a relayed connection is dialled directly. The delay doubles after
/// each failure.
const UPGRADE_MIN: Duration = Duration::from_secs(1);
/// The same for a connection over TCP, which may have won only because the peer was slow for a moment.
const TUNNEL_UPGRADE_MIN: Duration = Duration::from_millis(250);
/// Maximum of both delays.
const UPGRADE_MAX: Duration = Duration::from_secs(30);
/// Time after a direct connection in which a relayed one of the same dial may still arrive.
const STRAGGLER_MAX: Duration = Duration::from_secs(2);

impl Conn {
    /// Returns true if a relayed connection that arrives now may be of the same dial as this direct
    /// one.
    pub(super) fn is_young_and_direct(&self, now: Instant) -> bool {
        !self.relayed && now.saturating_duration_since(self.since) < STRAGGLER_MAX
    }
}

// Dials: one for each peer, racing its addresses.
impl Policy {
    /// Dials a peer without a connection if it is protected or requested: now, or after its backoff or its record.
    pub(super) fn dial_if_wanted(&mut self, now: Instant, id: NodeId) {
        // A single attempt has made a connection already, which only waits for capacity.
        if self.conns_of(id).any(|(_, conn)| conn.dialled && conn.state == State::Pending) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if self.is_stopping || !peer.is_wanted() || peer.used.is_some() || peer.dial.is_some() {
            return self.timers.clear(Timer::Redial(id));
        }

        let waits_for_record = !peer.is_protected() && self.book.needs_record(id);
        let record_deadline = if waits_for_record {
            Some(*peer.record_deadline.get_or_insert(now + RECORD_TIMEOUT))
        } else {
            None
        };
        let latest = [peer.retry_at, record_deadline].into_iter().flatten().max();
        match latest.filter(|until| *until > now) {
            Some(until) => self.timers.set(Timer::Redial(id), until),
            None => self.dial(now, id, false),
        }
    }

    /// Returns which addresses of a peer the node has reason to dial.
    fn scope(&self, now: Instant, id: NodeId) -> DialScope {
        if self.peers.get(&id).is_some_and(|peer| peer.is_needed(now)) {
            DialScope::All
        } else if self.conns.values().any(|conn| !conn.relayed) {
            DialScope::Upkeep
        } else {
            DialScope::UpkeepWithoutRelay
        }
    }

    /// Dials a peer as soon as there is capacity: at all its addresses, or at the direct ones to replace a relayed
    /// connection.
    pub(super) fn dial(&mut self, now: Instant, id: NodeId, is_upgrade: bool) {
        let scope = self.scope(now, id);
        let addresses = if is_upgrade {
            self.book.upgrade_addresses(id, scope)
        } else {
            self.book.addresses_in(id, scope)
        };
        if addresses.is_empty() {
            return self.deny_all(id, &ConnectError::NoAddress);
        }

        let peer = self.peer(now, id);
        peer.dial = Some(Dial {
            untried: addresses.clone().into(),
            addresses,
            is_exempt: peer.is_protected(),
            is_upgrade,
            ..Dial::default()
        });

        self.waiting.push_back(CapacityWaiter::Dial(id));
        self.timers.set(Timer::DialCapacity(id), now + self.config.room_wait);
        self.admit(now);
    }

    /// Adds new addresses to the dial of a peer, so that they need not wait until the others have timed out.
    pub(super) fn extend_dial(&mut self, now: Instant, id: NodeId) {
        let scope = self.scope(now, id);
        let dial = self.peers.get_mut(&id).and_then(|peer| peer.dial.as_mut());
        let Some(dial) = dial.filter(|dial| !dial.is_upgrade) else { return };
        let was_exhausted = dial.untried.is_empty();
        let addresses = self.book.addresses_in(id, scope);
        for address in &addresses {
            if dial.addresses.len() < ADDRESSES_MAX && !dial.addresses.contains(address) {
                dial.addresses.push(*address);
                dial.untried.push_back(*address);
            }
        }

        // No race is scheduled for a dial without untried addresses, so it needs one now.
        if was_exhausted && let Some(&next) = dial.untried.front() {
            let before = addresses.split(|address| *address == next).next();
            self.schedule_race(now, id, before.unwrap_or_default());
        }
    }

    /// Sets the time for the next address of a dial, by the addresses before it.
    fn schedule_race(&mut self, now: Instant, id: NodeId, before: &[SocketAddr]) {
        if self.dial_of(id).is_some_and(|dial| !dial.untried.is_empty()) {
            let factor =
                if before.iter().copied().any(is_overlay) { RELAYED_RACE_FACTOR } else { 1 };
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
        self.end_failed_dial(now, id, "the dial has timed out".to_owned());
    }

    /// Queues an attempt at the next address of a peer.
    pub(super) fn dial_next(&mut self, now: Instant, id: NodeId) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let Some(dial) = peer.dial.as_mut().filter(|dial| dial.has_begun) else { return };
        if peer.is_unverified && !dial.is_exempt && dial.attempts.len() >= UNVERIFIED_ATTEMPTS_MAX {
            // The next address is dialled as soon as an attempt has failed.
            return;
        }

        let Some(address) = dial.untried.pop_front() else { return };
        self.last_attempt.0 += 1;
        dial.attempts.insert(self.last_attempt);
        let target = DialTarget::Listed(id);
        self.queued.insert(self.last_attempt, DialAttempt { address, target, request: None });
        self.start_attempts(now);
    }

    /// Ends a dial, and aborts its attempts in progress.
    pub(super) fn end_dial(&mut self, id: NodeId) {
        let Some(dial) = self.peers.get_mut(&id).and_then(|peer| peer.dial.take()) else { return };
        for attempt in dial.attempts {
            self.queued.remove(&attempt);
            if self.attempts.remove(&attempt).is_some() {
                self.out.push_back(Output::Abort { attempt });
            }
        }

        for timer in [Timer::Race, Timer::DialCapacity, Timer::Dial] {
            self.timers.clear(timer(id));
        }
        self.waiting.retain(|waiter| *waiter != CapacityWaiter::Dial(id));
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
        let is_expected = match self.end_attempt(attempt) {
            // The attempt was aborted, or belongs to an earlier incarnation of the policy.
            None => false,
            Some(dial) if dial.target == DialTarget::Listed(node) => true,
            Some(DialAttempt { target: DialTarget::Listed(other), address, .. }) => {
                // An untrusted node has responded in place of the dialled one.
                let why = format!("node {} responded at {address}", node.short());
                self.stats.dial_failures += 1;
                self.continue_dial(now, other, attempt, why, true);
                false
            }
            Some(DialAttempt { request, .. }) => {
                // A single attempt has reserved no capacity, so its connection waits as an incoming one does.
                self.peer(now, node).reset_backoff();
                self.on_accepted(now, id, Conn { state: State::Pending, ..conn });
                if let Some(request) = request {
                    self.acquire(now, request, node);
                }
                return;
            }
        };

        let peer = self.peer(now, node);
        peer.record(true);
        let is_dial_exempt = peer.dial.as_ref().is_some_and(|dial| dial.is_exempt);
        conn.is_exempt =
            peer.is_protected() || (is_expected && is_dial_exempt) || attempt == ADOPTED;
        if is_expected {
            // The connection takes over the capacity of the dial.
            self.end_dial(node);
        }

        self.insert(now, id, conn);
        if !is_expected && attempt != ADOPTED && self.drain_if_surplus(now, id, node) {
            return;
        }

        self.establish(now, id);
        if !self.is_connected(node) && self.dial_of(node).is_none() {
            // The peer was restarted meanwhile, and the connection is already dead.
            let why = "the node has restarted during the dial".to_owned();
            self.deny_all(node, &ConnectError::Failed { why });
            self.dial_if_wanted(now, node);
        }
        self.admit(now);
    }

    /// Returns true if an aborted dial has still made a connection, and it is not needed. The
    /// connection is drained, since the peer may have begun to use it, and needs no capacity for
    /// that.
    fn drain_if_surplus(&mut self, now: Instant, id: ConnId, peer: NodeId) -> bool {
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

    /// Handles the end of an attempt that has made no connection to the dialled peer.
    fn continue_dial(
        &mut self,
        now: Instant,
        id: NodeId,
        attempt: AttemptId,
        why: String,
        is_refusal: bool,
    ) {
        let Some(dial) = self.peers.get_mut(&id).and_then(|peer| peer.dial.as_mut()) else {
            return;
        };
        dial.attempts.remove(&attempt);
        let why = dial.refusal.clone().unwrap_or(why);
        if is_refusal {
            dial.refusal = Some(why.clone());
        }

        if !dial.untried.is_empty() {
            self.timers.clear(Timer::Race(id));
            self.dial_next(now, id);
        } else if dial.attempts.is_empty() {
            self.end_failed_dial(now, id, why);
        }
    }

    /// Ends a dial that has made no connection.
    ///
    /// The failure of an upgrade does not affect the peer's health. If the relayed connection was
    /// lost meanwhile, the peer is dialled as usual.
    fn end_failed_dial(&mut self, now: Instant, id: NodeId, why: String) {
        let is_upgrade = self.dial_of(id).is_some_and(|dial| dial.is_upgrade);
        self.end_dial(id);
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if !is_upgrade {
            peer.on_failure(now, &self.config, &mut self.entropy);
            // The peer's own connection may have served a caller meanwhile.
            self.deny_all(id, &ConnectError::Failed { why });
        }
        self.dial_if_wanted(now, id);
        self.admit(now);
    }
}

// Attempts to dial one address: their queue, their limit and their results.
impl Policy {
    /// Queues a single attempt, unless the same one is queued or runs.
    pub(super) fn dial_once(&mut self, dial: DialAttempt) {
        if !self.attempts.values().chain(self.queued.values()).any(|other| *other == dial) {
            self.last_attempt.0 += 1;
            self.queued.insert(self.last_attempt, dial);
        }
    }

    /// Starts queued attempts, as far as the limit allows. No other function starts one.
    pub(super) fn start_attempts(&mut self, now: Instant) {
        // After the stop, the limit does not apply: the queue is emptied, and its requests are refused.
        while (self.attempts.len() < self.config.dials_max || self.is_stopping)
            && let Some((attempt, dial)) = self.dequeue()
        {
            let DialAttempt { address, target, request } = dial;
            if self.is_stopping {
                if let Some(request) = request {
                    self.deny(request, STOPPING);
                }
                continue;
            }

            match target {
                DialTarget::Listed(peer) => self.schedule_race(now, peer, &[address]),
                _ => self.timers.set(Timer::Attempt(attempt), now + DIAL_MAX),
            }
            self.attempts.insert(attempt, dial);
            self.stats.dials += 1;
            self.out.push_back(Output::Dial { attempt, target, address });
        }
    }

    /// Takes the next attempt. Punched paths close soon, and calls wait for replacements, so these come first.
    fn dequeue(&mut self) -> Option<(AttemptId, DialAttempt)> {
        let can_wait = |target| !matches!(target, DialTarget::Punched(..) | DialTarget::Udp(_));
        let (&next, _) = self.queued.iter().min_by_key(|(_, dial)| can_wait(dial.target))?;
        self.queued.remove_entry(&next)
    }

    /// Frees the place of a running attempt.
    fn end_attempt(&mut self, attempt: AttemptId) -> Option<DialAttempt> {
        self.timers.clear(Timer::Attempt(attempt));
        self.attempts.remove(&attempt)
    }

    pub(super) fn on_dial_failed(&mut self, now: Instant, attempt: AttemptId, error: &DialError) {
        use DialError::{Refused, RefusedByPeer, Twin};
        let Some(dial) = self.end_attempt(attempt) else { return };
        self.stats.dial_failures += 1;

        if let DialTarget::Listed(peer) = dial.target {
            if let Refused { refusal: PeerVerifyError::WrongNode { found, .. }, .. } = error {
                self.on_other_node(now, peer, dial.address, *found);
            }
            let is_refusal = matches!(error, Refused { .. } | RefusedByPeer { .. } | Twin { .. });
            self.continue_dial(now, peer, attempt, error.to_string(), is_refusal);
        } else if let Some(request) = dial.request {
            self.deny(request, ConnectError::Failed { why: error.to_string() });
        }
    }

    /// Handles the certificate of another node at an address of a peer. Only a further handshake proves its key.
    fn on_other_node(&mut self, now: Instant, peer: NodeId, address: SocketAddr, found: NodeId) {
        let is_configured = self.book.set_taken(peer, address);
        let is_known = self.book.contains(found);
        if found == self.local {
            self.book.add_former(peer, address);
            self.extend_dial(now, peer);
        } else if (is_known || is_configured) && !self.is_connected(found) {
            let hint: &[SocketAddr] = if is_known { &[address] } else { &[] };
            self.book.add_hint(found, hint);
            let target = if is_known { DialTarget::Moved(found) } else { DialTarget::Anyone };
            self.dial_once(DialAttempt { address, target, request: None });
        }
    }
}

// Replacement of relayed connections with direct ones, and of those over TCP with ones over UDP.
impl Policy {
    /// Returns the connection in use to a peer, if it is relayed or this node has dialled it over TCP.
    fn upgradable(&self, peer: NodeId) -> Option<&Conn> {
        let used = self.conns.get(&self.peers.get(&peer)?.used?)?;
        (used.relayed || used.tunnel.is_some()).then_some(used)
    }

    /// Schedules the next dial of a better path to a peer.
    pub(super) fn schedule_upgrade(&mut self, now: Instant, id: NodeId) {
        let timer = Timer::Upgrade(id);
        let is_relayed = self.upgradable(id).map(|conn| conn.relayed);
        let Some(peer) = self.peers.get_mut(&id) else { return self.timers.clear(timer) };
        let Some(is_relayed) = is_relayed else {
            // The peer has no connection, or the best kind. Only the latter ends the series of failures.
            self.timers.clear(timer);
            if peer.used.is_some() {
                peer.upgrades = 0;
            }
            return;
        };

        if self.timers.get(timer).is_none() {
            let min = if is_relayed { UPGRADE_MIN } else { TUNNEL_UPGRADE_MIN };
            let wait = exponential_delay(min, UPGRADE_MAX, peer.upgrades.saturating_add(1));
            self.timers.set(timer, now + self.entropy.jitter(wait, self.config.jitter));
        }
    }

    /// Forgets the failed upgrades of a peer, and schedules the first one again.
    pub(super) fn restart_upgrades(&mut self, now: Instant, id: NodeId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.upgrades = 0;
        }
        self.timers.clear(Timer::Upgrade(id));
        self.schedule_upgrade(now, id);
    }

    pub(super) fn upgrade_due(&mut self, now: Instant, id: NodeId) {
        let Some(conn) = self.upgradable(id) else { return };
        if let Some(address) = conn.tunnel {
            self.dial_once(DialAttempt { address, target: DialTarget::Udp(id), request: None });
        } else if self.dial_of(id).is_none() {
            self.dial(now, id, true);
        }

        let peer = self.peer(now, id);
        peer.upgrades = peer.upgrades.saturating_add(1);
        self.schedule_upgrade(now, id);
    }

    /// Returns true if there is a direct connection to a peer.
    pub(super) fn is_direct(&self, peer: NodeId) -> bool {
        self.conns_of(peer).any(|(_, conn)| conn.is_up() && !conn.relayed)
    }

    /// Drains the relayed connections that this node dialled, if there is a direct one.
    pub(super) fn drain_relayed(&mut self, now: Instant, peer: NodeId) {
        if !self.is_direct(peer) {
            return;
        }
        let relayed =
            self.conns_of(peer).filter(|(_, conn)| conn.is_up() && conn.relayed && conn.dialled);
        let relayed: Vec<ConnId> = relayed.map(|(id, _)| id).collect();
        for id in relayed {
            self.stats.upgraded += 1;
            self.drain(now, id, CloseReason::Duplicate);
        }
    }
}
