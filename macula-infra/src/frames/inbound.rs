//! Frames that the peer of one connection sends, until their responses.
//!
//! Each frame needs the same right and takes the same memory as a call of its port. One task polls the handlers of all
//! open frames, so a frame that waits for a disk delays no other one.

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, Caller, RequestHandler};
use macula_core::wire::{Frame, HeaderFlags, from_body};
use macula_infra_calls::remote::{self, ServiceRegistry};
use macula_infra_peers::access::{
    Action, Authorizer, AuthorizerInternals as _, Principal, ProtectedResource, ServiceRights,
};
use macula_infra_peers::link::{ConnectionGuard, PeerConnection};
use macula_infra_transport::PeerHandle;
use macula_infra_transport::lane::Lane;
use macula_infra_transport::memory::{MemoryPermit, MemoryPurpose};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::wire::{DECLINED, PortFrame, REQUEST, RESPONSE};

/// Maximum number of open frames of one connection, and of those that wait for its task. Further ones are declined.
const OPEN_MAX: usize = 256;

/// Memory that an open frame takes beside its body, in bytes.
const OPEN_FRAME_LEN: usize = 4 << 10;

/// Port that this node serves, for calls and for frames. Its handler limits the concurrent calls.
pub(crate) struct ServedPort {
    /// Path of the port in access rules.
    pub(crate) path: Arc<str>,
    pub(crate) handler: Arc<dyn RequestHandler>,
    pub(crate) access: Authorizer,
}

impl ServedPort {
    /// Returns a node as a caller of this port. `peer` is `None` for this node. The rights follow the current rules.
    pub(crate) fn caller(&self, node: NodeId, peer: Option<&Arc<PeerHandle>>) -> Caller {
        let rights = ServiceRights::new(self.access.clone(), Arc::clone(&self.path), peer.cloned());
        Caller::new(node, Arc::new(rights))
    }
}

/// Receiver of the frames of one connection.
pub(super) struct InboundFrames {
    served: ServiceRegistry,
    /// Port of the last frame. Nearly all frames of a connection go to one port.
    route: Mutex<Option<PortRoute>>,
    /// Queue of the task, from the first accepted frame to the end of the connection.
    task: Mutex<Option<mpsc::Sender<FrameTaskInput>>>,
}

/// Port, for as long as it is served, and the peer as its caller.
struct PortRoute {
    port: Weak<ServedPort>,
    caller: Caller,
}

enum FrameTaskInput {
    Open(OpenPortFrame),
    Cancel(u64),
}

impl InboundFrames {
    pub(super) fn new(served: ServiceRegistry) -> Self {
        Self { served, route: Mutex::default(), task: Mutex::default() }
    }

    /// Passes a request or a notice to its port, or declines it.
    pub(super) fn open(&self, link: &Arc<PeerConnection>, lane: Lane, frame: &Frame) {
        let reply_to = (frame.kind == REQUEST).then_some(FrameReplyTo { lane, id: frame.id });
        let is_open = self.try_open(link, frame, reply_to).is_some();
        if !is_open && let Some(reply_to) = reply_to {
            reply_to.send(link, None);
        }
    }

    fn try_open(
        &self,
        link: &Arc<PeerConnection>,
        frame: &Frame,
        reply_to: Option<FrameReplyTo>,
    ) -> Option<()> {
        let PortFrame { to, body } = from_body(&frame.body, link.limits()).ok()?;
        let sender = Principal::peer(link.peer());
        self.served.access().authorize(sender, Action::Call, ProtectedResource::Path(to)).ok()?;
        let memory = link.memory().try_take(MemoryPurpose::Port, OPEN_FRAME_LEN + body.len());
        let memory = memory.ok()?;

        let (port, caller) = self.route(link, to)?;
        let response = port.handler.serve_frame(caller, frame.body.slice_ref(body));
        link.mark_needed();
        let guard = link.acquire_for_peer();
        let open = OpenPortFrame { response, reply_to, guard, _memory: memory };

        let mut task = self.task.lock();
        // A connection has ended before `close` is called, so no task starts after that.
        if task.is_none() && link.ended().is_none() {
            let (queue, inputs) = mpsc::channel(OPEN_MAX);
            tokio::spawn(poll_open_frames(inputs));
            *task = Some(queue);
        }
        task.as_ref()?.try_send(FrameTaskInput::Open(open)).ok()
    }

    /// Returns the port with a path, if it is served, and the peer as its caller.
    fn route(&self, link: &PeerConnection, path: &str) -> Option<(Arc<ServedPort>, Caller)> {
        let mut route = self.route.lock();
        if let Some(PortRoute { port, caller }) = &*route
            && let Some(port) = port.upgrade().filter(|port| *port.path == *path)
        {
            return Some((port, caller.clone()));
        }

        let handler: Arc<dyn Any + Send + Sync> = self.served.handler(&remote::port(path)).ok()?;
        let port = handler.downcast::<ServedPort>().ok()?;
        let caller = port.caller(link.node(), Some(link.opener()));
        *route = Some(PortRoute { port: Arc::downgrade(&port), caller: caller.clone() });
        Some((port, caller))
    }

    /// Drops the handler of a request, since its sender no longer waits.
    pub(super) fn cancel(&self, id: u64) {
        if let Some(task) = &*self.task.lock() {
            // If the queue is full, the handler runs to its end.
            drop(task.try_send(FrameTaskInput::Cancel(id)));
        }
    }

    /// Drops the handlers of all frames, since the connection has ended.
    pub(super) fn close(&self) {
        *self.task.lock() = None;
    }
}

/// Destination of the response to a request.
#[derive(Clone, Copy)]
struct FrameReplyTo {
    lane: Lane,
    id: u64,
}

impl FrameReplyTo {
    /// Sends the response on the lane of its request, or declines the request.
    fn send(self, link: &PeerConnection, response: Option<&[u8]>) {
        let head = |kind| (kind, HeaderFlags::default(), self.id);
        let is_sent = response
            .is_some_and(|body| link.lane(self.lane).send_raw(head(RESPONSE), body).is_ok());
        if !is_sent {
            // The other lane may be full. A peer that does not read this one either runs into its own timeout.
            drop(link.lane(Lane::Control).send_raw(head(DECLINED), &[]));
        }
    }
}

/// Frame whose handler has not ended.
struct OpenPortFrame {
    response: BoxedFuture<'static, Option<Vec<u8>>>,
    /// `None` for a notice.
    reply_to: Option<FrameReplyTo>,
    guard: ConnectionGuard,
    _memory: MemoryPermit,
}

impl OpenPortFrame {
    /// Polls the handler, and responds once it has ended. A panic declines only this frame.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let polled = catch_unwind(AssertUnwindSafe(|| self.response.as_mut().poll(context)));
        polled.unwrap_or(Poll::Ready(None)).map(|response| self.respond(response.as_deref()))
    }

    fn respond(&self, response: Option<&[u8]>) {
        if let Some(reply_to) = self.reply_to {
            reply_to.send(self.guard.link(), response);
        }
    }
}

/// Polls the open frames of a connection in the order of their arrival, until it has ended. Usually one or two are open,
/// so all share one waker.
async fn poll_open_frames(mut inputs: mpsc::Receiver<FrameTaskInput>) {
    let mut open = Vec::<OpenPortFrame>::new();
    poll_fn(|context| {
        while let Poll::Ready(input) = inputs.poll_recv(context) {
            match input {
                Some(FrameTaskInput::Open(frame)) if open.len() < OPEN_MAX => open.push(frame),
                Some(FrameTaskInput::Open(frame)) => frame.respond(None),
                Some(FrameTaskInput::Cancel(id)) => {
                    open.retain(|frame| frame.reply_to.is_none_or(|reply_to| reply_to.id != id));
                }
                None => return Poll::Ready(()),
            }
        }

        open.retain_mut(|frame| frame.poll(context).is_pending());
        Poll::Pending
    })
    .await;
}
