//! Bodies that are too long for a frame, each on a stream of its own.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use macula_core::wire::{
    EncodeError, FixedHeader, Frame, FrameDecoder, HEADER_LEN, HeaderFlags, Limits, MessageKind,
    encode_frame,
};
use s2n_quic::stream::{Error as StreamError, ReceiveStream, SendStream};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::reader::{ReadError, receive, receive_some};
use crate::close::{CloseCode, Closed};
use crate::memory::{MemoryPermit, MemoryPurpose, PeerMemory};
use crate::peer::PeerHandle;
use crate::send_windows::SendWindow;
use crate::wire::BULK;

/// Maximum number of long bodies that a side sends at once on a connection.
pub const BULKS_MAX: usize = 8;

/// Maximum number of bytes reserved for a body before they arrive. Reserved memory that is never
/// written costs only address space.
const RESERVED_MAX: usize = 32 * 1024 * 1024;

/// Maximum number of chunks read at once.
const CHUNKS_MAX: usize = 32;

/// Maximum length of a part of a body that the QUIC stack is given at once, in bytes.
const PART_LEN_MAX: usize = 256 * 1024;

/// Maximum time without data of a body until reading is aborted.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time that the peer may take to accept a part of a body, until sending is aborted.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Error code of an aborted stream (RFC 9000, section 20.2).
const ABORTED: u32 = 1;

/// Reason why a long body was not sent.
#[derive(Debug, thiserror::Error)]
pub enum BulkError {
    /// The connection ended.
    #[error(transparent)]
    Closed(#[from] Closed),
    /// The peer does not read the body. The connection stays open.
    #[error("the peer does not read the body")]
    Stopped,
    /// The frame that describes the body cannot be encoded.
    #[error(transparent)]
    Encode(#[from] EncodeError),
}

impl BulkError {
    fn from_quic(error: &StreamError) -> Self {
        Closed::from_stream(error).map_or(Self::Stopped, Self::Closed)
    }
}

/// Opens streams for long bodies: at most [`BULKS_MAX`] at the same time on one connection.
#[derive(Debug)]
pub struct BodyStreams {
    peer: Arc<PeerHandle>,
    permits: Arc<Semaphore>,
}

impl BodyStreams {
    /// Creates the opener of streams to a peer.
    pub fn new(peer: Arc<PeerHandle>) -> Self {
        Self { peer, permits: Arc::new(Semaphore::new(BULKS_MAX)) }
    }

    /// Waits until a body may be sent, and opens a stream for it. Nothing is sent yet.
    ///
    /// # Errors
    ///
    /// The reason why the connection ended.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the next caller may send.
    pub async fn open(&self) -> Result<BulkSender, Closed> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
        let stream = self.peer.open().await?;
        let window = self.peer.send_window(&stream).ok_or(Closed::Here(CloseCode::Dropped))?;
        Ok(BulkSender { stream: ResetOnDrop(Some(stream)), window, _permit: permit })
    }

    /// Sends bytes as they are on a stream of their own, and ends it.
    ///
    /// # Panics
    ///
    /// If the stream cannot be opened or written.
    #[cfg(any(test, feature = "harness"))]
    #[expect(clippy::unwrap_used, reason = "only tests use it")]
    pub async fn send_raw(&self, bytes: &'static [u8]) {
        let mut stream = self.peer.open().await.unwrap();
        stream.send(Bytes::from_static(bytes)).await.unwrap();
        stream.close().await.unwrap();
    }

    /// Returns true if a body can be sent without waiting for others.
    #[must_use]
    pub fn is_free(&self) -> bool {
        self.permits.available_permits() > 0
    }
}

/// Stream for one long body.
#[derive(Debug)]
pub struct BulkSender {
    stream: ResetOnDrop,
    window: SendWindow,
    _permit: Option<OwnedSemaphorePermit>,
}

/// Stream that is reset when dropped. The QUIC library would finish it instead. The peer would then
/// take half a body for a whole one, and the queued data would still be sent.
#[derive(Debug)]
struct ResetOnDrop(Option<SendStream>);

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        if let Some(mut stream) = self.0.take() {
            // A stream that has already ended needs no reset.
            stream.reset(ABORTED.into()).ok();
        }
    }
}

impl BulkSender {
    /// Sends one frame and then a body, and waits until the QUIC stack has accepted it all.
    ///
    /// # Errors
    ///
    /// [`BulkError`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future resets the stream, and the peer discards the body.
    pub async fn send<T: Serialize + ?Sized>(
        self,
        head: (MessageKind, HeaderFlags, u64),
        about: &T,
        body: Bytes,
        limits: &Limits,
    ) -> Result<(), BulkError> {
        self.send_tracked(head, about, body, limits).await.map(drop)
    }

    /// Sends as [`send`](Self::send) does, and returns the means to wait until the body has arrived.
    ///
    /// # Errors
    ///
    /// [`BulkError`].
    ///
    /// # Cancel safety
    ///
    /// As [`send`](Self::send).
    pub async fn send_tracked<T: Serialize + ?Sized>(
        mut self,
        (kind, flags, id): (MessageKind, HeaderFlags, u64),
        about: &T,
        body: Bytes,
        limits: &Limits,
    ) -> Result<BodyInTransit, BulkError> {
        let Some(stream) = &mut self.stream.0 else { return Ok(BodyInTransit(None)) };
        let mut head = BytesMut::from(&[BULK][..]);
        encode_frame(&mut head, kind, flags, id, about, limits)?;

        for mut bytes in [head.freeze(), body] {
            while !bytes.is_empty() {
                let send_part = async {
                    let len = self.window.reserve(PART_LEN_MAX.min(bytes.len())).await;
                    stream.send(bytes.split_to(len)).await
                };
                let sent = tokio::time::timeout(WRITE_TIMEOUT, send_part).await;
                let sent = sent.map_err(|_elapsed| BulkError::Stopped)?;
                sent.map_err(|error| BulkError::from_quic(&error))?;
            }
        }

        stream.finish().map_err(|error| BulkError::from_quic(&error))?;
        Ok(BodyInTransit(self.stream.0.take()))
    }
}

/// Long body that the QUIC stack has accepted. The stack goes on sending it if this is dropped.
#[derive(Debug)]
pub struct BodyInTransit(Option<SendStream>);

impl BodyInTransit {
    /// Waits until the peer has acknowledged the whole body or has stopped its stream, or the connection has ended.
    pub async fn ended(self) {
        if let Some(mut stream) = self.0 {
            stream.close().await.ok();
        }
    }
}

/// Reads a long body.
#[derive(Debug)]
pub struct BulkReader {
    stream: ReceiveStream,
    /// Received bytes that were not read yet.
    chunk: Bytes,
    limits: Limits,
}

impl BulkReader {
    pub(crate) const fn new(stream: ReceiveStream, chunk: Bytes, limits: Limits) -> Self {
        Self { stream, chunk, limits }
    }

    /// Reads the frame that describes the body, and returns it with the reader of the body.
    ///
    /// # Errors
    ///
    /// [`ReadError`], if there is no such frame.
    pub async fn about(mut self) -> Result<(Frame, BodyReader), ReadError> {
        // The frame's header has its length; the body begins right after the frame.
        let mut decoder = FrameDecoder::new(self.limits);
        let header = self.read_exact(HEADER_LEN).await?;
        let len = header.first_chunk().map_or(0, |header| FixedHeader::decode(header).body_len);
        decoder.push(header);

        let frame = match decoder.next_frame()? {
            Some(frame) => frame,
            // The decoder has accepted the length.
            None => {
                decoder.push(self.read_exact(usize::try_from(len).unwrap_or(usize::MAX)).await?);
                decoder.next_frame()?.ok_or(ReadError::Truncated)?
            }
        };
        Ok((frame, BodyReader { stream: self.stream, chunk: self.chunk }))
    }

    async fn read_exact(&mut self, len: usize) -> Result<Bytes, ReadError> {
        let mut bytes = BytesMut::new();
        while bytes.len() < len {
            if self.chunk.is_empty() {
                let chunk = with_read_timeout(receive(&mut self.stream)).await?;
                self.chunk = chunk.ok_or(ReadError::Truncated)?;
            }
            let part = self.chunk.split_to(self.chunk.len().min(len - bytes.len()));
            bytes.extend_from_slice(&part);
        }
        Ok(bytes.freeze())
    }
}

/// Body on a stream of its own.
#[derive(Debug)]
pub struct BodyReader {
    stream: ReceiveStream,
    /// Received bytes of the body.
    chunk: Bytes,
}

impl BodyReader {
    /// Reads a body of announced length, once there is memory for it. The permit has the length of the body.
    ///
    /// At most 32 MiB are reserved ahead of the received data.
    ///
    /// # Errors
    ///
    /// [`ReadError::TooLong`] if the announced length exceeds `len_max`, or the body exceeds the
    /// announced length; [`ReadError::Overloaded`] if there is not enough memory within `wait`;
    /// [`ReadError::Truncated`] if the body is shorter; [`ReadError::Silent`] if no data arrives for
    /// ten seconds. The peer is told to stop sending.
    pub async fn read(
        self,
        (len, len_max): (u64, usize),
        memory: &PeerMemory,
        (purpose, wait): (MemoryPurpose, Duration),
    ) -> Result<(Bytes, MemoryPermit), ReadError> {
        let max = u64::try_from(len_max).unwrap_or(u64::MAX);
        let expected = usize::try_from(len).ok().filter(|expected| *expected <= len_max);
        let expected = expected.ok_or(ReadError::TooLong { len, max })?;

        let permit = memory.take(purpose, expected, wait).await;
        let permit = permit.map_err(|over| ReadError::Overloaded(over.to_string()))?;
        let _receiving = memory.receive();
        Ok((self.read_exact(expected).await?, permit))
    }

    async fn read_exact(mut self, expected: usize) -> Result<Bytes, ReadError> {
        let max = u64::try_from(expected).unwrap_or(u64::MAX);
        let mut body = BytesMut::with_capacity(expected.min(RESERVED_MAX));
        body.extend_from_slice(&self.chunk);

        let mut chunks = [const { Bytes::new() }; CHUNKS_MAX];
        loop {
            let (count, is_open) =
                with_read_timeout(receive_some(&mut self.stream, &mut chunks)).await?;
            for chunk in chunks.iter_mut().take(count).map(std::mem::take) {
                if body.len() + chunk.len() > expected {
                    return Err(ReadError::TooLong { len: max.saturating_add(1), max });
                }
                if body.len() + chunk.len() > body.capacity() {
                    // The buffer doubles, but not beyond the announced length.
                    let missing = expected - body.len();
                    body.reserve(missing.min(body.len().max(RESERVED_MAX)));
                }
                body.extend_from_slice(&chunk);
            }
            if !is_open {
                break;
            }
        }

        if body.len() != expected {
            return Err(ReadError::Truncated);
        }
        Ok(body.freeze())
    }
}

/// Limits the time of a read.
async fn with_read_timeout<T>(
    read: impl Future<Output = Result<T, ReadError>>,
) -> Result<T, ReadError> {
    tokio::time::timeout(READ_TIMEOUT, read).await.unwrap_or(Err(ReadError::Silent))
}
