//! Messages in the mailbox of an actor.

use tokio::sync::oneshot;
use tracing::Span;

use super::responder::AnyResponder;

/// Enum with a variant for each request of an actor, which has the request and its responder.
pub trait ActorMessage: Send + 'static {
    /// Returns the name of the method, such as `Counter::add`.
    fn method(&self) -> &'static str;

    /// Returns the responder of the request.
    fn responder(&mut self) -> &mut dyn AnyResponder;
}

/// Sender of a message.
pub(super) enum MessageOrigin {
    /// A handle. Only these messages use the capacity, and may be kept for the next incarnation.
    Handle,
    /// A handler of the actor, or a future that one has piped.
    Own,
    /// A forwarded stream. The channel gets a value when the handler has succeeded.
    Item(oneshot::Sender<()>),
    /// The timer with this number.
    Timer(u64),
}

pub(super) struct ActorEnvelope<M> {
    pub(super) message: M,
    pub(super) origin: MessageOrigin,
    /// Span of the sender, in which the handler runs.
    pub(super) span: Span,
    /// Number of the actor's own messages that have led to this one since the begin of a stop.
    pub(super) steps: u32,
}

impl<M> ActorEnvelope<M> {
    pub(super) const fn new(message: M, origin: MessageOrigin, span: Span) -> Self {
        Self { message, origin, span, steps: 0 }
    }

    pub(super) const fn is_from_handle(&self) -> bool {
        matches!(self.origin, MessageOrigin::Handle)
    }
}
