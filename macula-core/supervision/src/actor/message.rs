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
pub(super) enum EnvelopeOrigin {
    /// A handle. Only these messages use the capacity, and may be kept for the next incarnation.
    Handle,
    /// A handler of the actor, or a future that one has piped.
    Own,
    /// A forwarded stream. The channel gets a value when the handler has succeeded.
    Item(oneshot::Sender<()>),
    /// The timer with this number.
    Timer(u64),
}

/// Span in which a handler runs. Boxed, because a span would be the largest part of most messages, even if it is absent.
pub(super) struct SenderSpan(Option<Box<Span>>);

impl SenderSpan {
    pub(super) const NONE: Self = Self(None);

    #[inline]
    pub(super) fn current() -> Self {
        let span = Span::current();
        Self((!span.is_none()).then(|| Box::new(span)))
    }

    #[inline]
    pub(super) fn in_scope<T>(&self, code: impl FnOnce() -> T) -> T {
        let _entered = self.0.as_deref().map(Span::enter);
        code()
    }
}

pub(super) struct ActorEnvelope<M> {
    pub(super) message: M,
    pub(super) origin: EnvelopeOrigin,
    pub(super) span: SenderSpan,
    /// Number of the actor's own messages that have led to this one since the begin of a stop.
    pub(super) steps: u32,
}

impl<M> ActorEnvelope<M> {
    pub(super) const fn new(message: M, origin: EnvelopeOrigin, span: SenderSpan) -> Self {
        Self { message, origin, span, steps: 0 }
    }

    pub(super) const fn is_from_handle(&self) -> bool {
        matches!(self.origin, EnvelopeOrigin::Handle)
    }

    pub(super) const fn is_from_source(&self) -> bool {
        matches!(self.origin, EnvelopeOrigin::Item(_))
    }
}
