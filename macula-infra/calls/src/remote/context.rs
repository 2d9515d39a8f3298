//! Context of a handler, from which its own calls inherit their deadline and trace.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock, WAIT_MAX};
use macula_core::identity::NodeId;
use macula_core::stopping::DrainSignal;
use tracing::Instrument as _;

use super::headers::{Headers, TRACEPARENT};
use crate::trace;

tokio::task_local! {
    static CURRENT: Context;
}

/// Call that a handler answers. Calls made within its [`scope`](Self::scope) have at most the remaining
/// time, and belong to its trace.
///
/// ```
/// # use macula_infra_calls::remote::Context;
/// async fn whoami(_request: ()) -> Result<String, String> {
///     let context = Context::current().ok_or("not called by a node")?;
///     Ok(format!("{}, with {:?} left", context.caller(), context.left()))
/// }
/// ```
#[derive(Debug, Clone)]
pub struct Context {
    caller: NodeId,
    deadline: Instant,
    headers: Headers,
    /// Number of handlers that wait for this call, each for the next one.
    depth: u8,
    /// State of the actor or procedure. `None` for a port.
    service: Option<Arc<ServiceState>>,
}

/// State that the calls of one served name share.
#[derive(Debug)]
pub(super) struct ServiceState {
    pub(super) drain: DrainSignal,
    /// True once a handler has called an actor or a procedure.
    pub(super) makes_calls: AtomicBool,
}

impl PartialEq for Context {
    fn eq(&self, other: &Self) -> bool {
        self.caller == other.caller
            && self.deadline == other.deadline
            && self.headers == other.headers
    }
}

impl Eq for Context {}

impl Context {
    pub(crate) const fn new(caller: NodeId, deadline: Instant, headers: Headers) -> Self {
        Self { caller, deadline, headers, depth: 0, service: None }
    }

    /// Sets the depth of the call, and the state of its actor or procedure.
    pub(super) fn in_service(self, depth: u8, service: Option<Arc<ServiceState>>) -> Self {
        Self { depth, service, ..self }
    }

    /// Returns the context of the call for which this task works, if any.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok()
    }

    /// Runs a future in the context of this call. Tasks that it spawns have no context, unless they
    /// have a scope of their own.
    ///
    /// # Cancel safety
    ///
    /// As safe as the future.
    pub async fn scope<F: Future>(self, future: F) -> F::Output {
        let span = self.span();
        CURRENT.scope(self, future).instrument(span).await
    }

    /// Returns the span of the handler, which continues the trace of the caller.
    fn span(&self) -> tracing::Span {
        let parent = self.headers.get(TRACEPARENT);
        let span = tracing::debug_span!("handle", trace = parent.and_then(trace::id));
        trace::continues(&span, parent);
        span
    }

    /// Returns the calling node.
    #[must_use]
    pub const fn caller(&self) -> NodeId {
        self.caller
    }

    /// Returns the time until which the caller waits.
    #[must_use]
    pub const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the time left until the deadline.
    #[must_use]
    #[doc(alias = "remaining")]
    pub fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(TokioClock.now())
    }

    /// Returns the headers of the request.
    #[must_use]
    pub const fn headers(&self) -> &Headers {
        &self.headers
    }

    /// Returns true while the node of the handler drains.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.service.as_ref().is_some_and(|service| service.drain.is_draining())
    }

    /// Waits until the node of the handler drains. The drain waits for the handler, so the handler of a stream
    /// without an end should return then.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the method can be called again.
    pub async fn draining(&self) {
        match &self.service {
            Some(service) => service.drain.begun().await,
            None => std::future::pending().await,
        }
    }
}

/// Returns the timeout and headers of a call made by the current task. A nested call has at most
/// the remaining time of the outer one, and belongs to its trace.
pub(crate) fn inherited(timeout: Duration, headers: Headers) -> (Duration, Headers) {
    match Context::current() {
        Some(outer) => (timeout.min(outer.left()), headers.within_trace_of(&outer.headers)),
        None => (timeout.min(WAIT_MAX), headers),
    }
}

/// Returns the depth of a call made by the current task, and records that its handler makes calls.
pub(crate) fn nested_depth() -> u8 {
    let nested = |outer: &Context| {
        if let Some(service) = &outer.service {
            service.makes_calls.store(true, Ordering::SeqCst);
        }
        outer.depth.saturating_add(1)
    };
    CURRENT.try_with(nested).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::identity::Keypair;

    use super::{Context, inherited, nested_depth};
    use crate::remote::headers::{Headers, TRACEPARENT};
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn nested_call_inherits_remaining_time() {
        let (short, long) = (Duration::from_secs(1), Duration::from_secs(9));
        let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let headers = Headers::default().with(TRACEPARENT, parent).unwrap();
        let caller = Keypair::from_seed([1; 32]).node_id();
        let context = Context::new(caller, TokioClock.now() + Duration::from_secs(5), headers);
        assert_eq!(inherited(long, Headers::default()), (long, Headers::default()));
        let inner = context.clone().scope(async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            assert_eq!(Context::current(), Some(context.clone()));
            assert_eq!(inherited(short, Headers::default()).0, short);
            inherited(long, Headers::default())
        });
        let (timeout, headers) = inner.await;
        assert_eq!((timeout, headers.get(TRACEPARENT)), (Duration::from_secs(3), Some(parent)));
        assert_eq!(Context::current(), None);
    }

    #[test]
    fn context_of_port_never_drains() {
        let caller = Keypair::from_seed([1; 32]).node_id();
        let context = Context::new(caller, TokioClock.now(), Headers::default());
        assert_eq!((context.is_draining(), context.draining().now_or_never()), (false, None));
    }

    #[tokio::test]
    async fn call_from_handler_of_port_is_one_level_deeper() {
        let caller = Keypair::from_seed([1; 32]).node_id();
        let context =
            Context::new(caller, TokioClock.now(), Headers::default()).in_service(2, None);
        assert_eq!(nested_depth(), 0);
        assert_eq!(context.scope(async { nested_depth() }).await, 3);
    }
}
