//! Calls and monitors of one connection, in both directions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::supervision::{ExitReason, wake_batch};
use macula_core::wire::{BodyError, Frame, HeaderFlags, MessageKind, from_body};
use macula_infra_peers::link::{
    ConnectionGuard, ConnectionHandler, PeerConnection, ProtocolHandler, SenderRight, unsupported,
};
use macula_infra_transport::lane::{BodyReader, Lane, ReadError};
use macula_infra_transport::memory::MemoryPurpose;
use macula_infra_transport::{Closed, EmptyBody};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use super::error::{CallError, CallErrorInternals as _, CallRefusal, Interruption};
use super::inbound::InboundCalls;
use super::pending::{ExpectedResponse, PendingRequests, WaitingCaller};
use super::serve::ServiceRegistry;
use super::wire::{
    BulkReply, CALL, CANCEL, CallFailure, DEMONITOR, DOWN, DRAIN, DrainNotice, FAILURE, FIRST_KIND,
    MONITOR, MONITORING, MonitorConfirmation, MonitorNotification, MonitorRequest, REPLY,
};

/// Maximum number of actors of this node that one peer monitors. Further ones are refused.
const MONITORS_MAX: usize = 8_192;

/// Service for calls and monitors.
#[derive(Debug, Clone)]
pub struct RemoteService(pub ServiceRegistry);

impl ProtocolHandler for RemoteService {
    fn first_kind(&self) -> u8 {
        FIRST_KIND
    }

    fn kinds(&self) -> &'static [(MessageKind, SenderRight)] {
        &[
            (CALL, SenderRight::Named),
            (MONITOR, SenderRight::Named),
            (REPLY, SenderRight::Connected),
            (FAILURE, SenderRight::Connected),
            (CANCEL, SenderRight::Connected),
            (MONITORING, SenderRight::Connected),
            (DEMONITOR, SenderRight::Connected),
            (DOWN, SenderRight::Connected),
            (DRAIN, SenderRight::Connected),
        ]
    }

    fn open(&self, link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        Arc::new_cyclic(|me| Calls {
            me: me.clone(),
            served: self.0.clone(),
            outbound: PendingRequests::new(),
            inbound: InboundCalls::new(link, self.0.clone()),
            monitors: Mutex::default(),
            is_peer_draining: AtomicBool::new(false),
            notice_order: Mutex::new(()),
            runtime: Handle::try_current().ok(),
        })
    }
}

/// Calls and monitors of one connection.
pub(super) struct Calls {
    me: Weak<Self>,
    served: ServiceRegistry,
    /// Outbound requests without a response.
    outbound: Arc<Mutex<PendingRequests>>,
    /// Requests of the peer.
    inbound: Arc<InboundCalls>,
    /// Monitors of the peer, with the tasks that wait for the end of the actors.
    monitors: Mutex<BTreeMap<u64, (AbortHandle, ConnectionGuard)>>,
    /// True if the peer has announced that it takes no new calls.
    is_peer_draining: AtomicBool,
    /// Locked while a drain notice is made and sent, so that the last one is true.
    notice_order: Mutex<()>,
    /// Runtime of the connection. Any thread may cancel a drain.
    runtime: Option<Handle>,
}

impl Calls {
    pub(super) fn next_id(&self) -> u64 {
        self.outbound.lock().next_id()
    }

    /// Waits for the response to a new request, unless the connection has ended. Returns the id of the request.
    pub(super) fn expect(
        &self,
        link: &PeerConnection,
        response: ExpectedResponse,
    ) -> Result<u64, CallError> {
        let mut outbound = self.outbound.lock();
        if let Some(closed) = link.ended() {
            return Err(CallError::unsent(&closed));
        }
        Ok(outbound.insert(response))
    }

    /// Stops waiting for a response. Returns true if there was none yet.
    pub(super) fn forget(&self, id: u64) -> bool {
        self.take(id).is_some()
    }

    fn take(&self, id: u64) -> Option<ExpectedResponse> {
        self.outbound.lock().remove(id)
    }

    fn on_response(&self, id: u64, response: Result<Bytes, CallError>) {
        match self.take(id) {
            // The caller may no longer wait.
            Some(ExpectedResponse::Reply(WaitingCaller { response: caller, runtime, .. })) => {
                wake_batch::defer(&runtime, move || drop(caller.send(response)));
            }
            Some(ExpectedResponse::Monitor { confirmation: Some(confirmation), .. }) => {
                let dropped = CallError::Interrupted(Interruption::Dropped);
                drop(confirmation.send(Err(response.err().unwrap_or(dropped))));
            }
            Some(ExpectedResponse::Monitor { confirmation: None, .. }) | None => {}
        }
    }

    fn failed(&self, link: &PeerConnection, frame: &Frame) {
        let failure: Result<CallFailure, _> = from_body(&frame.body, link.limits());
        let timeout = self.outbound.lock().caller_mut(frame.id).map(|caller| caller.timeout);
        let error = match failure {
            Ok(failure) => CallError::from_wire(failure, timeout.unwrap_or_default()),
            Err(error) => CallError::NotUnderstood(error.to_string()),
        };
        self.on_response(frame.id, Err(error));
    }

    /// Reads a response on a stream of its own, for as long as its caller waits.
    async fn on_bulk_response(&self, link: &PeerConnection, about: &Frame, body: BodyReader) {
        // The caller stays in the table, because its deadline still applies.
        let caller_gone = CancellationToken::new();
        let timeout = {
            let mut outbound = self.outbound.lock();
            let Some(caller) = outbound.caller_mut(about.id) else { return };
            caller.body_reader = Some(caller_gone.clone().drop_guard());
            caller.timeout
        };

        let response = match from_body::<BulkReply>(&about.body, link.limits()) {
            Ok(BulkReply { bulk_len }) => tokio::select! {
                body = body.read(
                    (bulk_len, link.body_len_max()),
                    link.memory(),
                    (MemoryPurpose::Response, timeout),
                ) => body.map(|(body, permit)| permit.attach(body)),
                () = caller_gone.cancelled() => return,
            },
            Err(_error) => Err(ReadError::Truncated),
        };

        let response = response.map_err(|error| match error {
            ReadError::TooLong { len, max } => CallError::TooLarge { what: "answer", len, max },
            ReadError::Closed(closed) => CallError::lost(&closed),
            ReadError::Overloaded(_) => CallError::Interrupted(Interruption::NoMemory),
            _ => CallError::Interrupted(Interruption::Dropped),
        });
        self.on_response(about.id, response);
    }

    pub(super) fn is_peer_draining(&self) -> bool {
        self.is_peer_draining.load(Ordering::Relaxed)
    }

    /// Tells the peer whether this node drains. The notice follows all responses so far.
    pub(super) fn send_drain_notice(&self, link: &Arc<PeerConnection>, id: u64) {
        let _runtime = self.runtime.as_ref().map(Handle::enter);
        let _order = self.notice_order.lock();
        let notice = DrainNotice { is_draining: self.served.is_draining() };
        self.inbound.put(link, (DRAIN, HeaderFlags::default(), id), &notice, false);
    }

    /// Handles a drain notice of the peer.
    fn on_drain_notice(&self, link: &Arc<PeerConnection>, frame: &Frame) {
        if let Ok(DrainNotice { is_draining }) = from_body(&frame.body, link.limits()) {
            self.is_peer_draining.store(is_draining, Ordering::Relaxed);
        }
        self.inbound.put(link, (REPLY, HeaderFlags::default(), frame.id), &EmptyBody {}, false);
    }

    /// Handles the request of the peer to monitor an actor.
    fn monitor(&self, link: &Arc<PeerConnection>, frame: &Frame) {
        let id = frame.id;
        let (incarnation, ended) = match self.watch(link, frame) {
            Ok(watched) => watched,
            Err(error) => return self.inbound.refuse(link, id, &error),
        };

        link.mark_needed();
        let confirmation = MonitorConfirmation { incarnation };
        self.inbound.put(link, (MONITORING, HeaderFlags::default(), id), &confirmation, false);

        let Some(me) = self.me.upgrade() else { return };
        // The lock is held from before the spawn, so the task cannot remove its entry before the
        // entry exists.
        let mut monitors = self.monitors.lock();
        let peer = Arc::clone(link);
        let guard = link.acquire_for_peer();
        let task = tokio::spawn(async move {
            let notification = MonitorNotification::new(incarnation, ended.await.as_ref());
            me.inbound.put(&peer, (DOWN, HeaderFlags::default(), id), &notification, false);
            me.monitors.lock().remove(&id);
        });
        if let Some((replaced, _guard)) = monitors.insert(id, (task.abort_handle(), guard)) {
            replaced.abort();
        }
    }

    fn watch(
        &self,
        link: &PeerConnection,
        frame: &Frame,
    ) -> Result<(u64, BoxFuture<'static, Option<ExitReason>>), CallError> {
        let request: MonitorRequest = from_body(&frame.body, link.limits()).map_err(|error| {
            CallError::Unsupported(format!("malformed monitor request: {error}"))
        })?;
        if self.monitors.lock().len() >= MONITORS_MAX {
            let reason = format!("the maximum of {MONITORS_MAX} monitors of one node is reached");
            return Err(CallError::Refused(CallRefusal::Busy(reason)));
        }

        self.served.authorize_call(link.peer(), &request.to)?;
        self.served.watch(&request.to, request.incarnation)
    }

    /// Handles the confirmation of a monitor of this node.
    fn monitoring(&self, link: &PeerConnection, frame: &Frame) {
        let confirmation: Result<MonitorConfirmation, _> = from_body(&frame.body, link.limits());
        let mut outbound = self.outbound.lock();
        if let Some(ExpectedResponse::Monitor { confirmation: sender, .. }) =
            outbound.get_mut(frame.id)
            && let Some(sender) = sender.take()
        {
            let incarnation = confirmation.map(|confirmation| confirmation.incarnation);
            let not_understood = |error: BodyError| CallError::NotUnderstood(error.to_string());
            drop(sender.send(incarnation.map_err(not_understood)));
        }
    }

    /// Handles the end of an actor that this node monitors.
    fn down(&self, link: &PeerConnection, frame: &Frame) {
        if let Some(ExpectedResponse::Monitor { notification, .. }) = self.take(frame.id)
            && let Ok(ended) = from_body::<MonitorNotification>(&frame.body, link.limits())
        {
            // The last responses of the actor come first.
            wake_batch::flush();
            drop(notification.send(ended));
        }
    }
}

/// Returns the error for a request whose connection has ended.
pub(super) fn lost(link: &PeerConnection) -> CallError {
    let closing = || Interruption::ConnectionLost("the connection is closing".to_owned());
    link.ended()
        .map_or_else(|| CallError::Interrupted(closing()), |closed| CallError::lost(&closed))
}

impl ConnectionHandler for Calls {
    fn frame(&self, link: &Arc<PeerConnection>, lane: Lane, frame: Frame) {
        match frame.kind {
            CALL => self.inbound.called(link, lane, &frame),
            REPLY => self.on_response(frame.id, Ok(frame.body)),
            FAILURE => self.failed(link, &frame),
            CANCEL => self.inbound.cancel(frame.id),
            MONITOR => self.monitor(link, &frame),
            MONITORING => self.monitoring(link, &frame),
            DEMONITOR => {
                let monitor = self.monitors.lock().remove(&frame.id);
                if let Some((task, _guard)) = monitor {
                    task.abort();
                }
            }
            DOWN => self.down(link, &frame),
            DRAIN => self.on_drain_notice(link, &frame),
            _ => unsupported(link, &frame),
        }
    }

    fn bulk(
        self: Arc<Self>,
        link: Arc<PeerConnection>,
        about: Frame,
        body: BodyReader,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            match about.kind {
                CALL => self.inbound.on_bulk_call(link, about, body).await,
                REPLY => self.on_bulk_response(&link, &about, body).await,
                _ => unsupported(&link, &about),
            }
        })
    }

    fn unsupported(&self, _link: &Arc<PeerConnection>, kind: MessageKind, id: u64) {
        // Other frames have ids of the peer, or of requests that have ended.
        if matches!(kind, CALL | MONITOR | DRAIN) {
            self.on_response(id, Err(CallError::Unsupported("calls of this kind".to_owned())));
        }
    }

    fn closed(&self, link: &Arc<PeerConnection>, _closed: &Closed) {
        let outbound = self.outbound.lock().take_all();
        for response in outbound {
            match response {
                ExpectedResponse::Reply(caller) => drop(caller.response.send(Err(lost(link)))),
                // A monitor sees from its dropped sender that no notification will come.
                ExpectedResponse::Monitor { confirmation, .. } => {
                    if let Some(confirmation) = confirmation {
                        drop(confirmation.send(Err(lost(link))));
                    }
                }
            }
        }

        self.inbound.close();
        let monitors = std::mem::take(&mut *self.monitors.lock());
        for (task, _guard) in monitors.into_values() {
            task.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_infra_peers::harness::{PoolNode, linked};
    use macula_infra_transport::{CloseCode, Closed};

    use super::lost;
    use crate::remote::{CallError, Interruption};

    #[tokio::test]
    async fn lost_request_names_end_of_its_connection_once_that_is_known() {
        let node = PoolNode::start(1).await;
        let (_peer, link) = linked(&node, 2).await;
        let lost_by = |reason| CallError::Interrupted(Interruption::ConnectionLost(reason));
        assert_eq!(lost(&link), lost_by("the connection is closing".to_owned()));

        link.close(CloseCode::Protocol);
        assert_eq!(lost(&link), lost_by(Closed::Here(CloseCode::Protocol).to_string()));
        node.root.stop().await;
    }
}
