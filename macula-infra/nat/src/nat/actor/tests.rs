//! Effects of the state machine's outputs on a node, and the inputs that its sockets and its clock cause.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, RuntimeClock, TokioClock};
use macula_core::conditions::ConditionSet;
use macula_core::driver::{Effects as _, InputQueue};
use macula_core::random::SeededRng;
use macula_core::settings::{HOUR, secs};
use macula_infra_discovery::harness::dht_of;
use macula_infra_discovery::membership::{self, Membership, MembershipInternals as _};
use macula_infra_peers::harness::{PoolNode, PoolNodeParts, REALM, linked, until};
use macula_infra_peers::link::{PeerConnection, ProtocolHandlers};
use macula_infra_transport::contact::Contact;
use macula_infra_transport::harness::node_id;
use macula_infra_transport::overlay::Overlay;
use macula_infra_transport::{Closed, SocketId};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{NatEffects, NatParts, watch_interfaces, worker};
use crate::nat::proto::{Input, Link, LocalIdentity, Output, Route, UdpPath};
use crate::nat::wire::{Probe, ProbeKind, Token};
use crate::nat::{Config, Nat, NatInternals as _};
use crate::relay::{self, Relay, RelayInternals as _};

/// Starts a node on loopback, and returns it with the parts of an actor that does not run.
async fn start_node() -> (PoolNode, NatParts) {
    let parts = PoolNodeParts::new(1);
    let (own, sockets) = (parts.credentials.node(), Arc::clone(&parts.sockets));
    let (overlay, access) = (Overlay::new(own), parts.access.clone());
    let relay = Relay::new(overlay, dht_of(&parts), access, relay::Config::default(), true);
    let members =
        Membership::new(parts.credentials.clone(), Vec::new(), &membership::Config::default());
    let node = parts.start(ProtocolHandlers::default()).await;

    let parts = NatParts {
        nat: Nat::new(relay, members, true),
        config: Config::default(),
        identity: LocalIdentity {
            node: own,
            secret: [1; 32].into(),
            advertised: Vec::new(),
            is_relay: false,
        },
        contact: Contact::new(own, node.listening()),
        pool: node.pool.clone(),
        sockets,
        realm: REALM,
        conditions: ConditionSet::default(),
    };
    (node, parts)
}

fn effects_of(parts: NatParts, inbox: &InputQueue<Input>) -> NatEffects {
    NatEffects {
        _attached: parts.nat.attach(inbox),
        parts: Arc::new(parts),
        tasks: JoinSet::new(),
        sockets: BTreeSet::new(),
        is_active: false,
    }
}

/// Announces a connection to the state machine, which the session does not do on loopback.
fn add(nat: &Nat, link: &Arc<PeerConnection>) {
    let peer = link.peer();
    nat.add(
        link,
        Link { peer: peer.node, side: peer.side, remote: peer.address, route: Route::Punched },
    );
}

#[tokio::test]
async fn nat_reports_removed_connection_once_and_ignores_late_outputs_about_it() {
    let ((node, parts), inbox) = (start_node().await, InputQueue::new(8));
    let (mut peer, link) = linked(&node, 2).await;
    let nat = parts.nat.clone();
    let mut effects = effects_of(parts, &inbox);

    add(&nat, &link);
    nat.remove(link.id);
    nat.remove(link.id);
    assert_eq!(inbox.len(), 2, "one input opens the connection, and one closes it");

    let conn = link.id;
    for output in
        [Output::Ping(conn), Output::Redial(conn), Output::Leave(conn), Output::Close(conn)]
    {
        effects.apply(TokioClock.now(), output, &inbox);
    }
    peer.ping().await;
    assert_eq!((link.is_draining(), link.ended()), (false, None));
    node.root.stop().await;
}

#[tokio::test]
async fn connection_with_low_mtu_is_closed_even_if_log_limit_is_reached() {
    let ((node, parts), inbox) = (start_node().await, InputQueue::new(8));
    let (_peer, link) = linked(&node, 2).await;
    add(&parts.nat, &link);
    while link.may_log() {}

    effects_of(parts, &inbox).apply(TokioClock.now(), Output::Close(link.id), &inbox);

    assert_eq!(link.ended(), Some(Closed::Other("its path loses large packets".to_owned())));
    node.root.stop().await;
}

#[tokio::test]
async fn dial_of_punched_path_fails_without_its_socket() {
    let ((node, parts), inbox) = (start_node().await, InputQueue::new(8));
    let mut effects = effects_of(parts, &inbox);
    let remote = UdpSocket::bind("127.0.0.1:0").unwrap();
    let unbound = UdpPath::to(remote.local_addr().unwrap());
    let closed = UdpPath { socket: Some(SocketId(u64::MAX)), ..unbound };
    let dial = |path| Output::Dial { peer: node_id(2), token: Token(7), path };

    effects.apply(TokioClock.now(), Output::Invite(unbound), &inbox);
    effects.apply(TokioClock.now(), dial(unbound), &inbox);
    assert_eq!(inbox.len(), 1);

    effects.apply(TokioClock.now(), dial(closed), &inbox);
    until(|| inbox.len() == 2).await;
    assert!(node.pool.links().is_empty());
    node.root.stop().await;
}

#[tokio::test]
async fn truncated_probe_does_not_reach_state_machine() {
    let ((node, parts), inbox) = (start_node().await, InputQueue::new(8));
    let _attached = parts.nat.attach(&inbox);
    let _not_started = worker(parts, SeededRng::from_process).unwrap();
    let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
    let probe = Probe { kind: ProbeKind::Ping, token: Token(7), nonce: 0 }.encode();

    sender.send_to(&probe[..probe.len() - 1], node.listening()[0]).unwrap();
    sender.send_to(&probe, node.listening()[0]).unwrap();

    until(|| !inbox.is_empty()).await;
    node.root.stop().await;
    assert_eq!(inbox.len(), 1);
}

#[tokio::test]
async fn suspend_reaches_state_machine_although_addresses_are_unchanged() {
    let ((node, parts), inbox) = (start_node().await, InputQueue::new(8));
    let _attached = parts.nat.attach(&inbox);
    node.root.stop().await;

    tokio::time::pause();
    let wall_time = Arc::new(Mutex::new(Duration::ZERO));
    let shown = Arc::clone(&wall_time);
    let _clock = RuntimeClock::set(move |_system| *shown.lock());
    let mut watching = pin!(watch_interfaces(Arc::new(parts)));

    timeout(secs(1), &mut watching).await.unwrap_err();
    assert_eq!(inbox.len(), 1, "only the first reading is reported");

    *wall_time.lock() += HOUR;
    timeout(secs(1), &mut watching).await.unwrap_err();
    assert_eq!(inbox.len(), 2);
}
