//! Ports: named request channels of the platform tier between nodes, with opaque bytes.
//!
//! The access rules treat the name of a port as that of an actor. Ports are not published: the
//! caller knows which node to call. So a node needs no right to serve a port.
//!
//! A request is a call. A short one that may be repeated can also go in a bare frame, which costs less.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock, format_duration};
use macula_core::conditions::ConditionSet;
use macula_core::features::FeatureSet;
use macula_core::identity::NodeId;
use macula_core::network::{
    BoxedFuture, CallerRights, FramePriority, RequestClient, RequestClientError as PortError,
    RequestHandler, RequestRefusal, VotingRight,
};
use macula_core::path::{InvalidId, Path};
use macula_core::wire::{Limits, from_body};
use macula_infra_calls::remote::{
    CallContext, CallError, CallHandler, CallRefusal, Context, InboundRequest, OutboundCall,
    ServeError, ServiceRegistration, Unavailability, encode, port, respond,
};
use macula_infra_discovery::membership::MembershipInternals as _;
use macula_infra_peers::access::{AuthorizerInternals as _, ServiceRights};

use crate::frames::wire::PortFrame;
use crate::frames::{self, ServedPort};
use crate::mesh::Mesh;

/// Time for the acknowledgement of a keep-alive probe and of its repetitions, besides [`SILENCE_ROUND_TRIPS`].
const SILENCE_MARGIN: Duration = Duration::from_secs(1);

/// Number of round trips that a keep-alive probe and its repetitions may take.
const SILENCE_ROUND_TRIPS: u32 = 4;

/// Client of a named port on other nodes.
#[derive(derive_more::Debug, Clone)]
#[debug("RemotePortClient {{ name: {name:?}, .. }}")]
pub struct RemotePortClient {
    calling: CallContext,
    /// Name of the port in the registry.
    name: Arc<str>,
    /// Path of the port in access rules.
    path: Arc<str>,
    /// Interval of the transport's keep-alive probes, if a request ends when these get no acknowledgement.
    keep_alive: Option<Duration>,
}

/// The deprecation notes of `asking` and `answering` name these methods, so programs may call them.
#[doc(hidden)]
impl Mesh {
    /// Returns a client of a named port on other nodes.
    #[must_use]
    pub fn port_client(&self, name: &str) -> RemotePortClient {
        RemotePortClient {
            calling: self.calling.clone(),
            name: port(name),
            path: name.into(),
            keep_alive: None,
        }
    }

    /// Serves the requests of other nodes to a port.
    ///
    /// # Errors
    ///
    /// [`ServeError`] if the name is invalid or taken; nothing changed.
    pub fn serve_port(
        &self,
        name: &str,
        serve: Arc<dyn RequestHandler>,
    ) -> Result<ServiceRegistration, ServeError> {
        let invalid = |source| ServeError::InvalidName { name: name.to_owned(), source };
        if name.is_empty() {
            return Err(invalid(InvalidId::Empty));
        }
        Path::parse(name).map_err(invalid)?;

        let access = self.calling.served.access().clone();
        let served = ServedPort { path: name.into(), handler: serve, access };
        self.calling.served.put(port(name), Arc::new(served), Bytes::new())
    }
}

impl RemotePortClient {
    /// Makes a long call fail when its connection falls silent, so that the caller can turn to another node.
    ///
    /// `keep_alive` is that of the transport. Its probes are sent in any case, so the check causes no traffic.
    #[doc(hidden)]
    #[must_use]
    pub fn failing_on_silence(self, keep_alive: Duration) -> Self {
        Self { keep_alive: Some(keep_alive), ..self }
    }

    /// Completes when the connection of a call that begins now has missed the acknowledgement of a keep-alive probe.
    async fn silence(&self, node: NodeId, keep_alive: Duration) -> PortError {
        let mut heard_at = TokioClock.now();
        let mut connection = None;
        loop {
            // The call stays on its connection, even if the pool gets a better one.
            if connection.is_none() {
                connection =
                    self.calling.pool.try_acquire(node).map(|guard| Arc::clone(guard.link()));
            }
            let peer = connection.as_ref().map(|connection| connection.peer());
            let round_trip = peer.and_then(|peer| peer.round_trip()).unwrap_or_default();
            let limit = keep_alive + SILENCE_MARGIN + round_trip * SILENCE_ROUND_TRIPS;
            tokio::time::sleep_until((heard_at + limit).into()).await;

            match peer.and_then(|peer| peer.received_at()) {
                Some(received_at) if received_at > heard_at => heard_at = received_at,
                Some(_) => {
                    let limit = format_duration(limit);
                    return PortError::NoAnswer(format!("the connection was silent for {limit}"));
                }
                // The call is local, waits for its connection, or fails because that is closed.
                None => heard_at = TokioClock.now(),
            }
        }
    }

    fn send<'a>(
        &'a self,
        call: OutboundCall<'a>,
        request: Bytes,
    ) -> BoxedFuture<'a, Result<Bytes, PortError>> {
        Box::pin(async move {
            let len_max = self.calling.body_len_max();
            let body = encode(&request, len_max).map_err(port_error)?;
            let response = call.send(body).await.map_err(port_error)?;

            let content = from_body(&response, &Limits::for_body(len_max));
            let content = content.map_err(|error| CallError::NotUnderstood(error.to_string()));
            Ok(response.slice_ref(content.map_err(port_error)?))
        })
    }
}

impl RequestClient for RemotePortClient {
    fn call<'a>(
        &'a self,
        node: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> BoxedFuture<'a, Result<Bytes, PortError>> {
        let response =
            self.send(OutboundCall::new(&self.calling, node, &self.name, timeout), request);
        let keep_alive =
            self.keep_alive.filter(|keep_alive| timeout > *keep_alive + SILENCE_MARGIN);
        let Some(keep_alive) = keep_alive else { return response };

        Box::pin(async move {
            tokio::select! {
                biased;
                response = response => response,
                error = self.silence(node, keep_alive) => Err(error),
            }
        })
    }

    fn call_urgently<'a>(
        &'a self,
        node: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> BoxedFuture<'a, Result<Bytes, PortError>> {
        let call = OutboundCall::new(&self.calling, node, &self.name, timeout);
        self.send(OutboundCall { is_urgent: true, ..call }, request)
    }

    fn exchange_frame<'a>(
        &'a self,
        node: NodeId,
        request: &'a [u8],
        priority: FramePriority,
    ) -> BoxedFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            let guard = self.calling.pool.try_acquire(node)?;
            guard.link().mark_needed();
            let request = PortFrame { to: &self.path, body: request };
            frames::sender_on(guard.link())?.exchange(guard.link(), request, priority).await
        })
    }

    fn post_frame(&self, node: NodeId, notice: &[u8]) -> bool {
        let Some(guard) = self.calling.pool.try_acquire(node) else { return false };
        guard.link().mark_needed();
        let notice = PortFrame { to: &self.path, body: notice };
        frames::sender_on(guard.link()).is_some_and(|sender| sender.post(guard.link(), &notice))
    }

    fn time_left(&self) -> Option<Duration> {
        Context::current().map(|call| call.left())
    }

    fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.calling.pool.round_trip(node)
    }

    fn features_of(&self, node: NodeId) -> Option<FeatureSet> {
        self.calling.membership.features_of(node)
    }

    fn release_of(&self, node: NodeId) -> Option<Arc<str>> {
        self.calling.membership.version_of(node)
    }

    fn voting_right_of(&self, node: NodeId) -> Option<VotingRight> {
        self.calling.served.access().voting_right(node)
    }

    fn conditions(&self) -> Option<&ConditionSet> {
        Some(self.calling.served.access().conditions())
    }

    fn own_rights(&self) -> Option<Arc<dyn CallerRights>> {
        let access = self.calling.served.access().clone();
        Some(Arc::new(ServiceRights::new(access, Arc::clone(&self.path), None)))
    }
}

/// Converts a failed call to the error type of ports.
fn port_error(error: CallError) -> PortError {
    match error {
        CallError::Failed(reason) => PortError::Refused(reason),
        CallError::Refused(CallRefusal::Forbidden(reason)) => PortError::Forbidden(reason),
        // The node is reachable, and a retry does not help.
        CallError::InvalidName(_)
        | CallError::Unsupported(_)
        | CallError::TooLarge { what: "question", .. } => PortError::Refused(error.to_string()),
        CallError::Unavailable(Unavailability::NotServed(_)) => {
            PortError::NotServed(error.to_string())
        }
        CallError::Refused(_) | CallError::Unavailable(_) => {
            PortError::Unreachable(error.to_string())
        }
        error => PortError::NoAnswer(error.to_string()),
    }
}

impl CallHandler for ServedPort {
    fn on_request(&self, request: InboundRequest) {
        let call = Arc::clone(&request.call);
        let body: Bytes = match request.decode() {
            Ok(body) => body,
            Err(error) => return call.refuse(&error),
        };

        let serve = Arc::clone(&self.handler);
        let caller = self.caller(call.context().caller(), call.peer());

        // Without a runtime, the node is stopping. A task that ends early has reported the reason.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        drop(runtime.spawn(async move {
            respond(&call, |_context| async {
                let served = serve.serve_caller(caller, body).await;
                if let Err(RequestRefusal::Forbidden(reason)) = &served {
                    // The first response counts.
                    call.fail(&CallError::Refused(CallRefusal::Forbidden(reason.clone())));
                }
                served
            })
            .await;
        }));
    }
}
