//! Peers that are not implemented by Macula.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula_core::identity::{Authority, NodeId};
use macula_core::wire::{Frame, HeaderFlags, Limits, MessageKind, from_body, to_body};
use macula_infra_calls::remote::wire::{
    BULK, CALL, CallFailure, CallRequest, FAILURE, REPLY, code,
};
use macula_infra_calls::remote::{
    CallError, CallErrorInternals as _, CallRefusal, Interruption, ReplyTo, Unavailability,
};
use macula_infra_discovery::dht::key::RealmId;
use macula_infra_peers::link::{ConnectionLimits, PeerConnection};
use macula_infra_transport::harness::{authority, credentials};
use macula_infra_transport::kind::{PING, PONG};
use macula_infra_transport::lane::{
    BULK as BULK_STREAM, BULKS_MAX, BodyStreams, FrameReader, FrameWriter, Lane, TypedStream,
};
use macula_infra_transport::{
    self as transport, CloseCode, Closed, EmptyBody, Endpoint, IncomingStreams, LocalNode, Sockets,
    UNSUPPORTED, Unsupported,
};
use serde::Serialize;
use serde_bytes::ByteBuf;
use tokio::task::JoinSet;

use super::{Job, LONG, MIB, hands, serve_zeros, until, zeros};
use crate::stack::Discovery;
use crate::stack::tests::{Node, node_with};

/// A peer that speaks as it likes.
pub(crate) struct Peer {
    pub(crate) node: NodeId,
    _endpoint: Endpoint,
    pub(crate) rpc: FrameWriter,
    pub(crate) bulks: BodyStreams,
    pub(crate) control: FrameReader,
    pub(crate) control_out: FrameWriter,
    streams: IncomingStreams,
}

impl Peer {
    async fn dial(authority: &Authority, node: &Node) -> Self {
        let config = transport::Config {
            listen: Vec::new(),
            stream_window: 64 * 1024,
            ..transport::Config::default()
        };
        let credentials = credentials(authority, 77);
        let node_id = credentials.node();
        let realm = *RealmId::named(&Discovery::default().realm).as_bytes();
        let me = LocalNode { credentials, incarnation: 1, listen: Vec::new(), realm, seed: None };
        let sockets = Arc::new(Sockets::bind(&config).unwrap());
        let (endpoint, _) = Endpoint::start(config, sockets, me).await.unwrap();
        let to = node.infra.mesh.listening()[0];
        let connection = endpoint.dial(to, None).await.unwrap();
        // The node has welcomed the peer, and puts the connection to work a moment later.
        until(|| node.infra.mesh.links().iter().any(|link| link.node() == node_id)).await;
        let (peer, streams, control, control_stream) = connection.into_parts();
        let bulks = BodyStreams::new(Arc::clone(&peer));
        let limits = ConnectionLimits {
            limits: Limits::default(),
            body_len_max: 64 * MIB,
            lane_len_max: 64 * MIB,
            writes_apart: false,
        };
        let stream = Some(control_stream);
        let control_out = FrameWriter::new(Arc::clone(&peer), Lane::Control, limits, stream);
        let rpc = FrameWriter::new(peer, Lane::Rpc, limits, None);
        Self { node: node_id, _endpoint: endpoint, rpc, bulks, control, control_out, streams }
    }

    pub(crate) fn ask<Q: Serialize>(&self, id: u64, to: &str, question: &Q) {
        let body = to_body(question, 1024).unwrap();
        let body = serde_bytes::Bytes::new(&body);
        let call =
            CallRequest { to, within_ms: 60_000, body, bulk_len: None, headers: None, depth: None };
        self.rpc.send((CALL, HeaderFlags::default(), id), &call).unwrap();
    }

    pub(crate) fn send<T: Serialize>(&self, kind: MessageKind, id: u64, body: &T) {
        self.rpc.send((kind, HeaderFlags::default(), id), body).unwrap();
    }

    /// Sends a frame and a body on a stream of their own.
    pub(crate) async fn send_long<T: Serialize>(
        &self,
        kind: MessageKind,
        id: u64,
        about: &T,
        body: &'static [u8],
    ) {
        let stream = self.bulks.open().await.unwrap();
        // The node need not read the body.
        drop(stream.send((kind, BULK, id), about, body.into(), &Limits::default()).await);
    }

    /// The frames on the node's lane for calls.
    pub(crate) async fn answers(&mut self) -> FrameReader {
        let stream = self.streams.next().await.unwrap();
        match stream.named(Limits::default()).await.unwrap() {
            TypedStream::Lane(Lane::Rpc, reader) => reader,
            other => panic!("{other:?}"),
        }
    }
}

/// Starts a node, and a peer that is connected to it.
pub(crate) async fn with_peer() -> (Node, Peer) {
    let config = transport::Config {
        // The default depends on the machine.
        memory_mib_max: 4_096,
        send_buffer: 64 * 1024,
        ..transport::Config::default()
    };
    let node = node_with(&authority(), 1, config).await;
    let peer = Peer::dial(&authority(), &node).await;
    until(|| node.infra.mesh.paths().contains_key(&peer.node)).await;
    (node, peer)
}

/// Returns the next frame of a kind, and skips others.
pub(crate) async fn next(frames: &mut FrameReader, kind: MessageKind) -> Frame {
    loop {
        let frame = tokio::time::timeout(LONG, frames.next()).await.unwrap().unwrap().unwrap();
        if frame.kind == kind {
            return frame;
        }
    }
}

/// Returns the next failure, which has to be that of the request `id`.
pub(super) async fn failure(frames: &mut FrameReader, id: u64) -> CallError {
    let frame = next(frames, FAILURE).await;
    assert_eq!(frame.id, id);
    CallError::from_wire(from_body(&frame.body, &Limits::default()).unwrap(), LONG)
}

/// Returns the error of a call from `node` to a new peer, which drops the connection when it gets
/// the request.
async fn unheard(authority: &Authority, node: &Node, seed: u8) -> CallError {
    let config = transport::Config::default();
    let sockets = Arc::new(Sockets::bind(&config).unwrap());
    let (credentials, listen) = (credentials(authority, seed), sockets.listening());
    let peer = credentials.node();
    let realm = *RealmId::named(&Discovery::default().realm).as_bytes();
    let me = LocalNode { credentials, incarnation: 1, listen: listen.clone(), realm, seed: None };
    let (_endpoint, mut arrivals) = Endpoint::start(config, sockets, me).await.unwrap();
    node.infra.mesh.add_address(peer, listen);
    let counter = node.infra.mesh.remote(peer).handle::<u64, u64>("counter");
    let dropped = async {
        let arrival = arrivals.recv().await.unwrap();
        let is_asked = |link: &Arc<PeerConnection>| link.node() == peer && link.in_flight() > 0;
        until(|| node.infra.mesh.links().iter().any(is_asked)).await;
        drop(arrival);
    };
    let (answer, ()) = tokio::join!(counter.call(&1), dropped);
    answer.unwrap_err()
}

/// A node that stops accepts for a moment longer than it reads.
#[tokio::test(flavor = "multi_thread")]
async fn call_on_unread_connection_is_reported_as_not_handled() {
    let authority = authority();
    let node = node_with(&authority, 1, transport::Config::default()).await;
    let unread = Closed::There(CloseCode::Unread).to_string();
    let unread = CallError::Unavailable(Unavailability::Unreachable(unread));
    // s2n-quic 1.91 omits the close code if a stream is opened while the connection is about to
    // close.
    let lost = Closed::There(CloseCode::Dropped).to_string();
    let lost = CallError::Interrupted(Interruption::ConnectionLost(lost));
    for seed in 70.. {
        let said = unheard(&authority, &node, seed).await;
        assert!(said == unread || (said == lost && seed < 90), "{seed}: {said}");
        if said == unread {
            break;
        }
    }
    node.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_refused_while_too_many_responses_are_unread() {
    let authority = authority();
    let config = transport::Config { body_len_max: 64 * 1024, ..transport::Config::default() };
    let node = node_with(&authority, 1, config).await;
    serve_zeros(&node).await;
    let mut peer = Peer::dial(&authority, &node).await;
    for id in 1..=2_000 {
        peer.ask(id, "make", &(32 * 1024));
    }
    let link = node.infra.mesh.links().pop().unwrap();
    until(|| link.in_flight() > 200).await;
    let (mut answers, mut told) = (peer.answers().await, BTreeMap::new());
    while told.len() < 2_000 {
        let Frame { kind, id, .. } = answers.next().await.unwrap().unwrap();
        assert_eq!(told.insert(id, kind), None, "question {id} was answered twice");
    }
    let count = |wanted| told.values().filter(|kind| **kind == wanted).count();
    assert_eq!(count(REPLY) + count(FAILURE), 2_000);
    assert!(count(REPLY) > 200, "{} answers", count(REPLY));
    assert!(count(FAILURE) > 200, "{} refusals", count(FAILURE));
    until(|| link.in_flight() == 0).await;
    node.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_request_is_not_handled() {
    let authority = authority();
    let node = node_with(&authority, 1, transport::Config::default()).await;
    let (hands, asked) = (hands(&node).await, Arc::new(AtomicU64::new(0)));
    let count = Arc::clone(&asked);
    let late = move |_: ByteBuf, reply: ReplyTo<()>| {
        count.fetch_add(1, Ordering::Relaxed);
        Box::new(move || drop(reply.send(()))) as Job
    };
    node.infra.mesh.register("late", &hands, late).scoped().unwrap().keep();
    let mut peer = Peer::dial(&authority, &node).await;
    let call = CallRequest {
        to: "late",
        within_ms: 0,
        body: serde_bytes::Bytes::new(&[]),
        bulk_len: None,
        headers: None,
        depth: None,
    };
    let body = to_body(&zeros(10), 1024).unwrap();
    let short = CallRequest { body: serde_bytes::Bytes::new(&body), ..call.clone() };
    peer.rpc.send((CALL, HeaderFlags::default(), 1), &short).unwrap();
    let body = to_body(&zeros(MIB), 2 * MIB).unwrap();
    let long = CallRequest { bulk_len: u64::try_from(body.len()).ok(), ..call };
    let stream = peer.bulks.open().await.unwrap();
    // The node need not read it to the end.
    drop(stream.send((CALL, BULK, 2), &long, body, &Limits::default()).await);
    let mut answers = peer.answers().await;
    for _ in 0..2 {
        let frame = answers.next().await.unwrap().unwrap();
        assert_eq!(frame.kind, FAILURE, "{frame:?}");
        let failure: CallFailure = from_body(&frame.body, &Limits::default()).unwrap();
        assert_eq!(failure.code, code::EXPIRED);
    }
    assert_eq!(asked.load(Ordering::Relaxed), 0);
    node.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_is_notified_when_request_expires() {
    let authority = authority();
    let node = node_with(&authority, 1, transport::Config::default()).await;
    let mut peer = Peer::dial(&authority, &node).await;
    // Long enough to reach the handler, and it waits until it is over.
    let body = to_body(&(), 16).unwrap();
    let body = serde_bytes::Bytes::new(&body);
    let call = CallRequest {
        to: "slow",
        within_ms: 300,
        body,
        bulk_len: None,
        headers: None,
        depth: None,
    };
    peer.rpc.send((CALL, HeaderFlags::default(), 1), &call).unwrap();
    let frame = peer.answers().await.next().await.unwrap().unwrap();
    let failure: CallFailure = from_body(&frame.body, &Limits::default()).unwrap();
    assert_eq!((frame.kind, failure.code.as_str()), (FAILURE, code::EXPIRED));
    node.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn call_fails_as_busy_and_unsent_when_lane_is_full() {
    let authority = authority();
    let config = || transport::Config {
        lane_len_max: 64 * 1024,
        send_buffer: 64 * 1024,
        ..transport::Config::default()
    };
    let one = node_with(&authority, 1, config()).await;
    let peer = Peer::dial(&authority, &one).await;
    let remote = one.infra.mesh.remote(peer.node);
    let deaf = remote.handle::<ByteBuf, ()>("deaf");
    // The peer reads none of its lanes.
    let mut waiting = JoinSet::new();
    let link = one.infra.mesh.links().pop().unwrap();
    for _ in 0..64 {
        let deaf = deaf.clone();
        waiting.spawn(async move { deaf.timeout(LONG).call(&zeros(32 * 1024)).await });
    }
    // Frames under way to the peer may still free capacity.
    let mut full = 0;
    until(|| {
        full = if link.lane(Lane::Rpc).has_room() { 0 } else { full + 1 };
        full > 100
    })
    .await;
    let busy = |answer: Result<(), CallError>| {
        let error = answer.unwrap_err();
        assert!(matches!(error, CallError::Refused(CallRefusal::Busy(_))), "{error:?}");
        assert!(!error.may_have_run());
    };
    busy(deaf.timeout(LONG).try_call(&zeros(1)).await);
    busy(deaf.timeout(Duration::from_millis(50)).call(&zeros(1)).await);
    let mut long = JoinSet::new();
    for _ in 0..BULKS_MAX {
        let deaf = deaf.clone();
        long.spawn(async move { deaf.timeout(LONG).call(&zeros(4 * MIB)).await });
    }
    until(|| !link.bulks().is_free()).await;
    busy(deaf.timeout(LONG).try_call(&zeros(4 * MIB)).await);
    busy(deaf.timeout(Duration::from_millis(50)).call(&zeros(4 * MIB)).await);
    drop((waiting, long));
    one.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_notice_ends_only_matching_call() {
    let authority = authority();
    let one = node_with(&authority, 1, transport::Config::default()).await;
    let mut peer = Peer::dial(&authority, &one).await;
    let asked = one.infra.mesh.remote(peer.node).handle::<(), u8>("any");
    let call = || {
        let asked = asked.clone();
        tokio::spawn(async move { asked.timeout(LONG).call(&()).await })
    };
    let unsupported = |peer: &Peer, kind, id| {
        let head = (UNSUPPORTED, HeaderFlags::default(), id);
        peer.control_out.send(head, &Unsupported { kind }).unwrap();
    };
    let first = call();
    let mut asks = peer.answers().await;
    let id = asks.next().await.unwrap().unwrap().id;
    // A frame of another service with the same id, and an answer of the peer's own numbers.
    unsupported(&peer, 0x20, id);
    unsupported(&peer, REPLY.0, id);
    peer.control_out.send((PING, HeaderFlags::default(), 9), &EmptyBody {}).unwrap();
    next(&mut peer.control, PONG).await;
    peer.rpc.send((REPLY, HeaderFlags::default(), id), &7_u8).unwrap();
    assert_eq!(first.await.unwrap(), Ok(7));
    let second = call();
    let id = asks.next().await.unwrap().unwrap().id;
    unsupported(&peer, CALL.0, id);
    let answer = second.await.unwrap();
    assert!(matches!(answer, Err(CallError::Unsupported(_))), "{answer:?}");
    // The node reports the kind of a frame that it does not know.
    peer.rpc.send((MessageKind(0x9f), HeaderFlags::default(), 5), &EmptyBody {}).unwrap();
    // Its membership sends on the same lane.
    let told = next(&mut peer.control, UNSUPPORTED).await;
    let body: Unsupported = from_body(&told.body, &Limits::default()).unwrap();
    assert_eq!((told.id, body.kind), (5, 0x9f));
    one.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_stream_header_does_not_affect_connection() {
    let authority = authority();
    let node = node_with(&authority, 1, transport::Config::default()).await;
    serve_zeros(&node).await;
    let mut peer = Peer::dial(&authority, &node).await;
    for bytes in [&b""[..], &[BULK_STREAM], &[BULK_STREAM, 0, 0, 0]] {
        peer.bulks.send_raw(bytes).await;
    }
    peer.control_out.send((PING, HeaderFlags::default(), 9), &EmptyBody {}).unwrap();
    next(&mut peer.control, PONG).await;
    peer.ask(1, "make", &1);
    assert_eq!(peer.answers().await.next().await.unwrap().unwrap().kind, REPLY);
    assert_eq!(node.infra.mesh.links().pop().unwrap().ended(), None);
    node.root.stop().await;
}
