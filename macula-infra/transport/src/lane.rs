//! Lanes: long-lived streams of frames, one in each direction and for each kind of traffic.
//!
//! A lane is a unidirectional QUIC stream, opened at first use. Its first byte is the lane number,
//! and frames follow. Streams are independent, so a slow lane does not block others. A body that is
//! too long for a frame gets a stream of its own. That stream begins with the byte [`BULK`] and a
//! frame that describes the body, and ends with the body. Each side sends up to [`BULKS_MAX`] of
//! them at once, and reads each incoming one immediately. The flow-control window of a connection
//! exceeds that of all its streams together, so a long body never blocks a lane.
//!
//! A [`FrameWriter`] appends frames to a bounded buffer. On an idle lane the caller itself passes the
//! buffer to the QUIC stack at once. Under load, when the lane was written to a moment ago, a task
//! at the end of the run queue does so. Frames that arrive meanwhile go along. So there is no delay
//! to configure, and frames that are ready together are written together.

mod bulk;
mod reader;
mod sender;

pub use super::connection::TypedStream;
pub use super::wire::{BULK, Lane};
pub use bulk::{
    BULKS_MAX, BodyInTransit, BodyReader, BodyStreams, BulkError, BulkReader, BulkSender,
};
pub(super) use reader::receive;
pub use reader::{FrameReader, ReadError};
pub use sender::{FrameWriter, SendFrameError};
