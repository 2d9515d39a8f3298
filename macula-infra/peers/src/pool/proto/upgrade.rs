//! Replacement of relayed connections with direct ones.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_infra_transport::overlay::is_overlay;

use super::api::{CloseReason, Output};
use super::peer::Conn;
use super::policy::{Policy, Timer};
use crate::link::ConnId;

/// First delay before a peer with a relayed connection is dialled directly. The delay doubles after
/// each failure.
const UPGRADE_MIN: Duration = Duration::from_secs(1);

/// Maximum delay before a peer with a relayed connection is dialled directly.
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
    /// Returns true if the connection in use to a peer is relayed.
    fn is_relayed(&self, peer: NodeId) -> bool {
        let used = self.peers.get(&peer).and_then(|peer| peer.used);
        used.and_then(|conn| self.conns.get(&conn)).is_some_and(|conn| conn.relayed)
    }

    /// Schedules a direct dial of a peer that is connected only through a relay.
    pub(super) fn schedule_upgrade(&mut self, now: Instant, id: NodeId) {
        let timer = Timer::Upgrade(id);
        let is_relayed = self.is_relayed(id) && !self.is_stopping;
        let Some(peer) = self.peers.get_mut(&id) else { return self.timers.clear(timer) };
        if !is_relayed {
            self.timers.clear(timer);
            if peer.used.is_some() {
                peer.upgrades = 0;
            }
        } else if self.timers.get(timer).is_none() {
            let wait = exponential_delay(UPGRADE_MIN, UPGRADE_MAX, peer.upgrades.saturating_add(1));
            let wait = self.entropy.jitter(wait, self.config.jitter);
            self.timers.set(timer, now + wait);
        }
    }

    pub(super) fn upgrade_due(&mut self, now: Instant, id: NodeId) {
        if !self.is_relayed(id) {
            return;
        }
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.upgrades = peer.upgrades.saturating_add(1);
        }
        self.out.push_back(Output::Resolve { peer: id });
        self.schedule_upgrade(now, id);
    }

    /// Dials the direct ones of a peer's current addresses.
    pub(super) fn dial_directly(
        &mut self,
        now: Instant,
        id: NodeId,
        mut addresses: Vec<SocketAddr>,
    ) {
        addresses.retain(|address| !is_overlay(*address));
        let is_dialled = self.dial_of(id).is_some();
        if !addresses.is_empty() && !is_dialled && self.is_relayed(id) && !self.is_stopping {
            self.dial_at(now, id, addresses, true);
        }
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
