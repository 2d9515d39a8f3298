//! Connections of the node, and the changes of their paths.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_infra_peers::link::ConnId;
use macula_infra_transport::Side;

use super::super::wire::{Report, Token};
use super::api::{Link, Output, Route};
use super::link_table::{LinkState, LinkTable};
use super::traversal::Traversal;

/// Number of changes of this node's address after which a connection is replaced.
const MOVES_MAX: u32 = 2;

/// Time for a second dial of a stalled connection's address, before other ways are tried.
const REDIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a further stall of a connection is a new one.
pub(super) const STALL_WINDOW: Duration = Duration::from_secs(15);

impl Traversal {
    pub(super) fn on_opened(&mut self, now: Instant, conn: ConnId, link: Link) {
        // A peer that connects again may have found that the other paths are dead.
        let others: Vec<ConnId> = self.links.of(link.peer).map(|(other, _)| other).collect();
        self.out.extend(others.into_iter().map(Output::Ping));

        self.links.insert(now, conn, link);
        if link.is_udp() {
            self.report_address(conn);
            self.on_direct_connection(now, link.peer);
        } else if link.route == Route::Relayed {
            self.on_relayed_connection(now, link.peer);
        } else if link.side == Side::Acceptor {
            self.report_address(conn);
        }
    }

    pub(super) fn on_closed(&mut self, now: Instant, conn: ConnId) {
        let Some(Link { peer, route, .. }) = self.links.remove(conn) else { return };
        self.forget_observation(now, conn);
        if self.links.of(peer).all(|(_, link)| link.route != Route::Relayed) {
            self.remove_pair(peer);
        } else if route == Route::Relayed {
            self.on_signals_lost(now, peer);
        }
    }

    pub(super) fn on_migrated(&mut self, conn: ConnId, remote: SocketAddr) {
        if let Some(state) = self.links.links.get_mut(&conn) {
            state.link.remote = remote;
            self.report_address(conn);
        }
    }

    /// Reports to the peer of a connection at which address this node sees it.
    pub(super) fn report_address(&mut self, conn: ConnId) {
        if let Some(link) = self.links.get(conn).filter(|link| link.route != Route::Relayed) {
            self.report(conn, Report::Observed { address: link.remote });
        }
    }

    /// Handles the address at which a peer sees this node.
    pub(super) fn on_observed(&mut self, now: Instant, conn: ConnId, address: SocketAddr) {
        let Some(state) = self.links.links.get_mut(&conn) else { return };
        let link = state.link;
        let has_moved = state.observed.replace(address).is_some_and(|before| before != address);
        if link.route == Route::Tcp {
            return self.on_addresses_changed(now);
        }

        if has_moved {
            state.moves = state.moves.saturating_add(1);
        }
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
        if let Some(earlier) = state.check.replace(token) {
            checks.remove(&earlier);
        }
        checks.insert(token, conn);

        let to = SocketAddr::new(state.link.remote.ip(), port.unwrap_or(0));
        self.out.push_back(Output::DialBack { conn, token, to });
    }

    /// Handles a path that passes only small packets.
    ///
    /// The connection cannot drain, because its streams wait for the lost packets. A handshake has packets of the same
    /// size, so the next dial fails over UDP, and takes TCP or a relay.
    pub(super) fn on_mtu_too_low(&mut self, now: Instant, conn: ConnId) {
        // TCP and relays have no MTU. Their losses come from the connections that carry them.
        let Some(&Link { peer, .. }) = self.links.get(conn).filter(|link| link.is_udp()) else {
            return;
        };

        self.out.push_back(Output::Close(conn));
        self.on_closed(now, conn);
        self.schedule_if_idle(now, peer);
    }

    /// Handles a path that carries no data.
    pub(super) fn on_stalled(&mut self, now: Instant, conn: ConnId) {
        let Some(state) = self.links.links.get_mut(&conn) else { return };
        // A stall is reported with each retransmission. `since` is `None` for its first report.
        let since = state.stalled_at.filter(|at| now < *at + STALL_WINDOW);
        state.stalled_at = since.or(Some(now));

        let LinkState { link, opened_at, .. } = *state;
        let has_lasted = since.is_some_and(|at| now >= at + REDIAL_TIMEOUT);
        let has_changed = self.own.has_changed_lately(now);
        let has_later = self.links.of(link.peer).any(|(other, _)| other > conn);
        let is_translated = self.own.current.nat.translates();

        let leaves = match link.route {
            Route::Relayed => false,
            Route::Punched => {
                if !has_changed {
                    self.penalise(now, link.peer, opened_at);
                }
                // The NAT of this node may have given it another port.
                self.ping_observers();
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
            self.on_closed(now, conn);
            // Makes an attempt soon, after the direct path to the peer was left.
            self.schedule_if_idle(now, link.peer);
        }
    }
}
