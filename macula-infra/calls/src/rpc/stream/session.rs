//! Streams of one connection, in both directions.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock, WAIT_MAX};
use macula_core::identity::NodeId;
use macula_core::supervision::HandlerTasks;
use macula_core::wire::{Frame, MessageKind, from_body, to_body};
use macula_infra_peers::access::AuthorizerInternals as _;
use macula_infra_peers::link::{
    ConnectionHandler, PeerConnection, ProtocolHandler, SenderRight, unsupported,
};
use macula_infra_transport::lane::{BodyReader, Lane};
use macula_infra_transport::{Closed, PeerHandle};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::endpoint::{StreamEndpoint, StreamTimeouts, StreamTransport};
use super::wire::{
    BACK, CREDIT, END, FINISH, FIRST_KIND, ITEM, OPEN, RESET, StreamEnd, StreamOpenRequest,
};
use crate::remote::{
    CallCancellation, CallError, CallErrorInternals as _, CallHandler, CallRefusal,
    CallResponseSink, Encodes, Headers, InboundCall, InboundCallParts, InboundRequest,
    ServiceRegistry,
};
use crate::rpc::handler::{HandlerFn, ProcedureTask, ProcedureTaskPool};
use crate::rpc::options::Options;

/// Maximum number of open streams that one peer has opened. Further ones are refused.
const STREAMS_MAX: usize = 1_024;

/// Service for streams.
#[derive(Debug, Clone)]
pub struct StreamService(pub ServiceRegistry);

impl ProtocolHandler for StreamService {
    fn first_kind(&self) -> u8 {
        FIRST_KIND
    }

    fn kinds(&self) -> &'static [(MessageKind, SenderRight)] {
        &[
            (OPEN, SenderRight::Named),
            (ITEM, SenderRight::Connected),
            (CREDIT, SenderRight::Connected),
            (FINISH, SenderRight::Connected),
            (END, SenderRight::Connected),
            (RESET, SenderRight::Connected),
        ]
    }

    fn open(&self, _link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        Arc::new_cyclic(|me| ConnectionStreams {
            me: me.clone(),
            served: self.0.clone(),
            next_id: AtomicU64::new(1),
            opened: Mutex::default(),
            accepted: Mutex::default(),
            rules_follower: Mutex::default(),
        })
    }
}

/// Inbound request for a stream.
pub(super) struct InboundStreamRequest {
    pub(super) call: Arc<InboundCall>,
    pub(super) endpoint: Arc<StreamEndpoint>,
}

impl InboundStreamRequest {
    /// `peer` is the connection, and its table that has the stream until its end. `None` for a local stream.
    pub(super) fn new(
        endpoint: Arc<StreamEndpoint>,
        caller: NodeId,
        headers: Headers,
        depth: u8,
        peer: Option<(&PeerConnection, Weak<ConnectionStreams>)>,
    ) -> Self {
        let (link, streams) = peer.unzip();
        let call = InboundCall::new(InboundCallParts {
            id: endpoint.id,
            caller,
            peer: link.map(|link| Arc::clone(link.opener())),
            timeout: endpoint.timeouts.idle,
            deadline: endpoint.timeouts.deadline,
            headers,
            depth,
            cancellation: CallCancellation::Token(endpoint.cancelled.clone()),
            sink: Arc::new(StreamResponder { endpoint: Arc::clone(&endpoint), streams }),
        });
        Self { call: Arc::new(call), endpoint }
    }

    /// Passes the stream to the handler of a name, or ends it with the reason why there is none.
    pub(super) fn submit(self, served: &ServiceRegistry, name: &str) {
        let handler = served.admit(name, &self.call).and_then(|handler| {
            let handler: Arc<dyn Any + Send + Sync> = handler;
            let is_other =
                |_| CallError::Unsupported(format!("{name:?} accepts requests, not streams"));
            handler.downcast::<ProcedureStreamHandler>().map_err(is_other)
        });
        match handler {
            Ok(handler) => handler.submit(self),
            Err(error) => self.call.refuse(&error),
        }
    }
}

impl ProcedureTask for InboundStreamRequest {
    fn call(&self) -> &Arc<InboundCall> {
        &self.call
    }
}

/// Handler of the streams to one procedure.
pub(super) type ProcedureStreamHandler = ProcedureTaskPool<InboundStreamRequest>;

impl CallHandler for ProcedureStreamHandler {
    fn on_request(&self, request: InboundRequest) {
        let reason = "the procedure accepts streams, not requests";
        request.call.refuse(&CallError::Unsupported(reason.to_owned()));
    }
}

/// Returns the handler of a procedure with streams. Has no type parameter and is not inlined, so that
/// programs do not compile the pool again.
#[inline(never)]
pub(super) fn handler(
    tasks: HandlerTasks,
    options: &Options,
    run: Box<HandlerFn<InboundStreamRequest>>,
) -> Arc<dyn CallHandler> {
    Arc::new(ProcedureStreamHandler::new(tasks, options, run))
}

/// Reports the result of a handler as the end of its stream.
struct StreamResponder {
    endpoint: Arc<StreamEndpoint>,
    streams: Option<Weak<ConnectionStreams>>,
}

impl StreamResponder {
    fn end(&self, end: Result<(), CallError>) {
        let failure = end.as_ref().err().map(CallError::to_wire);
        self.endpoint.end(end);
        self.endpoint.send_end(failure);

        if let Some(streams) = self.streams.as_ref().and_then(Weak::upgrade) {
            let stream = streams.accepted.lock().remove(&self.endpoint.id);
            drop(stream);
        }
    }
}

impl CallResponseSink for StreamResponder {
    fn reply(&self, _id: u64, _response: &dyn Encodes) -> Result<(), CallError> {
        self.end(Ok(()));
        Ok(())
    }

    fn fail(&self, _id: u64, error: &CallError) {
        self.end(Err(error.clone()));
    }
}

/// Guard of a stream that this node has opened over a connection. When dropped, frames for the stream
/// are ignored.
pub(super) struct OutboundStreamGuard {
    link: Arc<PeerConnection>,
    id: u64,
}

impl Drop for OutboundStreamGuard {
    fn drop(&mut self) {
        if let Some(streams) = self.link.session::<ConnectionStreams>(FIRST_KIND) {
            streams.opened.lock().remove(&self.id);
        }
    }
}

/// Streams of one connection.
pub(super) struct ConnectionStreams {
    me: Weak<Self>,
    served: ServiceRegistry,
    next_id: AtomicU64,
    /// Streams opened by this node. They belong to their users, and are removed with them.
    opened: Mutex<BTreeMap<u64, Weak<StreamEndpoint>>>,
    /// Streams opened by the peer.
    accepted: Mutex<BTreeMap<u64, AcceptedStream>>,
    /// Task that applies changes of the access rules, from the peer's first stream on.
    rules_follower: Mutex<JoinSet<()>>,
}

/// Stream that the peer has opened.
#[derive(Clone)]
struct AcceptedStream {
    endpoint: Arc<StreamEndpoint>,
    /// Name that the peer needs the right to call.
    name: Arc<str>,
}

impl ConnectionStreams {
    pub(super) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Adds a stream that this node opens, which gets its frames from now on.
    pub(super) fn add(
        &self,
        link: &Arc<PeerConnection>,
        endpoint: &Arc<StreamEndpoint>,
    ) -> Result<OutboundStreamGuard, CallError> {
        let mut opened = self.opened.lock();
        if let Some(closed) = link.ended() {
            return Err(CallError::unsent(&closed));
        }
        opened.insert(endpoint.id, Arc::downgrade(endpoint));
        Ok(OutboundStreamGuard { link: Arc::clone(link), id: endpoint.id })
    }

    /// Accepts a stream that the peer opens.
    fn accept(&self, link: &Arc<PeerConnection>, frame: &Frame) -> Result<(), CallError> {
        let request: StreamOpenRequest<'_> =
            from_body(&frame.body, link.limits()).map_err(|error| {
                CallError::Unsupported(format!("malformed stream request: {error}"))
            })?;
        self.follow_rules(link);
        let changes = self.served.access().rule_changes();
        self.served.authorize_call(link.peer(), request.to)?;
        link.mark_needed();

        let timeout = Duration::from_millis(request.within_ms).min(WAIT_MAX);
        let transport = StreamTransport::Link(link.acquire_for_peer());
        let idle = request.idle_ms.map_or(timeout, Duration::from_millis).min(timeout);
        let timeouts = StreamTimeouts { deadline: TokioClock.now() + timeout, idle };
        let credit = Some(request.credit);
        let endpoint = StreamEndpoint::new(frame.id, credit, transport, timeouts);
        endpoint
            .resize_memory(0)
            .map_err(|over| CallError::Refused(CallRefusal::Overloaded(over.to_string())))?;

        {
            let mut accepted = self.accepted.lock();
            if accepted.len() >= STREAMS_MAX || accepted.contains_key(&frame.id) {
                let reason =
                    format!("the maximum of {STREAMS_MAX} open streams of one node is reached");
                return Err(CallError::Refused(CallRefusal::Busy(reason)));
            }
            let stream =
                AcceptedStream { endpoint: Arc::clone(&endpoint), name: request.to.into() };
            accepted.insert(frame.id, stream);
        }

        let headers = request.headers.as_deref().cloned().unwrap_or_default();
        let depth = request.depth.unwrap_or(0);
        let peer = Some((&**link, self.me.clone()));
        InboundStreamRequest::new(endpoint, link.node(), headers, depth, peer)
            .submit(&self.served, request.to);

        // The task may have applied a change of the rules between the check and the insertion.
        if changes.has_changed().unwrap_or(false) {
            self.end_denied(link.peer());
        }
        Ok(())
    }

    /// Starts the task that applies changes of the access rules, unless it runs.
    fn follow_rules(&self, link: &PeerConnection) {
        let mut follower = self.rules_follower.lock();
        if !follower.is_empty() {
            return;
        }

        let mut changes = self.served.access().rule_changes();
        let streams = self.me.clone();
        let peer = Arc::clone(link.opener());
        follower.spawn(async move {
            while changes.changed().await.is_ok()
                && let Some(streams) = streams.upgrade()
            {
                streams.end_denied(&peer);
            }
        });
    }

    /// Ends the streams that the peer may no longer have.
    fn end_denied(&self, peer: &PeerHandle) {
        let accepted: Vec<AcceptedStream> = self.accepted.lock().values().cloned().collect();
        for AcceptedStream { endpoint, name } in accepted {
            if let Err(denial) = self.served.authorize_call(peer, &name) {
                // The handler may have worked on the stream, so this is no refusal.
                endpoint
                    .fail(CallError::Failed(format!("the access rules have changed: {denial}")));
            }
        }
    }
}

impl ConnectionHandler for ConnectionStreams {
    fn frame(&self, link: &Arc<PeerConnection>, lane: Lane, frame: Frame) {
        self.frames(link, lane, frame, &mut std::iter::empty());
    }

    fn frames(
        &self,
        link: &Arc<PeerConnection>,
        _lane: Lane,
        frame: Frame,
        more: &mut dyn Iterator<Item = Frame>,
    ) {
        if frame.kind == OPEN {
            if let Err(reason) = self.accept(link, &frame) {
                let failure = reason.to_wire().within(link.limits().frame_len_max);
                let end = StreamEnd { failure: Some(failure) };
                // If the lane is full, the caller waits until its timeout.
                if let Ok(body) = to_body(&end, link.limits().frame_len_max) {
                    drop(link.lane(Lane::Rpc).send_raw((END, BACK, frame.id), &body));
                }
            }
            return;
        }

        let endpoint = if frame.flags.contains(BACK) {
            self.opened.lock().get(&frame.id).and_then(Weak::upgrade)
        } else {
            self.accepted.lock().get(&frame.id).map(|stream| Arc::clone(&stream.endpoint))
        };
        // Frames for a stream that has ended are ignored.
        match endpoint {
            Some(endpoint) if frame.kind == ITEM => {
                endpoint.items(std::iter::once(frame).chain(more).map(|frame| frame.body));
            }
            Some(endpoint) => endpoint.frame(frame.kind, &frame.body),
            None => {}
        }
    }

    fn bulk(
        self: Arc<Self>,
        link: Arc<PeerConnection>,
        about: Frame,
        _body: BodyReader,
    ) -> BoxFuture<'static, ()> {
        unsupported(&link, &about);
        Box::pin(std::future::ready(()))
    }

    fn unsupported(&self, _link: &Arc<PeerConnection>, kind: MessageKind, id: u64) {
        let endpoint = self.opened.lock().get(&id).and_then(Weak::upgrade);
        if kind == OPEN
            && let Some(endpoint) = endpoint
        {
            endpoint.end(Err(CallError::Unsupported("streams".to_owned())));
        }
    }

    fn closed(&self, link: &Arc<PeerConnection>, _closed: &Closed) {
        let opened = std::mem::take(&mut *self.opened.lock());
        let opened = opened.into_values().filter_map(|endpoint| endpoint.upgrade());
        let accepted = std::mem::take(&mut *self.accepted.lock());
        for endpoint in opened.chain(accepted.into_values().map(|stream| stream.endpoint)) {
            endpoint.lost(link);
        }
    }
}
