//! Handle to NAT traversal: how this node is reached, and the paths to its peers.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::driver::InputQueue;
use macula_core::identity::NodeId;
use macula_infra_discovery::membership::{Membership, MembershipInternals as _};
use macula_infra_peers::actor_inbox::{ActorSender, AttachGuard};
use macula_infra_peers::link::{ConnId, PeerConnection};
use macula_infra_transport::contact::is_public;
use macula_infra_transport::{Carrier, Side};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::interfaces::InterfaceAddress;
use super::proto::{Input, Link, Route};
use super::status::{PathKind, PeerPath, Reachability, RelayReason};
use crate::relay::Relay;

/// Time after a failed dial from which a member without a connection counts as unreachable. A crashed one has been
/// removed by then.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(8);

/// Time for which a failed dial counts.
const FAILURE_TTL: Duration = Duration::from_secs(300);

/// Times of the consecutive failed dials of a member.
#[derive(Debug, Clone, Copy)]
pub(super) struct FailedDials {
    pub(super) first: Instant,
    pub(super) last: Instant,
}

impl FailedDials {
    pub(super) fn is_recent(&self, now: Instant) -> bool {
        now < self.last + FAILURE_TTL
    }
}

/// Handle to the NAT traversal of one node. Clones share it.
#[derive(derive_more::Debug, Clone)]
#[debug("Nat({:?})", self.reachability().nat)]
pub struct Nat(pub(super) Arc<Shared>);

/// State that outlives the incarnations of the actor.
pub(super) struct Shared {
    pub(super) actor: ActorSender<Input>,
    pub(super) relay: Relay,
    pub(super) membership: Membership,
    /// False for a node whose sockets reach no other machine.
    pub(super) is_enabled: bool,
    /// Connections that the state machine knows.
    links: Mutex<BTreeMap<ConnId, (Link, Weak<PeerConnection>)>>,
    pub(super) reachability: watch::Sender<Reachability>,
    pub(super) interfaces: watch::Sender<Vec<InterfaceAddress>>,
    pub(super) reasons: Mutex<BTreeMap<NodeId, RelayReason>>,
    /// Failed dials of each member since its last connection.
    pub(super) failed: Mutex<BTreeMap<NodeId, FailedDials>>,
    /// Connected peers that have announced to be relays.
    pub(super) relays: Mutex<BTreeMap<ConnId, NodeId>>,
    /// Time at which relays were last asked to notify each member.
    pub(super) introduced: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Nat {
    /// Returns how other nodes reach this one, as far as its peers have shown.
    #[must_use]
    pub fn reachability(&self) -> Reachability {
        self.0.reachability.borrow().clone()
    }

    /// Returns the members that this node has failed to connect to, directly and through relays.
    #[must_use]
    pub fn unreachable(&self) -> Vec<NodeId> {
        let now = TokioClock.now();
        let failed = self.0.failed.lock();
        let lasting = failed
            .iter()
            .filter(|(_, failed)| now >= failed.first + UNREACHABLE_AFTER && failed.is_recent(now));
        lasting.map(|(node, _)| *node).filter(|node| self.0.membership.is_member(*node)).collect()
    }

    /// Returns the path of a connection.
    #[must_use]
    pub fn path(&self, link: &PeerConnection) -> PeerPath {
        let peer = link.peer();
        let relays = &self.0.relay;
        match peer.path.carrier {
            Carrier::Udp => PeerPath { kind: self.direct_kind(link), relay: None, reason: None },
            Carrier::Tcp => {
                PeerPath { kind: PathKind::Tcp, relay: None, reason: Some(RelayReason::UdpBlocked) }
            }
            Carrier::Overlay => {
                let relay = relays.via(peer.node);
                let is_tcp =
                    relay.is_some_and(|relay| relays.carrier_to(relay) == Some(Carrier::Tcp));
                let reason = self.0.reasons.lock().get(&peer.node).copied();
                let usual =
                    if self.0.is_enabled { RelayReason::Idle } else { RelayReason::Disabled };
                PeerPath {
                    kind: if is_tcp { PathKind::RelayedTcp } else { PathKind::RelayedUdp },
                    relay,
                    reason: Some(reason.unwrap_or(usual)),
                }
            }
        }
    }

    fn direct_kind(&self, link: &PeerConnection) -> PathKind {
        let peer = link.peer();
        let is_open = match peer.side {
            Side::Dialler => peer.listen.contains(&peer.address),
            Side::Acceptor => {
                let is_same_family = |own: &SocketAddr| own.is_ipv4() == peer.address.is_ipv4();
                self.0
                    .reachability
                    .borrow()
                    .verified
                    .iter()
                    .copied()
                    .filter(is_same_family)
                    .any(is_public)
            }
        };

        if self.0.interfaces.borrow().iter().any(|own| own.shares_lan(peer.address.ip())) {
            PathKind::Lan
        } else if !is_open && (peer.path.is_punched || self.are_both_behind_nat(peer.node)) {
            PathKind::Punched
        } else {
            PathKind::Direct
        }
    }

    /// Returns true if this node is behind a NAT, and a member needs relays. Their dials can punch a path by chance.
    fn are_both_behind_nat(&self, member: NodeId) -> bool {
        let contact = self.0.membership.contact(member);
        self.0.reachability.borrow().nat.translates()
            && contact.is_some_and(|contact| contact != contact.without_relayed())
    }

    /// Returns a relay that this node has dialled over IPv6, with its address of IPv4.
    pub(super) fn relay_over_ipv6(&self) -> Option<(NodeId, SocketAddr)> {
        let relays = self.0.relays.lock().clone();
        relays.into_iter().find_map(|(conn, relay)| {
            let link = self.connection(conn)?;
            let peer = link.peer();
            if peer.side != Side::Dialler || !peer.address.is_ipv6() {
                return None;
            }

            let announced =
                self.0.membership.contact(relay).into_iter().flat_map(|contact| contact.addresses);
            let mut addresses = peer.listen.iter().copied().chain(announced);
            Some((relay, addresses.find(|address| address.is_ipv4() && is_public(*address))?))
        })
    }

    /// Attaches a new incarnation of the actor, and announces all connections to it.
    pub(super) fn attach(&self, inbox: &InputQueue<Input>) -> AttachGuard<Input> {
        self.0.reasons.lock().clear();
        let links = self.0.links.lock();
        for (conn, (link, connection)) in &*links {
            let current =
                connection.upgrade().and_then(|connection| connection.peer().current_address());
            // QUIC knows a dialled tunnel by an alias, which is no address of the peer.
            let remote =
                if link.route == Route::Tcp { link.remote } else { current.unwrap_or(link.remote) };
            inbox.push_unbounded(Input::Opened { conn: *conn, link: Link { remote, ..*link } });
        }
        self.0.actor.attach(inbox)
    }

    pub(super) fn add(&self, connection: &Arc<PeerConnection>, link: Link) {
        let mut links = self.0.links.lock();
        links.insert(connection.id, (link, Arc::downgrade(connection)));
        self.0.actor.send_unbounded(Input::Opened { conn: connection.id, link });
    }

    pub(super) fn remove(&self, conn: ConnId) {
        let mut links = self.0.links.lock();
        if links.remove(&conn).is_some() {
            self.0.actor.send_unbounded(Input::Closed(conn));
        }
    }

    pub(super) fn connection(&self, conn: ConnId) -> Option<Arc<PeerConnection>> {
        let links = self.0.links.lock();
        let (_link, connection) = links.get(&conn)?;
        connection.upgrade()
    }

    /// Returns the newest relayed connection to a peer, or the newest other one.
    pub(super) fn connection_to(
        &self,
        peer: NodeId,
        is_relayed: bool,
    ) -> Option<Arc<PeerConnection>> {
        let links = self.0.links.lock();
        let fits = |link: &Link| link.peer == peer && (link.route == Route::Relayed) == is_relayed;
        let (_link, connection) = links.values().rev().find(|(link, _)| fits(link))?;
        connection.upgrade()
    }
}

/// Methods of [`Nat`] for Macula's own crates.
#[doc(hidden)]
pub trait NatInternals {
    /// Creates the NAT traversal of a node. `is_enabled` is false if its sockets reach no other machine.
    fn new(relay: Relay, membership: Membership, is_enabled: bool) -> Self;

    /// Forgets the failed dials of a node that has connected, or whose record has changed.
    fn forget_failures(&self, node: NodeId);
}

impl NatInternals for Nat {
    fn new(relay: Relay, membership: Membership, is_enabled: bool) -> Self {
        Self(Arc::new(Shared {
            actor: ActorSender::default(),
            relay,
            membership,
            is_enabled,
            links: Mutex::default(),
            reachability: watch::Sender::default(),
            interfaces: watch::Sender::default(),
            reasons: Mutex::default(),
            failed: Mutex::default(),
            relays: Mutex::default(),
            introduced: Mutex::default(),
        }))
    }

    fn forget_failures(&self, node: NodeId) {
        self.0.failed.lock().remove(&node);
    }
}
