//! Outbound calls, until their response, their deadline or their cancellation.
//!
//! The future of each call is allocated and copied. So its rare steps are boxed, and the others are pinned in place.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;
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
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::context::{inherited, nested_depth};
use super::error::{CallError, Interruption, Unavailability};
use super::headers::{Headers, TRACEPARENT};
use super::node::CallContext;
use super::reply::{CallResponseSink, Encodes, InboundCall, InboundCallParts, encode_response};
use super::serve::{InboundRequest, is_port};
use super::session::{Calls, ExpectedResponse, lost};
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
            let response = Box::pin(self.call_local(body.clone(), deadline));
            let response = tokio::time::timeout_at(deadline.into(), response);
            return response.await.unwrap_or(Err(CallError::TimedOut { within: self.timeout }));
        }

        let guard = match guard.or_else(|| self.calling.pool.try_acquire(self.node)) {
            Some(guard) => guard,
            None => Box::pin(self.connect(deadline)).await?,
        };

        let link = guard.link();
        let unsupported = || CallError::Unsupported("calls".to_owned());
        let calls = link.session::<Calls>(FIRST_KIND).ok_or_else(unsupported)?;
        let id = calls.next_id();
        let (sender, response) = oneshot::channel();
        calls.expect(
            link,
            id,
            ExpectedResponse::Reply {
                caller: sender,
                timeout: self.timeout,
                runtime: Handle::current(),
            },
        )?;

        let mut request = PendingRemoteRequest {
            call: self,
            guard,
            id,
            deadline,
            is_open: false,
            is_answered: false,
        };
        request.run(body, response).await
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
        let cancelled = CancellationToken::new();
        let len_max = context.body_len_max();
        let call = Arc::new(InboundCall::new(InboundCallParts {
            id: 0,
            caller: context.node(),
            peer: None,
            timeout: self.timeout,
            deadline,
            headers: self.headers.clone(),
            depth: self.depth(),
            cancelled: cancelled.clone(),
            sink: Arc::new(LocalCaller { response: Mutex::new(Some(sender)), len_max }),
        }));

        // Notifies the handler when the caller has gone.
        let _guard = cancelled.drop_guard();
        context.served.dispatch(self.name, InboundRequest::new(call, body, len_max));
        response.await.unwrap_or(Err(CallError::Interrupted(Interruption::Dropped)))
    }
}

/// Call under way. Dropping it without a response cancels the request at the other node.
struct PendingRemoteRequest<'a> {
    call: &'a OutboundCall<'a>,
    guard: ConnectionGuard,
    id: u64,
    deadline: Instant,
    /// True while the other node may know the request and work on it.
    is_open: bool,
    /// True once the response has come, so that the connection no longer expects it.
    is_answered: bool,
}

impl PendingRemoteRequest<'_> {
    /// Sends the request, and waits for the response.
    async fn run(
        &mut self,
        body: &Bytes,
        response: oneshot::Receiver<Result<Bytes, CallError>>,
    ) -> Result<Bytes, CallError> {
        let deadline = self.deadline.into();
        let stream = if self.try_send(body).is_ok() {
            None
        } else {
            let sent = tokio::time::timeout_at(deadline, Box::pin(self.send(body))).await;
            sent.map_err(|_elapsed| CallError::queue_full(self.guard.link().node()))??
        };

        self.is_open = true;
        let response =
            tokio::time::timeout_at(deadline, pin!(self.receive(body, stream, response))).await;
        let timed_out = Err(CallError::TimedOut { within: self.call.timeout });
        let response = response.unwrap_or(timed_out);

        // After a timeout the other node may still work on the request, so the drop cancels it.
        self.is_answered = response.is_ok();
        self.is_open = matches!(response, Err(CallError::TimedOut { .. }));
        response
    }

    /// Sends the request in a frame, if the lane has capacity now.
    fn try_send(&self, body: &[u8]) -> Result<(), SendFrameError> {
        let link = self.guard.link();
        let len = body.len();
        let max = link.limits().frame_len_max;
        if len > max {
            return Err(EncodeError::TooLong { len, max }.into());
        }

        let head = (CALL, HeaderFlags::default(), self.id);
        let request = self.request(body, None);
        let is_urgent = self.call.is_urgent && len <= URGENT_LEN_MAX;
        if is_urgent && link.lane(Lane::Control).send(head, &request).is_ok() {
            return Ok(());
        }
        link.lane(Lane::Rpc).send(head, &request)
    }

    /// Sends a request that fits in a frame. For a longer one, returns the stream for its body, on
    /// which nothing was sent.
    async fn send(&self, body: &[u8]) -> Result<Option<BulkSender>, CallError> {
        let link = self.guard.link();
        let waits_for_capacity = self.call.waits_for_capacity;
        loop {
            match self.try_send(body) {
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

    fn request<'a>(&'a self, body: &'a [u8], bulk_len: Option<u64>) -> CallRequest<'a> {
        let left = self.deadline.saturating_duration_since(TokioClock.now());
        let within_ms = u64::try_from(left.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX);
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

    /// Sends the body of a long request and waits for the response. The response may come first: a
    /// node that rejects the request stops reading it and reports why.
    async fn receive(
        &self,
        body: &Bytes,
        stream: Option<BulkSender>,
        mut response: oneshot::Receiver<Result<Bytes, CallError>>,
    ) -> Result<Bytes, CallError> {
        let link = self.guard.link();
        if let Some(stream) = stream {
            let sending = Box::pin(async {
                let request = self.request(&[], u64::try_from(body.len()).ok());
                stream.send((CALL, BULK, self.id), &request, body.clone(), link.limits()).await
            });
            tokio::select! {
                biased;
                response = &mut response => return response.unwrap_or_else(|_closed| Err(lost(link))),
                sent = sending => match sent {
                    Ok(()) | Err(BulkError::Stopped) => {}
                    Err(BulkError::Closed(closed)) => return Err(CallError::lost(&closed)),
                    Err(BulkError::Encode(error)) => {
                        return Err(CallError::Unsupported(error.to_string()));
                    }
                },
            }
        }

        response.await.unwrap_or_else(|_closed| Err(lost(link)))
    }
}

impl Drop for PendingRemoteRequest<'_> {
    fn drop(&mut self) {
        if self.is_answered {
            return;
        }

        let link = self.guard.link();
        let was_expected =
            link.session::<Calls>(FIRST_KIND).is_some_and(|calls| calls.forget(self.id));
        if was_expected && self.is_open {
            // If the lane is full, the handler works on a request whose response is discarded.
            let head = (CANCEL, HeaderFlags::default(), self.id);
            drop(link.lane(Lane::Rpc).send(head, &EmptyBody {}));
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
