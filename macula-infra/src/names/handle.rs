//! Handle to an actor served under a name.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::search::{ProviderSearch, ProviderShortage};
use super::{NamedRequest, Resolver, passes};
use crate::remote::{CallError, Headers, Unavailability, WITHIN, decode, encode, inherited};

/// Delay before a call that waits for its name to be served searches again.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// Typed handle to an actor that a node serves under a name. Valid before the actor exists, and
/// after another replaces it.
///
/// ```no_run
/// # async fn example(mesh: macula_infra::mesh::Mesh) -> Result<(), macula_infra::remote::CallError> {
/// // The node that serves the actor is found at each call.
/// let scores = mesh.named::<String, u32>("scores");
/// let points = scores.call(&"ada".to_owned()).await?;
/// # Ok(())
/// # }
/// ```
pub struct NamedHandle<Q, R> {
    names: Resolver,
    name: Arc<str>,
    /// True if a call waits until the name is served.
    waits: bool,
    timeout: Duration,
    _types: PhantomData<fn(Q) -> R>,
}

impl<Q, R> Clone for NamedHandle<Q, R> {
    fn clone(&self) -> Self {
        self.with_types()
    }
}

impl<Q, R> Debug for NamedHandle<Q, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NamedHandle").field("name", &self.name).finish_non_exhaustive()
    }
}

impl<Q, R> NamedHandle<Q, R> {
    pub(super) fn new(names: Resolver, name: &str) -> Self {
        Self { names, name: name.into(), waits: false, timeout: WITHIN, _types: PhantomData }
    }

    /// Returns a handle to the same name, for other types.
    pub(super) fn with_types<Request, Reply>(&self) -> NamedHandle<Request, Reply> {
        NamedHandle {
            names: self.names.clone(),
            name: Arc::clone(&self.name),
            waits: self.waits,
            timeout: self.timeout,
            _types: PhantomData,
        }
    }

    /// Returns a handle whose calls have another time limit than five seconds.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a handle whose calls wait until a reachable node serves the name, as long as their
    /// own timeout allows. Without it, such a call fails at once.
    #[must_use]
    pub fn wait_for_ready(self) -> Self {
        Self { waits: true, ..self }
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl<Q: Serialize, R: DeserializeOwned> NamedHandle<Q, R> {
    /// Finds a node that serves the name, sends the request, and waits for the response; for at
    /// most five seconds in all. Nodes that cannot be reached in their share of the time, no
    /// longer serve the name or cannot decode the request are skipped. A request that may have been
    /// handled is sent to no other node.
    ///
    /// # Errors
    ///
    /// [`CallError`], which reports whether the request may have been handled.
    /// [`Unavailability::NotServed`] if no node serves the name.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the handler is notified of the cancellation; the request may still
    /// be handled.
    pub async fn call(&self, request: &Q) -> Result<R, CallError> {
        let (within, _headers) = inherited(self.timeout, Headers::default());
        let deadline = TokioClock.now() + within;
        let len_max = self.names.calling().body_len_max();
        let body = encode(request, len_max)?;
        loop {
            let answer = ask_any(&self.names, &self.name, (within, deadline), &body).await;
            let is_over = TokioClock.now() + ASK_AGAIN >= deadline;
            match answer {
                Err(CallError::Unavailable(why)) if self.waits && passes(&why) && !is_over => {
                    tokio::time::sleep(ASK_AGAIN).await;
                }
                answer => return decode(&answer?, len_max),
            }
        }
    }
}

/// Sends the request to the nodes that serve the name, one after the other, until one accepts
/// it.
fn ask_any<'a>(
    names: &'a Resolver,
    name: &'a Arc<str>,
    (within, deadline): (Duration, Instant),
    body: &'a Bytes,
) -> BoxFuture<'a, Result<Bytes, CallError>> {
    // Boxed, so that programs do not compile it again.
    Box::pin(async move {
        let headers = &Headers::default();
        let asked = NamedRequest { name, headers, body, deadline };
        let (calling, mut search) = (names.calling(), ProviderSearch::new(names, name, deadline));
        // A node that serves the name itself needs no directory, unless its actor does not take the request.
        let mut is_local = calling.served.metadata(name).is_some() && !calling.served.is_draining();
        let mut nodes = if is_local {
            vec![calling.node()]
        } else {
            names.by_preference(search.first(false).await)
        };
        let (mut tried, mut unable, mut last) = (BTreeSet::new(), BTreeSet::new(), None);
        loop {
            for (at, node) in nodes.iter().enumerate() {
                // The nodes of a repeated lookup have a share of the time too.
                let left = nodes.len() - at + usize::from(!search.is_repeated());
                let error = match names.ask(*node, left, &asked).await {
                    Err(CallError::TimedOut { .. }) => return Err(CallError::TimedOut { within }),
                    Err(error) => error,
                    answer => return answer,
                };
                match &error {
                    CallError::Unsupported(_)
                    | CallError::Unavailable(Unavailability::Unentitled(_)) => unable.insert(*node),
                    CallError::Unavailable(why) if passes(why) => tried.insert(*node),
                    _ => return Err(error),
                };
                last = Some(error.or_earlier(last));
            }
            if std::mem::take(&mut is_local) {
                nodes = names.by_preference(search.first(false).await);
                nodes.retain(|node| *node != calling.node());
                continue;
            }
            let Some(found) = search.again(ProviderShortage::after(last.as_ref())).await else {
                let none = || search.unavailable(Unavailability::NotServed(name.to_string()));
                return Err(last.unwrap_or_else(none));
            };
            nodes = names.by_preference(found);
            nodes.retain(|node| !unable.contains(node));
            nodes.sort_by_key(|node| tried.contains(node));
        }
    })
}
