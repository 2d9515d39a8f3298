//! Inbound requests of one connection, until their responses have been sent.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use ::metrics::Counter;
use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock, WAIT_MAX};
use macula_core::wire::{EncodeError, Frame, HeaderFlags, MessageKind, from_body, to_body};
use macula_infra_peers::link::{ConnectionGuard, PeerConnection};
use macula_infra_transport::CloseCode;
use macula_infra_transport::lane::{BodyReader, Lane, ReadError, SendFrameError};
use macula_infra_transport::memory::{MemoryPermit, MemoryPurpose, OverBudget, decoded_len};
use parking_lot::Mutex;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::cancellation::CallCancellation;
use super::error::{CallError, CallErrorInternals as _, CallRefusal, Interruption};
use super::metrics;
use super::reply::{
    CallResponseSink, Encodes, InboundCall, InboundCallParts, accepted_requests, encode_response,
};
use super::reply_queue::{QueuedFrame, ReplyEnqueueResult, ReplyQueue};
use super::serve::{InboundRequest, ServiceRegistry, is_port};
use super::wire::{BULK, BulkReply, CallRequest, FAILURE, REPLY, URGENT_LEN_MAX};

/// Maximum number of open requests of one peer. Further ones are refused.
const REQUESTS_MAX: usize = 8_192;

/// Number of further open requests that have to be urgent.
const URGENT_RESERVE: usize = 256;

/// Maximum number of responses of the greatest length that wait on one connection.
const BODIES_MAX: usize = 4;

/// Minimum capacity for waiting responses, in bytes.
const QUEUE_LEN_MIN: usize = 16 * 1024 * 1024;

/// Maximum time that a peer may leave responses unread before its connection is closed.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Memory that an open request takes beside its body, in bytes.
pub(crate) const CALL_LEN: usize = 4 * 1024;

/// Open request, until the lane has accepted its response.
struct InboundCallEntry {
    stage: InboundStage,
    _guard: ConnectionGuard,
}

/// Work on an open request that a cancellation has to stop.
enum InboundStage {
    /// The handler has the call, or has queued its response.
    Handling(Weak<InboundCall>),
    /// A task sends the response on a stream of its own.
    Sending(CancellationToken),
    Cancelled,
}

impl InboundStage {
    fn cancel(self) {
        match self {
            Self::Handling(call) => {
                if let Some(call) = call.upgrade() {
                    call.cancel();
                }
            }
            Self::Sending(task) => task.cancel(),
            Self::Cancelled => {}
        }
    }
}

/// Sink for the urgent requests of a peer: short ones to a port that have come on the control lane. Their responses take that lane too.
struct UrgentResponses(Arc<InboundCalls>);

/// Requests of one connection's peer.
pub(super) struct InboundCalls {
    me: Weak<Self>,
    link: Weak<PeerConnection>,
    served: ServiceRegistry,
    open: Mutex<BTreeMap<u64, InboundCallEntry>>,
    /// Responses that the lane has not accepted yet.
    queue: ReplyQueue,
    accepted: Counter,
}

impl InboundCalls {
    pub(super) fn new(link: &Arc<PeerConnection>, served: ServiceRegistry) -> Arc<Self> {
        let len_max = link.body_len_max().saturating_mul(BODIES_MAX).max(QUEUE_LEN_MIN);
        Arc::new_cyclic(|me| Self {
            me: me.clone(),
            link: Arc::downgrade(link),
            served,
            open: Mutex::default(),
            queue: ReplyQueue::new(len_max),
            accepted: accepted_requests(),
        })
    }

    /// Handles a request.
    pub(super) fn called(&self, link: &Arc<PeerConnection>, lane: Lane, frame: &Frame) {
        let Some((request, call)) = self.open(link, lane, frame) else { return };

        let purpose = if is_port(request.to) { MemoryPurpose::Port } else { MemoryPurpose::Call };
        match link.memory().try_take(purpose, CALL_LEN + decoded_len(request.body)) {
            Ok(permit) => {
                call.hold(permit);
                let body = frame.body.slice_ref(request.body);
                self.served
                    .dispatch(request.to, InboundRequest::new(call, body, link.body_len_max()));
            }
            Err(over) => self.overloaded(&call, request.to, &over.to_string()),
        }
    }

    /// Refuses a request for which there is no memory.
    fn overloaded(&self, call: &InboundCall, name: &str, reason: &str) {
        self.served.report_overload(call.caller(), name, reason);
        call.refuse(&CallError::Refused(CallRefusal::Overloaded(reason.to_owned())));
    }

    /// Handles a request whose body follows. The body is read for as long as the caller waits.
    pub(super) async fn on_bulk_call(
        &self,
        link: Arc<PeerConnection>,
        about: Frame,
        body: BodyReader,
    ) {
        let Some((request, call)) = self.open(&link, Lane::Rpc, &about) else { return };

        let len_max = link.body_len_max();
        let len = (request.bulk_len.unwrap_or_default(), len_max);
        let purpose = if is_port(request.to) { MemoryPurpose::Port } else { MemoryPurpose::Body };
        // The caller learns the reason before its own timeout.
        let wait = call.context().left() / 2;
        let body = tokio::select! {
            biased;
            () = call.over() => return call.refuse(&call.timed_out()),
            body = body.read(len, link.memory(), (purpose, wait)) => body,
        };

        match body {
            Ok((body, permit)) => match hold_decoded(&call, permit, &body) {
                Ok(()) => {
                    self.served.dispatch(request.to, InboundRequest::new(call, body, len_max));
                }
                Err(over) => self.overloaded(&call, request.to, &over.to_string()),
            },
            Err(ReadError::Overloaded(reason)) => self.overloaded(&call, request.to, &reason),
            Err(ReadError::TooLong { len, max }) => {
                call.refuse(&CallError::TooLarge { what: "question", len, max });
            }
            // A caller that has reset the stream needs no response.
            Err(ReadError::Reset) => {
                self.cancel(about.id);
                call.refuse(&call.timed_out());
            }
            Err(error) => {
                let reason = format!("cannot read the request: {error}");
                call.refuse(&CallError::Refused(CallRefusal::Busy(reason)));
            }
        }
    }

    /// Decodes a request and opens it, or refuses it.
    fn open<'a>(
        &self,
        link: &Arc<PeerConnection>,
        lane: Lane,
        frame: &'a Frame,
    ) -> Option<(CallRequest<'a>, Arc<InboundCall>)> {
        let arrived = TokioClock.now();
        let request = from_body::<CallRequest<'_>>(&frame.body, link.limits())
            .map_err(|error| CallError::Unsupported(format!("malformed request: {error}")));
        let opened = request.and_then(|request| {
            let call = self.try_open(link, lane, frame.id, &request, arrived)?;
            Ok((request, call))
        });
        match opened {
            Ok(opened) => Some(opened),
            Err(error) => {
                self.refuse(link, frame.id, &error);
                None
            }
        }
    }

    fn try_open(
        &self,
        link: &Arc<PeerConnection>,
        lane: Lane,
        id: u64,
        request: &CallRequest<'_>,
        arrived: Instant,
    ) -> Result<Arc<InboundCall>, CallError> {
        self.served.authorize_call(link.peer(), request.to)?;
        let me = self.me.upgrade().ok_or(CallError::Interrupted(Interruption::Dropped))?;

        // On a saturated link, other calls fill the table and the queue. An urgent response passes that queue.
        let is_urgent =
            lane == Lane::Control && is_port(request.to) && request.body.len() <= URGENT_LEN_MAX;
        let open_max = if is_urgent { REQUESTS_MAX + URGENT_RESERVE } else { REQUESTS_MAX };
        let sink: Arc<dyn CallResponseSink> =
            if is_urgent { Arc::new(UrgentResponses(me)) } else { me };

        let timeout = Duration::from_millis(request.within_ms).min(WAIT_MAX);
        let call = Arc::new(InboundCall::new(InboundCallParts {
            id,
            caller: link.node(),
            peer: Some(Arc::clone(link.opener())),
            timeout,
            deadline: arrived + timeout,
            headers: request.headers.as_deref().cloned().unwrap_or_default(),
            depth: request.depth.unwrap_or(0),
            cancellation: CallCancellation::default(),
            sink,
        }));

        let busy = |reason| Err(CallError::Refused(CallRefusal::Busy(reason)));
        let mut open = self.open.lock();
        if open.len() >= open_max || open.contains_key(&id) {
            return busy(format!(
                "the maximum of {REQUESTS_MAX} open requests of one node is reached"
            ));
        }
        if self.queue.is_high() && !is_urgent {
            return busy("too many responses are unread".to_owned());
        }

        let stage = InboundStage::Handling(Arc::downgrade(&call));
        open.insert(id, InboundCallEntry { stage, _guard: link.acquire_for_peer() });
        drop(open);

        link.mark_needed();
        Ok(call)
    }

    /// Cancels a request, since its caller no longer waits.
    pub(super) fn cancel(&self, id: u64) {
        self.advance(id, InboundStage::Cancelled).cancel();
    }

    /// Cancels all requests, since the connection has ended.
    pub(super) fn close(&self) {
        let open = std::mem::take(&mut *self.open.lock());
        for call in open.into_values() {
            call.stage.cancel();
        }
    }

    /// Sets the stage of a request, and returns the previous one. A request that is cancelled or unknown stays cancelled.
    fn advance(&self, id: u64, next: InboundStage) -> InboundStage {
        let mut open = self.open.lock();
        match open.get_mut(&id).map(|call| &mut call.stage) {
            Some(InboundStage::Cancelled) | None => InboundStage::Cancelled,
            Some(stage) => std::mem::replace(stage, next),
        }
    }

    fn is_cancelled(&self, id: u64) -> bool {
        self.open.lock().get(&id).is_none_or(|call| matches!(call.stage, InboundStage::Cancelled))
    }

    /// Refuses a request that was not opened.
    pub(super) fn refuse(&self, link: &Arc<PeerConnection>, id: u64, error: &CallError) {
        ::metrics::counter!(metrics::QUESTIONS, "outcome" => error.kind()).increment(1);
        self.served.count_overload(error);
        let failure = error.to_wire().within(link.limits().frame_len_max);
        self.put(link, (FAILURE, HeaderFlags::default(), id), &failure, false);
    }

    /// Sends a frame, or queues it until the lane has capacity. `ends` is true if the frame ends its
    /// request.
    pub(super) fn put<T: Serialize>(
        &self,
        link: &Arc<PeerConnection>,
        head: (MessageKind, HeaderFlags, u64),
        body: &T,
        ends: bool,
    ) {
        let (_kind, _flags, id) = head;
        // A frame must not overtake queued ones.
        if self.queue.is_empty() {
            let sent = link.lane(Lane::Rpc).send(head, body);
            if !matches!(sent, Err(SendFrameError::Full { .. })) {
                return self.sent(id, ends);
            }
        }

        match to_body(body, link.limits().frame_len_max) {
            Ok(body) => self.enqueue(link, QueuedFrame { head, body, ends }),
            Err(_too_long) => self.sent(id, ends),
        }
    }

    fn enqueue(&self, link: &Arc<PeerConnection>, frame: QueuedFrame) {
        match self.queue.push(frame) {
            ReplyEnqueueResult::Waits => {}
            ReplyEnqueueResult::First => {
                if let Some(me) = self.me.upgrade() {
                    drop(link.lane(Lane::Rpc).runtime().spawn(me.send_queue(Arc::clone(link))));
                }
            }
            ReplyEnqueueResult::Full => link.close(CloseCode::Overloaded),
        }
    }

    /// Sends queued frames until the queue is empty.
    async fn send_queue(self: Arc<Self>, link: Arc<PeerConnection>) {
        let lane = link.lane(Lane::Rpc);
        while let Some(QueuedFrame { head, body, ends }) = self.queue.first() {
            let (_kind, _flags, id) = head;
            let is_unwanted = ends && self.is_cancelled(id);
            if !is_unwanted && let Err(SendFrameError::Full { .. }) = lane.send_raw(head, &body) {
                if tokio::time::timeout(UNREAD_TIMEOUT, lane.room()).await.is_err() {
                    let node = link.node().short();
                    tracing::warn!(
                        node,
                        "closed connection to a peer that does not read its responses"
                    );
                    link.close(CloseCode::Overloaded);
                }
                continue;
            }

            self.queue.pop();
            self.sent(id, ends);
        }
    }

    /// Closes the request if the frame `ends` it. The lane has accepted the frame, or the caller no
    /// longer wants it.
    fn sent(&self, id: u64, ends: bool) {
        if ends {
            let call = self.open.lock().remove(&id);
            drop(call);
        }
    }

    /// Sends a response that is too long for a frame, for as long as its caller waits.
    fn send_long(&self, link: Arc<PeerConnection>, id: u64, body: Bytes) {
        let cancelled = CancellationToken::new();
        let previous = self.advance(id, InboundStage::Sending(cancelled.clone()));
        if matches!(previous, InboundStage::Cancelled) {
            return self.sent(id, true);
        }
        let Some(me) = self.me.upgrade() else { return };

        let len = body.len();
        self.queue.reserve(len);
        let open = self.served.count_open();

        drop(tokio::spawn(async move {
            let about = BulkReply { bulk_len: u64::try_from(len).unwrap_or(u64::MAX) };
            let sending = async {
                let stream = link.bulks().open().await?;
                stream.send((REPLY, BULK, id), &about, body, link.limits()).await
            };
            // An unsent response has no caller, or no connection.
            drop(cancelled.run_until_cancelled(sending).await);
            me.queue.release(len);
            me.sent(id, true);
            drop(open);
        }));
    }
}

impl CallResponseSink for InboundCalls {
    fn accepted(&self) {
        self.accepted.increment(1);
    }

    fn reply(&self, id: u64, response: &dyn Encodes) -> Result<(), CallError> {
        let gone = || CallError::Interrupted(Interruption::Dropped);
        let link = self.link.upgrade().ok_or_else(gone)?;
        let head = (REPLY, HeaderFlags::default(), id);

        // A response must not overtake queued frames.
        if self.queue.is_empty() {
            match response.send(link.lane(Lane::Rpc), head) {
                Ok(()) => {
                    self.sent(id, true);
                    return Ok(());
                }
                Err(SendFrameError::Closed(closed)) => return Err(CallError::lost(&closed)),
                // The response is queued, or gets a stream of its own.
                Err(
                    SendFrameError::Encode(EncodeError::TooLong { .. })
                    | SendFrameError::Full { .. },
                ) => {}
                Err(SendFrameError::Encode(error)) => {
                    return Err(CallError::NotUnderstood(error.to_string()));
                }
            }
        }

        let body = encode_response(response, link.body_len_max())?;
        let unsent = || CallError::Interrupted(Interruption::Unsent);
        if !self.queue.has_capacity(body.len()) {
            return Err(unsent());
        }
        // The queue limits one connection, and this all connections of the node.
        let permit =
            link.memory().try_take(MemoryPurpose::Reply, body.len()).map_err(|_over| unsent())?;
        let body = permit.attach(body);

        if body.len() <= link.limits().frame_len_max {
            self.enqueue(&link, QueuedFrame { head, body, ends: true });
        } else {
            self.send_long(link, id, body);
        }
        Ok(())
    }

    fn fail(&self, id: u64, error: &CallError) {
        self.served.count_overload(error);
        if self.is_cancelled(id) {
            return self.sent(id, true);
        }
        if let Some(link) = self.link.upgrade() {
            let failure = error.to_wire().within(link.limits().frame_len_max);
            self.put(&link, (FAILURE, HeaderFlags::default(), id), &failure, true);
        }
    }
}

impl CallResponseSink for UrgentResponses {
    fn accepted(&self) {
        self.0.accepted();
    }

    fn reply(&self, id: u64, response: &dyn Encodes) -> Result<(), CallError> {
        let head = (REPLY, HeaderFlags::default(), id);
        if let Some(link) = self.0.link.upgrade()
            && response.send(link.lane(Lane::Control), head).is_ok()
        {
            self.0.sent(id, true);
            return Ok(());
        }
        // The usual way has the limits for a response that is long, or has to wait.
        self.0.reply(id, response)
    }

    fn fail(&self, id: u64, error: &CallError) {
        self.0.fail(id, error);
    }
}

/// Makes a request hold the memory that its long body takes once it is decoded.
fn hold_decoded(
    call: &InboundCall,
    mut permit: MemoryPermit,
    body: &[u8],
) -> Result<(), OverBudget> {
    permit.resize(CALL_LEN + decoded_len(body))?;
    call.hold(permit);
    Ok(())
}
