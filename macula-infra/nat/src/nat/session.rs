//! Frames of one connection that belong to NAT traversal, and the changes of its path.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::rate_limit::{TokenBucket, TokenRate};
use macula_core::wire::{Frame, HeaderFlags, MessageKind, from_body, to_body};
use macula_infra_discovery::membership::MembershipInternals as _;
use macula_infra_peers::link::{ConnectionHandler, PeerConnection, ProtocolHandler, SenderRight};
use macula_infra_peers::pool::metrics::remembered;
use macula_infra_transport::lane::Lane;
use macula_infra_transport::{Carrier, Closed, PathEvent};
use parking_lot::Mutex;

use super::client::{FailedDials, Nat, NatInternals as _};
use super::proto::{Input, Link, Route};
use super::wire::{FIRST_KIND, INTRODUCE, Introduce, RELAYING, REPORT, Report, SIGNAL, WANTED};
use crate::relay::RelayInternals as _;

/// Rate limit of the frames of one connection. Further ones are dropped.
const FRAMES: TokenRate = TokenRate { per_s: 20, burst: 40 };

/// Minimum interval at which relays are asked to notify one member.
const INTRODUCE_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of members about which relays are asked in that time.
const INTRODUCED_MAX: usize = 64;

/// Number of relays that are asked.
const INTRODUCERS: usize = 2;

/// Creates the handlers of connections.
#[derive(Debug, Clone)]
pub struct NatService(pub Nat);

impl ProtocolHandler for NatService {
    fn first_kind(&self) -> u8 {
        FIRST_KIND
    }

    fn kinds(&self) -> &'static [(MessageKind, SenderRight)] {
        // Nodes use only the relays of their own realm.
        &[
            (REPORT, SenderRight::Trusted),
            (SIGNAL, SenderRight::Trusted),
            (INTRODUCE, SenderRight::Realm),
            (WANTED, SenderRight::Realm),
            (RELAYING, SenderRight::Realm),
        ]
    }

    fn open(&self, connection: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        let nat = self.0.clone();
        let peer = connection.peer();
        let conn = connection.id;
        let route = match peer.path.carrier {
            Carrier::Udp if peer.path.is_punched => Route::Punched,
            Carrier::Udp => Route::Udp { socket: peer.path.socket, port: peer.path.listening_port },
            Carrier::Tcp => Route::Tcp,
            Carrier::Overlay => Route::Relayed,
        };

        nat.forget_failures(peer.node);
        if nat.0.is_enabled && peer.trusted && !peer.address.ip().is_loopback() {
            if nat.0.relay.serves() && route != Route::Relayed {
                drop(
                    connection
                        .lane(Lane::Control)
                        .send_raw((RELAYING, HeaderFlags::default(), 0), &Bytes::new()),
                );
            }
            nat.add(
                connection,
                Link { peer: peer.node, side: peer.side, remote: peer.address, route },
            );
            if route == Route::Relayed && nat.0.relay.has_unrestricted_mesh() {
                nat.0.actor.send(Input::Unrestricted(peer.node));
            }

            let actor = nat.0.actor.clone();
            peer.watch_path(Box::new(move |event| {
                actor.send(match event {
                    PathEvent::Stalled => Input::Stalled(conn),
                    PathEvent::MtuTooLow => Input::MtuTooLow(conn),
                    PathEvent::Migrated(remote) => Input::Migrated { conn, remote },
                });
            }));

            let nat = nat.clone();
            let connection = Arc::clone(connection);
            drop(tokio::spawn(async move {
                connection.left().await;
                nat.remove(conn);
            }));
        }
        Arc::new(NatConnection {
            nat,
            frames: Mutex::new(TokenBucket::full(TokioClock.now(), FRAMES)),
        })
    }

    /// Asks relays to tell a member that it cannot be dialled, unless it uses relays.
    fn dial_is_late(&self, node: NodeId) {
        let shared = &self.0.0;
        let now = TokioClock.now();
        let is_member_without_relay = shared
            .membership
            .contact(node)
            .is_some_and(|contact| contact == contact.without_relayed());
        if !shared.is_enabled || !is_member_without_relay || shared.interfaces.borrow().is_empty() {
            return;
        }

        let mut introduced = shared.introduced.lock();
        introduced.retain(|_, at| now < *at + INTRODUCE_INTERVAL);
        if introduced.len() >= INTRODUCED_MAX || introduced.contains_key(&node) {
            return;
        }
        introduced.insert(node, now);

        let Ok(body) = to_body(&Introduce { node }, u8::MAX.into()) else { return };
        let relay = shared.relay.clone();
        let mut relays: BTreeSet<NodeId> = shared.relays.lock().values().copied().collect();
        drop(tokio::spawn(async move {
            if relays.is_empty() {
                relays.extend(relay.find().await.into_iter().flatten());
            }
            for introducer in relays.into_iter().filter(|found| *found != node).take(INTRODUCERS) {
                relay.send_frame(introducer, INTRODUCE, body.clone(), Box::new(|| {}));
            }
        }));
    }

    fn dial_failed(&self, node: NodeId) {
        if self.0.0.membership.is_member(node) {
            let now = TokioClock.now();
            let mut failed = self.0.0.failed.lock();
            let first = failed
                .get(&node)
                .filter(|failed| failed.is_recent(now))
                .map_or(now, |failed| failed.first);
            failed.insert(node, FailedDials { first, last: now });
        }
    }

    fn retain_nodes(&self, is_known: &dyn Fn(NodeId) -> bool) {
        let mut failed = self.0.0.failed.lock();
        failed.retain(|node, _| is_known(*node));
        remembered("unreachable", failed.len());
    }
}

/// Handler of the frames of one connection.
#[derive(Debug)]
struct NatConnection {
    nat: Nat,
    frames: Mutex<TokenBucket>,
}

impl NatConnection {
    /// Returns true if a peer has the right to a report.
    fn may_report(&self, peer: NodeId, report: &Report) -> bool {
        match *report {
            // The response tells where another node is.
            Report::Confirm { node, .. } => self.nat.0.relay.has_circuit(peer, node),
            // These concern the sender's own connection.
            Report::Observe | Report::Observed { .. } | Report::Check { .. } => true,
            // These count only with a secret token of this node.
            Report::Checked { .. } | Report::Reflected { .. } | Report::Confirmed { .. } => true,
        }
    }

    /// Returns the input for a frame, if it is valid on this connection.
    fn input(&self, link: &PeerConnection, frame: &Frame) -> Option<Input> {
        let peer = link.peer();
        let shared = &self.nat.0;
        match (frame.kind, peer.path.carrier) {
            (SIGNAL, Carrier::Overlay) => {
                let signal = from_body(&frame.body, link.limits()).ok()?;
                Some(Input::Signal {
                    peer: peer.node,
                    signal,
                    round_trip: peer.round_trip().unwrap_or_default(),
                })
            }
            (REPORT, Carrier::Udp | Carrier::Tcp) => {
                let report = from_body(&frame.body, link.limits()).ok()?;
                self.may_report(peer.node, &report)
                    .then_some(Input::Report { conn: link.id, report })
            }
            (INTRODUCE, _) if shared.relay.serves() => {
                let Introduce { node } = from_body(&frame.body, link.limits()).ok()?;
                if shared.membership.is_member(node) && shared.membership.is_member(peer.node) {
                    shared.relay.send_frame(node, WANTED, Bytes::new(), Box::new(|| {}));
                }
                None
            }
            (WANTED, _) if shared.relay.is_entitled(peer.node) => Some(Input::Wanted),
            (RELAYING, Carrier::Udp | Carrier::Tcp)
                if shared.is_enabled && shared.relay.is_entitled(peer.node) =>
            {
                if shared.relays.lock().insert(link.id, peer.node).is_none() {
                    shared.relay.on_announced(peer.node);
                }
                None
            }
            _ => None,
        }
    }
}

impl ConnectionHandler for NatConnection {
    fn frame(&self, link: &Arc<PeerConnection>, _lane: Lane, frame: Frame) {
        if self.frames.lock().take(TokioClock.now(), FRAMES, 1).is_ok()
            && let Some(input) = self.input(link, &frame)
        {
            self.nat.0.actor.send(input);
        }
    }

    fn unsupported(&self, link: &Arc<PeerConnection>, kind: MessageKind, _id: u64) {
        if kind == SIGNAL {
            self.nat.0.actor.send(Input::Unsupported(link.node()));
        }
    }

    fn needed(&self, link: &PeerConnection) {
        self.nat.0.actor.send(Input::Needed(link.node()));
    }

    fn closed(&self, link: &Arc<PeerConnection>, _closed: &Closed) {
        self.nat.0.relays.lock().remove(&link.id);
    }
}

#[cfg(test)]
mod tests;
