//! Decoding of frames from a stream of chunks.

use bytes::{Buf as _, Bytes, BytesMut};

use super::error::MalformedFrame;
use super::frame::{FixedHeader, Frame, HEADER_LEN, HeaderFlags, MessageKind, VERSION};
use super::limits::Limits;

/// Decoder that extracts frames from a stream of chunks.
///
/// The body of a frame within one chunk is a slice of it. A frame over several chunks is assembled
/// in one buffer, whose length is checked against [`Limits::frame_len_max`] before it is allocated.
/// Between frames a decoder holds no heap memory.
///
/// If all frames are taken out before the next chunk is pushed, the decoder holds at most the
/// newest chunk, or the beginning of one frame.
///
/// # After an error
///
/// The start of the next frame is unknown. The decoder releases its memory, ignores further chunks,
/// and always returns the same error.
#[derive(derive_more::Debug)]
#[debug("FrameDecoder {{ buffered: {}, failed: {failed:?}, .. }}", chunk.len() + partial.len())]
pub struct FrameDecoder {
    limits: Limits,
    /// Rest of the newest chunk.
    pub(super) chunk: Bytes,
    /// The beginning of a frame that goes on in the chunk.
    pub(super) partial: BytesMut,
    failed: Option<MalformedFrame>,
}

impl FrameDecoder {
    /// Creates a decoder at the beginning of a stream, without an allocation.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self { limits, chunk: Bytes::new(), partial: BytesMut::new(), failed: None }
    }

    /// Takes the next chunk, of any length.
    ///
    /// The rest of the last chunk is copied, so take all frames out first. A decoder that has
    /// failed drops the chunk.
    pub fn push(&mut self, chunk: Bytes) {
        if self.failed.is_some() {
            return;
        }
        self.partial.extend_from_slice(&self.chunk);
        self.chunk = chunk;
    }

    /// Returns the next frame, or `None` until more chunks arrive.
    ///
    /// An unknown kind is no error.
    ///
    /// # Errors
    ///
    /// [`MalformedFrame::Version`] and [`MalformedFrame::TooLong`], as soon as the header is
    /// complete. Later calls return the same error.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, MalformedFrame> {
        if let Some(failed) = &self.failed {
            return Err(failed.clone());
        }
        self.read().inspect_err(|error| {
            self.failed = Some(error.clone());
            self.chunk = Bytes::new();
            self.partial = BytesMut::new();
        })
    }

    /// Returns the next frame if it is complete in the newest chunk, and has the same kind, flags and id
    /// as another one.
    pub fn next_frame_like(&mut self, other: (MessageKind, HeaderFlags, u64)) -> Option<Frame> {
        if !self.partial.is_empty() {
            return None;
        }

        let header = FixedHeader::decode(self.chunk.first_chunk::<HEADER_LEN>()?);
        let is_like = (header.kind, header.flags, header.id) == other;
        if !is_like || self.chunk.len() < frame_len(&header) {
            return None;
        }

        // An error is returned again by the next call of `next_frame`.
        self.next_frame().ok().flatten()
    }

    /// Checks that the stream may end here, once all frames are taken out.
    ///
    /// # Errors
    ///
    /// [`MalformedFrame::Truncated`] in the middle of a frame, or the error that made the decoder
    /// fail.
    pub fn finish(&self) -> Result<(), MalformedFrame> {
        if let Some(failed) = &self.failed {
            return Err(failed.clone());
        }
        let held = self.partial.len() + self.chunk.len();
        if held == 0 {
            return Ok(());
        }

        // The header may begin in the buffer and continue in the chunk.
        let mut start = [0_u8; HEADER_LEN];
        let bytes = self.partial.iter().chain(&self.chunk);
        for (to, from) in start.iter_mut().zip(bytes) {
            *to = *from;
        }
        let whole =
            if held < HEADER_LEN { HEADER_LEN } else { frame_len(&FixedHeader::decode(&start)) };
        Err(MalformedFrame::Truncated { missing: whole.saturating_sub(held) })
    }

    /// Reads the next frame from the buffer, or from the chunk if the buffer is empty.
    fn read(&mut self) -> Result<Option<Frame>, MalformedFrame> {
        if self.partial.is_empty() {
            if self.chunk.is_empty() {
                return Ok(None);
            }
            // A frame that is complete in the chunk is a slice of it.
            if let Some(bytes) = self.chunk.first_chunk::<HEADER_LEN>() {
                let header = self.decode_header(bytes)?;
                let len = frame_len(&header);
                if self.chunk.len() >= len {
                    return Ok(Some(build_frame(&header, self.chunk.split_to(len))));
                }
                self.partial.reserve(len);
            }
        }

        // Any other frame is assembled in the buffer: first the header, which has the length.
        self.fill(HEADER_LEN);
        let Some(bytes) = self.partial.first_chunk::<HEADER_LEN>() else {
            return Ok(None);
        };

        let header = self.decode_header(bytes)?;
        let len = frame_len(&header);
        self.fill(len);
        let frame = match self.partial.len() {
            held if held < len => return Ok(None),
            // The frame takes the buffer with it, so that a stream between frames has none.
            held if held == len => std::mem::take(&mut self.partial),
            _ => self.partial.split_to(len),
        };
        Ok(Some(build_frame(&header, frame.freeze())))
    }

    /// Moves bytes from the chunk to the buffer, until the buffer has `len` bytes.
    fn fill(&mut self, len: usize) {
        let missing = len.saturating_sub(self.partial.len());
        self.partial.reserve(missing);
        let bytes = self.chunk.split_to(missing.min(self.chunk.len()));
        self.partial.extend_from_slice(&bytes);
    }

    fn decode_header(&self, bytes: &[u8; HEADER_LEN]) -> Result<FixedHeader, MalformedFrame> {
        let header = FixedHeader::decode(bytes);
        if header.version != VERSION {
            return Err(MalformedFrame::Version { found: header.version });
        }

        let max = self.limits.frame_len_max;
        let len = usize::try_from(header.body_len).unwrap_or(usize::MAX);
        if len > max {
            return Err(MalformedFrame::TooLong { len, max });
        }
        Ok(header)
    }
}

/// Returns the length of a frame with its header, in bytes.
fn frame_len(header: &FixedHeader) -> usize {
    usize::try_from(header.body_len).unwrap_or(usize::MAX).saturating_add(HEADER_LEN)
}

/// Creates a frame from its bytes. An empty body is no slice, which would keep its chunk in memory.
fn build_frame(header: &FixedHeader, mut bytes: Bytes) -> Frame {
    bytes.advance(HEADER_LEN);
    let body = if bytes.is_empty() { Bytes::new() } else { bytes };
    Frame { kind: header.kind, flags: header.flags, id: header.id, body }
}
