//! Reactions of a node to frames and streams that it does not expect.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::wire::MessageKind;
use macula_infra_peers::harness::{Counts, link_to};
use macula_infra_peers::link::{PeerConnection, ProtocolHandlers};
use macula_infra_transport::harness::{BarePeer, authority, framed, message_of, node_id};
use macula_infra_transport::lane::{BULK, Lane};
use macula_infra_transport::{CloseCode, Closed, Config, EmptyBody, Unsupported, kind};

use crate::stack::tests::{Node, node_with};

pub(crate) async fn lone_node() -> Node {
    node_with(&authority(), 1, Config::default()).await
}

/// Connects a peer to the node, and returns both ends.
pub(crate) async fn linked(node: &Node, seed: u8) -> (BarePeer, Arc<PeerConnection>) {
    link_to(&node.infra.mesh.calling.pool, node.infra.mesh.listening()[0], seed).await
}

#[tokio::test]
async fn link_closes_after_malformed_stream() {
    let node = lone_node().await;
    for (seed, stream) in (2..).zip([None, Some(Lane::Rpc.number()), Some(BULK), Some(0x3f)]) {
        let (mut peer, link) = linked(&node, seed).await;
        let bytes: Bytes = stream.into_iter().chain([0xff; 64]).collect();
        match stream {
            Some(_) => drop(peer.open(bytes).await),
            None => peer.write(bytes).await,
        }
        assert_eq!(peer.closed().await, Closed::There(CloseCode::Protocol), "{stream:?}");
        assert_eq!(link.ended(), Some(Closed::Here(CloseCode::Protocol)));
    }
    node.root.stop().await;
}

#[tokio::test]
async fn link_reports_unknown_frames_and_stays_open() {
    let node = lone_node().await;
    let (mut peer, link) = linked(&node, 2).await;
    // A response to one of these would arrive first.
    for ignored in [kind::PONG, kind::HELLO, kind::WELCOME, kind::TURNED_AWAY, kind::TWIN] {
        peer.send(ignored, &EmptyBody {}).await;
    }
    // The kinds 0x6f and 0x7f belong to relays and to NAT traversal, the others to no service.
    for (stream, unknown) in [
        (None, 0xf0),
        (Some(Lane::Rpc.number()), 0xf1),
        (Some(BULK), 0xf2),
        (None, 0x6f),
        (None, 0x7f),
    ] {
        let bytes = framed(stream.as_slice(), MessageKind(unknown), &[]);
        match stream {
            Some(_) => drop(peer.open(bytes).await),
            None => peer.write(bytes).await,
        }
        let response: Unsupported = message_of(&mut peer.control, kind::UNSUPPORTED).await;
        assert_eq!(response.kind, unknown);
    }
    assert_eq!(link.ended(), None);
    node.root.stop().await;
}

#[tokio::test]
async fn link_stops_body_for_service_without_bodies() {
    let node = lone_node().await;
    let (mut peer, link) = linked(&node, 2).await;
    for service in [0x60, 0x70] {
        peer.send_endless_body(MessageKind(service)).await;
        peer.ping().await;
    }
    assert_eq!((link.ended(), link.memory().used()), (None, 0));
    node.root.stop().await;
}

#[tokio::test]
async fn link_debug_output_names_peer_and_lane() {
    let node = lone_node().await;
    let (_peer, link) = linked(&node, 2).await;
    let (id, address) = (node_id(2), link.peer().address);
    let handle = format!("PeerHandle {{ node: {id:?}, side: Acceptor, address: {address}, .. }}");
    assert_eq!(format!("{:?}", link.peer()), handle);
    assert_eq!(format!("{:?}", link.memory()), format!("PeerMemory {{ peer: Some({id:?}), .. }}"));
    assert_eq!(format!("{:?}", link.lane(Lane::Rpc)), "FrameWriter { lane: Rpc, .. }");
    let handlers = ProtocolHandlers::default().with(Arc::new(Counts::default()));
    assert_eq!(format!("{handlers:?}"), "ProtocolHandlers(1)");
    node.root.stop().await;
}
