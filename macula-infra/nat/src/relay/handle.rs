//! Handle to relaying: it sends datagrams through relays, and knows the relays of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::metrics::gauge_value;
use macula_core::wire::{HeaderFlags, Limits, MessageKind, from_body, to_body};
use macula_infra_discovery::dht::validation::space;
use macula_infra_discovery::dht::{Dht, DhtInternals as _, RELAY};
use macula_infra_peers::access::{
    Action, Authorizer, AuthorizerInternals as _, ProtectedResource, RuleEffect, Verdict,
};
use macula_infra_peers::actor_inbox::ActorSender;
use macula_infra_peers::entitlement::may_provide;
use macula_infra_peers::link::{ConnectionGuard, PeerConnection};
use macula_infra_peers::outbound::{FrameSender, OutgoingFrame};
use macula_infra_peers::pool::{Pool, ProtectReason};
use macula_infra_transport::Carrier;
use macula_infra_transport::contact::Contact;
use macula_infra_transport::lane::Lane;
use macula_infra_transport::overlay::{Datagram, Overlay, is_overlay};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::client::Input;
use super::config::Config;
use super::metrics;
use super::routes::{RELAYS_MAX, RelayRoute, RouteTable};
use super::server::ReservationTable;
use super::wire::{CARRY, REACHED, RECORD_LEN_MAX, ReachabilityRecord, encode};

/// Maximum number of nodes whose records are read concurrently.
const LOOKUPS_MAX: usize = 256;

/// Maximum number of datagrams for one node that wait for its record.
const WAITING_MAX: usize = 16;

/// Time after which a second search for a record starts, if datagrams wait for the first.
const SECOND_SEARCH_DELAY: Duration = Duration::from_secs(1);

/// Key in the DHT under which relays are found.
pub(super) const KEY: &[u8] = b"relay";

/// Maximum number of relays that a search returns.
const FOUND_MAX: usize = 64;

/// Name of relays in access rules.
pub(super) const SERVICE: ProtectedResource<'static> = ProtectedResource::Dotted(RELAY);

/// Handle to relaying, from one node. Clones share it.
#[derive(derive_more::Debug, Clone)]
#[debug("Relay {{ relays: {:?}, .. }}", self.0.relays.lock().len())]
pub struct Relay(pub(super) Arc<Shared>);

/// State that outlives the incarnations of the actor.
pub(super) struct Shared {
    pub(super) overlay: Overlay,
    /// Connections to other nodes. They need handlers of this service, so they are set later.
    frames: RwLock<Option<FrameSender>>,
    pub(super) dht: Dht,
    pub(super) access: Authorizer,
    pub(super) config: Config,
    pub(super) actor: ActorSender<Input>,
    pub(super) reservations: Mutex<ReservationTable>,
    pub(super) routes: Mutex<RouteTable>,
    /// Relays at which this node has a reservation.
    pub(super) relays: Mutex<BTreeSet<NodeId>>,
    pub(super) has_reservation: watch::Sender<bool>,
    /// True if the node listens, or advertises an address.
    has_address: bool,
    /// True while the node knows that some peers cannot dial it.
    is_needed: AtomicBool,
    /// Datagrams for nodes whose records are being read.
    waiting: Mutex<BTreeMap<NodeId, Vec<Datagram>>>,
}

/// Load of a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardingStats {
    /// Number of nodes that have a reservation.
    pub reservations: usize,
    /// Number of pairs of nodes that communicate.
    pub circuits: usize,
}

impl Relay {
    fn pool(&self) -> Option<Pool> {
        self.0.frames.read().as_ref().map(|frames| frames.pool().clone())
    }

    /// Returns the direct connection to a node, if there is one. Datagrams are not forwarded over
    /// relayed connections: two QUIC endpoints of this node would wait for each other.
    pub(super) fn direct(&self, node: NodeId) -> Option<ConnectionGuard> {
        let acquired = self.pool()?.try_acquire(node);
        acquired.filter(|acquired| !is_overlay(acquired.link().peer().address))
    }

    /// Returns true if there is a direct connection to a node that accepts new operations.
    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        let links = self.pool().map(|pool| pool.links()).unwrap_or_default();
        links.iter().any(|link| {
            link.node() == node && !link.is_draining() && !is_overlay(link.peer().address)
        })
    }

    /// Returns true if the access rules deny nothing, so that all members may call each other.
    pub(crate) fn has_unrestricted_mesh(&self) -> bool {
        let set = self.0.access.rules();
        let mut effects = set.rules.iter().map(|rule| rule.effect).chain([set.default]);
        effects.all(|effect| effect == RuleEffect::Allow)
    }

    /// Returns true if the access rules are known to allow a node to be a relay.
    pub(crate) fn is_entitled(&self, node: NodeId) -> bool {
        self.0.access.verdict(node, Action::Advertise, SERVICE) == Verdict::Allowed
    }

    /// Reports a connected peer that may be a relay, and has announced to be one.
    pub(crate) fn on_announced(&self, peer: NodeId) {
        self.0.actor.send(Input::Offered(peer));
    }

    /// Returns true if this node relays datagrams between two nodes.
    pub(crate) fn has_circuit(&self, one: NodeId, other: NodeId) -> bool {
        self.0.reservations.lock().has_circuit(TokioClock.now(), one, other)
    }

    /// Reports that the network of this node has changed.
    pub(crate) fn network_changed(&self) {
        self.0.actor.send(Input::NetworkChanged);
    }

    /// Reports whether some peers cannot dial this node.
    pub(crate) fn set_needed(&self, is_needed: bool) {
        if self.0.is_needed.swap(is_needed, Ordering::Relaxed) != is_needed {
            self.0.actor.send_unbounded(Input::Want(self.reservations_wanted()));
        }
    }

    /// Subscribes to whether this node has a reservation.
    pub(crate) fn has_reservation(&self) -> watch::Receiver<bool> {
        self.0.has_reservation.subscribe()
    }

    /// Returns the network of the connection to a relay.
    pub(crate) fn carrier_to(&self, relay: NodeId) -> Option<Carrier> {
        self.direct(relay).map(|acquired| acquired.link().peer().path.carrier)
    }

    /// Returns the other relays of the mesh that the access rules allow. `None` if the search has failed.
    pub(crate) async fn find(&self) -> Option<Vec<NodeId>> {
        let found = self.0.dht.entry(space::RELAY, KEY).providers(FOUND_MAX).await;
        let found =
            found.inspect_err(|error| tracing::debug!(%error, "relay lookup failed")).ok()?;
        let nodes = found.providers.into_iter().map(|relay| relay.provider().node());
        Some(self.entitled(nodes.filter(|node| *node != self.0.access.node()).collect()).await)
    }

    /// Protects the connection to a relay, or ends the protection.
    pub(super) fn protect(&self, relay: NodeId, is_protected: bool) {
        let Some(pool) = self.pool() else { return };
        if is_protected {
            pool.protect(relay, ProtectReason::Relay);
        } else {
            pool.release(relay, ProtectReason::Relay);
        }
    }

    /// Sends a frame to a relay, and dials it if necessary.
    pub(crate) fn send_frame(
        &self,
        relay: NodeId,
        kind: MessageKind,
        body: Bytes,
        unsent: Box<dyn FnOnce() + Send>,
    ) {
        let Some(frames) = self.0.frames.read().clone() else { return unsent() };
        let to = Contact::new(relay, frames.pool().book().addresses(relay));
        frames.send(
            &to,
            OutgoingFrame { lane: Lane::Relay, kind, id: 0, body, content: None, unsent },
        );
    }

    /// Returns the relays at which this node has a reservation.
    #[must_use]
    pub fn places(&self) -> Vec<NodeId> {
        self.0.relays.lock().iter().copied().collect()
    }

    /// Returns the relay through which this node sends datagrams to another, if there is one.
    #[must_use]
    pub fn via(&self, node: NodeId) -> Option<NodeId> {
        self.0.routes.lock().over(node)
    }

    /// Returns the load of this node as a relay, and updates the gauges.
    pub fn carried(&self) -> ForwardingStats {
        let mut table = self.0.reservations.lock();
        table.expire(TokioClock.now());
        let reservations = table.reservations();
        let circuits = table.circuits();
        drop(table);
        ::metrics::gauge!(metrics::RESERVATIONS).set(gauge_value(reservations));
        ::metrics::gauge!(metrics::CIRCUITS).set(gauge_value(circuits));
        ForwardingStats { reservations, circuits }
    }

    /// Sends a datagram of this node through relays. Reads the record of the receiver if necessary.
    fn send_packet(&self, datagram: Datagram) {
        let RelayRoute { over: relays, asks: is_lookup_due, waits } = self.route(datagram.node);
        for relay in relays {
            self.send(relay, &datagram);
        }
        if is_lookup_due || waits {
            self.look_up(datagram.node, waits.then_some(datagram), is_lookup_due);
        }
    }

    fn route(&self, node: NodeId) -> RelayRoute {
        let relays = self.0.relays.lock();
        self.0.routes.lock().way(TokioClock.now(), node, &relays)
    }

    fn send(&self, relay: NodeId, datagram: &Datagram) {
        let Some(pool) = self.pool() else { return };
        let body = encode(datagram.node, datagram);
        if let Some(acquired) = pool.try_acquire(relay) {
            let link = acquired.link();
            if is_overlay(link.peer().address) {
                return self.0.routes.lock().lost(TokioClock.now(), relay);
            }
            // If the queue is full, the datagram is lost.
            drop(link.lane(Lane::Relay).send_raw((CARRY, HeaderFlags::default(), 0), &body));
            return;
        }

        let sender = self.clone();
        let unsent = Box::new(move || sender.0.routes.lock().lost(TokioClock.now(), relay));
        self.send_frame(relay, CARRY, body, unsent);
    }

    /// Reads the record of a node if that is due, and then sends the datagrams that wait for it.
    fn look_up(&self, node: NodeId, datagram: Option<Datagram>, is_due: bool) {
        let mut lookups = self.0.waiting.lock();
        if let Some(waiting) = lookups.get_mut(&node) {
            if waiting.len() < WAITING_MAX {
                waiting.extend(datagram);
            }
            return;
        }
        if !is_due || lookups.len() >= LOOKUPS_MAX {
            return;
        }

        // The search may ask the node itself, which responds only once the datagram has arrived.
        let takes_any = datagram.is_some();
        lookups.insert(node, datagram.into_iter().collect());
        drop(lookups);

        let lookup = RelayLookup { relay: self.clone(), node };
        drop(tokio::spawn(async move {
            if let Some(relays) = lookup.relay.search_record(node, takes_any).await {
                lookup.relay.0.routes.lock().resolved(TokioClock.now(), node, &relays);
            }
            // The drop sends the waiting datagrams, or loses them.
            drop(lookup);
        }));
    }

    /// Returns the relays in the record of a node, from the faster of two searches if any record is enough.
    ///
    /// A search does not repeat a request that was lost with the last connection to a peer. The search may then
    /// wait only for the node itself, whose dial needs the record.
    async fn search_record(&self, node: NodeId, takes_any: bool) -> Option<Vec<NodeId>> {
        let second = async {
            tokio::time::sleep(SECOND_SEARCH_DELAY).await;
            self.reached(node, takes_any).await
        };
        tokio::select! {
            biased;
            relays = self.reached(node, takes_any) => relays,
            Some(relays) = second, if takes_any => Some(relays),
        }
    }

    /// Returns the relays that the access rules allow. Connects to those whose roles matter.
    pub(super) async fn entitled(&self, relays: Vec<NodeId>) -> Vec<NodeId> {
        let Some(pool) = self.pool() else { return Vec::new() };
        let access = &self.0.access;
        let pool = &pool;
        let allowed = relays.into_iter().map(|relay| async move {
            may_provide(access, pool, relay, SERVICE).await.then_some(relay)
        });
        join_all(allowed).await.into_iter().flatten().collect()
    }

    /// Returns the relays that the access rules are known to allow.
    pub(super) fn known_entitled(&self, mut relays: Vec<NodeId>) -> Vec<NodeId> {
        relays.retain(|relay| self.is_entitled(*relay));
        relays
    }

    /// Stores the addresses of the relays in a record, and returns their ids.
    pub(super) fn learn(&self, record: ReachabilityRecord) -> Option<Vec<NodeId>> {
        let pool = self.pool()?;
        let relays = record.relays.into_iter().filter(|relay| relay.node != pool.node());
        let learn = |relay: Contact| {
            pool.add_hint(relay.node, &relay.addresses);
            relay.node
        };
        Some(relays.take(RELAYS_MAX).map(learn).collect())
    }

    /// Sends the current relays of this node to a node that is connected through relays. The
    /// receiver then need not read the record when relays fail.
    pub(super) fn send_record(link: &PeerConnection, record: &Bytes) {
        if is_overlay(link.peer().address) {
            // If the queue is full, the node can still read the record.
            drop(link.lane(Lane::Relay).send_raw((REACHED, HeaderFlags::default(), 0), record));
        }
    }

    /// Sends the current relays to all nodes that are connected through relays.
    pub(super) fn broadcast_record(&self, record: &Bytes) {
        let links = self.pool().map(|pool| pool.links()).unwrap_or_default();
        for link in &links {
            Self::send_record(link, record);
        }
    }

    /// Returns the record that lists the relays of this node.
    pub(super) fn record(&self, relays: &[NodeId]) -> Option<Bytes> {
        let pool = self.pool()?;
        let contact = |relay: &NodeId| Contact::new(*relay, pool.book().addresses(*relay));
        let record = ReachabilityRecord { relays: relays.iter().map(contact).collect() };
        let body = to_body(&record, RECORD_LEN_MAX);
        body.inspect_err(|error| tracing::error!(%error, "failed to encode the relay record")).ok()
    }
}

/// Methods of [`Relay`] for Macula's own crates.
#[doc(hidden)]
pub trait RelayInternals {
    /// Creates the relaying of a node. `has_address` is true if the node listens, or advertises an address.
    fn new(
        overlay: Overlay,
        dht: Dht,
        access: Authorizer,
        config: Config,
        has_address: bool,
    ) -> Self;

    /// Sets the connection pool.
    fn connect(&self, pool: Pool);

    /// Removes the connection pool. The pool refers to this relay, so both would outlive the node.
    fn disconnect(&self);

    /// Reports a new node, or new addresses of one.
    fn on_mesh_change(&self);

    /// Returns the number of relays at which this node should have a reservation now.
    fn reservations_wanted(&self) -> usize;

    /// Returns true if this node is a relay.
    fn serves(&self) -> bool;

    /// Reports the departure of a node.
    fn gone(&self, node: NodeId);

    /// Returns the relays that a node lists in its DHT record: the newest one, or any that is found first.
    fn reached(
        &self,
        node: NodeId,
        takes_any: bool,
    ) -> impl Future<Output = Option<Vec<NodeId>>> + Send;
}

impl RelayInternals for Relay {
    fn new(
        overlay: Overlay,
        dht: Dht,
        access: Authorizer,
        config: Config,
        has_address: bool,
    ) -> Self {
        let relay = Self(Arc::new(Shared {
            overlay,
            frames: RwLock::default(),
            dht,
            access,
            config,
            actor: ActorSender::default(),
            reservations: Mutex::new(ReservationTable::new(config.gives)),
            routes: Mutex::default(),
            relays: Mutex::default(),
            has_reservation: watch::Sender::default(),
            has_address,
            is_needed: AtomicBool::new(false),
            waiting: Mutex::default(),
        }));
        #[cfg(any(test, feature = "turmoil"))]
        relay.0.routes.lock().plant(config.bug);

        let shared = Arc::downgrade(&relay.0);
        relay.0.overlay.carry(Box::new(move |datagram| {
            if let Some(shared) = shared.upgrade() {
                Self(shared).send_packet(datagram);
            }
        }));
        relay
    }

    fn connect(&self, pool: Pool) {
        *self.0.frames.write() = Some(FrameSender::new(pool));
    }

    fn disconnect(&self) {
        *self.0.frames.write() = None;
    }

    fn on_mesh_change(&self) {
        self.0.actor.send(Input::Changed);
    }

    fn reservations_wanted(&self) -> usize {
        self.0
            .config
            .reservations_wanted(self.0.has_address && !self.0.is_needed.load(Ordering::Relaxed))
    }

    fn serves(&self) -> bool {
        self.0.config.gives.serve
    }

    fn gone(&self, node: NodeId) {
        self.0.actor.send(Input::Lost { relay: node });
        self.0.routes.lock().lost(TokioClock.now(), node);
    }

    async fn reached(&self, node: NodeId, takes_any: bool) -> Option<Vec<NodeId>> {
        let found = if takes_any {
            self.0.dht.get_any(space::NODE, node.as_bytes()).await
        } else {
            self.0.dht.entry(space::NODE, node.as_bytes()).fresh().get().await
        };
        let found = found.inspect_err(|error| {
            tracing::debug!(node = node.short(), %error, "failed to look up the relays of a node");
        });

        let record = found.ok()?.record?;
        let limits = Limits::for_body(RECORD_LEN_MAX);
        let relays = self.learn(from_body(&record.record().value, &limits).ok()?)?;
        Some(self.entitled(relays).await)
    }
}

/// Record that is being read. Its end, for whatever reason, releases the waiting datagrams.
struct RelayLookup {
    relay: Relay,
    node: NodeId,
}

impl Drop for RelayLookup {
    fn drop(&mut self) {
        let waiting = self.relay.0.waiting.lock().remove(&self.node).unwrap_or_default();
        for datagram in waiting {
            for relay in self.relay.route(self.node).over {
                self.relay.send(relay, &datagram);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use macula_infra_transport::harness::node_id;
    use macula_infra_transport::overlay::Datagram;

    use super::WAITING_MAX;
    use crate::tests::lone_node;

    #[tokio::test]
    async fn only_first_datagrams_wait_for_record_of_their_receiver() {
        let (node, relay) = lone_node().await;
        let receiver = node_id(2);
        let datagram = |from| Datagram { node: receiver, from, to: 1, payload: Bytes::new() };
        let sent: Vec<Datagram> = (0..100).map(datagram).collect();

        // The look-up cannot end before this task yields.
        for datagram in &sent {
            relay.send_packet(datagram.clone());
        }

        assert_eq!(relay.0.waiting.lock()[&receiver], sent[..WAITING_MAX]);
        node.root.stop().await;
    }
}
