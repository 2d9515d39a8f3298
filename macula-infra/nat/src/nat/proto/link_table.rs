//! Table of the direct connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use macula_core::identity::NodeId;
use macula_infra_peers::link::ConnId;
use macula_infra_transport::Side;
use macula_infra_transport::contact::is_public;

use super::super::wire::Token;
use super::api::{Link, Route};

/// Connection, with what the peer has reported on it.
#[derive(Debug)]
pub(super) struct LinkState {
    pub(super) link: Link,
    pub(super) opened_at: Instant,
    /// Last address of this node that the peer has reported.
    pub(super) observed: Option<SocketAddr>,
    pub(super) moves: u32,
    /// Begin of the last stall.
    pub(super) stalled_at: Option<Instant>,
    /// Token of the peer's check.
    pub(super) check: Option<Token>,
}

/// Connections by their ids and their peers.
#[derive(Debug, Default)]
pub(super) struct LinkTable {
    pub(super) links: BTreeMap<ConnId, LinkState>,
    pub(super) by_peer: BTreeSet<(NodeId, ConnId)>,
    /// Connection of each check, by its token. A token is accepted once.
    pub(super) checks: BTreeMap<Token, ConnId>,
    /// Connections over UDP to public addresses. Those within a LAN show nothing about its firewall.
    pub(super) udp: BTreeSet<ConnId>,
    /// Connections that this node has dialled over TCP.
    pub(super) tunnels: BTreeSet<ConnId>,
    pub(super) has_had_remote: bool,
}

impl Link {
    pub(super) const fn is_udp(&self) -> bool {
        matches!(self.route, Route::Udp { .. } | Route::Punched)
    }

    pub(super) fn is_own_tunnel(&self) -> bool {
        self.route == Route::Tcp && self.side == Side::Dialler
    }
}

impl LinkTable {
    pub(super) fn get(&self, conn: ConnId) -> Option<&Link> {
        self.links.get(&conn).map(|state| &state.link)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (ConnId, &Link)> {
        self.links.iter().map(|(conn, state)| (*conn, &state.link))
    }

    pub(super) fn of(&self, peer: NodeId) -> impl Iterator<Item = (ConnId, &Link)> {
        let conns = self.by_peer.range((peer, ConnId(0))..=(peer, ConnId(u64::MAX)));
        conns.filter_map(|(_, conn)| Some((*conn, self.get(*conn)?)))
    }

    /// Returns true if a node is connected from an IP address.
    pub(super) fn is_at(&self, node: NodeId, ip: IpAddr) -> bool {
        self.of(node).any(|(_, link)| link.route != Route::Relayed && link.remote.ip() == ip)
    }

    /// Returns true if this node reaches other machines only over TCP.
    pub(super) fn is_udp_blocked(&self) -> bool {
        self.udp.is_empty() && !self.tunnels.is_empty()
    }

    /// Returns the latest public IPv4 address of this node that a peer over TCP has reported.
    pub(super) fn tunnel_ip(&self) -> Option<IpAddr> {
        let mut observed = self.tunnels.iter().filter_map(|conn| self.links.get(conn)?.observed);
        observed
            .rfind(|address| address.is_ipv4() && is_public(*address))
            .as_ref()
            .map(SocketAddr::ip)
    }

    pub(super) fn insert(&mut self, now: Instant, conn: ConnId, link: Link) {
        self.remove(conn);

        if link.is_udp() && is_public(link.remote) {
            self.udp.insert(conn);
        }
        if link.is_own_tunnel() {
            self.tunnels.insert(conn);
        }
        self.has_had_remote |= link.route != Route::Relayed;
        self.by_peer.insert((link.peer, conn));

        let state = LinkState {
            link,
            opened_at: now,
            observed: None,
            moves: 0,
            stalled_at: None,
            check: None,
        };
        self.links.insert(conn, state);
    }

    pub(super) fn remove(&mut self, conn: ConnId) -> Option<Link> {
        let LinkState { link, check, .. } = self.links.remove(&conn)?;
        self.udp.remove(&conn);
        self.tunnels.remove(&conn);
        self.by_peer.remove(&(link.peer, conn));
        if let Some(token) = check {
            self.checks.remove(&token);
        }
        Some(link)
    }
}
