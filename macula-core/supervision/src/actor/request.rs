//! The requests that an actor takes.

use super::message::ActorMessage;
use super::responder::Responder;

/// Actor as its callers see it. [`#[actor]`](macro@crate::actor) implements this trait.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no `impl` block with `#[actor]`",
    note = "a hand-written ractor actor has a `Handle<Msg>`, and an entity has an `EntityRef`"
)]
pub trait ActorInterface: Sized + Send + 'static {
    /// Message of the mailbox.
    #[doc(hidden)]
    type Message: ActorMessage;

    /// Type with a method for each request, to which a handle of the type `T` dereferences.
    #[doc(hidden)]
    type Calls<T: Sync + 'static>: ?Sized;

    /// Returns a handle as that type.
    #[doc(hidden)]
    fn __calls<T: Sync + 'static>(target: &T) -> &Self::Calls<T>;
}

/// Arguments of one method of the actor `A`, as a value.
///
/// For `async fn add(&mut self, amount: u64)` of `Counter`, [`#[actor]`](macro@crate::actor) writes the struct
/// `CounterAdd { amount: u64 }`, and implements this trait for it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is no request of `{A}`",
    note = "the request of the method `add` of `Counter` is the struct `CounterAdd`, with the parameters as its fields"
)]
pub trait ActorRequest<A: ActorInterface>: Sized + Send + 'static {
    /// Type of the reply.
    type Reply: Send + 'static;

    /// Name of the request between nodes.
    const NAME: &'static str;

    /// True if the request may have to wait for a condition.
    #[doc(hidden)]
    const HAS_CONDITION: bool;

    /// Returns the message of the request.
    #[doc(hidden)]
    fn into_message(self, responder: Responder<Self::Reply>) -> A::Message;

    /// Returns the parts of a message, or the message itself if it has another request.
    #[doc(hidden)]
    fn from_message(message: A::Message) -> Result<(Self, Responder<Self::Reply>), A::Message>;
}

/// Returns the message of a request that has no caller.
pub(super) fn without_caller<A: ActorInterface, R: ActorRequest<A>>(request: R) -> A::Message {
    request.into_message(Responder::none())
}

/// Handle that can send the request `R`.
pub trait RequestSender<R> {
    /// Builder of the call.
    type Call;

    /// Returns the builder for a request.
    fn __call(&self, request: R) -> Self::Call;
}
