//! Interface of the services that handle the frames of a link.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use macula_core::identity::NodeId;
use macula_core::wire::{Frame, MessageKind};
use macula_infra_transport::lane::{BodyReader, Lane};
use macula_infra_transport::memory::MemoryBudget;
use macula_infra_transport::{Closed, UNSUPPORTED, Unsupported};

use super::connection::PeerConnection;

/// Maximum number of services: one for each value of the upper four bits of a frame type.
const SERVICES_MAX: usize = 16;

/// Service of the mesh, which handles the frames of sixteen kinds.
pub trait ProtocolHandler: Send + Sync {
    /// Returns the first kind of the service's frames: a multiple of sixteen.
    fn first_kind(&self) -> u8;

    /// Creates the handler of a new connection.
    fn open(&self, link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler>;

    /// Handles a dial of a node without a connection that has had no response for a while. Must not block.
    fn dial_is_late(&self, _node: NodeId) {}

    /// Handles a failed attempt to dial a node without a connection. Must not block.
    fn dial_failed(&self, _node: NodeId) {}

    /// Forgets the nodes that are not known: neither connected, nor members, nor remembered as departed. Called
    /// every few minutes, and must not block.
    fn retain_nodes(&self, _is_known: &dyn Fn(NodeId) -> bool) {}
}

/// Handler of a service's frames on one connection.
pub trait ConnectionHandler: Any + Send + Sync {
    /// Handles a frame without waiting, since the lane is read no further meanwhile.
    fn frame(&self, link: &Arc<PeerConnection>, lane: Lane, frame: Frame);

    /// Handles a frame, and those that were received with it and have the same kind, flags and id.
    fn frames(
        &self,
        link: &Arc<PeerConnection>,
        lane: Lane,
        first: Frame,
        more: &mut dyn Iterator<Item = Frame>,
    ) {
        self.frame(link, lane, first);
        more.for_each(|frame| self.frame(link, lane, frame));
    }

    /// Handles a long body, which `about` describes. By default, the body is discarded.
    fn bulk(
        self: Arc<Self>,
        _link: Arc<PeerConnection>,
        _about: Frame,
        _body: BodyReader,
    ) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Handles the notice that the peer does not support a frame of this service, which was sent with
    /// this correlation id.
    fn unsupported(&self, _link: &Arc<PeerConnection>, _kind: MessageKind, _id: u64) {}

    /// Handles the end of the connection. Called once.
    fn closed(&self, link: &Arc<PeerConnection>, closed: &Closed);
}

/// The services of a node, and their budget for the memory that data of peers takes.
#[derive(derive_more::Debug, Clone, Default)]
#[debug("ProtocolHandlers({:?})", self.services.len())]
pub struct ProtocolHandlers {
    services: Vec<Arc<dyn ProtocolHandler>>,
    pub(super) memory: MemoryBudget,
}

impl ProtocolHandlers {
    /// Adds a service.
    #[must_use]
    pub fn with(mut self, service: Arc<dyn ProtocolHandler>) -> Self {
        self.services.push(service);
        self
    }

    /// Calls a function with each service.
    pub(crate) fn for_each(&self, notify: impl Fn(&dyn ProtocolHandler)) {
        self.services.iter().for_each(|service| notify(&**service));
    }

    /// Sets the memory budget.
    #[must_use]
    pub fn with_memory(self, memory: MemoryBudget) -> Self {
        Self { memory, ..self }
    }
}

/// Handlers of one link.
#[derive(Default)]
pub(super) struct ConnectionHandlers([OnceLock<Arc<dyn ConnectionHandler>>; SERVICES_MAX]);

impl ConnectionHandlers {
    pub(super) fn open(&self, services: &ProtocolHandlers, link: &Arc<PeerConnection>) {
        for service in &services.services {
            if let Some(handler) = self.0.get(usize::from(service.first_kind() >> 4)) {
                drop(handler.set(service.open(link)));
            }
        }
    }

    fn of(&self, kind: u8) -> Option<&Arc<dyn ConnectionHandler>> {
        self.0.get(usize::from(kind >> 4))?.get()
    }

    pub(super) fn get<S: ConnectionHandler>(&self, first_kind: u8) -> Option<&S> {
        let handler: &dyn Any = &**self.of(first_kind)?;
        handler.downcast_ref()
    }

    pub(super) fn close(&self, link: &Arc<PeerConnection>, closed: &Closed) {
        for handler in self.0.iter().filter_map(OnceLock::get) {
            handler.closed(link, closed);
        }
    }

    /// Notifies the service that owns a frame type that the peer does not support it.
    pub(super) fn unsupported(&self, link: &Arc<PeerConnection>, kind: MessageKind, id: u64) {
        if let Some(handler) = self.of(kind.0) {
            handler.unsupported(link, kind, id);
        }
    }

    /// Passes frames of the same type to the service that owns it.
    pub(super) fn frames(
        &self,
        link: &Arc<PeerConnection>,
        lane: Lane,
        first: Frame,
        more: &mut dyn Iterator<Item = Frame>,
    ) {
        match self.of(first.kind.0) {
            Some(handler) => handler.frames(link, lane, first, more),
            None => unsupported(link, &first),
        }
    }

    pub(super) async fn bulk(&self, link: &Arc<PeerConnection>, about: Frame, body: BodyReader) {
        match self.of(about.kind.0) {
            Some(handler) => Arc::clone(handler).bulk(Arc::clone(link), about, body).await,
            None => unsupported(link, &about),
        }
    }
}

/// Replies that a frame's type is not supported.
pub fn unsupported(link: &Arc<PeerConnection>, frame: &Frame) {
    link.send_control(UNSUPPORTED, frame.id, &Unsupported { kind: frame.kind.0 });
}
