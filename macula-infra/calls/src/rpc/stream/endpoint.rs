//! Endpoint of a stream, and its transport to the other one.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use macula_core::wire::{
    EncodeError, HeaderFlags, Limits, MessageKind, from_body, to_body, write_body,
};
use macula_infra_peers::link::{ConnectionGuard, PeerConnection};
use macula_infra_transport::CloseCode;
use macula_infra_transport::lane::{Lane, SendFrameError};
use macula_infra_transport::memory::{MemoryPermit, MemoryPurpose, OverBudget};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::wire::{BACK, CREDIT, END, FINISH, ITEM, RESET, StreamEnd};
use crate::remote::wire::CallFailure;
use crate::remote::{CALL_LEN, CallError, CallErrorInternals as _, Interruption};
use crate::rpc::proto::flow::{CreditGrant, StreamReadResult, StreamSendError, StreamSide, WINDOW};

/// The longest control message of a stream, in bytes.
const CONTROL_LEN_MAX: usize = 16 * 1024;

/// Steps in which the memory for unread items is counted, in bytes.
const MEMORY_STEP: usize = 16 * 1024;

/// Maximum number of short items that a reader takes at once, besides the first.
const AHEAD_MAX: usize = 31;

/// Number of checks for progress within the idle limit of a stream.
const IDLE_CHECKS: u32 = 8;

/// Minimum interval of these checks.
const IDLE_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Transport to the other endpoint.
pub(super) enum StreamTransport {
    /// Over a connection, which stays in use until the stream has ended.
    Link(ConnectionGuard),
    /// To an endpoint on this node, which is set once it exists.
    Local(OnceLock<Weak<StreamEndpoint>>),
}

/// Reason why an item was not sent.
pub(super) enum ItemSendError {
    /// The other side has not read enough.
    NoCredit,
    /// The lane has no capacity.
    NoCapacity,
    /// The stream has ended.
    Ended(CallError),
}

/// Time limits of a stream.
#[derive(Clone, Copy)]
pub(super) struct StreamTimeouts {
    /// Latest end of the whole stream.
    pub(super) deadline: Instant,
    /// Time without progress after which the opener ends the stream.
    pub(super) idle: Duration,
}

/// Endpoint of a stream.
#[derive(derive_more::Debug)]
#[debug("StreamEndpoint {{ id: {id:?}, end: {:?} }}", side.lock().end())]
pub(super) struct StreamEndpoint {
    pub(super) id: u64,
    /// True if this endpoint has opened the stream.
    is_opener: bool,
    side: Mutex<StreamSide<CallError>>,
    /// Notified of every change.
    changed: Notify,
    transport: StreamTransport,
    /// Memory of the stream and its unread items. Changed only while `side` is locked.
    memory: Option<Mutex<MemoryPermit>>,
    pub(super) timeouts: StreamTimeouts,
    /// True if the stream has made progress since the last check.
    has_progress: AtomicBool,
    /// Cancelled when the stream has ended on this side.
    ended: CancellationToken,
    /// Cancelled when the caller cancels the stream.
    pub(super) cancelled: CancellationToken,
}

impl StreamEndpoint {
    /// Creates an endpoint. `credit` is what the opener has granted to an endpoint that accepts.
    pub(super) fn new(
        id: u64,
        credit: Option<CreditGrant>,
        transport: StreamTransport,
        timeouts: StreamTimeouts,
    ) -> Arc<Self> {
        let is_opener = credit.is_none();
        let purpose = if is_opener { MemoryPurpose::Response } else { MemoryPurpose::Call };
        let memory = match &transport {
            StreamTransport::Link(guard) => Some(guard.link().memory().empty_permit(purpose)),
            StreamTransport::Local(_) => None,
        };
        Arc::new(Self {
            id,
            is_opener,
            side: Mutex::new(StreamSide::new(credit)),
            changed: Notify::new(),
            transport,
            memory: memory.map(Mutex::new),
            timeouts,
            has_progress: AtomicBool::new(false),
            ended: CancellationToken::new(),
            cancelled: CancellationToken::new(),
        })
    }

    /// Creates both endpoints of a stream on this node: first that of the opener.
    pub(super) fn pair(timeouts: StreamTimeouts) -> [Arc<Self>; 2] {
        let opener = Self::new(0, None, StreamTransport::Local(OnceLock::new()), timeouts);
        let acceptor =
            Self::new(0, Some(WINDOW), StreamTransport::Local(OnceLock::new()), timeouts);

        for (from, to) in [(&opener, &acceptor), (&acceptor, &opener)] {
            if let StreamTransport::Local(other) = &from.transport {
                drop(other.set(Arc::downgrade(to)));
            }
        }
        [opener, acceptor]
    }

    /// Changes the memory of the stream to that for `unread_len` bytes of unread items.
    pub(super) fn resize_memory(&self, unread_len: usize) -> Result<(), OverBudget> {
        let Some(memory) = &self.memory else { return Ok(()) };
        memory.lock().resize(CALL_LEN + unread_len / MEMORY_STEP * MEMORY_STEP)
    }

    /// Changes the memory of the stream after the length of the unread items has changed. Most items
    /// change it by less than a step.
    fn count_memory(&self, before: usize, unread_len: usize) -> Result<(), OverBudget> {
        let is_same = before / MEMORY_STEP == unread_len / MEMORY_STEP;
        if is_same && before > 0 && unread_len > 0 {
            Ok(())
        } else {
            self.resize_memory(unread_len)
        }
    }

    /// Ends a stream for whose unread items there is no memory. Both sides get the reason.
    fn end_over_budget(self: &Arc<Self>, over: OverBudget) {
        // A handler may already work on the first items, so this is no refusal.
        self.fail(CallError::Failed(format!("no memory for the unread items: {over}")));
    }

    /// Ends the stream at both endpoints, and cancels its handler.
    pub(super) fn fail(self: &Arc<Self>, reason: CallError) {
        if self.is_opener {
            return self.cancel(reason);
        }

        let failure = Some(reason.to_wire());
        if self.end(Err(reason)) {
            self.send_end(failure);
            self.cancelled.cancel();
        }
    }

    /// Returns the maximum length of an item in bytes.
    pub(super) fn item_len_max(&self) -> usize {
        match &self.transport {
            StreamTransport::Link(guard) => guard.link().limits().frame_len_max,
            StreamTransport::Local(_) => Limits::default().frame_len_max,
        }
    }

    /// Sends a frame if the lane has capacity now.
    fn try_send_frame(&self, kind: MessageKind, body: &[u8]) -> Result<(), SendFrameError> {
        match &self.transport {
            StreamTransport::Link(guard) => {
                let flags = if self.is_opener { HeaderFlags::default() } else { BACK };
                guard.link().lane(Lane::Rpc).send_raw((kind, flags, self.id), body)
            }
            StreamTransport::Local(other) => {
                if let Some(other) = other.get().and_then(Weak::upgrade) {
                    match kind {
                        ITEM => other.items(std::iter::once(Bytes::copy_from_slice(body))),
                        kind => other.frame(kind, body),
                    }
                }
                Ok(())
            }
        }
    }

    /// Waits until the lane may have capacity for a frame.
    async fn capacity(&self) {
        if let StreamTransport::Link(guard) = &self.transport {
            guard.link().lane(Lane::Rpc).room().await;
        }
    }

    /// Sends a frame that must not be lost. If the lane has no capacity now, the frame is sent
    /// later.
    pub(super) fn send_frame<T: Serialize>(self: &Arc<Self>, kind: MessageKind, body: &T) {
        // Control messages are bounded, and so always fit into a frame.
        let Ok(body) = to_body(body, CONTROL_LEN_MAX) else { return };
        if matches!(self.try_send_frame(kind, &body), Err(SendFrameError::Full { .. }))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let endpoint = Arc::clone(self);
            drop(runtime.spawn(async move {
                while let Err(SendFrameError::Full { .. }) = endpoint.try_send_frame(kind, &body) {
                    endpoint.capacity().await;
                }
            }));
        }
    }

    /// Tells the other endpoint how the stream has ended.
    pub(super) fn send_end(self: &Arc<Self>, failure: Option<CallFailure>) {
        let len_max = CONTROL_LEN_MAX.min(self.item_len_max());
        let failure = failure.map(|failure| failure.within(len_max));
        self.send_frame(END, &StreamEnd { failure });
    }

    /// Handles items from the other endpoint.
    pub(super) fn items(self: &Arc<Self>, mut items: impl Iterator<Item = Bytes>) {
        self.record_progress();
        let mut side = self.side.lock();
        let before = side.unread_len();
        let arrived = items.try_for_each(|item| side.arrived(item));
        let resized = self.count_memory(before, side.unread_len());
        drop(side);

        if let Err(over) = resized {
            self.end_over_budget(over);
        }
        if arrived.is_err() {
            self.close_overrun();
        }

        // The reader waits only while there is no item.
        if before == 0 {
            self.changed.notify_waiters();
        }
    }

    /// Closes the connection to a peer that violates the flow control.
    fn close_overrun(&self) {
        if let StreamTransport::Link(guard) = &self.transport {
            if guard.link().may_log() {
                let node = guard.link().node().short();
                tracing::warn!(node, "peer exceeded its credit on a stream");
            }
            guard.link().close(CloseCode::Protocol);
        }
    }

    /// Handles a frame without items from the other endpoint.
    pub(super) fn frame(self: &Arc<Self>, kind: MessageKind, body: &[u8]) {
        let limits = Limits::for_body(CONTROL_LEN_MAX);
        match kind {
            CREDIT => {
                self.record_progress();
                match from_body::<CreditGrant>(body, &limits) {
                    Ok(credit) => self.side.lock().granted(credit),
                    Err(_malformed) => self.close_overrun(),
                }
            }
            FINISH => self.side.lock().finished(),
            END => {
                let end = match from_body::<StreamEnd>(body, &limits) {
                    Ok(StreamEnd { failure: None }) => Ok(()),
                    Ok(StreamEnd { failure: Some(reason) }) => {
                        Err(CallError::from_wire(reason, self.timeouts.idle))
                    }
                    Err(error) => Err(CallError::NotUnderstood(error.to_string())),
                };
                self.end(end);
            }
            RESET => {
                self.end(Err(CallError::TimedOut { within: self.timeouts.idle }));
                self.cancelled.cancel();
            }
            _ => {}
        }

        self.changed.notify_waiters();
    }

    /// Ends the stream on this side. Returns false if it had ended before.
    pub(super) fn end(&self, end: Result<(), CallError>) -> bool {
        let is_first = self.side.lock().ended(end);
        self.changed.notify_waiters();
        self.ended.cancel();
        is_first
    }

    /// Ends the stream, since its connection has ended.
    pub(super) fn lost(&self, link: &PeerConnection) {
        let closed = link.ended().as_ref().map(CallError::lost);
        self.end(Err(closed.unwrap_or(CallError::Interrupted(Interruption::Dropped))));
        self.cancelled.cancel();
    }

    /// Accepts the stream: the other endpoint may send.
    pub(super) fn accept(self: &Arc<Self>) {
        self.send_frame(CREDIT, &WINDOW);
    }

    fn record_progress(&self) {
        self.has_progress.store(true, Ordering::Relaxed);
    }

    /// Waits for the next check, and returns true if the stream has made progress since the last one.
    async fn check_progress(&self) -> bool {
        tokio::time::sleep((self.timeouts.idle / IDLE_CHECKS).max(IDLE_CHECK_INTERVAL_MIN)).await;
        self.has_progress.swap(false, Ordering::Relaxed)
    }

    /// Reports progress to the opener, for ever. A handler that reads slowly grants credit too rarely to show it.
    pub(super) fn report_progress(self: &Arc<Self>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            loop {
                if self.check_progress().await {
                    self.send_frame(CREDIT, &CreditGrant::default());
                }
            }
        })
    }

    /// Ends the opener's stream at its deadline, or when it has been idle for its limit.
    pub(super) async fn enforce_limits(self: Arc<Self>) {
        let idle = async {
            let mut idle_checks = 0;
            // A further check allows for the delay of the handler's reports.
            while idle_checks <= IDLE_CHECKS {
                idle_checks = if self.check_progress().await { 0 } else { idle_checks + 1 };
            }
        };

        let limit = tokio::time::timeout_at(self.timeouts.deadline.into(), idle);
        if self.ended.run_until_cancelled(limit).await.is_some() {
            self.cancel(CallError::TimedOut { within: self.timeouts.idle });
        }
    }

    /// Waits until the other endpoint has accepted the stream.
    pub(super) async fn accepted(self: &Arc<Self>) -> Result<(), CallError> {
        self.wait_for(|side| match (side.end(), side.is_accepted()) {
            (Some(Err(reason)), _) => Some(Err(reason.clone())),
            (Some(Ok(())), _) | (None, true) => Some(Ok(())),
            (None, false) => None,
        })
        .await
    }

    /// Encodes an item.
    pub(super) fn encode<T: Serialize>(
        &self,
        item: &T,
        out: &mut BytesMut,
    ) -> Result<(), CallError> {
        let limits = Limits::for_body(self.item_len_max());
        write_body(out, item, &limits).map_err(|error| match error {
            EncodeError::TooLong { len, max } => CallError::too_large("item", len, max),
            error => CallError::Unsupported(error.to_string()),
        })
    }

    /// Sends an encoded item if it may be sent now.
    pub(super) fn try_send(&self, item: &[u8]) -> Result<(), ItemSendError> {
        self.side.lock().send(item.len()).map_err(|error| match error {
            StreamSendError::NotNow => ItemSendError::NoCredit,
            StreamSendError::Over(Err(reason)) => ItemSendError::Ended(reason),
            StreamSendError::Over(Ok(())) => {
                ItemSendError::Ended(CallError::Interrupted(Interruption::Ended))
            }
        })?;

        self.record_progress();
        self.try_send_frame(ITEM, item).map_err(|error| match error {
            SendFrameError::Full { .. } => {
                self.side.lock().unsend(item.len());
                ItemSendError::NoCapacity
            }
            SendFrameError::Closed(closed) => ItemSendError::Ended(CallError::lost(&closed)),
            error @ SendFrameError::Encode(_) => ItemSendError::Ended(error.into()),
        })
    }

    /// Sends an encoded item, once it may be sent.
    pub(super) fn send<'a>(
        self: &'a Arc<Self>,
        item: &'a [u8],
    ) -> BoxFuture<'a, Result<(), CallError>> {
        Box::pin(async move {
            loop {
                match self.try_send(item) {
                    Ok(()) => return Ok(()),
                    Err(ItemSendError::Ended(reason)) => return Err(reason),
                    Err(ItemSendError::NoCredit) => {
                        self.wait_for(|side| side.may_send().then_some(Ok(()))).await?;
                    }
                    Err(ItemSendError::NoCapacity) => {
                        // After the end of the stream, the next attempt returns the reason.
                        self.ended.run_until_cancelled(self.capacity()).await;
                    }
                }
            }
        })
    }

    /// Returns the next item. `None` after the last one. Short items that follow are moved to `ahead`,
    /// and returned from there by the next calls.
    pub(super) async fn next(
        self: &Arc<Self>,
        ahead: &mut VecDeque<Bytes>,
    ) -> Result<Option<Bytes>, CallError> {
        if let Some(item) = ahead.pop_front() {
            self.record_progress();
            return Ok(Some(item));
        }

        let next = self.wait_for(|side| {
            let before = side.unread_len();
            let (item, mut granted) = match side.next() {
                StreamReadResult::Item(item, grant) => (item, grant.unwrap_or_default()),
                StreamReadResult::Over(end) => return Some(end.map(|()| None)),
                StreamReadResult::Nothing => return None,
            };

            let mut len = item.len();
            while ahead.len() < AHEAD_MAX
                && len < MEMORY_STEP
                && let StreamReadResult::Item(item, grant) = side.next()
            {
                len += item.len();
                ahead.push_back(item);
                granted.add(grant.unwrap_or_default());
            }

            // Less memory is always granted.
            drop(self.count_memory(before, side.unread_len()));
            Some(Ok(Some((item, granted))))
        });

        let Some((item, granted)) = next.await? else { return Ok(None) };
        self.record_progress();
        if granted != CreditGrant::default() {
            self.send_frame(CREDIT, &granted);
        }
        Ok(Some(item))
    }

    /// Waits until `poll` returns a result.
    async fn wait_for<T>(
        &self,
        mut poll: impl FnMut(&mut StreamSide<CallError>) -> Option<Result<T, CallError>>,
    ) -> Result<T, CallError> {
        // Most items need no wait.
        let result = poll(&mut self.side.lock());
        if let Some(result) = result {
            return result;
        }

        loop {
            // The future exists before the check, so that no change after the check is missed.
            let changed = self.changed.notified();
            let result = poll(&mut self.side.lock());
            if let Some(result) = result {
                return result;
            }
            changed.await;
        }
    }

    /// Finishes sending.
    pub(super) fn finish(self: &Arc<Self>) {
        if self.is_opener && self.side.lock().finish() {
            self.send_frame(FINISH, &());
        }
    }

    /// Cancels the stream after a half of it was dropped, if this endpoint has opened the stream.
    pub(super) fn abort(self: &Arc<Self>) {
        if self.is_opener {
            self.cancel(CallError::Interrupted(Interruption::Dropped));
        }
    }

    fn cancel(self: &Arc<Self>, reason: CallError) {
        if self.end(Err(reason)) && self.is_opener {
            self.send_frame(RESET, &());
        }
    }

    /// Returns true if the stream has ended.
    pub(super) fn is_over(&self) -> bool {
        self.side.lock().end().is_some()
    }
}

#[cfg(test)]
mod tests;
