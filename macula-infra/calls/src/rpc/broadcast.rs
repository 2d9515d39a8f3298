//! Requests to all providers of a procedure.

use std::marker::PhantomData;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, FuturesUnordered, StreamExt as _};
use macula_core::identity::NodeId;
use serde::de::DeserializeOwned;

use crate::names::{CallTarget, LocateError, Resolver};
use crate::remote::{CallError, Unavailability, decode};

/// Responses of all providers of a procedure, in the order of their arrival. Dropping it cancels
/// the requests without a response.
#[derive(derive_more::Debug)]
#[debug("Broadcast {{ outstanding: {:?} }}", self.outstanding())]
pub struct Broadcast<R> {
    responses: FuturesUnordered<BoxFuture<'static, (NodeId, Result<Bytes, CallError>)>>,
    lookup_error: Option<LocateError>,
    len_max: usize,
    _response: PhantomData<fn() -> R>,
}

impl<R> Broadcast<R> {
    /// Looks up the providers, and prepares a request to each.
    pub(super) async fn start(
        names: &Resolver,
        target: CallTarget,
        body: &Bytes,
    ) -> Result<Self, CallError> {
        let found = names.known_providers(&target.name);
        let found = tokio::time::timeout_at(target.deadline.into(), found).await;
        let (providers, lookup_error) =
            found.map_err(|_elapsed| CallError::TimedOut { within: target.timeout })?;
        if providers.is_empty() {
            let lookup_error = names.clock_failure().or(lookup_error);
            let not_found = lookup_error.map(|error| Unavailability::NotFound(error.to_string()));
            return Err(CallError::Unavailable(not_found.unwrap_or_else(|| target.no_provider())));
        }

        let call = |node: NodeId| -> BoxFuture<'static, _> {
            let names = names.clone();
            let target = target.clone();
            let body = body.clone();
            Box::pin(async move { (node, names.call_node(node, 1, &target, &body).await) })
        };
        let responses = providers.into_iter().map(|provider| call(provider.node)).collect();

        // A node without a mesh needs no directory to know all providers.
        let lookup_error = match lookup_error {
            Some(_) if names.is_alone() => None,
            error => error,
        };
        let len_max = names.calling().body_len_max();
        Ok(Self { responses, lookup_error, len_max, _response: PhantomData })
    }

    /// Returns the reason why the request may not go to all providers. `None` if the list of providers is complete.
    #[must_use]
    pub const fn lookup_error(&self) -> Option<&LocateError> {
        self.lookup_error.as_ref()
    }

    /// Returns the number of providers that have not responded yet.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.responses.len()
    }
}

impl<R: DeserializeOwned> Broadcast<R> {
    /// Returns the next response or error and its provider. `None` after the last one.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing is lost.
    pub async fn next(&mut self) -> Option<(NodeId, Result<R, CallError>)> {
        let (node, response) = self.responses.next().await?;
        Some((node, response.and_then(|response| decode(&response, self.len_max))))
    }

    /// Returns a stream of what [`next`](Self::next) returns.
    pub fn into_stream(self) -> BoxStream<'static, (NodeId, Result<R, CallError>)>
    where
        R: Send + 'static,
    {
        Box::pin(stream::unfold(self, |mut all| async { Some((all.next().await?, all)) }).fuse())
    }
}
