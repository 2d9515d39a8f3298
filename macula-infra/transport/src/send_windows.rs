//! Flow-control windows that the peer grants to the streams of long bodies.
//!
//! If a stream of s2n-quic 1.91 has more data than its window allows, its reset names a final size beyond that window.
//! The peer then closes the connection. So the library is never given data beyond the window, which only its events
//! report.

use s2n_quic::provider::event::events::Frame;
use tokio::sync::watch;

/// Windows of the streams of one connection.
#[derive(Debug)]
pub(super) struct SendWindows {
    /// Window of a new stream, in bytes.
    pub(super) initial: u64,
    /// Id of each tracked stream, and the offset at which its window ends.
    streams: Vec<(u64, watch::Sender<u64>)>,
    /// Is closed when the endpoint is dropped, which ends its connections without an event.
    endpoint: watch::Receiver<()>,
}

impl SendWindows {
    pub(super) fn new(endpoint: watch::Receiver<()>) -> Self {
        Self { initial: 0, streams: Vec::new(), endpoint }
    }

    /// Tracks the window of a stream on which nothing has been sent.
    pub(super) fn track(&mut self, stream: u64) -> SendWindow {
        let (sender, end) = watch::channel(self.initial);
        self.streams.retain(|(_, end)| !end.is_closed());
        self.streams.push((stream, sender));
        SendWindow { end, used: 0, endpoint: self.endpoint.clone() }
    }

    pub(super) fn on_frame_received(&mut self, frame: &Frame) {
        match *frame {
            Frame::MaxStreamData { id, value, .. } => {
                for (_, end) in self.streams.iter().filter(|(stream, _)| *stream == id) {
                    // Frames may arrive out of order.
                    end.send_modify(|end| *end = value.max(*end));
                }
            }
            Frame::StopSending { id, .. } => self.streams.retain(|(stream, _)| *stream != id),
            _ => {}
        }
    }

    pub(super) fn on_connection_closed(&mut self) {
        self.streams.clear();
    }
}

/// Window of one stream.
#[derive(Debug)]
pub(super) struct SendWindow {
    end: watch::Receiver<u64>,
    used: u64,
    endpoint: watch::Receiver<()>,
}

impl SendWindow {
    /// Waits until the window is open, and reserves up to `len` bytes of it. Returns their number.
    ///
    /// A stream that has ended has no limit, so that the next write reports the reason.
    pub(super) async fn reserve(&mut self, len: usize) -> usize {
        let used = self.used;
        let end = tokio::select! {
            biased;
            end = self.end.wait_for(|end| *end > used) => end.map_or(u64::MAX, |end| *end),
            _dropped = self.endpoint.changed() => u64::MAX,
        };
        let len = usize::try_from(end - used).map_or(len, |free| free.min(len));
        self.used += len as u64;
        len
    }
}
