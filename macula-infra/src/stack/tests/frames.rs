//! Bare frames of ports: responses, refusals, limits, and peers of earlier releases.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, Caller, FramePriority, RequestClient, RequestHandler};
use macula_infra_peers::harness::until;
use macula_infra_transport::harness::{BarePeer, completes, frame_of, node_id};
use macula_infra_transport::lane::Lane;
use macula_infra_transport::{CloseCode, Unsupported, kind};

use super::Node;
use super::frame_rights::{PeerStanding, connect, reporting_node};
use super::link::{linked, lone_node};
use super::names::{stop, three};
use crate::frames::wire::{DECLINED, NOTICE, PortFrame, REQUEST};

const FRAMES: &str = "macula/frames";

/// Port that returns the sender and the frame, declines, panics, or never responds.
#[derive(Debug, Default)]
struct FramePort {
    received: AtomicUsize,
    /// Each handler that has not ended holds a reference.
    running: Arc<()>,
}

impl FramePort {
    fn serve_on(node: &Node) -> Arc<Self> {
        let port = Arc::<Self>::default();
        node.infra.mesh.serve_port(FRAMES, port.clone()).unwrap().keep();
        port
    }

    fn received(&self) -> usize {
        self.received.load(Ordering::Relaxed)
    }

    fn running(&self) -> usize {
        Arc::strong_count(&self.running) - 1
    }
}

impl RequestHandler for FramePort {
    fn serve(&self, _from: NodeId, _request: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        Box::pin(async { Err("the port takes only frames".to_owned()) })
    }

    fn serve_frame(&self, caller: Caller, frame: Bytes) -> BoxedFuture<'static, Option<Vec<u8>>> {
        self.received.fetch_add(1, Ordering::Relaxed);
        let running = Arc::clone(&self.running);
        Box::pin(async move {
            let _running = running;
            match frame.as_ref() {
                b"no" => None,
                b"panic" => panic!("as it was told to"),
                b"never" => std::future::pending().await,
                _ => Some([caller.node().as_bytes(), frame.as_ref()].concat()),
            }
        })
    }
}

async fn assert_declined(peer: &mut BarePeer) {
    frame_of(&mut peer.control, DECLINED).await;
}

async fn exchange(from: &Node, to: NodeId, request: &[u8]) -> Option<Bytes> {
    let client = from.infra.mesh.port_client(FRAMES);
    completes(client.exchange_frame(to, request, FramePriority::Normal)).await
}

#[tokio::test]
async fn frame_gets_its_response_or_none_and_waits_for_no_other() {
    let [one, two, three] = three().await;
    let (from, to) = (one.infra.mesh.node(), two.infra.mesh.node());
    let client = one.infra.mesh.port_client(FRAMES);
    until(|| one.infra.mesh.calling.pool.try_acquire(to).is_some()).await;
    assert_eq!(exchange(&one, to, b"early").await, None, "the port is not served yet");

    let port = Arc::<FramePort>::default();
    let registration = two.infra.mesh.serve_port(FRAMES, port.clone()).unwrap();
    let mut never = client.exchange_frame(to, b"never", FramePriority::Normal);
    assert!(futures_util::poll!(&mut never).is_pending());
    for declined in [&b"no"[..], b"panic", &vec![7; 100_000]] {
        assert_eq!(exchange(&one, to, declined).await, None);
    }
    for priority in [FramePriority::Normal, FramePriority::Urgent] {
        let response = completes(client.exchange_frame(to, b"echo", priority)).await;
        assert_eq!(response.unwrap(), [from.as_bytes().as_slice(), b"echo"].concat());
    }
    assert_eq!(exchange(&one, node_id(77), b"echo").await, None, "a frame dials no node");

    assert_eq!(port.running(), 1);
    drop(never);
    until(|| port.running() == 0).await;

    let before = port.received();
    assert!(client.post_frame(to, b"notice"));
    until(|| port.received() > before).await;

    drop(registration);
    assert_eq!(exchange(&one, to, b"echo").await, None, "the port is withdrawn");
    stop([one, two, three]).await;
}

#[tokio::test]
async fn peer_of_earlier_release_gets_one_frame_on_each_connection() {
    let node = lone_node().await;
    let (mut peer, link) = linked(&node, 2).await;
    let client = node.infra.mesh.port_client(FRAMES);
    assert!(!client.post_frame(link.node(), b"notice"), "the notice would be lost");

    let report = async {
        frame_of(&mut peer.lane(Lane::Rpc).await, REQUEST).await;
        peer.send(kind::UNSUPPORTED, &Unsupported { kind: REQUEST.0 }).await;
    };
    assert_eq!(tokio::join!(exchange(&node, link.node(), b"first"), report).0, None);

    // The peer would not respond to another frame.
    assert_eq!(exchange(&node, link.node(), b"second").await, None);
    assert!(!client.post_frame(link.node(), b"notice"));
    node.root.stop().await;
}

#[tokio::test]
async fn open_frames_are_limited_and_end_with_their_connection() {
    let node = reporting_node().await;
    let port = FramePort::serve_on(&node);
    let (mut peer, link) = connect(&node, 2, PeerStanding::Member).await;
    for _ in 0..300 {
        peer.send(REQUEST, &PortFrame { to: FRAMES, body: b"never" }).await;
    }
    assert_declined(&mut peer).await;
    until(|| port.received() == 300 && port.running() <= 256).await;
    assert!(link.memory().used() >= port.running() * 4_096);

    let end = async {
        frame_of(&mut peer.lane(Lane::Rpc).await, REQUEST).await;
        link.close(CloseCode::Done);
    };
    assert_eq!(tokio::join!(exchange(&node, link.node(), b"unanswered"), end).0, None);
    until(|| port.running() == 0 && link.memory().used() == 0).await;
    node.root.stop().await;
}

#[tokio::test]
async fn bare_frame_reaches_no_port_without_right_to_its_name() {
    let node = reporting_node().await;
    let port = FramePort::serve_on(&node);
    for (seed, standing) in [(2, PeerStanding::Untrusted), (3, PeerStanding::OtherRealm)] {
        let (mut peer, link) = connect(&node, seed, standing).await;
        for kind in [NOTICE, REQUEST] {
            peer.send(kind, &PortFrame { to: FRAMES, body: b"echo" }).await;
        }
        assert_declined(&mut peer).await;
        assert_eq!((port.received(), link.memory().used()), (0, 0), "{standing:?}");
    }
    node.root.stop().await;
}
