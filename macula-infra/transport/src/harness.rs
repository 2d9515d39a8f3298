//! Credentials and endpoints for tests, and a peer whose frames a test writes by hand.

#![expect(clippy::unwrap_used, missing_debug_implementations, reason = "only tests use it")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use macula_core::identity::{Authority, Keypair, NodeId, Validity};
use macula_core::wire::{Frame, HeaderFlags, Limits, MessageKind, encode_raw, from_body, to_body};
use s2n_quic::stream::SendStream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc::Receiver;

use super::lane::{BULK, FrameReader, Lane, TypedStream};
use super::tls::{Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust};
use super::{
    Closed, Config, Connection, EmptyBody, Endpoint, IncomingStreams, LocalNode, PeerHandle,
    Sockets, kind,
};

pub const NOW: Duration = Duration::from_secs(1_800_000_000);

pub fn authority() -> Authority {
    let valid = Validity::from_now(NOW, Duration::from_secs(86_400));
    Authority::with_key("home", Keypair::from_seed([99; 32]), valid).unwrap()
}

pub fn credentials(authority: &Authority, seed: u8) -> Credentials {
    credentials_with(authority, seed, &[])
}

pub fn credentials_with(authority: &Authority, seed: u8, roles: &[&str]) -> Credentials {
    credentials_of(&[authority], authority, seed, roles)
}

/// Of a node that one authority vouches for, and that believes several.
pub fn believing(believed: &[&Authority], authority: &Authority, seed: u8) -> Credentials {
    credentials_of(believed, authority, seed, &[])
}

pub fn credentials_of(
    believed: &[&Authority],
    authority: &Authority,
    seed: u8,
    roles: &[&str],
) -> Credentials {
    let key = Keypair::from_seed([seed; 32]);
    let valid = Validity::from_now(NOW, Duration::from_secs(3_600));
    let certificate = authority.issue(key.node_id(), valid, roles).unwrap();
    let authorities = believed.iter().map(|authority| authority.certificate().clone()).collect();
    let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
    let showing = KeyAndChain { key, chain: vec![certificate] };
    Credentials::new(&showing, trust, Enforcement::Enforce, || NOW).unwrap()
}

pub fn node_id(seed: u8) -> NodeId {
    Keypair::from_seed([seed; 32]).node_id()
}

/// Fails the test if the future hangs.
pub async fn completes<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("the test hangs")
}

pub fn local_node(seed: u8, incarnation: u64) -> LocalNode {
    let credentials = credentials(&authority(), seed);
    LocalNode { credentials, incarnation, listen: Vec::new(), realm: [0; 32], seed: None }
}

pub async fn endpoint(seed: u8, incarnation: u64) -> (Endpoint, Receiver<Connection>) {
    endpoint_with(Config::default(), seed, incarnation).await
}

pub async fn endpoint_with(
    config: Config,
    seed: u8,
    incarnation: u64,
) -> (Endpoint, Receiver<Connection>) {
    let config = Config { handshake_timeout: Duration::from_secs(60), ..config };
    let sockets = Arc::new(Sockets::bind(&config).unwrap());
    let me = LocalNode { listen: sockets.listening(), ..local_node(seed, incarnation) };
    Endpoint::start(config, sockets, me).await.unwrap()
}

/// Returns the prefix, followed by a frame with the id 7.
pub fn framed(prefix: &[u8], kind: MessageKind, body: &[u8]) -> Bytes {
    let mut bytes = BytesMut::from(prefix);
    encode_raw(&mut bytes, kind, HeaderFlags::default(), 7, body, &Limits::default()).unwrap();
    bytes.freeze()
}

/// Skips frames up to one of this kind.
pub async fn frame_of(lane: &mut FrameReader, kind: MessageKind) -> Frame {
    loop {
        let frame = completes(lane.next()).await.unwrap().unwrap();
        if frame.kind == kind {
            return frame;
        }
    }
}

pub async fn message_of<T: DeserializeOwned>(lane: &mut FrameReader, kind: MessageKind) -> T {
    from_body(&frame_of(lane, kind).await.body, &Limits::default()).unwrap()
}

/// Verified connection without services.
pub struct BarePeer {
    pub control: FrameReader,
    pub(crate) control_out: SendStream,
    pub(crate) handle: Arc<PeerHandle>,
    pub(crate) streams: IncomingStreams,
    #[cfg_attr(
        not(test),
        expect(dead_code, reason = "the connection lasts as long as its endpoint")
    )]
    pub(crate) endpoint: Endpoint,
}

impl BarePeer {
    pub async fn dial(seed: u8, incarnation: u64, address: SocketAddr) -> Self {
        Self::dial_from(endpoint(seed, incarnation).await.0, address).await
    }

    pub async fn dial_from(endpoint: Endpoint, address: SocketAddr) -> Self {
        let (handle, streams, control, control_out) =
            endpoint.dial(address, None).await.unwrap().into_parts();
        Self { control, control_out, handle, streams, endpoint }
    }

    /// Writes to the control lane.
    pub async fn write(&mut self, bytes: Bytes) {
        self.control_out.send(bytes).await.unwrap();
    }

    pub async fn send(&mut self, kind: MessageKind, body: &impl Serialize) {
        self.write(framed(&[], kind, &to_body(body, 4_096).unwrap())).await;
    }

    /// Waits until the node has handled all earlier frames of the control lane.
    pub async fn ping(&mut self) {
        self.send(kind::PING, &EmptyBody {}).await;
        assert_eq!(frame_of(&mut self.control, kind::PONG).await.id, 7);
    }

    /// Opens a stream with these bytes. The stream ends when it is dropped.
    pub async fn open(&self, bytes: Bytes) -> SendStream {
        let mut stream = self.handle.open().await.unwrap();
        stream.send(bytes).await.unwrap();
        stream
    }

    /// Sends a body until the node stops its stream.
    pub async fn send_endless_body(&self, kind: MessageKind) {
        let mut stream = self.open(framed(&[BULK], kind, &[])).await;
        completes(async { while stream.send(vec![0; 8_192].into()).await.is_ok() {} }).await;
    }

    /// Waits until the node opens this lane.
    pub async fn lane(&mut self, lane: Lane) -> FrameReader {
        loop {
            let stream = completes(self.streams.next()).await.unwrap();
            match stream.named(Limits::default()).await.unwrap() {
                TypedStream::Lane(found, reader) if found == lane => return reader,
                _ => {}
            }
        }
    }

    pub async fn closed(&mut self) -> Closed {
        loop {
            if let Err(closed) = completes(self.streams.next()).await {
                return closed;
            }
        }
    }
}
