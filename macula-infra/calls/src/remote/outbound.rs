//! Outbound calls, until their response, their deadline or their cancellation.
//!
//! The future of each call is allocated and copied. So its rare steps are boxed, and the others are pinned in place.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::network::CALL_SPAN_TARGET;
use macula_core::wire::{EncodeError, HeaderFlags, Limits, MessageKind, from_body, to_body};
use macula_infra_peers::link::{ConnectionGuard, PeerConnection};
use macula_infra_transport::EmptyBody;
use macula_infra_transport::lane::{BulkError, BulkSender, Lane, SendFrameError};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tracing::Instrument as _;

use super::cancellation::CallCancellation;
use super::context::{inherited, nested_depth};
use super::error::{CallError, Interruption, Unavailability};
use super::headers::{Headers, TRACEPARENT};
use super::node::CallContext;
use super::pending::{ExpectedResponse, ResponseReceiver};
use super::reply::{CallResponseSink, Encodes, InboundCall, InboundCallParts, encode_response};
use super::serve::{InboundRequest, is_port};
use super::session::Calls;
use super::wire::{BULK, CALL, CANCEL, CallRequest, FIRST_KIND, URGENT_LEN_MAX};
use crate::trace;

/// Delay before a call that waits for its node asks the pool for a connection again.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Target and options of an outbound call.
#[derive(Debug, Clone)]
pub struct OutboundCall<'a> {
    /// Dependencies of the caller.
    pub calling: &'a CallContext,
    /// Node that is called.
    pub node: NodeId,
    /// Name under which the actor is served.
    pub name: &'a str,
    /// Headers of the request.
    pub headers: Headers,
    /// Timeout of the call.
    pub timeout: Duration,
    /// True if the call waits for capacity on the connection.
    pub waits_for_capacity: bool,
    /// True if the call waits until the node can be reached.
    pub waits: bool,
    /// True if a short request to a port takes the control lane, where it waits behind no other call.
    pub is_urgent: bool,
}

/// Encodes a request.
///
/// # Errors
///
/// [`CallError::TooLarge`] or [`CallError::Unsupported`].
pub fn encode<Q: Serialize + ?Sized>(request: &Q, len_max: usize) -> Result<Bytes, CallError> {
    to_body(request, len_max).map_err(|error| match error {
        EncodeError::TooLong { len, max } => CallError::too_large("question", len, max),
        error => CallError::Unsupported(error.to_string()),
    })
}

/// Decodes a response.
///
/// # Errors
///
/// [`CallError::NotUnderstood`].
pub fn decode<R: DeserializeOwned>(response: &Bytes, len_max: usize) -> Result<R, CallError> {
    let limits = Limits::for_body(len_max);
    from_body(response, &limits).map_err(|error| CallError::NotUnderstood(error.to_string()))
}

/// Sends a frame on the lane for calls, and waits until the lane has capacity.
///
/// # Errors
///
/// [`CallError`]; nothing was sent.
pub(crate) async fn send_frame<T: Serialize>(
    link: &PeerConnection,
    head: (MessageKind, HeaderFlags, u64),
    body: &T,
) -> Result<(), CallError> {
    let lane = link.lane(Lane::Rpc);
    while let Err(error) = lane.send(head, body) {
        let SendFrameError::Full { .. } = error else { return Err(error.into()) };
        lane.room().await;
    }
    Ok(())
}

impl<'a> OutboundCall<'a> {
    /// Creates a call without headers, which waits for capacity but not for an unreachable node.
    #[must_use]
    pub fn new(calling: &'a CallContext, node: NodeId, name: &'a str, timeout: Duration) -> Self {
        let headers = Headers::default();
        Self {
            calling,
            node,
            name,
            headers,
            timeout,
            waits_for_capacity: true,
            waits: false,
            is_urgent: false,
        }
    }

    /// Sends the request and waits for the response.
    pub fn send(mut self, body: Bytes) -> BoxFuture<'a, Result<Bytes, CallError>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(async move {
            (self.timeout, self.headers) = inherited(self.timeout, self.headers);
            self.exchange(TokioClock.now(), None, &body).await
        })
    }

    /// Makes a call that has inherited its timeout and its headers already, on the connection of `guard` if there is one.
    pub(crate) async fn exchange(
        &mut self,
        began: Instant,
        guard: Option<ConnectionGuard>,
        body: &Bytes,
    ) -> Result<Bytes, CallError> {
        let span = tracing::debug_span!(
            target: CALL_SPAN_TARGET,
            "call",
            otel.kind = "client",
            name = self.name,
            to = %self.node.short(),
            trace = tracing::field::Empty
        );
        if let Some(trace) = trace::outgoing(&span, self.headers.get(TRACEPARENT)) {
            // A call whose headers have no space for the trace is not traced.
            if let Ok(traced) = self.headers.clone().with(TRACEPARENT, trace) {
                self.headers = traced;
            }
        }

        let response =
            pin!(self.call(guard, body, began + self.timeout)).instrument(span.clone()).await;

        let took = TokioClock.now().saturating_duration_since(began);
        let outcome = self.calling.metrics.record(took, &response);
        span.in_scope(|| tracing::debug!(outcome, ?took, "called"));
        response
    }

    async fn call(
        &self,
        guard: Option<ConnectionGuard>,
        body: &Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        if self.node == self.calling.node() {
            let response = self.call_local(body.clone(), deadline);
            let response = Box::pin(tokio::time::timeout_at(deadline.into(), response));
            return response.await.unwrap_or(Err(self.timed_out()));
        }

        let (guard, time_left) = match guard.or_else(|| self.calling.pool.try_acquire(self.node)) {
            Some(guard) => (guard, self.timeout),
            None => (Box::pin(self.connect(deadline)).await?, time_until(deadline)),
        };

        let link = guard.link();
        link.mark_needed();
        let unsupported = || CallError::Unsupported("calls".to_owned());
        let calls = link.session::<Calls>(FIRST_KIND).ok_or_else(unsupported)?;
        let (expected, response) = ExpectedResponse::reply(self.timeout, deadline);
        let id = calls.expect(link, expected)?;

        let stage = RequestStage::Unsent;
        let mut request = PendingRemoteRequest { call: self, link, calls, id, deadline, stage };
        request.run(body, time_left, response).await
    }

    const fn timed_out(&self) -> CallError {
        CallError::TimedOut { within: self.timeout }
    }

    /// Returns the number of handlers that wait for this call. Ports call no procedures, so they do not count.
    fn depth(&self) -> u8 {
        if is_port(self.name) { 0 } else { nested_depth() }
    }

    /// Returns the connection to the node. A call that gets none in time has sent nothing.
    async fn connect(&self, deadline: Instant) -> Result<ConnectionGuard, CallError> {
        let mut last = None;
        let connecting = async {
            loop {
                match self.calling.link(self.node).await {
                    Err(CallError::Unavailable(reason)) if self.waits => match &reason {
                        Unavailability::NoAddress | Unavailability::Stopped => {
                            return Err(CallError::Unavailable(reason));
                        }
                        Unavailability::BackingOff { retry_in } => {
                            tokio::time::sleep(*retry_in).await;
                        }
                        _ => {
                            last = Some(reason);
                            tokio::time::sleep(RETRY_DELAY).await;
                        }
                    },
                    connected => return connected,
                }
            }
        };

        let connected = tokio::time::timeout_at(deadline.into(), connecting).await;
        connected.unwrap_or_else(|_elapsed| Err(self.unreachable(last)))
    }

    /// Returns the error for a call that got no connection in time.
    fn unreachable(&self, last: Option<Unavailability>) -> CallError {
        let Self { calling, node, .. } = self;
        let addresses = calling.pool.book().addresses(*node);
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let last = last.map(|reason| format!("; previous error: {reason}")).unwrap_or_default();
        CallError::Unavailable(Unavailability::Unreachable(format!(
            "no connection to {} at {} within {}{last}",
            node.short(),
            addresses.join(", "),
            macula_core::clock::format_duration(self.timeout),
        )))
    }

    /// Calls an actor of this node without a network, with the same guarantees.
    async fn call_local(&self, body: Bytes, deadline: Instant) -> Result<Bytes, CallError> {
        let context = self.calling;
        context.served.authorize_own_call(self.name)?;

        let (sender, response) = oneshot::channel();
        let len_max = context.body_len_max();
        let call = Arc::new(InboundCall::new(InboundCallParts {
            id: 0,
            caller: context.node(),
            peer: None,
            timeout: self.timeout,
            deadline,
            headers: self.headers.clone(),
            depth: self.depth(),
            cancellation: CallCancellation::default(),
            sink: Arc::new(LocalCaller { response: Mutex::new(Some(sender)), len_max }),
        }));

        let _guard = LocalCallGuard(Arc::downgrade(&call));
        context.served.dispatch(self.name, InboundRequest::new(call, body, len_max));
        response.await.unwrap_or(Err(CallError::Interrupted(Interruption::Dropped)))
    }
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(TokioClock.now())
}

/// Call under way. Dropping it without a response cancels the request at the other node.
struct PendingRemoteRequest<'a> {
    call: &'a OutboundCall<'a>,
    link: &'a PeerConnection,
    calls: &'a Calls,
    id: u64,
    deadline: Instant,
    stage: RequestStage,
}

#[derive(Clone, Copy)]
enum RequestStage {
    /// The connection expects a response, but the other node does not know the request.
    Unsent,
    /// The connection expects a response, and the other node may work on the request.
    Sent,
    /// The deadline has passed. The other node may still work on the request.
    Expired,
    /// The response has come, or the connection has ended.
    Ended,
}

impl PendingRemoteRequest<'_> {
    /// Sends the request, and waits for the response.
    async fn run(
        &mut self,
        body: &Bytes,
        time_left: Duration,
        mut response: ResponseReceiver,
    ) -> Result<Bytes, CallError> {
        let stream = if self.try_send(body, time_left).is_ok() {
            None
        } else {
            let sent = Box::pin(tokio::time::timeout_at(self.deadline.into(), self.send(body)));
            sent.await.map_err(|_elapsed| CallError::queue_full(self.link.node()))??
        };
        self.stage = RequestStage::Sent;

        // The response may come before the end of a long body: a node that rejects the request stops reading it.
        let response = match stream {
            Some(stream) => tokio::select! {
                biased;
                response = &mut response => response,
                sent = Box::pin(self.send_body(stream, body)) => {
                    sent?;
                    response.await
                }
            },
            None => response.await,
        };

        let Ok(response) = response else {
            self.stage = RequestStage::Expired;
            return Err(self.call.timed_out());
        };
        self.stage = RequestStage::Ended;
        response
    }

    /// Sends the request in a frame, if the lane has capacity now.
    fn try_send(&self, body: &[u8], time_left: Duration) -> Result<(), SendFrameError> {
        let link = self.link;
        let len = body.len();
        let max = link.limits().frame_len_max;
        if len > max {
            return Err(EncodeError::TooLong { len, max }.into());
        }

        let head = (CALL, HeaderFlags::default(), self.id);
        let request = self.request(body, None, time_left);
        let is_urgent = self.call.is_urgent && len <= URGENT_LEN_MAX;
        if is_urgent && link.lane(Lane::Control).send(head, &request).is_ok() {
            return Ok(());
        }
        link.lane(Lane::Rpc).send(head, &request)
    }

    /// Sends a request that fits in a frame. For a longer one, returns the stream for its body, on
    /// which nothing was sent.
    async fn send(&self, body: &[u8]) -> Result<Option<BulkSender>, CallError> {
        let link = self.link;
        let waits_for_capacity = self.call.waits_for_capacity;
        loop {
            match self.try_send(body, time_until(self.deadline)) {
                Ok(()) => return Ok(None),
                Err(SendFrameError::Full { .. }) if waits_for_capacity => {
                    link.lane(Lane::Rpc).room().await;
                }
                Err(SendFrameError::Full { .. }) => return Err(CallError::queue_full(link.node())),
                Err(SendFrameError::Encode(EncodeError::TooLong { .. })) => break,
                Err(error) => return Err(error.into()),
            }
        }

        // The request is too long for a frame.
        if !waits_for_capacity && !link.bulks().is_free() {
            return Err(CallError::queue_full(link.node()));
        }
        link.bulks().open().await.map(Some).map_err(|closed| CallError::unsent(&closed))
    }

    fn request<'a>(
        &'a self,
        body: &'a [u8],
        bulk_len: Option<u64>,
        time_left: Duration,
    ) -> CallRequest<'a> {
        let within_ms = u64::try_from(time_left.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX);
        let headers = &self.call.headers;
        let depth = self.call.depth();
        CallRequest {
            to: self.call.name,
            within_ms,
            body: serde_bytes::Bytes::new(body),
            bulk_len,
            headers: (!headers.is_empty()).then_some(Cow::Borrowed(headers)),
            depth: (depth > 0).then_some(depth),
        }
    }

    /// Sends a long request on its stream. A node that stops the stream reports the reason in its response.
    async fn send_body(&self, stream: BulkSender, body: &Bytes) -> Result<(), CallError> {
        let request = self.request(&[], u64::try_from(body.len()).ok(), time_until(self.deadline));
        match stream.send((CALL, BULK, self.id), &request, body.clone(), self.link.limits()).await {
            Ok(()) | Err(BulkError::Stopped) => Ok(()),
            Err(BulkError::Closed(closed)) => Err(CallError::lost(&closed)),
            Err(BulkError::Encode(error)) => Err(CallError::Unsupported(error.to_string())),
        }
    }
}

impl Drop for PendingRemoteRequest<'_> {
    fn drop(&mut self) {
        let may_be_running = match self.stage {
            RequestStage::Unsent => {
                self.calls.forget(self.id);
                false
            }
            RequestStage::Sent => self.calls.forget(self.id),
            RequestStage::Expired => true,
            RequestStage::Ended => false,
        };

        if may_be_running {
            // If the lane is full, the handler works on a request whose response is discarded.
            let head = (CANCEL, HeaderFlags::default(), self.id);
            drop(self.link.lane(Lane::Rpc).send(head, &EmptyBody {}));
        }
    }
}

/// Guard that notifies a handler on this node when its caller has gone.
struct LocalCallGuard(Weak<InboundCall>);

impl Drop for LocalCallGuard {
    fn drop(&mut self) {
        if let Some(call) = self.0.upgrade() {
            call.cancel();
        }
    }
}

/// Receiver of the response to a caller on this node.
struct LocalCaller {
    response: Mutex<Option<oneshot::Sender<Result<Bytes, CallError>>>>,
    len_max: usize,
}

impl LocalCaller {
    fn respond(&self, response: Result<Bytes, CallError>) -> Result<(), CallError> {
        let gone = || CallError::Interrupted(Interruption::Dropped);
        let sender = self.response.lock().take().ok_or_else(gone)?;
        sender.send(response).map_err(|_response| gone())
    }
}

impl CallResponseSink for LocalCaller {
    fn reply(&self, _id: u64, response: &dyn Encodes) -> Result<(), CallError> {
        self.respond(Ok(encode_response(response, self.len_max)?))
    }

    fn fail(&self, _id: u64, error: &CallError) {
        // A caller that has gone needs no response.
        drop(self.respond(Err(error.clone())));
    }
}
