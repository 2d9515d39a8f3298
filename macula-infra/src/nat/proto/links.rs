//! Connections of the node, and what happens when their paths change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::super::wire::{Report, Token};
use super::api::{Link, Output, Route};
use super::traversal::{Timer, Traversal};
use crate::contact::is_public;
use crate::link::ConnId;
use crate::transport::Side;

/// Number of changes of this node's address after which a connection is replaced.
const MOVES_MAX: u32 = 2;

/// Time for a second dial of a stalled connection's address, before other ways are tried.
const REDIAL_WAIT: Duration = Duration::from_secs(2);

/// Time after which a further stall of a connection is a new one.
const STALL_LASTS: Duration = Duration::from_secs(15);

/// Minimum and maximum interval at which UDP is tried beside a connection over TCP. TCP may have won only because the
/// peer was slow for a moment.
const UPGRADE_MIN: Duration = Duration::from_millis(250);
const UPGRADE_MAX: Duration = Duration::from_secs(30);

/// Connection, with what the peer has reported on it.
#[derive(Debug)]
pub(super) struct LinkState {
    pub(super) link: Link,
    pub(super) opened_at: Instant,
    /// Last address of this node that the peer has reported.
    observed: Option<SocketAddr>,
    moves: u32,
    /// Begin of the last stall.
    stalled_at: Option<Instant>,
    /// Token of the peer's check.
    check: Option<Token>,
}

/// Connections by their ids and their peers.
#[derive(Debug, Default)]
pub(super) struct LinkTable {
    links: BTreeMap<ConnId, LinkState>,
    by_peer: BTreeSet<(NodeId, ConnId)>,
    checks: BTreeMap<Token, ConnId>,
    /// Connections over UDP to public addresses. Those within a LAN show nothing about its firewall.
    udp: BTreeSet<ConnId>,
    /// Number of connections that this node has dialled over TCP.
    tunnels: usize,
    pub(super) has_had_remote: bool,
}

impl Link {
    pub(super) const fn is_udp(&self) -> bool {
        matches!(self.route, Route::Udp { .. } | Route::Punched)
    }

    fn is_own_tunnel(&self) -> bool {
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
        self.udp.is_empty() && self.tunnels > 0
    }

    /// Returns the connection of the check with a token, once.
    pub(super) fn take_check(&mut self, token: Token) -> Option<ConnId> {
        self.checks.remove(&token)
    }

    fn insert(&mut self, now: Instant, conn: ConnId, link: Link) {
        self.remove(conn);
        self.udp.extend((link.is_udp() && is_public(link.remote)).then_some(conn));
        self.tunnels += usize::from(link.is_own_tunnel());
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

    fn remove(&mut self, conn: ConnId) -> Option<Link> {
        let LinkState { link, check, .. } = self.links.remove(&conn)?;
        self.udp.remove(&conn);
        self.tunnels -= usize::from(link.is_own_tunnel());
        self.by_peer.remove(&(link.peer, conn));
        check.and_then(|token| self.checks.remove(&token));
        Some(link)
    }
}

impl Traversal {
    pub(super) fn opened(&mut self, now: Instant, conn: ConnId, link: Link) {
        // A peer that connects anew may have found that the other paths are dead.
        let others: Vec<ConnId> = self.links.of(link.peer).map(|(other, _)| other).collect();
        self.out.extend(others.into_iter().map(Output::Ping));
        self.links.insert(now, conn, link);
        if link.is_udp() {
            self.report_address(conn);
            self.connected_directly(now, link.peer);
        } else if link.route == Route::Relayed {
            self.connected_by_relay(now, link.peer);
        } else if link.side == Side::Dialler {
            self.timers.set(Timer::Upgrade(conn), now + UPGRADE_MIN);
        }
    }

    /// Tries to replace a connection over TCP with one over UDP, less often the older it is.
    pub(super) fn upgrade_due(&mut self, now: Instant, conn: ConnId) {
        if let Some(state) = self.links.links.get(&conn) {
            let age = now.saturating_duration_since(state.opened_at);
            self.timers.set(Timer::Upgrade(conn), now + age.clamp(UPGRADE_MIN, UPGRADE_MAX));
            self.out.push_back(Output::Redial(conn));
        }
    }

    pub(super) fn closed(&mut self, now: Instant, conn: ConnId) {
        self.timers.clear(Timer::Upgrade(conn));
        let Some(Link { peer, route, .. }) = self.links.remove(conn) else { return };
        self.forget_observation(now, conn);
        if self.links.of(peer).all(|(_, link)| link.route != Route::Relayed) {
            self.remove_pair(peer);
        } else if route == Route::Relayed {
            self.lost_signals(now, peer);
        }
    }

    pub(super) fn migrated(&mut self, conn: ConnId, remote: SocketAddr) {
        if let Some(state) = self.links.links.get_mut(&conn) {
            state.link.remote = remote;
            self.report_address(conn);
        }
    }

    /// Tells the peer of a connection at which address this node sees it.
    pub(super) fn report_address(&mut self, conn: ConnId) {
        if let Some(link) = self.links.get(conn).filter(|link| link.is_udp()) {
            self.report(conn, Report::Observed { address: link.remote });
        }
    }

    /// Handles the address at which a peer sees this node.
    pub(super) fn observed(&mut self, now: Instant, conn: ConnId, address: SocketAddr) {
        let Some(state) = self.links.links.get_mut(&conn) else { return };
        let link = state.link;
        let has_moved = state.observed.replace(address).is_some_and(|before| before != address);
        state.moves = state.moves.saturating_add(has_moved.into());
        if has_moved && state.moves == MOVES_MAX && link.side == Side::Dialler {
            let is_punched = link.route == Route::Punched;
            self.out.push_back(if is_punched { Output::Leave(conn) } else { Output::Redial(conn) });
        }
        self.add_observation(now, conn, link, address);
    }

    /// Dials back, only to the IP address of the connection, and waits for a probe of the peer.
    pub(super) fn serve_check(&mut self, conn: ConnId, token: Token, port: Option<u16>) {
        let LinkTable { links, checks, .. } = &mut self.links;
        let Some(state) = links.get_mut(&conn).filter(|state| state.link.is_udp()) else { return };
        state.check.replace(token).and_then(|before| checks.remove(&before));
        checks.insert(token, conn);
        let to = SocketAddr::new(state.link.remote.ip(), port.unwrap_or(0));
        self.out.push_back(Output::DialBack { conn, token, to });
    }

    /// Handles a path that carries no data.
    pub(super) fn stalled(&mut self, now: Instant, conn: ConnId) {
        let Some(state) = self.links.links.get_mut(&conn) else { return };
        let since = state.stalled_at.filter(|at| now < *at + STALL_LASTS);
        state.stalled_at = since.or(Some(now));
        let LinkState { link, opened_at, .. } = *state;
        let has_lasted = since.is_some_and(|at| now >= at + REDIAL_WAIT);
        let has_changed = self.own.has_changed_lately(now);
        let has_later = self.links.of(link.peer).any(|(other, _)| other > conn);
        let is_translated = self.own.current.nat.translates();
        let leaves = match link.route {
            _ if planted!(self.bug, super::TraversalDefect::KeepsStalledPath) => false,
            Route::Relayed => false,
            Route::Punched => {
                if !has_changed {
                    self.penalise(now, link.peer, opened_at);
                }
                // The NAT of this node may have given it another port.
                self.ask_observers();
                true
            }
            _ if has_changed || has_later => true,
            Route::Tcp => link.side == Side::Dialler && has_lasted,
            // A node without a NAT and without relays has no other path.
            Route::Udp { .. } if !is_translated => has_lasted && self.own.current.needs_relay,
            Route::Udp { .. } if link.side == Side::Acceptor => self.own.current.needs_relay,
            // The peer may have refused a migration. The connection stays in use meanwhile, in case the path returns.
            Route::Udp { .. } => {
                if since.is_none() {
                    self.out.push_back(Output::Redial(conn));
                }
                has_lasted
            }
        };
        if leaves {
            self.out.push_back(Output::Leave(conn));
            self.closed(now, conn);
            self.lost_direct(now, link.peer);
        }
    }
}
