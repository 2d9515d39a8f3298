//! Items for the crate that serves actors to other nodes. They are no part of the public API.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::child::NameRegistration;
use crate::context::TreeEnvironment;
use crate::mailbox::SendError;
use crate::path::Path;
use crate::worker::Worker;

use super::context::ActorContext;
use super::handle::ActorHandle;
use super::launch::TypedActor;
use super::request::{ActorInterface, ActorRequest};
use super::responder::Responder;
pub use super::responder::{CallTime, RemoteCallInfo, ReplyChannel};

/// Request that can travel between nodes, with its reply.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be sent to another node",
    note = "derive `Serialize` and `Deserialize` for the parameters and the reply of its method, or mark the method `#[request(private)]`"
)]
pub trait WireRequest<A: ActorInterface>:
    ActorRequest<A, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned
{
}

#[diagnostic::do_not_recommend]
impl<A: ActorInterface, R> WireRequest<A> for R where
    R: ActorRequest<A, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned
{
}

/// Actor whose requests, apart from the private ones, can all travel between nodes.
pub trait ServableActor: ActorInterface {
    /// Adds these requests to a table.
    fn __list_requests(table: &mut impl RequestTable<Self>);
}

/// Table of the requests that other nodes may send.
pub trait RequestTable<A: ActorInterface> {
    /// Adds a request.
    fn add<R: WireRequest<A>>(&mut self);
}

/// Entry in the list of an actor's requests. A bound cannot have a `#[cfg]`, so a type stands for a method that is left out.
pub trait ListedRequest<A: ActorInterface> {
    /// Adds the request to a table, if there is one.
    fn list(table: &mut impl RequestTable<A>);
}

/// Entry for the request `R`.
#[derive(Debug)]
pub struct PresentRequest<R>(PhantomData<R>);

impl<A: ActorInterface, R: WireRequest<A>> ListedRequest<A> for PresentRequest<R> {
    fn list(table: &mut impl RequestTable<A>) {
        table.add::<R>();
    }
}

/// Entry for a method whose `#[cfg]` does not hold.
#[derive(Debug)]
pub struct AbsentRequest;

impl<A: ActorInterface> ListedRequest<A> for AbsentRequest {
    fn list(_table: &mut impl RequestTable<A>) {}
}

/// Returns true if the code has given a worker its id.
#[must_use]
pub const fn has_id<A: TypedActor>(worker: &Worker<A>) -> bool {
    worker.settings.id.is_some()
}

/// Makes a worker register a name before its first start, which lasts until the worker is removed.
pub fn with_name<A: TypedActor>(
    mut worker: Worker<A>,
    register: impl Fn(&TreeEnvironment, &Path, ActorHandle<A>) -> NameRegistration
    + Send
    + Sync
    + 'static,
) -> Worker<A> {
    worker.parts.register = Some(Arc::new(register));
    worker
}

/// Sends the request of a caller that `channel` leads to, and waits for nothing.
///
/// # Errors
///
/// [`SendError`], with the request and the channel, if the mailbox is full or the actor is not running.
pub fn try_call<A: ActorInterface, R: ActorRequest<A>, C: ReplyChannel<R::Reply> + 'static>(
    actor: &ActorHandle<A>,
    request: R,
    channel: C,
) -> Result<(), SendError<(R, C)>> {
    let into_message = |(request, channel): (R, C)| request.into_message(Responder::new(channel));
    actor.0.try_send((request, channel), R::HAS_CONDITION, into_message)
}

/// Returns the information about the call that the running method serves, if that has come through the mesh.
#[must_use]
pub fn remote_call<A: ActorInterface, T: Any + Clone>(cx: &ActorContext<A>) -> Option<T> {
    cx.state().remote_call.as_ref()?.downcast_ref().cloned()
}
