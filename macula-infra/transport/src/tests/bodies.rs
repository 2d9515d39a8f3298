//! Bodies on streams of their own.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::wire::{HeaderFlags, Limits, MessageKind};
use s2n_quic::stream::SendStream;
use tokio::task::JoinHandle;

use crate::harness::{BarePeer, completes, endpoint, endpoint_with, framed};
use crate::lane::{BULK, BodyStreams, BulkError, FrameReader, ReadError, TypedStream};
use crate::memory::{MemoryBudget, MemoryPurpose};
use crate::{CloseCode, Config, EmptyBody, Endpoint, IncomingStreams, PeerHandle, UntypedStream};

const WINDOW: u32 = 65_536;

/// Length of a body that exceeds the send buffer, and takes many windows.
const LONG: usize = 3 << 20;

/// Connection whose acceptor grants each stream a small window.
struct SmallWindows {
    dialler: BarePeer,
    acceptor: Arc<PeerHandle>,
    streams: IncomingStreams,
    _rest: (Endpoint, FrameReader, SendStream),
}

impl SmallWindows {
    async fn connect() -> Self {
        let config = Config { stream_window: WINDOW, ..Config::default() };
        let (endpoint, mut incoming) = endpoint_with(config, 1, 1).await;
        let dialler = BarePeer::dial(2, 1, endpoint.listening()[0]).await;
        let (acceptor, streams, control, out) = incoming.recv().await.unwrap().into_parts();
        Self { dialler, acceptor, streams, _rest: (endpoint, control, out) }
    }

    fn send_body(&self) -> JoinHandle<Result<(), BulkError>> {
        let streams = BodyStreams::new(Arc::clone(&self.dialler.handle));
        tokio::spawn(async move {
            let header = (MessageKind(0x10), HeaderFlags::default(), 7);
            let body = Bytes::from(vec![1; LONG]);
            streams.open().await?.send(header, &EmptyBody {}, body, &Limits::default()).await
        })
    }

    /// Returns true if a long body arrives. Meanwhile, each unread stream uses up its window.
    async fn transfers_body(&mut self) -> bool {
        let _sending = self.send_body();
        let memory = MemoryBudget::default().of_peer(None);
        let receive = async {
            let stream = self.streams.next().await.ok()?.named(Limits::default()).await.ok()?;
            let TypedStream::Bulk(bulk) = stream else { panic!("{stream:?}") };
            let (_about, body) = bulk.about().await.ok()?;
            let purpose = (MemoryPurpose::Body, Duration::ZERO);
            body.read((LONG as u64, LONG), &memory, purpose).await.ok()
        };
        completes(receive).await.is_some_and(|(body, _permit)| body == vec![1; LONG])
    }

    /// Returns the sender of a body that waits for its window, and the unread stream.
    async fn block_body(&mut self) -> (JoinHandle<Result<(), BulkError>>, UntypedStream) {
        let sending = self.send_body();
        let unread = completes(self.streams.next()).await.unwrap();
        assert!(self.transfers_body().await);
        (sending, unread)
    }
}

/// Returns the error of a sender, which must not wait for its own time limit.
async fn error_of(sending: JoinHandle<Result<(), BulkError>>) -> BulkError {
    tokio::time::timeout(Duration::from_secs(15), sending).await.unwrap().unwrap().unwrap_err()
}

#[tokio::test]
async fn body_is_accepted_only_with_announced_length() {
    let (acceptor, mut incoming) = endpoint(1, 1).await;
    let peer = BarePeer::dial(2, 1, acceptor.listening()[0]).await;
    let (_handle, mut streams, _control, _out) = incoming.recv().await.unwrap().into_parts();
    let memory = MemoryBudget::default().of_peer(None);
    for (sent, expected) in [
        ("123", Err(ReadError::Truncated)),
        ("1234", Ok(Bytes::from("1234"))),
        ("12345", Err(ReadError::TooLong { len: 5, max: 4 })),
    ] {
        let mut out = peer.open(framed(&[BULK], MessageKind(0x10), &[])).await;
        let stream = streams.next().await.unwrap().named(Limits::default()).await.unwrap();
        let TypedStream::Bulk(bulk) = stream else { panic!("{stream:?}") };
        let (_about, body) = bulk.about().await.unwrap();
        out.send(sent.into()).await.unwrap();
        out.finish().unwrap();
        let read = body.read((4, 100), &memory, (MemoryPurpose::Body, Duration::ZERO)).await;
        assert_eq!(read.map(|(body, _permit)| body), expected);
        assert_eq!(memory.used(), 0);
    }
}

#[tokio::test]
async fn abort_of_blocked_body_keeps_connection_open() {
    let mut connection = SmallWindows::connect().await;
    let (sending, _unread) = connection.block_body().await;
    sending.abort();
    assert!(sending.await.unwrap_err().is_cancelled());
    assert!(connection.transfers_body().await);
}

#[tokio::test]
async fn refusal_of_blocked_body_stops_sender_and_keeps_connection_open() {
    let mut connection = SmallWindows::connect().await;
    let (sending, unread) = connection.block_body().await;
    drop(unread);
    let error = error_of(sending).await;
    assert!(matches!(error, BulkError::Stopped), "{error:?}");
    assert!(connection.transfers_body().await);
}

#[tokio::test]
async fn blocked_body_fails_when_connection_is_closed() {
    let mut connection = SmallWindows::connect().await;
    let (sending, _unread) = connection.block_body().await;
    connection.acceptor.close(CloseCode::Stopping);
    let error = error_of(sending).await;
    assert!(matches!(error, BulkError::Closed(_)), "{error:?}");
}

#[tokio::test]
async fn blocked_body_fails_when_own_endpoint_is_killed() {
    let mut connection = SmallWindows::connect().await;
    let (sending, _unread) = connection.block_body().await;
    connection.dialler.endpoint.kill_diallers();
    let error = error_of(sending).await;
    assert!(matches!(error, BulkError::Closed(_)), "{error:?}");
}

/// The module `send_windows` can be removed once a new version of s2n-quic fails this test.
#[tokio::test]
async fn library_breaks_flow_control_on_reset_of_stream_with_data_beyond_window() {
    let mut connection = SmallWindows::connect().await;
    let mut blocked = connection.dialler.open(vec![0; LONG].into()).await;
    let _unread = completes(connection.streams.next()).await.unwrap();
    assert!(connection.transfers_body().await);
    blocked.reset(1_u32.into()).unwrap();
    let closed = connection.dialler.closed().await.to_string();
    assert!(closed.contains("FLOW_CONTROL_ERROR"), "{closed}");
}
