//! Datagrams between nodes, and whole connections upon them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use tokio::sync::mpsc;

use super::{DIAL, Datagram, LISTEN, NODES_MAX, Overlay, is_overlay};
use crate::datagrams::{DatagramAddresses, DatagramSocket as _};
use crate::harness::{authority, credentials, frame_of, framed, local_node};
use crate::{Config, Congestion, Endpoint, IncomingConnection, LocalNode, Side, Sockets, kind};

fn node(number: u8) -> NodeId {
    Keypair::from_seed([number; 32]).node_id()
}

#[test]
fn overlay_address_is_derived_from_node_id() {
    let (one, two) = (Overlay::address_of(node(1)), Overlay::address_of(node(2)));
    assert!(is_overlay(one) && is_overlay(two) && one != two);
    assert_eq!(one.to_string(), "[fd6d:6163:756c:e4ea:2b0a:fe2f:d477:d121]:1");
    assert!(!is_overlay("[fd6d:6163:756d::1]:1".parse().unwrap()));
    assert!(!is_overlay("127.0.0.1:1".parse().unwrap()));
}

#[test]
fn overlay_carries_datagrams_to_known_nodes_in_order() {
    let (one, two) = (Overlay::new(node(1)), Overlay::new(node(2)));
    let carried = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&carried);
    one.carry(Box::new(move |datagram| log.lock().unwrap().push(datagram)));
    let to = DatagramAddresses::of(Overlay::address_of(node(2)));
    one.side(Side::Dialler).send_one(to, b"nobody");
    one.know(node(2));
    one.side(Side::Dialler).send_one(to, b"first");
    one.side(Side::Dialler).send_one(to, b"second");
    let carried = std::mem::take(&mut *carried.lock().unwrap());
    assert_eq!(carried.len(), 2);
    for datagram in carried {
        assert_eq!((datagram.node, datagram.from, datagram.to), (node(2), DIAL, LISTEN));
        two.deliver(Datagram { node: node(1), ..datagram });
    }
    two.deliver(Datagram {
        node: node(1),
        from: DIAL,
        to: 7,
        payload: Bytes::from("no such port"),
    });
    let mut received = Vec::new();
    two.side(Side::Acceptor).receive(&mut Vec::new(), &mut |envelope, payload| {
        received.push((envelope.remote, payload.to_vec()));
    });
    let from = (Overlay::address_of(node(1)).ip(), DIAL).into();
    assert_eq!(received, [(from, b"first".to_vec()), (from, b"second".to_vec())]);
    assert!(!two.side(Side::Dialler).receive(&mut Vec::new(), &mut |_, _| {}));
}

/// An endpoint that is on the overlay alone, and what arrives there.
async fn endpoint(seed: u8, overlay: &Overlay) -> (Endpoint, mpsc::Receiver<IncomingConnection>) {
    let config = Config { listen: Vec::new(), ..Config::default() };
    let sockets = Sockets::bind(&config).unwrap();
    sockets.attach(overlay.clone(), true);
    let credentials = credentials(&authority(), seed);
    let me =
        LocalNode { credentials, incarnation: 1, listen: Vec::new(), realm: [0; 32], seed: None };
    Endpoint::start(config, Arc::new(sockets), me).await.unwrap()
}

/// Carries what one sends to the other, all but every `lost`th datagram.
fn wire(from: &Overlay, own: NodeId, to: &Overlay, lost: usize) {
    let (to, count) = (to.clone(), Mutex::new(0_usize));
    from.carry(Box::new(move |datagram| {
        let mut count = count.lock().unwrap();
        *count += 1;
        if !count.is_multiple_of(lost) {
            to.deliver(Datagram { node: own, ..datagram });
        }
    }));
}

#[tokio::test(flavor = "multi_thread")]
async fn overlay_dial_authenticates_peer() {
    let (one, two) = (Overlay::new(node(1)), Overlay::new(node(2)));
    wire(&one, node(1), &two, 20);
    wire(&two, node(2), &one, 20);
    let (dialler, _none) = endpoint(1, &one).await;
    let (_listener, mut arrivals) = endpoint(2, &two).await;
    one.know(node(2));
    let address = Overlay::address_of(node(2));
    let dialled = dialler.dial(address, Some(node(2))).await.unwrap();
    assert_eq!((dialled.opener.node, dialled.opener.address), (node(2), address));
    let arrived = arrivals.recv().await.unwrap();
    assert_eq!((arrived.opener.node, arrived.opener.side), (node(1), Side::Acceptor));
    assert!(is_overlay(arrived.opener.address));
    // Another node at the expected address is detected.
    let refused = dialler.dial(address, Some(node(3))).await;
    assert!(refused.is_err(), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn overlay_dial_fails_without_relay() {
    let one = Overlay::new(node(1));
    let config = Config {
        listen: Vec::new(),
        handshake_timeout: Duration::from_millis(200),
        ..Config::default()
    };
    let sockets = Sockets::bind(&config).unwrap();
    sockets.attach(one.clone(), true);
    let credentials = credentials(&authority(), 1);
    let me =
        LocalNode { credentials, incarnation: 1, listen: Vec::new(), realm: [0; 32], seed: None };
    let (endpoint, _none) = Endpoint::start(config, Arc::new(sockets), me).await.unwrap();
    let dialled = endpoint.dial(Overlay::address_of(node(2)), Some(node(2))).await;
    assert!(dialled.is_err(), "{dialled:?}");
}

#[test]
fn overlay_debug_output_names_own_address() {
    let text = format!("{:?}", Overlay::new(node(1)));
    assert_eq!(text, "Overlay { own: fd6d:6163:756c:e4ea:2b0a:fe2f:d477:d121, .. }");
}

#[test]
fn full_overlay_forgets_its_nodes_only_for_new_one() {
    let (overlay, known) = (Overlay::new(node(1)), node(2));
    for number in (0_u128..).take(NODES_MAX - 1) {
        overlay.0.nodes.insert(number.into(), known);
    }
    for (node, len) in [(known, NODES_MAX), (known, NODES_MAX), (node(3), 1)] {
        overlay.know(node);
        assert_eq!(overlay.0.nodes.len(), len);
    }
}

#[tokio::test]
async fn bbr_delivers_stream_despite_lost_packets() {
    let (one, two) = (Overlay::new(node(1)), Overlay::new(node(2)));
    wire(&one, node(1), &two, 20);
    wire(&two, node(2), &one, 20);
    let start = |seed, overlay| {
        let config = Config { congestion: Congestion::Bbr, ..Config::default() };
        let sockets = Sockets::bind(&config).unwrap();
        sockets.attach(overlay, true);
        Endpoint::start(config, Arc::new(sockets), local_node(seed, 1))
    };
    let (dialler, _none) = start(1, one).await.unwrap();
    let (_listener, mut arrivals) = start(2, two).await.unwrap();
    let dialled = dialler.dial(Overlay::address_of(node(2)), Some(node(2))).await.unwrap();
    let (_handle, _streams, _control, mut out) = dialled.into_parts();
    let (_handle, _streams, mut control, _out) = arrivals.recv().await.unwrap().into_parts();
    for number in 0..10 {
        let body = vec![number; 50_000];
        out.send(framed(&[], kind::PING, &body)).await.unwrap();
        assert_eq!(frame_of(&mut control, kind::PING).await.body, body);
    }
}
