//! Items for the code that `#[actor]` and `#[entity]` write. They are no part of the public API.

use std::sync::Arc;

pub use ractor::ActorProcessingErr;
pub use serde;
use serde::{Deserialize, Deserializer};

pub use crate::child::ChildSpec;
use crate::path::ChildId;
pub use crate::path::InvalidId;
use crate::worker::ActorCallError;
pub use crate::worker::{Supervisable, Worker, WorkerSettings};

use super::context::ActorContext;
use super::handle::ActorHandle;
pub use super::incarnation::ActorBehavior;
use super::launch::TypedActor;
pub use super::launch::{ActorParts, ActorStartFuture};
pub use super::message::ActorMessage;
use super::record::ActorRecord;
use super::request::ActorInterface;
pub use super::request::RequestSender;
pub use super::responder::AnyResponder;
use super::responder::Responder;
pub use super::serving::{
    AbsentRequest, ListedRequest, PresentRequest, RequestTable, ServableActor,
};

/// Returns a worker without an id, whose incarnations get their states from `create`.
pub fn worker<A: TypedActor>(
    create: impl Fn(&ActorContext<A>) -> ActorStartFuture<'_, A> + Send + Sync + 'static,
) -> Worker<A> {
    Worker {
        settings: WorkerSettings::new(None),
        parts: ActorParts { create: Arc::new(create), register: None },
    }
}

/// Gives a worker its id.
pub fn with_id<A: TypedActor>(worker: Worker<A>, id: String) -> Result<Worker<A>, InvalidId> {
    Ok(worker.id(ChildId::new(id)?))
}

/// Returns the spec and the handle of a worker.
pub fn split<A: ActorBehavior>(
    settings: WorkerSettings,
    parts: &ActorParts<A>,
) -> (ChildSpec, ActorHandle<A>) {
    let record = Arc::new(ActorRecord::new(settings.mailbox, None));
    (parts.spec(settings, Arc::clone(&record)), ActorHandle(record))
}

/// State that an actor without a start function has.
#[diagnostic::on_unimplemented(
    message = "the actor `{Self}` has no state to start with",
    label = "derive `Default` for this type, or give the block a function with `#[start]` that returns `Self`"
)]
pub trait DefaultState: Default {}

#[diagnostic::do_not_recommend]
impl<T: Default> DefaultState for T {}

/// Returns the state of an actor without a start function.
#[must_use]
pub fn default_state<A: DefaultState>() -> A {
    A::default()
}

/// Value that a worker keeps for each start.
#[diagnostic::on_unimplemented(
    message = "each start gets a clone of this parameter, so `{Self}` has to be `Clone`, `Send` and `Sync`",
    label = "pass it in an `Arc`, or create it in the start function"
)]
pub trait StartArgument: Clone + Send + Sync + 'static {}

#[diagnostic::do_not_recommend]
impl<T: Clone + Send + Sync + 'static> StartArgument for T {}

/// Returns the argument for one start.
pub fn for_start<T: StartArgument>(argument: &T) -> T {
    argument.clone()
}

/// Error with which an actor can fail.
#[diagnostic::on_unimplemented(
    message = "an actor cannot fail with `{Self}`, which is no error that can be sent to another thread",
    label = "return `Result<T>` of Macula from this method",
    note = "for an outcome that callers handle, write the type of the error: `Result<T, {Self}>`"
)]
pub trait FailureError: Into<ActorProcessingErr> {}

#[diagnostic::do_not_recommend]
impl<T: Into<ActorProcessingErr>> FailureError for T {}

/// Converts the error of a method into the failure of its actor.
pub fn or_failure<T>(result: Result<T, impl FailureError>) -> Result<T, ActorProcessingErr> {
    result.map_err(Into::into)
}

/// As [`or_failure`], for a method whose caller has to learn of the failure.
pub fn or_fail_call<T>(
    result: Result<T, impl FailureError>,
    responder: &mut Responder<T>,
) -> Result<T, ActorProcessingErr> {
    if result.is_err() {
        responder.fail(ActorCallError::Failed);
    }
    or_failure(result)
}

/// Returns the responder for a method that replies later.
pub fn take_over<A: ActorInterface, T: 'static>(
    responder: Responder<T>,
    cx: &ActorContext<A>,
) -> Responder<T> {
    cx.take_over(responder)
}

/// Logs that a method has returned an error for its caller, if the request has none.
pub fn note_outcome<A: ActorInterface, T, E>(
    outcome: &Result<T, E>,
    responder: &Responder<Result<T, E>>,
    cx: &ActorContext<A>,
    method: &'static str,
) {
    let is_unheard = outcome.is_err() && responder.time().is_none();
    if is_unheard && !std::mem::replace(&mut cx.state().has_logged_error, true) {
        let path = cx.guard.end.path();
        tracing::warn!(%path, method, "a request without a caller has returned an error; further ones of this incarnation are not logged");
    }
}

/// Decodes a request without parameters: a unit, or a struct with any fields.
pub fn skip_fields<'de, D: Deserializer<'de>>(from: D) -> Result<(), D::Error> {
    #[derive(Deserialize)]
    #[serde(expecting = "a request without parameters")]
    struct NoFields {}

    Option::<NoFields>::deserialize(from).map(drop)
}
