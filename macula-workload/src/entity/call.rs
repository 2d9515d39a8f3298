//! Calls to entities.

use std::marker::PhantomData;
use std::time::Duration;

use futures_util::future::BoxFuture;
use macula_core::wire;
use macula_platform::entity::{EntityAddress, EntityRequest, EntityRuntime, Error, REPLY_LIMITS};
use serde::de::DeserializeOwned;

use super::request::{self, Entity, Request};

/// Time limit of a call without [`EntityCall::timeout`]: enough for a takeover after a crash.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Reference to an entity, wherever it runs. It is cheap to make, and stays valid.
#[derive(derive_more::Debug)]
#[debug("EntityRef({address:?})")]
pub struct EntityRef<E> {
    runtime: EntityRuntime,
    address: Result<EntityAddress, Error>,
    kind: PhantomData<fn() -> E>,
}

impl<E> Clone for EntityRef<E> {
    fn clone(&self) -> Self {
        Self { runtime: self.runtime.clone(), address: self.address.clone(), kind: PhantomData }
    }
}

impl<E: Entity> EntityRef<E> {
    pub(super) fn new(runtime: &EntityRuntime, id: &str) -> Self {
        Self {
            runtime: runtime.clone(),
            address: EntityAddress::new(E::KIND, id),
            kind: PhantomData,
        }
    }

    /// Calls the entity, which is started if necessary. The call waits while the entity moves to another node.
    ///
    /// Awaiting it gives the reply, or an [`Error`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the request is handled once or not at all.
    pub fn call<R: Request<E>>(&self, request: &R) -> EntityCall<R::Reply> {
        let request = self.address.clone().and_then(|to| {
            Ok(EntityRequest {
                to,
                message: request::encode(request)?,
                once: None,
                timeout: TIMEOUT,
            })
        });
        EntityCall { runtime: self.runtime.clone(), request, reply: PhantomData }
    }
}

/// Call to an entity with a reply of type `T`, which begins when it is awaited.
#[derive(derive_more::Debug)]
#[debug("EntityCall({:?})", self.request)]
#[must_use = "a call does nothing unless it is awaited"]
pub struct EntityCall<T> {
    runtime: EntityRuntime,
    request: Result<EntityRequest, Error>,
    reply: PhantomData<fn() -> T>,
}

impl<T> EntityCall<T> {
    /// Gives the request a key. A later call to this entity with the same key gets the same reply, and is not handled.
    ///
    /// The entity keeps the reply for [`once_ttl`](super::Entities::once_ttl), by default ten minutes.
    pub fn once(mut self, key: impl Into<String>) -> Self {
        self.request =
            self.request.map(|request| EntityRequest { once: Some(key.into()), ..request });
        self
    }

    /// Sets the time limit, which is 10 s by default.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.request = self.request.map(|request| EntityRequest { timeout, ..request });
        self
    }
}

impl<T: DeserializeOwned + 'static> IntoFuture for EntityCall<T> {
    type Output = Result<T, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let reply = send(&self.runtime, self.request?).await?;
            wire::from_body(&reply, &REPLY_LIMITS).map_err(|error| {
                Error::Unknown(format!(
                    "the entity has replied, but not with a {}: {error}",
                    std::any::type_name::<T>()
                ))
            })
        })
    }
}

/// Boxed, so that programs do not compile the call again for each type of reply.
fn send(
    runtime: &EntityRuntime,
    request: EntityRequest,
) -> BoxFuture<'_, Result<bytes::Bytes, Error>> {
    Box::pin(runtime.call(request))
}
