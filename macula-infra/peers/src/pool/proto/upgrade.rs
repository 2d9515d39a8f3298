//! Replacement of relayed connections with direct ones, and of those over TCP with ones over UDP.

use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;

use super::api::{CloseReason, DialAttempt, DialTarget};
use super::peer::Conn;
use super::policy::{Policy, Timer};
use crate::link::ConnId;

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
