//! Supervised actor that runs the state machine of NAT traversal and carries out its outputs.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::conditions::ConditionSet;
use macula_core::driver::{Effects, InputQueue, MachineActor, MachineParts, Wake};
use macula_core::identity::NodeId;
use macula_core::path::InvalidId;
use macula_core::random::SeededRng;
use macula_core::rate_limit::{TokenBucket, TokenRate};
use macula_core::supervision::{Start, Worker};
use macula_core::wire::{HeaderFlags, MessageKind};
use macula_infra_discovery::membership::MembershipInternals as _;
use macula_infra_peers::actor_inbox::AttachGuard;
use macula_infra_peers::link::{ConnId, PeerConnection};
use macula_infra_peers::pool::{DialTarget, Pool};
use macula_infra_transport::contact::Contact;
use macula_infra_transport::lane::Lane;
use macula_infra_transport::overlay::Overlay;
use macula_infra_transport::{Endpoint, SocketId, Sockets};
use parking_lot::Mutex;
use ractor::Actor;
use serde::Serialize;
use tokio::task::JoinSet;

use super::client::Nat;
use super::config::Config;
use super::proto::{Input, LocalIdentity, Output, Traversal, UdpPath};
use super::status::RelayReason;
use super::wire::{Probe, ProbeKind, REPORT, Report, SIGNAL, Token};
use super::{interfaces, metrics};

/// Maximum number of queued inputs. Further ones are dropped, as on a lossy network.
const INBOX_LEN_MAX: usize = 8_192;

/// Rate limit of received probes. Anyone can send them, and they must not fill the inbox.
const PROBES: TokenRate = TokenRate { per_s: 2_000, burst: 2_000 };

/// Number of datagrams of one dial-back, since one may be lost.
const DIAL_BACKS: usize = 2;

/// Dependencies of the actor.
#[expect(missing_debug_implementations, reason = "the parts only go to `worker`")]
pub struct NatParts {
    /// Handle that the actor serves.
    pub nat: Nat,
    /// Settings of the service.
    pub config: Config,
    /// Identity of this node in hole punching.
    pub identity: LocalIdentity,
    /// Contact of this node, as its configuration gives it.
    pub contact: Contact,
    /// Connections of this node.
    pub pool: Pool,
    /// Sockets of this node.
    pub sockets: Arc<Sockets>,
    /// Hash of the realm's name.
    pub realm: [u8; 32],
    /// Causes of failures that the health check shows.
    pub conditions: ConditionSet,
}

/// Creates the worker. `entropy` creates the RNG of each incarnation.
///
/// # Errors
///
/// Never: its id is valid.
pub fn worker(
    parts: NatParts,
    entropy: impl Fn() -> SeededRng + Send + Sync + 'static,
) -> Result<Worker<impl Actor<Msg = Wake>>, InvalidId> {
    let actor = parts.nat.0.actor.clone();
    let limit = Mutex::new(TokenBucket::full(TokioClock.now(), PROBES));
    parts.sockets.on_probe(Box::new(move |socket, local, remote, datagram| {
        if let Some(probe) = Probe::decode(datagram)
            && limit.lock().take(TokioClock.now(), PROBES, 1).is_ok()
        {
            actor.send(Input::Probe {
                path: UdpPath { socket: Some(socket), local, remote },
                probe,
            });
        }
    }));

    let parts = Arc::new(parts);
    Worker::with("nat", move |_: &_| {
        let inbox = InputQueue::new(INBOX_LEN_MAX);
        let mut machine = Traversal::new(
            TokioClock.now(),
            parts.identity.clone(),
            parts.config.clone(),
            entropy(),
        );
        machine.resume(TokioClock.now(), parts.nat.reachability());

        let mut effects = NatEffects {
            parts: Arc::clone(&parts),
            tasks: JoinSet::new(),
            sockets: BTreeSet::new(),
            is_active: false,
            _attached: parts.nat.attach(&inbox),
        };

        effects.tasks.spawn(announce(Arc::clone(&parts)));
        #[cfg(feature = "port-mapping")]
        if parts.config.port_mapping {
            effects.tasks.spawn(super::port_mapping::maintain(Arc::clone(&parts)));
        }
        #[cfg(feature = "mdns")]
        if parts.config.mdns {
            effects.tasks.spawn(super::mdns::discover(Arc::clone(&parts)));
        }
        Ok(Start::Run(
            MachineActor::default(),
            MachineParts::new(machine, effects, TokioClock, inbox),
        ))
    })
}

/// Effects of the state machine. Pending ones end with the actor.
pub(crate) struct NatEffects {
    parts: Arc<NatParts>,
    tasks: JoinSet<()>,
    /// Open sockets of port probing.
    sockets: BTreeSet<SocketId>,
    /// True once the interfaces are watched.
    is_active: bool,
    _attached: AttachGuard<Input>,
}

impl Drop for NatEffects {
    fn drop(&mut self) {
        self.close_sockets(self.sockets.clone());
    }
}

impl Effects<Traversal> for NatEffects {
    fn apply(&mut self, _now: Instant, output: Output, inbox: &InputQueue<Input>) {
        while self.tasks.try_join_next().is_some() {}
        let NatParts { nat, pool, .. } = &*self.parts;
        match output {
            Output::Report { conn, report } => send(nat.connection(conn), REPORT, &report),
            Output::AskRelay { peer, report } => {
                let relay = nat
                    .0
                    .relay
                    .via(peer)
                    .filter(|relay| *relay != peer)
                    .and_then(|relay| nat.connection_to(relay, false));
                send(relay, REPORT, &report);
            }
            Output::Signal { peer, signal } => send(nat.connection_to(peer, true), SIGNAL, &signal),
            Output::Probe { path, probe, hops } => self.send_probe(path, probe, hops),
            Output::DialBack { conn, token, to } => self.dial_back(conn, token, to),
            Output::Invite(UdpPath { socket, remote, .. }) => {
                if let (Some(endpoint), Some(socket)) = (self.endpoint(), socket) {
                    endpoint.probes().invite(socket, remote);
                }
            }
            Output::Dial { peer, token, path } => self.dial(peer, token, path, inbox),
            Output::OpenSockets { token, count, to } => {
                let endpoint = self.endpoint();
                let sockets = std::iter::from_fn(|| endpoint.as_ref()?.probes().open(to));
                let sockets: Vec<SocketId> = sockets.take(count).collect();
                self.sockets.extend(&sockets);
                inbox.push_unbounded(Input::SocketsOpened { token, sockets });
            }
            Output::CloseSockets(sockets) => self.close_sockets(sockets),
            Output::Ping(conn) => {
                if let Some(link) = nat.connection(conn) {
                    link.peer().ping();
                }
            }
            Output::Redial(conn) => {
                if let Some(link) = nat.connection(conn) {
                    pool.redial(link.node(), link.peer().address);
                }
            }
            Output::UseIpv4 => {
                if let Some((relay, address)) = nat.relay_over_ipv6() {
                    pool.redial(relay, address);
                }
            }
            Output::Leave(conn) => {
                ::metrics::counter!(metrics::STALLED).increment(1);
                if let Some(link) = nat.connection(conn) {
                    pool.abandon(&link);
                }
            }
            Output::Close(conn) => self.close_for_mtu(conn),
            Output::NetworkChanged => {
                tracing::info!("the network of this node has changed");
                ::metrics::counter!(metrics::CHANGES).increment(1);
                pool.network_changed();
                nat.0.relay.network_changed();
                nat.0.membership.join(Vec::new());
            }
            Output::Reachability(found) => {
                tracing::debug!(?found, "reachability changed");
                nat.0.reachability.send_replace(found);
            }
            Output::Reason { peer, reason } => self.set_reason(peer, reason),
            Output::Ended(result) => {
                let outcome = result.err().map_or("direct", RelayReason::name);
                tracing::debug!(outcome, "hole punching ended");
                ::metrics::counter!(metrics::ATTEMPTS, "outcome" => outcome).increment(1);
            }
        }
    }

    fn observe(&mut self, machine: &Traversal) {
        if machine.is_active() && !self.is_active {
            self.is_active = true;
            self.tasks.spawn(watch_interfaces(Arc::clone(&self.parts)));
        }
    }
}

impl NatEffects {
    fn endpoint(&self) -> Option<Endpoint> {
        self.parts.pool.endpoint().map(|(endpoint, _gone)| endpoint)
    }

    fn send_probe(&self, path: UdpPath, probe: Probe, hops: Option<u8>) {
        let Some(endpoint) = self.endpoint() else { return };
        if let Some(socket) = path.socket.or_else(|| endpoint.probes().socket_for(path.remote)) {
            ::metrics::counter!(metrics::PROBES).increment(1);
            endpoint.probes().send(socket, path.local, path.remote, &probe.encode(), hops);
        }
    }

    /// Dials back from a new socket: the NAT of the peer may be open to all ports that it has used.
    fn dial_back(&self, conn: ConnId, token: Token, to: SocketAddr) {
        let Some(endpoint) = self.endpoint() else { return };
        let mut port = endpoint.probes().second_port(to);
        if to.port() != 0 {
            if let Some(socket) = endpoint.probes().open(to) {
                let path = UdpPath { socket: Some(socket), ..UdpPath::to(to) };
                let probe = Probe { kind: ProbeKind::DialBack, token, nonce: 0 };
                for _ in 0..DIAL_BACKS {
                    self.send_probe(path, probe, None);
                }
                endpoint.probes().close(socket);
            } else {
                // No probe was sent. With a port, the peer would conclude that it cannot be reached.
                port = None;
            }
        }

        send(self.parts.nat.connection(conn), REPORT, &Report::Checked { token, port });
    }

    /// Requests the dial of a punched path. A socket of port probing stays open while the dial waits in the pool.
    fn dial(&mut self, peer: NodeId, token: Token, path: UdpPath, inbox: &InputQueue<Input>) {
        let (Some(endpoint), Some(socket)) = (self.endpoint(), path.socket) else {
            return inbox.push_unbounded(Input::DialFailed(token));
        };

        self.sockets.remove(&socket);
        let pool = self.parts.pool.clone();
        let inbox = inbox.clone();
        drop(tokio::spawn(async move {
            if pool.dial(path.remote, DialTarget::Punched(peer, socket)).await.is_err() {
                endpoint.probes().close(socket);
                inbox.push_unbounded(Input::DialFailed(token));
            }
        }));
    }

    fn close_for_mtu(&self, conn: ConnId) {
        let Some(link) = self.parts.nat.connection(conn) else { return };
        ::metrics::counter!(metrics::STALLED).increment(1);
        if link.may_log() {
            tracing::warn!(
                peer = link.node().short(),
                address = %link.peer().address,
                "closed a connection whose path loses large packets, and will try TCP and relays: raise the MTU of the path to at least 1,280 bytes"
            );
        }
        self.parts.pool.replace(&link, "its path loses large packets");
    }

    fn set_reason(&self, peer: NodeId, reason: Option<RelayReason>) {
        use RelayReason::{Declined, Disabled, UdpBlocked};
        let NatParts { nat, pool, .. } = &*self.parts;
        pool.book().set_can_punch(peer, !matches!(reason, Some(Declined | Disabled | UdpBlocked)));
        match reason {
            Some(reason) => nat.0.reasons.lock().insert(peer, reason),
            None => nat.0.reasons.lock().remove(&peer),
        };
    }

    fn close_sockets(&mut self, sockets: impl IntoIterator<Item = SocketId>) {
        let endpoint = self.endpoint();
        for socket in sockets {
            // The socket of a dial has left the set, and stays open.
            let was_ours = self.sockets.remove(&socket);
            if was_ours && let Some(endpoint) = &endpoint {
                endpoint.probes().close(socket);
            }
        }
    }
}

/// Sends a frame, unless the connection has ended or its queue is full.
fn send<T: Serialize>(link: Option<Arc<PeerConnection>>, kind: MessageKind, body: &T) {
    if let Some(link) = link {
        drop(link.lane(Lane::Control).send((kind, HeaderFlags::default(), 0), body));
    }
}

/// Reports the addresses of this node's sockets whenever they change, and each suspend.
async fn watch_interfaces(parts: Arc<NatParts>) {
    let shared = &parts.nat.0;
    let mut reported = None;
    let watching = interfaces::watch(interfaces::read, |interfaces, has_resumed| {
        let addresses =
            interfaces.iter().filter_map(|interface| parts.sockets.address_at(interface.ip));
        let addresses: Vec<SocketAddr> = addresses.collect();
        shared.interfaces.send_if_modified(|known| {
            let has_changed = *known != interfaces;
            *known = interfaces;
            has_changed
        });

        if reported.as_ref() != Some(&addresses) {
            reported = Some(addresses.clone());
            shared.actor.send_unbounded(Input::Interfaces(addresses));
        } else if has_resumed {
            shared.actor.send_unbounded(Input::Resumed);
        }
    });
    watching.await;
}

/// Reserves at relays while the node needs them, and announces its addresses to the members.
///
/// The relayed address follows the first reservation: a dial before that would lose its first packet.
async fn announce(parts: Arc<NatParts>) {
    let shared = &parts.nat.0;
    let own = &parts.contact;
    let mut reachability = shared.reachability.subscribe();
    let mut reserved = shared.relay.has_reservation();
    let mut is_relayed = false;

    loop {
        let found = reachability.borrow_and_update().clone();
        shared.relay.set_needed(found.needs_relay);
        // Once announced, the relayed address stays between two reservations, as long as relays are needed.
        is_relayed = *reserved.borrow_and_update() || (is_relayed && found.needs_relay);

        let mut addresses = own.addresses.clone();
        let relayed = is_relayed.then(|| Overlay::address_of(own.node));
        for address in relayed.into_iter().chain(found.verified) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        shared.membership.set_addresses(addresses);

        // `parts` keeps both senders alive, so neither wait fails.
        tokio::select! {
            Ok(()) = reachability.changed() => {}
            Ok(()) = reserved.changed() => {}
        }
    }
}

#[cfg(test)]
mod tests;
