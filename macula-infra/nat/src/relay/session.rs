//! Frames of one connection that belong to relaying: requests to a relay, and datagrams.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock, millis};
use macula_core::identity::NodeId;
use macula_core::rate_limit::{TokenBucket, TokenRate};
use macula_core::wire::{Frame, HeaderFlags, MessageKind, from_body};
use macula_infra_peers::access::AuthorizerInternals as _;
use macula_infra_peers::link::{
    ConnectionHandler, PeerConnection, ProtocolHandler, SenderRight, unsupported,
};
use macula_infra_peers::pool::metrics::remembered;
use macula_infra_transport::Closed;
use macula_infra_transport::lane::Lane;
use macula_infra_transport::overlay::is_overlay;
use parking_lot::Mutex;
use serde::Serialize;

use super::client::Input;
use super::handle::Relay;
use super::metrics;
use super::server::{ForwardError, RelayTenant, ReservationRefused};
use super::wire::{
    CARRIED, CARRY, DENIED, Denied, FIRST_KIND, REACHED, RESERVE, RESERVED, Reserved, UNCARRIED,
    Uncarried, decode, encode,
};

/// Audit reason if the receiver has a reservation in another realm than the sender.
const OTHER_REALM: &str = "the receiver's reservation belongs to another realm";

/// Rate limit of notices to a peer that datagrams were not forwarded.
const NOTICES: TokenRate = TokenRate { per_s: 20, burst: 40 };

/// Creates the handlers of connections.
#[derive(Debug, Clone)]
pub struct RelayService(pub Relay);

impl ProtocolHandler for RelayService {
    fn first_kind(&self) -> u8 {
        FIRST_KIND
    }

    fn kinds(&self) -> &'static [(MessageKind, SenderRight)] {
        // A relay serves all realms, and keeps their traffic apart.
        &[
            (RESERVE, SenderRight::Trusted),
            (RESERVED, SenderRight::Trusted),
            (DENIED, SenderRight::Trusted),
            (CARRY, SenderRight::Trusted),
            (CARRIED, SenderRight::Trusted),
            (UNCARRIED, SenderRight::Trusted),
            (REACHED, SenderRight::Trusted),
        ]
    }

    fn open(&self, link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        if is_overlay(link.peer().address) {
            ::metrics::gauge!(metrics::RELAYED).increment(1.0);
        }

        let relays = self.0.places();
        if !relays.is_empty()
            && let Some(record) = self.0.record(&relays)
        {
            Relay::send_record(link, &record);
        }

        let notices = Mutex::new(TokenBucket::full(TokioClock.now(), NOTICES));
        Arc::new(RelayConnection { relay: self.0.clone(), notices })
    }

    fn retain_nodes(&self, is_known: &dyn Fn(NodeId) -> bool) {
        let shared = &self.0.0;
        let mut routes = shared.routes.lock();
        remembered("relay_routes", routes.retain(TokioClock.now(), is_known));
        remembered(
            "overlay",
            shared.overlay.retain(|node| is_known(node) || routes.contains(node)),
        );
    }
}

/// Handler of the relay frames of one connection.
#[derive(Debug)]
struct RelayConnection {
    relay: Relay,
    /// Rate limiter of notices to the peer that datagrams were not forwarded.
    notices: Mutex<TokenBucket>,
}

/// Sends a frame to the peer, unless the queue is full.
fn send<T: Serialize>(link: &PeerConnection, kind: MessageKind, id: u64, body: &T) {
    drop(link.lane(Lane::Relay).send((kind, HeaderFlags::default(), id), body));
}

impl RelayConnection {
    /// Handles the peer's request for a reservation.
    fn reserve(&self, link: &Arc<PeerConnection>, id: u64) {
        // A connection to a node with a reservation is in use, even without traffic.
        drop(link.acquire_for_peer());
        if is_overlay(link.peer().address) {
            // A relayed connection inside a relayed connection would wait for itself.
            return send(link, DENIED, id, &Denied { reason: ReservationRefused::Relayed });
        }

        let now = TokioClock.now();
        let tenant = tenant(link);
        let reserved = self.relay.0.reservations.lock().reserve(now, link.node(), &tenant);
        // Called only to update the gauges.
        self.relay.carried();
        match reserved {
            Ok(lifetime) => {
                let lifetime_ms = millis(lifetime);
                send(link, RESERVED, id, &Reserved { lifetime_ms });
            }
            Err(reason) => send(link, DENIED, id, &Denied { reason }),
        }
    }

    /// Forwards a datagram of the peer.
    fn forward(&self, link: &Arc<PeerConnection>, body: &Bytes) {
        let _in_use = link.acquire_for_peer();
        let Some(datagram) = decode(body) else { return count_refused("malformed") };

        let now = TokioClock.now();
        let from = link.node();
        let tenant = tenant(link);
        let to = datagram.node;
        let shared = &self.relay.0;
        let allowed = shared.reservations.lock().carry(now, (from, &tenant), to, body.len());
        let forwarded = allowed.and_then(|()| {
            let receiver = self.relay.direct(to).ok_or(ForwardError::Absent)?;
            let head = (CARRIED, HeaderFlags::default(), 0);
            match receiver.link().lane(Lane::Relay).send_raw(head, &encode(from, &datagram)) {
                Ok(()) => {
                    let len = u64::try_from(datagram.payload.len()).unwrap_or(0);
                    ::metrics::counter!(metrics::CARRIED).increment(len);
                }
                // The queue is full: the datagram is lost, as on any network.
                Err(_full) => count_refused("full"),
            }
            Ok(())
        });

        let Err(reason) = forwarded else { return };
        count_refused(reason.as_str());
        if self.notices.lock().take(now, NOTICES, 1).is_ok() {
            if shared.reservations.lock().crosses((from, &tenant), to) {
                shared.access.audit_denial(from, "relay", &to.to_string(), OTHER_REALM);
            }
            send(link, UNCARRIED, 0, &Uncarried { node: to, reason });
        }
    }

    /// Handles the report of a relay that it did not forward a datagram of this node.
    fn not_forwarded(&self, relay: NodeId, Uncarried { node, reason }: Uncarried) {
        ::metrics::counter!(metrics::UNCARRIED, "reason" => reason.as_str()).increment(1);
        tracing::debug!(relay = relay.short(), node = node.short(), why = %reason, "relay did not forward a datagram");
        if !reason.is_passing() {
            self.relay.0.routes.lock().refused(TokioClock.now(), node, relay);
        }
    }

    /// Receives a datagram for this node from a relay.
    fn receive(&self, relay: NodeId, body: &Bytes) {
        let shared = &self.relay.0;
        let Some(datagram) = decode(body) else { return count_refused("malformed") };

        let has_reservation = shared.relays.lock().contains(&relay);
        let mut routes = shared.routes.lock();
        // No other relay may deliver datagrams, or it could flood this node with unwanted ones.
        if !has_reservation && !routes.leads(relay, datagram.node) {
            return count_refused("stranger");
        }
        routes.on_received(TokioClock.now(), datagram.node, relay);
        drop(routes);
        shared.overlay.deliver(datagram);
    }
}

fn tenant(link: &PeerConnection) -> RelayTenant {
    RelayTenant::new(Arc::clone(&link.peer().realm), link.peer().uses_realm)
}

fn count_refused(reason: &'static str) {
    ::metrics::counter!(metrics::REFUSED, "reason" => reason).increment(1);
}

impl ConnectionHandler for RelayConnection {
    fn frame(&self, link: &Arc<PeerConnection>, _lane: Lane, frame: Frame) {
        let relay = link.node();
        let shared = &self.relay.0;
        match frame.kind {
            RESERVE => self.reserve(link, frame.id),
            RESERVED => {
                if let Ok(Reserved { lifetime_ms }) = from_body(&frame.body, link.limits()) {
                    let lifetime = Duration::from_millis(lifetime_ms);
                    shared.actor.send(Input::Reserved { relay, lifetime });
                }
            }
            DENIED => {
                let reason = from_body(&frame.body, link.limits());
                let reason = reason
                    .map_or_else(|error| error.to_string(), |Denied { reason }| reason.to_string());
                if link.may_log() {
                    tracing::info!(relay = relay.short(), why = %reason, "relay refused a reservation");
                }
                shared.actor.send(Input::Denied { relay });
            }
            CARRY | CARRIED if is_overlay(link.peer().address) => count_refused("nested"),
            CARRY => self.forward(link, &frame.body),
            CARRIED => self.receive(relay, &frame.body),
            UNCARRIED => {
                if let Ok(uncarried) = from_body(&frame.body, link.limits()) {
                    self.not_forwarded(relay, uncarried);
                }
            }
            REACHED => {
                if let Ok(record) = from_body(&frame.body, link.limits())
                    && let Some(relays) = self.relay.learn(record)
                {
                    // Without the others, the node's record is read again once it is needed.
                    let relays = self.relay.known_entitled(relays);
                    shared.routes.lock().resolved(TokioClock.now(), link.node(), &relays);
                }
            }
            _ => unsupported(link, &frame),
        }
    }

    fn unsupported(&self, link: &Arc<PeerConnection>, kind: MessageKind, _id: u64) {
        if kind == RESERVE {
            self.relay.0.actor.send(Input::Denied { relay: link.node() });
        }
    }

    fn closed(&self, link: &Arc<PeerConnection>, _closed: &Closed) {
        let shared = &self.relay.0;
        let node = link.node();
        let now = TokioClock.now();
        if is_overlay(link.peer().address) {
            ::metrics::gauge!(metrics::RELAYED).decrement(1.0);
        }

        let is_replaced = self.relay.is_connected(node);
        if !is_replaced {
            // If the node has only lost its connection, it reserves again over the next one.
            shared.reservations.lock().lapse(now, node);
        }
        shared.actor.send(Input::Closed { relay: node });

        let mut routes = shared.routes.lock();
        if routes.uses(node) && !is_replaced {
            routes.lost(now, node);
        }
    }
}

#[cfg(test)]
mod tests;
