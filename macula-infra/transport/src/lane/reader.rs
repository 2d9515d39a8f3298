//! The receiving end of a lane.

use bytes::Bytes;
use macula_core::wire::{Frame, FrameDecoder, HeaderFlags, Limits, MalformedFrame, MessageKind};
use s2n_quic::stream::ReceiveStream;

use crate::close::Closed;

/// Reason why a lane cannot be read any further.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The connection ended.
    #[error(transparent)]
    Closed(#[from] Closed),
    /// The peer reset the stream, for example to abort a long body.
    #[error("the peer has reset the stream")]
    Reset,
    /// The received data is not a valid frame.
    #[error(transparent)]
    Decode(#[from] MalformedFrame),
    /// Unknown stream type.
    #[error("unknown type of stream: {0:#04x}")]
    UnknownLane(u8),
    /// The body exceeds its maximum length.
    #[error("the body has {len} bytes, and must have at most {max}")]
    TooLong {
        /// Length of the body.
        len: u64,
        /// Maximum length.
        max: u64,
    },
    /// The node has no memory for the body.
    #[error("{0}")]
    Overloaded(String),
    /// The peer has stopped sending a long body.
    #[error("the peer stopped sending the body")]
    Silent,
    /// The stream ended before it should.
    #[error("the stream ended too early")]
    Truncated,
}

impl ReadError {
    pub(crate) fn from_quic(error: &s2n_quic::stream::Error) -> Self {
        Closed::from_stream(error).map_or(Self::Reset, Self::Closed)
    }
}

/// Receives the next chunk. `None` after the last one.
pub(crate) async fn receive(stream: &mut ReceiveStream) -> Result<Option<Bytes>, ReadError> {
    stream.receive().await.map_err(|error| ReadError::from_quic(&error))
}

/// Receives all available chunks. Returns their number, and whether more may follow.
pub(super) async fn receive_some(
    stream: &mut ReceiveStream,
    chunks: &mut [Bytes],
) -> Result<(usize, bool), ReadError> {
    stream.receive_vectored(chunks).await.map_err(|error| ReadError::from_quic(&error))
}

/// Reads the frames of a lane.
#[derive(Debug)]
pub struct FrameReader {
    stream: ReceiveStream,
    decoder: FrameDecoder,
}

impl FrameReader {
    /// Returns the reader of a lane whose first bytes have arrived.
    pub(crate) fn new(stream: ReceiveStream, first: Bytes, limits: Limits) -> Self {
        let mut decoder = FrameDecoder::new(limits);
        decoder.push(first);
        Self { stream, decoder }
    }

    /// Returns the next frame. `None` once the peer has finished the lane.
    ///
    /// # Errors
    ///
    /// [`ReadError`]; nothing more can be read after one.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Result<Option<Frame>, ReadError> {
        loop {
            if let Some(frame) = self.decoder.next_frame()? {
                return Ok(Some(frame));
            }

            // The library joins consecutive packets, so one chunk mostly has all that has arrived.
            let Some(chunk) = receive(&mut self.stream).await? else {
                self.decoder.finish()?;
                return Ok(None);
            };
            self.decoder.push(chunk);
        }
    }

    /// Returns a frame that was received together with the last one, if both have the same kind, flags
    /// and id.
    pub fn next_like(&mut self, last: (MessageKind, HeaderFlags, u64)) -> Option<Frame> {
        self.decoder.next_frame_like(last)
    }
}
