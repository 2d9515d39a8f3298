//! Frames that this node sends on one connection, until their responses.

use std::collections::BTreeMap;

use bytes::Bytes;
use macula_core::network::FramePriority;
use macula_core::wire::HeaderFlags;
use macula_infra_peers::link::PeerConnection;
use macula_infra_transport::lane::{FrameWriter, Lane};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::wire::{CANCEL, NOTICE, PortFrame, REQUEST};

/// Maximum length of an urgent request, in bytes. A longer one would delay the other frames of the control lane.
const URGENT_LEN_MAX: usize = 4 << 10;

/// Sender of the frames of one connection.
#[derive(Debug, Default)]
pub(crate) struct OutboundFrames(Mutex<OutboundFrameState>);

#[derive(Debug, Default)]
struct OutboundFrameState {
    support: FrameSupport,
    last_id: u64,
    /// Requests without a response. Each belongs to a future, which removes it when it is dropped.
    pending: BTreeMap<u64, oneshot::Sender<Bytes>>,
}

/// Knowledge of whether the peer takes frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum FrameSupport {
    #[default]
    Unknown,
    /// The peer has sent a frame itself.
    Confirmed,
    /// The peer runs an earlier release, or the connection has ended.
    Absent,
}

impl OutboundFrameState {
    fn confirm_support(&mut self) {
        if self.support == FrameSupport::Unknown {
            self.support = FrameSupport::Confirmed;
        }
    }
}

impl OutboundFrames {
    /// Sends a request, and waits for its response. Returns `None` if none will come.
    pub(crate) async fn exchange(
        &self,
        link: &PeerConnection,
        request: PortFrame<'_>,
        priority: FramePriority,
    ) -> Option<Bytes> {
        let is_urgent = priority == FramePriority::Urgent && request.body.len() <= URGENT_LEN_MAX;
        let lane = link.lane(if is_urgent { Lane::Control } else { Lane::Rpc });

        let (responder, response) = oneshot::channel();
        let id = self.expect(responder)?;
        if lane.send((REQUEST, HeaderFlags::default(), id), &request).is_err() {
            self.0.lock().pending.remove(&id);
            return None;
        }

        let _pending = PendingFrame { frames: self, lane, id };
        response.await.ok()
    }

    /// Sends a notice, and returns true if it did. The sender would not learn of a refusal, so the peer must be known to
    /// take frames.
    pub(crate) fn post(&self, link: &PeerConnection, notice: &PortFrame<'_>) -> bool {
        let is_supported = self.0.lock().support == FrameSupport::Confirmed;
        let head = (NOTICE, HeaderFlags::default(), 0);
        is_supported && link.lane(Lane::Rpc).send(head, notice).is_ok()
    }

    /// Returns the id of a new request, unless no response can come.
    fn expect(&self, responder: oneshot::Sender<Bytes>) -> Option<u64> {
        let mut state = self.0.lock();
        if state.support == FrameSupport::Absent {
            return None;
        }

        state.last_id += 1;
        let id = state.last_id;
        state.pending.insert(id, responder);
        Some(id)
    }

    /// Records that the peer takes frames.
    pub(super) fn confirm_support(&self) {
        self.0.lock().confirm_support();
    }

    /// Ends a request with its response, or without one.
    pub(super) fn on_response(&self, id: u64, response: Option<Bytes>) {
        let mut state = self.0.lock();
        state.confirm_support();
        let responder = state.pending.remove(&id);
        drop(state);

        if let (Some(responder), Some(response)) = (responder, response) {
            // The sender may have stopped waiting just now.
            drop(responder.send(response));
        }
    }

    /// Ends all requests without a response, and sends no further ones.
    pub(super) fn close(&self) {
        let mut state = self.0.lock();
        state.support = FrameSupport::Absent;
        state.pending.clear();
    }
}

/// Request under way. Dropping it without a response cancels the request at the peer.
struct PendingFrame<'a> {
    frames: &'a OutboundFrames,
    /// Lane of the request, which the cancellation must not overtake.
    lane: &'a FrameWriter,
    id: u64,
}

impl Drop for PendingFrame<'_> {
    fn drop(&mut self) {
        let was_pending = self.frames.0.lock().pending.remove(&self.id).is_some();
        if was_pending {
            // If the lane is full, the peer completes the request, and its response is ignored.
            drop(self.lane.send_raw((CANCEL, HeaderFlags::default(), self.id), &[]));
        }
    }
}
