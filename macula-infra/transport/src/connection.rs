//! Connection after the hello of both sides, and the streams that its peer opens.

use std::sync::Arc;

use macula_core::wire::Limits;
use s2n_quic::connection::{Handle, StreamAcceptor};
use s2n_quic::stream::{ReceiveStream, SendStream};

use super::close::{CloseCode, Closed};
use super::lane::{BulkReader, FrameReader, ReadError, receive};
use super::peer::PeerHandle;
use super::wire::{BULK, Lane};

/// Connection after the hello of both sides.
#[derive(Debug)]
pub struct Connection {
    /// Shared handle of the connection.
    pub opener: Arc<PeerHandle>,
    unaccepted: UnacceptedGuard,
    streams: IncomingStreams,
    /// The peer's control lane, after its hello.
    control: FrameReader,
    control_out: SendStream,
}

/// Guard of a connection that was not accepted yet. When dropped, it tells the peer that nothing
/// was read.
#[derive(Debug)]
struct UnacceptedGuard(Option<Arc<PeerHandle>>);

impl Drop for UnacceptedGuard {
    fn drop(&mut self) {
        if let Some(peer) = &self.0 {
            peer.close(CloseCode::Unread);
        }
    }
}

impl Connection {
    pub(super) fn new(
        peer: PeerHandle,
        streams: IncomingStreams,
        control: FrameReader,
        control_out: SendStream,
    ) -> Self {
        let opener = Arc::new(peer);
        let unaccepted = UnacceptedGuard(Some(Arc::clone(&opener)));
        Self { opener, unaccepted, streams, control, control_out }
    }

    /// Returns the handle, the peer's streams, and both ends of the control lane.
    pub fn into_parts(self) -> (Arc<PeerHandle>, IncomingStreams, FrameReader, SendStream) {
        let Self { opener, mut unaccepted, streams, control, control_out } = self;
        unaccepted.0 = None;
        (opener, streams, control, control_out)
    }
}

/// The streams that the peer opens.
#[derive(Debug)]
pub struct IncomingStreams {
    pub(super) acceptor: StreamAcceptor,
    pub(super) connection: Handle,
}

impl IncomingStreams {
    /// Waits for the next stream that the peer opens.
    ///
    /// # Errors
    ///
    /// The reason why the connection ended.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no stream.
    pub async fn next(&mut self) -> Result<UntypedStream, Closed> {
        let stream = self.acceptor.accept_receive_stream().await;
        match stream.map_err(|error| Closed::from_quic(&error))? {
            Some(stream) => Ok(UntypedStream(stream)),
            // The library also returns `None` for a silent peer. The handle has the actual reason.
            None => Err(match self.connection.ping() {
                Err(error) => Closed::from_quic(&error),
                Ok(()) => Closed::There(CloseCode::Dropped),
            }),
        }
    }
}

/// Incoming stream whose type is not yet read.
#[derive(Debug)]
pub struct UntypedStream(ReceiveStream);

/// Incoming stream of a known type.
#[derive(Debug)]
pub enum TypedStream {
    /// A lane.
    Lane(Lane, FrameReader),
    /// Stream with one long body.
    Bulk(BulkReader),
}

impl UntypedStream {
    /// Waits for the stream's first byte, which is its type.
    ///
    /// # Errors
    ///
    /// As [`FrameReader::next`].
    pub async fn named(mut self, limits: Limits) -> Result<TypedStream, ReadError> {
        let mut chunk = loop {
            let chunk = receive(&mut self.0).await?.ok_or(ReadError::Truncated)?;
            if !chunk.is_empty() {
                break chunk;
            }
        };

        let first = chunk.split_to(1).first().copied().unwrap_or_default();
        if first == BULK {
            return Ok(TypedStream::Bulk(BulkReader::new(self.0, chunk, limits)));
        }
        let lane = Lane::from_number(first).ok_or(ReadError::UnknownLane(first))?;
        Ok(TypedStream::Lane(lane, FrameReader::new(self.0, chunk, limits)))
    }
}
