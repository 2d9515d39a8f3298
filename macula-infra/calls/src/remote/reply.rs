//! Responses of handlers to local and remote callers.

use std::fmt::Display;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use ::metrics::Counter;
use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::supervision::actor::serving::CallTime;
use macula_core::wire::{EncodeError, HeaderFlags, MessageKind, to_body};
use macula_infra_transport::PeerHandle;
use macula_infra_transport::lane::{FrameWriter, SendFrameError};
use macula_infra_transport::memory::MemoryPermit;
use ractor::RpcReplyPort;
use serde::Serialize;
use tracing::Span;

use super::cancellation::CallCancellation;
use super::context::{Context, ServiceState};
use super::error::{CallError, Interruption};
use super::headers::{Headers, TRACEPARENT};
use super::metrics;
use crate::trace;

/// Sends responses to a caller on another node, or on this one.
pub(crate) trait CallResponseSink: Send + Sync {
    /// Sends a response, which ends the request. After an error, the request is still open.
    fn reply(&self, id: u64, response: &dyn Encodes) -> Result<(), CallError>;
    /// Reports an error in place of a response, which ends the request.
    fn fail(&self, id: u64, error: &CallError);
    /// Counts a request that a handler has accepted.
    fn accepted(&self) {
        accepted_requests().increment(1);
    }
}

/// Response whose type is unknown to the sink.
pub trait Encodes {
    /// Encodes the response as a body.
    fn encode(&self, len_max: usize) -> Result<Bytes, EncodeError>;
    /// Sends the response as a frame.
    fn send(
        &self,
        lane: &FrameWriter,
        head: (MessageKind, HeaderFlags, u64),
    ) -> Result<(), SendFrameError>;
}

impl<T: Serialize> Encodes for T {
    fn encode(&self, len_max: usize) -> Result<Bytes, EncodeError> {
        to_body(self, len_max)
    }

    fn send(
        &self,
        lane: &FrameWriter,
        head: (MessageKind, HeaderFlags, u64),
    ) -> Result<(), SendFrameError> {
        lane.send(head, self)
    }
}

/// Encodes a response for a caller on this node, or for a stream of its own.
pub fn encode_response(response: &dyn Encodes, len_max: usize) -> Result<Bytes, CallError> {
    response.encode(len_max).map_err(|error| match error {
        EncodeError::TooLong { len, max } => CallError::too_large("answer", len, max),
        other => CallError::NotUnderstood(other.to_string()),
    })
}

/// Returns the counter of requests that a handler has accepted.
pub(super) fn accepted_requests() -> Counter {
    ::metrics::counter!(metrics::QUESTIONS, "outcome" => "taken")
}

/// Number of the open calls of a node, for which a drain waits. Each guard holds one reference.
#[derive(Default)]
pub(super) struct OpenCallCounter(Arc<()>);

impl OpenCallCounter {
    pub(super) fn open(&self) -> OpenCallGuard {
        OpenCallGuard { _reference: Arc::clone(&self.0) }
    }

    pub(super) fn count(&self) -> usize {
        // The counter holds a reference too.
        Arc::strong_count(&self.0) - 1
    }
}

/// Guard that counts a call as open until it is dropped.
pub(super) struct OpenCallGuard {
    _reference: Arc<()>,
}

/// Call of an actor or a procedure that counts as open.
struct CountedCall {
    _open: OpenCallGuard,
    /// State of the called name.
    service: Arc<ServiceState>,
}

/// Inbound request, until its response.
#[expect(missing_debug_implementations, reason = "only the crates of this tier use it")]
pub struct InboundCall {
    parts: InboundCallParts,
    has_response: AtomicBool,
    /// Memory of the request.
    memory: OnceLock<MemoryPermit>,
    /// Set by [`count`](Self::count). Calls of ports are not counted.
    open: OnceLock<CountedCall>,
    /// Lasts from the arrival of the request to its response.
    span: Span,
}

/// Properties of an inbound request.
pub(crate) struct InboundCallParts {
    pub(crate) id: u64,
    pub(crate) caller: NodeId,
    /// Calling peer. `None` for this node.
    pub(crate) peer: Option<Arc<PeerHandle>>,
    /// Timeout of the caller.
    pub(crate) timeout: Duration,
    /// Time until which the caller waits.
    pub(crate) deadline: Instant,
    pub(crate) headers: Headers,
    /// Number of handlers that wait for this call, each for the next one.
    pub(crate) depth: u8,
    /// Cancelled when the caller no longer waits for the response.
    pub(crate) cancellation: CallCancellation,
    pub(crate) sink: Arc<dyn CallResponseSink>,
}

impl InboundCall {
    pub(crate) fn new(mut parts: InboundCallParts) -> Self {
        let parent = parts.headers.get(TRACEPARENT);
        let span = tracing::debug_span!(
            parent: None,
            "serve",
            otel.kind = "server",
            caller = %parts.caller.short(),
            trace = tracing::field::Empty
        );
        trace::continues(&span, parent);
        if let Some(trace) = trace::outgoing(&span, parent) {
            parts.headers = parts.headers.clone().with(TRACEPARENT, trace).unwrap_or(parts.headers);
        }

        Self {
            parts,
            has_response: AtomicBool::new(false),
            memory: OnceLock::new(),
            open: OnceLock::new(),
            span,
        }
    }

    /// Holds the memory of the request until its handler is done.
    pub(super) fn hold(&self, permit: MemoryPermit) {
        // A request has one permit.
        drop(self.memory.set(permit));
    }

    /// Counts the call as open, as long as the handler or its response are not done.
    pub(super) fn count(&self, open: OpenCallGuard, service: Arc<ServiceState>) {
        drop(self.open.set(CountedCall { _open: open, service }));
    }

    /// Returns the depth of the call if handlers of its name make calls, and so may be waiting for it. Otherwise 0.
    pub(crate) fn nesting_level(&self) -> u8 {
        let makes_calls = |call: &CountedCall| call.service.makes_calls.load(Ordering::SeqCst);
        if self.parts.depth > 0 && self.open.get().is_some_and(makes_calls) {
            self.parts.depth
        } else {
            0
        }
    }

    /// Cancels the request: the caller no longer waits for the response.
    pub(super) fn cancel(&self) {
        self.parts.cancellation.cancel();
    }

    /// Returns true the first time. The response may then be sent.
    fn begin_response(&self) -> bool {
        !self.has_response.swap(true, Ordering::AcqRel)
    }

    /// Counts the request as accepted by its handler.
    pub(crate) fn accepted(&self) {
        self.parts.sink.accepted();
    }

    pub(crate) const fn span(&self) -> &Span {
        &self.span
    }

    /// Returns the time for which the caller waits.
    pub(crate) const fn time(&self) -> CallTime {
        CallTime { timeout: self.parts.timeout, deadline: self.parts.deadline }
    }

    /// Returns the id of the calling node.
    pub(crate) const fn caller(&self) -> NodeId {
        self.parts.caller
    }

    /// Returns the calling peer. `None` for this node.
    pub const fn peer(&self) -> Option<&Arc<PeerHandle>> {
        self.parts.peer.as_ref()
    }

    pub fn context(&self) -> Context {
        let service = self.open.get().map(|call| Arc::clone(&call.service));
        Context::new(self.parts.caller, self.parts.deadline, self.parts.headers.clone())
            .in_service(self.parts.depth, service)
    }

    /// Returns true if the caller no longer waits for the response.
    pub(crate) fn is_over(&self) -> bool {
        self.parts.cancellation.is_cancelled() || TokioClock.now() >= self.parts.deadline
    }

    /// Waits until the caller no longer waits for the response.
    pub(crate) async fn over(&self) {
        let cancelled = self.parts.cancellation.cancelled();
        drop(tokio::time::timeout_at(self.parts.deadline.into(), cancelled).await);
    }

    pub(crate) const fn timed_out(&self) -> CallError {
        CallError::TimedOut { within: self.parts.timeout }
    }

    /// Sends the response, unless the call is over or has one.
    fn reply(&self, reply: &dyn Encodes) -> Result<(), CallError> {
        if self.is_over() {
            self.fail(&self.timed_out());
            return Err(self.timed_out());
        }
        if !self.begin_response() {
            return Err(CallError::Interrupted(Interruption::Dropped));
        }

        tracing::debug!(trace = self.parts.headers.trace(), "answered");
        let mut encoding = EncodePanicGuard(Some(self));
        let sent = self.parts.sink.reply(self.parts.id, reply);
        encoding.disarm();

        if let Err(error) = &sent {
            self.parts.sink.fail(self.parts.id, error);
        }
        sent
    }

    /// Fails the call unless it has a response, because its [`ReplyTo`] was dropped.
    fn abandon(&self) {
        let error = if std::thread::panicking() {
            CallError::RemotePanic
        } else if self.is_over() {
            self.timed_out()
        } else {
            CallError::Interrupted(Interruption::Dropped)
        };
        self.fail(&error);
    }

    /// Refuses the request, which no handler has accepted.
    pub fn refuse(&self, error: &CallError) {
        if self.begin_response() {
            ::metrics::counter!(metrics::QUESTIONS, "outcome" => error.kind()).increment(1);
            self.parts.sink.fail(self.parts.id, error);
        }
    }

    /// Reports an error in place of a response. A caller that no longer waits is not notified.
    pub fn fail(&self, error: &CallError) {
        if self.begin_response() {
            tracing::debug!(trace = self.parts.headers.trace(), %error, "request failed");
            self.parts.sink.fail(self.parts.id, error);
        }
    }
}

/// Guard while a response is encoded. If the encoding panics, the caller is notified.
struct EncodePanicGuard<'a>(Option<&'a InboundCall>);

impl EncodePanicGuard<'_> {
    const fn disarm(&mut self) {
        self.0 = None;
    }
}

impl Drop for EncodePanicGuard<'_> {
    fn drop(&mut self) {
        if let Some(call) = self.0 {
            call.parts.sink.fail(call.parts.id, &CallError::RemotePanic);
        }
    }
}

/// Destination of the response to one request: a caller on this node or on another.
///
/// A served actor has this in its messages in place of ractor's [`RpcReplyPort`], from which it can
/// be made. One message type thus serves local and remote callers. If it is dropped without a
/// response, the caller is notified. The error is a panic of the handler if a panic drops it, and
/// otherwise a dropped request.
///
/// ```
/// # use macula_infra_calls::remote::ReplyTo;
/// /// Message of an actor that other nodes call.
/// enum ScoreMessage {
///     Add(u32),
///     Total(ReplyTo<u32>),
/// }
///
/// fn handle(total: &mut u32, message: ScoreMessage) {
///     match message {
///         ScoreMessage::Add(points) => *total += points,
///         // Fails if the caller waits no more.
///         ScoreMessage::Total(reply) => drop(reply.send(*total)),
///     }
/// }
/// ```
#[derive(derive_more::Debug)]
#[debug("ReplyTo {{ caller: {:?} }}", self.caller())]
pub struct ReplyTo<R>(ResponseTarget<R>);

enum ResponseTarget<R> {
    Local(RpcReplyPort<R>),
    Remote(Arc<InboundCall>),
    Done,
}

impl<R> From<RpcReplyPort<R>> for ReplyTo<R> {
    fn from(port: RpcReplyPort<R>) -> Self {
        Self(ResponseTarget::Local(port))
    }
}

impl<R> ReplyTo<R> {
    pub(crate) const fn remote(call: Arc<InboundCall>) -> Self {
        Self(ResponseTarget::Remote(call))
    }

    const fn call(&self) -> Option<&Arc<InboundCall>> {
        match &self.0 {
            ResponseTarget::Remote(call) => Some(call),
            ResponseTarget::Local(_) | ResponseTarget::Done => None,
        }
    }

    /// Returns the node that sent the request. `None` for a direct call by an actor of this node.
    #[must_use]
    pub fn caller(&self) -> Option<NodeId> {
        self.call().map(|call| call.parts.caller)
    }

    /// Returns the context of the call. `None` for a direct call by an actor of this node. Calls
    /// within its [`scope`](Context::scope) inherit its remaining time and its trace.
    #[must_use]
    pub fn context(&self) -> Option<Context> {
        self.call().map(|call| call.context())
    }

    /// Returns the time until which the caller waits. `None` if it is unknown.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.call().map(|call| call.parts.deadline)
    }

    /// Returns the timeout of a local caller, counted from its call, if it has one.
    #[must_use]
    pub fn timeout(&self) -> Option<Duration> {
        match &self.0 {
            ResponseTarget::Local(port) => port.get_timeout(),
            ResponseTarget::Remote(_) | ResponseTarget::Done => None,
        }
    }

    /// Returns true if the caller no longer waits: it has cancelled the call, or the deadline has
    /// passed. Check this first to skip outdated requests in a long mailbox.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        match &self.0 {
            ResponseTarget::Local(port) => port.is_closed(),
            ResponseTarget::Remote(call) => call.is_over(),
            ResponseTarget::Done => true,
        }
    }

    /// Waits until a remote caller has cancelled the call, or its deadline has passed. Never
    /// completes for a local caller: check [`is_cancelled`](Self::is_cancelled) between steps
    /// instead.
    pub async fn cancelled(&self) {
        match self.call() {
            Some(call) => call.over().await,
            None => std::future::pending().await,
        }
    }

    /// Reports that the handler failed, with the reason. A local caller sees that its request was
    /// dropped.
    pub fn fail(mut self, reason: impl Into<String>) {
        if let ResponseTarget::Remote(call) = std::mem::replace(&mut self.0, ResponseTarget::Done) {
            let failed = CallError::Failed(reason.into());
            let error = if call.is_over() { call.timed_out() } else { failed };
            call.fail(&error);
        }
    }
}

impl<R: Serialize + Send + 'static> ReplyTo<R> {
    /// Sends the response without waiting.
    ///
    /// # Errors
    ///
    /// [`CallError`] if the response does not reach its caller. If the response is too large, or
    /// too many responses wait, the caller is notified. Otherwise the caller no longer waits or is
    /// gone.
    pub fn send(mut self, reply: R) -> Result<(), CallError> {
        let dropped = CallError::Interrupted(Interruption::Dropped);
        match std::mem::replace(&mut self.0, ResponseTarget::Done) {
            ResponseTarget::Local(port) => port.send(reply).map_err(|_gone| dropped),
            ResponseTarget::Remote(call) => call.reply(&reply),
            ResponseTarget::Done => Err(dropped),
        }
    }
}

impl<R> Drop for ReplyTo<R> {
    fn drop(&mut self) {
        if let Some(call) = self.call() {
            call.abandon();
        }
    }
}

/// Runs a handler and sends its response, for as long as the caller waits.
pub async fn respond<R, E, F>(call: &Arc<InboundCall>, handler: impl FnOnce(Context) -> F)
where
    R: Serialize + Send + 'static,
    E: Display,
    F: Future<Output = Result<R, E>>,
{
    call.accepted();
    // If the handler panics, unwinding drops this and reports the panic.
    let reply = ReplyTo::<R>::remote(Arc::clone(call));
    let context = call.context();
    let mut handling = pin!(context.clone().scope(async { handler(context).await }));

    // A handler that does not wait needs no timer.
    let mut over = pin!(call.over());
    let result = poll_fn(|context| {
        if call.is_over() {
            return Poll::Ready(None);
        }
        match handling.as_mut().poll(context) {
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending => over.as_mut().poll(context).map(|()| None),
        }
    });

    match result.await {
        // A caller that no longer waits is not notified.
        Some(Ok(response)) => drop(reply.send(response)),
        Some(Err(error)) => reply.fail(error.to_string()),
        // The handler is dropped before the reply, which then ends the call.
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use macula_infra_transport::harness::node_id;
    use parking_lot::Mutex;

    use super::*;

    /// Sink that records the ends of requests.
    #[derive(Default)]
    struct RecordingSink(Mutex<Vec<Result<(), CallError>>>);

    impl CallResponseSink for RecordingSink {
        fn reply(&self, _id: u64, _response: &dyn Encodes) -> Result<(), CallError> {
            self.0.lock().push(Ok(()));
            Ok(())
        }

        fn fail(&self, _id: u64, error: &CallError) {
            self.0.lock().push(Err(error.clone()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn response_to_failed_call_does_not_reach_caller() {
        let (sink, timeout) = (Arc::new(RecordingSink::default()), Duration::from_secs(1));
        let call = Arc::new(InboundCall::new(InboundCallParts {
            id: 1,
            caller: node_id(2),
            peer: None,
            timeout,
            deadline: TokioClock.now() + timeout,
            headers: Headers::default(),
            depth: 0,
            cancellation: CallCancellation::default(),
            sink: Arc::<RecordingSink>::clone(&sink),
        }));

        call.fail(&CallError::RemotePanic);
        let sent = ReplyTo::<u8>::remote(call).send(7);

        assert_eq!(sent, Err(CallError::Interrupted(Interruption::Dropped)));
        assert_eq!(*sink.0.lock(), [Err(CallError::RemotePanic)]);
    }
}
